//! Looks up names in a hosts(5) file.

use std::net::IpAddr;

/// The addresses of `host` in a hosts file, in its order.
pub(crate) fn find(file: &str, host: &str) -> Vec<IpAddr> {
    let host = host.trim_end_matches('.');
    let lines = file.trim_start_matches('\u{feff}').lines().filter_map(|line| line.split('#').next());
    let mut found = Vec::new();
    for line in lines {
        let mut words = line.split_whitespace();
        let Some(address) = words.next().and_then(|address| address.parse::<IpAddr>().ok()) else { continue };
        if words.any(|name| name.trim_end_matches('.').eq_ignore_ascii_case(host)) && !found.contains(&address) {
            found.push(address);
        }
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn returns_all_addresses_of_a_name() {
        let file = "\u{feff}127.0.0.1 localhost\r\n10.0.0.5\tRegistry.lab registry # 10.0.0.6 other\r\nfd00::5 registry.lab\n\
                    # 10.0.0.7 registry.lab\nrubbish registry.lab\n10.0.0.5 registry.lab";
        let both: [IpAddr; 2] = ["10.0.0.5".parse().unwrap(), "fd00::5".parse().unwrap()];
        assert_eq!(find(file, "registry.lab"), both);
        assert_eq!(find(file, "REGISTRY.lab."), both);
        assert_eq!(find(file, "registry"), both[..1]);
        assert!(find(file, "other").is_empty() && find(file, "lab").is_empty());
    }
}
