//! Reads and writes the kubeconfig that `rk server` generates: one cluster and one user with a client certificate.

#[doc(hidden)]
pub mod loader;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use objects::kubeconfig::{self, Cluster, User};
use objects::yaml::emit;
use serde::de::{DeserializeOwned, Error as _};
use serde_json::Value;

use crate::https::{Credentials, HttpsConfig};
use crate::servers::ServerList;
use crate::tls::Identity;

type Mapping = serde_json::Map<String, Value>;

/// The name of the cluster, user and context, and the fallback if another cluster already uses it.
const DEFAULT_NAME: &str = "default";
const FALLBACK_NAME: &str = "rk";
const LISTS: [&str; 3] = ["clusters", "users", "contexts"];

/// An API server address and client credentials. Not `Debug`, which would print the key.
#[derive(Clone, PartialEq, Eq)]
pub struct Kubeconfig {
    /// `https://HOST:PORT`
    pub server: String,
    pub ca_pem: Vec<u8>,
    pub cert_pem: Vec<u8>,
    pub key_pem: Vec<u8>,
}

#[derive(Debug, thiserror::Error)]
pub enum KubeconfigError {
    #[error("not a kubeconfig with embedded certificates")]
    Yaml(#[from] serde_yaml_ng::Error),
    #[error("the certificate data is not valid base64")]
    Base64(#[from] base64::DecodeError),
    #[error("the kubeconfig has no cluster or no user")]
    Empty,
}

impl Kubeconfig {
    /// The first cluster and the first user of a kubeconfig's text, which is where a server writes its own entries.
    /// This ignores contexts, so commands use the `loader` module.
    pub fn parse(text: &str) -> Result<Self, KubeconfigError> {
        let document = kubeconfig::document(text.as_bytes()).map_err(serde_yaml_ng::Error::custom)?.unwrap_or_default();
        let missing = serde_yaml_ng::Error::missing_field;
        // Only the first entries are converted. The others may belong to other clusters and have any form.
        let first = |list| document[list].as_array().map(|entries| entries.first()).ok_or_else(|| missing(list));
        let (cluster, user) = first("clusters")?.zip(first("users")?).ok_or(KubeconfigError::Empty)?;
        let cluster: Cluster = kubeconfig::entry(&cluster["cluster"]);
        let user: User = kubeconfig::entry(&user["user"]);
        let pem = |data: Option<String>, field| -> Result<Vec<u8>, KubeconfigError> {
            Ok(kubeconfig::decode(&data.ok_or_else(|| missing(field))?)?)
        };
        Ok(Self {
            server: Some(cluster.server).filter(|server| !server.is_empty()).ok_or_else(|| missing("server"))?,
            ca_pem: pem(cluster.certificate_authority_data, "certificate-authority-data")?,
            cert_pem: pem(user.client_certificate_data, "client-certificate-data")?,
            key_pem: pem(user.client_key_data, "client-key-data")?,
        })
    }

    /// The text of a kubeconfig with one cluster, user and context, all named `default`.
    pub fn render(&self) -> String {
        self.render_as(DEFAULT_NAME)
    }

    fn render_as(&self, name: &str) -> String {
        let server = &self.server;
        let [ca, cert, key] = [&self.ca_pem, &self.cert_pem, &self.key_pem].map(|pem| STANDARD.encode(pem));
        format!(
            "apiVersion: v1
kind: Config
clusters:
- name: {name}
  cluster:
    server: {server}
    certificate-authority-data: {ca}
users:
- name: {name}
  user:
    client-certificate-data: {cert}
    client-key-data: {key}
contexts:
- name: {name}
  context:
    cluster: {name}
    user: {name}
current-context: {name}
"
        )
    }

    /// Merges this cluster and user into the existing kubeconfig `there`, as the first entries. Entries of the same
    /// name are replaced. Other entries and comments are preserved.
    ///
    /// # Errors
    /// Fails if `there` is not a kubeconfig.
    pub fn render_into(&self, there: &str) -> Result<String, KubeconfigError> {
        let Some(mut all) = read::<Option<Mapping>>(there)? else { return Ok(self.render()) };
        let name = if self.can_use_default_name(&all)? { DEFAULT_NAME } else { FALLBACK_NAME };
        let own = self.render_as(name);
        let fresh: Mapping = read(&own)?;
        for list in LISTS {
            let mut wanted = entries(&fresh, list)?;
            for entry in entries(&all, list)? {
                if name_of(&entry) != Some(name) {
                    wanted.push(entry);
                } else if list == "contexts" {
                    // Keep the existing context, which may set a namespace.
                    wanted[0] = entry;
                }
            }
            all.insert(list.into(), wanted.into());
        }
        let has_current = all.contains_key("current-context");
        if !has_current {
            all.insert("current-context".into(), name.into());
        }
        if all == fresh && !there.contains('#') {
            return Ok(own);
        }
        let mut text = edited(there, &all, name)?;
        if !has_current {
            text.push_str(&format!("current-context: {name}\n"));
        }
        // If the line-based edit gave a different result, re-serialize. That loses only the formatting.
        let is_same = read::<Mapping>(&text).is_ok_and(|read| read == all);
        Ok(if is_same { text } else { emit::write(&all.into()) })
    }

    /// Whether [`Self::render_into`] would replace a cluster with a different address and CA. That may be an earlier rk
    /// cluster or an unrelated one.
    pub fn displaces(&self, there: &str) -> bool {
        let Ok(all) = read::<Mapping>(there) else { return false };
        let name = if self.can_use_default_name(&all).unwrap_or(false) { DEFAULT_NAME } else { FALLBACK_NAME };
        let authority = STANDARD.encode(&self.ca_pem);
        entries(&all, "clusters").unwrap_or_default().iter().filter(|entry| name_of(entry) == Some(name)).any(|entry| {
            let of = |part: &str| entry.get("cluster")?.get(part)?.as_str();
            of("server") != Some(&self.server) && of("certificate-authority-data") != Some(&authority)
        })
    }

    /// Whether the kubeconfig has credentials for more than one user.
    pub fn has_multiple_users(text: &str) -> bool {
        let users = read(text).and_then(|all: Mapping| entries(&all, "users"));
        users.is_ok_and(|users| users.len() > 1)
    }

    /// Whether the name `default` is unused or belongs to this cluster, meaning the same CA or the same host.
    fn can_use_default_name(&self, all: &Mapping) -> Result<bool, KubeconfigError> {
        let mut is_free = true;
        for list in LISTS {
            for entry in entries(all, list)?.iter().filter(|entry| name_of(entry) == Some(DEFAULT_NAME)) {
                let of = |part: &str| entry.get("cluster")?.get(part)?.as_str();
                if of("server").is_some_and(|server| without_port(server) == without_port(&self.server))
                    || of("certificate-authority-data").is_some_and(|data| data == STANDARD.encode(&self.ca_pem))
                {
                    return Ok(true);
                }
                is_free = false;
            }
        }
        Ok(is_free)
    }

    pub fn identity(&self) -> Identity<'_> {
        Identity { cert_pem: &self.cert_pem, key_pem: &self.key_pem }
    }

    /// Converts this kubeconfig to the configuration for [`https`](crate::https()).
    pub fn into_https(self) -> HttpsConfig {
        HttpsConfig {
            servers: ServerList::new(vec![self.server]),
            ca_pem: self.ca_pem,
            credentials: Credentials::Certificate { cert_pem: self.cert_pem, key_pem: self.key_pem },
            by_name: false,
        }
    }
}

/// Returns a server's address without its port.
fn without_port(server: &str) -> &str {
    server.rsplit_once(':').map_or(server, |(machine, _)| machine)
}

/// The error type is that of the released [`KubeconfigError`].
fn read<T: DeserializeOwned>(text: &str) -> Result<T, serde_yaml_ng::Error> {
    let document = kubeconfig::document(text.as_bytes()).map_err(serde_yaml_ng::Error::custom)?;
    serde_json::from_value(document.unwrap_or_default()).map_err(serde_yaml_ng::Error::custom)
}

/// The entries of a list that may be missing or null.
fn entries(all: &Mapping, list: &str) -> Result<Vec<Value>, serde_yaml_ng::Error> {
    let found: Result<Option<Vec<Value>>, _> = serde_json::from_value(all.get(list).cloned().unwrap_or_default());
    Ok(found.map_err(serde_yaml_ng::Error::custom)?.unwrap_or_default())
}

fn name_of(entry: &Value) -> Option<&str> {
    entry.get("name").and_then(Value::as_str)
}

/// Replaces the entries called `name` with the first entries of `wanted`, and leaves all other lines unchanged.
fn edited(there: &str, wanted: &Mapping, name: &str) -> Result<String, serde_yaml_ng::Error> {
    let mut text = String::new();
    let mut lines = there.split_inclusive('\n').peekable();
    while let Some(line) = lines.next() {
        text.push_str(line);
        let Some(list) = LISTS.into_iter().find(|list| line.trim_end().strip_suffix(':') == Some(*list)) else {
            continue;
        };
        let next = lines.peek().copied().unwrap_or_default();
        let indent = &next[..next.len() - next.trim_start_matches(' ').len()];
        let own: Vec<_> = entries(wanted, list)?.into_iter().take(1).collect();
        for line in emit::write(&own.into()).lines() {
            text.extend([indent, line, "\n"]);
        }
        let begins = format!("{indent}- ");
        loop {
            while let Some(between) = lines.next_if(|line| line.starts_with(['#', '\r', '\n'])) {
                text.push_str(between);
            }
            let Some(first) = lines.next_if(|line| line.starts_with(&begins)) else { break };
            let mut entry = first.to_owned();
            while let Some(more) = lines.next_if(|line| line.starts_with(' ') && !line.starts_with(&begins)) {
                entry.push_str(more);
            }
            let parsed: Vec<Value> = read(&entry).unwrap_or_default();
            if parsed.first().and_then(name_of) != Some(name) {
                text.push_str(&entry);
            }
        }
    }
    Ok(text)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn merge_preserves_other_entries() {
        let own = |server: &str| Kubeconfig {
            server: server.to_owned(),
            ca_pem: b"ca".to_vec(),
            cert_pem: b"cert".to_vec(),
            key_pem: b"key".to_vec(),
        };
        let (former, now) = (own("https://a:1"), own("https://a:2"));
        assert!(now.render_into(&former.render()).is_ok_and(|text| text == now.render()));
        assert!(now.render_into("# nothing yet\n").is_ok_and(|text| text == now.render()));
        for broken in ["no kubeconfig", "clusters: [", "clusters: {a: b}\n", "a: 1\n---\nb: 2\n"] {
            assert!(now.render_into(broken).is_err(), "{broken}");
        }
        let theirs = "clusters: [{name: work, cluster: {server: 'https://w', certificate-authority: /w.pem}}]\n\
                      users: [{name: me, user: {token: t}}]\n\
                      contexts: [{name: work, context: {cluster: work, user: me}}]\ncurrent-context: work\n";
        let both = former.render_into(theirs).unwrap();
        let both = now.render_into(&both).unwrap();
        assert!(Kubeconfig::parse(&both).is_ok_and(|read| read == now), "{both}");
        for kept in ["https://w", "token: t", "current-context: work"] {
            assert!(both.contains(kept), "{both}");
        }
        assert!(!both.contains("https://a:1"), "{both}");
        let namespaced = former.render().replace("    user: default\n", "    user: default\n    namespace: shop\n");
        assert!(now.render_into(&namespaced).is_ok_and(|text| text.contains("namespace: shop")));
    }

    #[test]
    fn merge_preserves_formatting_and_a_foreign_default_cluster() {
        let own = |server: &str| Kubeconfig {
            server: server.to_owned(),
            ca_pem: b"ca".to_vec(),
            cert_pem: b"cert".to_vec(),
            key_pem: b"key".to_vec(),
        };
        let theirs = "# of the office\napiVersion: v1\nkind: Config\nclusters:\n- cluster:\n    server: https://w   # the old one\n  \
                      name: default\ncontexts:\n- context:\n    cluster: default\n    user: default\n  name: default\n\
                      current-context: default\nusers:\n- name: default\n  user:\n    token: t   # until May\n";
        let both = own("https://a:1").render_into(theirs).unwrap();
        let again = own("https://a:2").render_into(&both).unwrap();
        let moved = Kubeconfig { ca_pem: b"new".to_vec(), ..own("https://a:3") };
        assert!(moved.render_into(&own("https://a:1").render()).is_ok_and(|text| text == moved.render()));
        for text in [&both, &again] {
            assert!(theirs.lines().all(|line| text.lines().any(|there| there == line)), "{text}");
            assert_eq!(text.matches("name: rk\n").count(), 3, "{text}");
        }
        assert!(Kubeconfig::parse(&again).is_ok_and(|read| read.server == "https://a:2"), "{again}");
    }

    #[test]
    fn render_and_parse_round_trip() {
        let config = Kubeconfig {
            server: "https://127.0.0.1:6443".into(),
            ca_pem: b"ca".to_vec(),
            cert_pem: b"cert".to_vec(),
            key_pem: b"key".to_vec(),
        };
        assert!(Kubeconfig::parse(&config.render()).is_ok_and(|read| read == config));
    }

    #[test]
    fn rejects_unsupported_kubeconfigs() {
        let error = |text: &str| Kubeconfig::parse(text).err().unwrap();
        assert!(matches!(error("clusters: []\nusers: []\n"), KubeconfigError::Empty));
        assert!(matches!(error("users: []\n"), KubeconfigError::Yaml(_)));
    }
}
