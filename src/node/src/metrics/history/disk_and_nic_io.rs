//! The I/O counters of the host's disks and network interfaces. Only hardware devices count, because bridges,
//! partitions and the like would count the same bytes again. A host without a hardware NIC uses the interface of the
//! default route.

use std::fs;
use std::path::{Path, PathBuf};

const SECTOR_BYTES: u64 = 512;

/// The bytes read and written since boot.
pub(super) fn disks() -> Option<u64> {
    let stats = hardware(Path::new("/sys/block")).filter_map(|disk| fs::read_to_string(disk.join("stat")).ok());
    stats
        .filter_map(|stat| sectors(&stat))
        .reduce(u64::saturating_add)
        .map(|sectors| sectors.saturating_mul(SECTOR_BYTES))
}

/// The bytes received and sent since boot.
pub(super) fn network() -> Option<u64> {
    let interfaces = Path::new("/sys/class/net");
    let nics = hardware(interfaces).filter_map(|nic| traffic(&nic)).reduce(u64::saturating_add);
    nics.or_else(|| {
        let routes = fs::read_to_string("/proc/net/route").ok()?;
        traffic(&interfaces.join(default_route_interface(&routes)?))
    })
}

fn hardware(dir: &Path) -> impl Iterator<Item = PathBuf> {
    let entries = fs::read_dir(dir).into_iter().flatten().flatten();
    entries.map(|entry| entry.path()).filter(|path| path.join("device").exists())
}

fn traffic(interface: &Path) -> Option<u64> {
    let count =
        |file: &str| fs::read_to_string(interface.join("statistics").join(file)).ok()?.trim().parse::<u64>().ok();
    Some(count("rx_bytes")?.saturating_add(count("tx_bytes")?))
}

/// `stat` has the requests, merges, sectors and time of reads, then the same for writes.
fn sectors(stat: &str) -> Option<u64> {
    let fields: Vec<u64> = stat.split_whitespace().map_while(|field| field.parse().ok()).collect();
    Some(fields.get(2)?.saturating_add(*fields.get(6)?))
}

/// The first line is the header. Destinations are hexadecimal.
fn default_route_interface(routes: &str) -> Option<&str> {
    let mut lines = routes.lines().skip(1).map(|line| line.split_whitespace());
    lines.find_map(|mut words| words.next().filter(|_| words.next() == Some("00000000")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_disk_stats_and_route_table() {
        assert_eq!(sectors("  10 0 80 5 20 0 160 9 0 3 14 0 0 0 0 0 0\n"), Some(240));
        assert_eq!(sectors("1 2 3"), None);
        let routes = "Iface\tDestination\tGateway\neth1\t0000000A\t00000000\neth0\t00000000\t0100000A\n";
        assert_eq!(default_route_interface(routes), Some("eth0"));
        assert_eq!(default_route_interface("Iface\tDestination\n"), None);
    }
}
