//! Whose the requests for a host are. What its own paths leave over is for routes of the same namespaces, and for administrators':
//! who answers one path of a host can get certificates for it, and sees its cookies. Pure.

use std::collections::{BTreeMap, HashMap};

/// The namespace whose routes have what all others of a host leave over.
pub(crate) const ADMINISTRATORS: &str = "kube-system";

#[derive(Default)]
pub(crate) struct Claims {
    named: HashMap<String, Vec<String>>,
    /// By domain: all that is below it.
    below: HashMap<String, Vec<String>>,
}

impl Claims {
    /// As the table has them.
    pub(crate) fn new(hosts: BTreeMap<String, Vec<String>>) -> Self {
        let mut claims = Self::default();
        for (host, namespaces) in hosts {
            match host.strip_prefix("*.") {
                Some(domain) => claims.below.insert(domain.to_owned(), namespaces),
                None => claims.named.insert(host, namespaces),
            };
        }
        claims
    }

    /// The namespaces that a host is for. It is everybody's where there is none.
    pub(crate) fn holders(&self, host: &str) -> &[String] {
        let mut domains = host.match_indices('.').map(|(at, _)| &host[at + 1..]);
        let found = self.named.get(host).or_else(|| domains.find_map(|domain| self.below.get(domain)));
        found.map(Vec::as_slice).unwrap_or_default()
    }
}

/// Whether a host of these holders is for one of the namespaces.
pub(crate) fn allow<'n>(holders: &[String], mut namespaces: impl Iterator<Item = &'n str>) -> bool {
    holders.is_empty() || namespaces.any(|namespace| holders.iter().any(|holder| holder == namespace))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_nearest_word_on_a_host_counts() {
        let hosts = [("pay.a.b", "shop"), ("*.a.b", "other"), ("*.free.a.b", "")];
        let namespaces = |text: &str| -> Vec<String> { text.split_whitespace().map(str::to_owned).collect() };
        let claims = Claims::new(hosts.map(|(host, text)| (host.to_owned(), namespaces(text))).into());
        for (host, wanted) in
            [("pay.a.b", Some("shop")), ("x.pay.a.b", Some("other")), ("x.free.a.b", None), ("a.b", None), ("", None)]
        {
            let holders = claims.holders(host);
            assert_eq!(holders.first().map(String::as_str), wanted, "{host}");
            assert_eq!(allow(holders, ["shop", "infra"].into_iter()), wanted != Some("other"), "{host}");
        }
    }
}
