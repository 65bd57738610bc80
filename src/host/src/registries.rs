//! Parses registries.yaml in the k3s format: `mirrors.<registry>.{endpoint,rewrite}` and
//! `configs.<registry>.{auth,tls}`. Scalars are read as text, because a password may look like a number.

use anyhow::{Context, anyhow, bail, ensure};
use objects::yaml::{self, Node};
use runtime::Auth;
use runtime::images::{Identity, RegistriesConfig, Rewrite};
use std::path::Path;

/// Reads the file. A missing file is treated as empty.
pub fn load(path: &Path) -> anyhow::Result<RegistriesConfig> {
    let place = || format!("registries file {}", path.display());
    match std::fs::read(path) {
        Ok(bytes) => yaml::text(&bytes).map_err(Into::into).and_then(|text| parse(&text)).with_context(place),
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(RegistriesConfig::default()),
        Err(error) => Err(error).with_context(place),
    }
}

fn parse(text: &str) -> anyhow::Result<RegistriesConfig> {
    let mut config = RegistriesConfig::default();
    let Some(document) = yaml::single(text)? else { return Ok(config) };
    for (key, section) in members(&document)? {
        if key == "mirrors" {
            // Listing a registry enables image sharing for it, even without an endpoint.
            for host in section.members()?.into_keys() {
                config.shared.insert(bare(host)?);
            }
        }
        for (host, entry) in members(section)? {
            match key {
                "mirrors" => mirror(&bare(host)?, entry, &mut config)?,
                "configs" => registry(&bare(host)?, entry, &mut config)?,
                _ => return Err(unknown(key, section, "mirrors or configs")),
            }
        }
        ensure!(matches!(key, "mirrors" | "configs"), unknown(key, section, "mirrors or configs"));
    }
    Ok(config)
}

/// Reduces an address such as `https://index.docker.io/v1/` to the registry host.
fn bare(registry: &str) -> anyhow::Result<String> {
    let address = registry.split_once("://").map_or(registry, |(_, rest)| rest).trim_end_matches('/');
    let host = address.strip_suffix("/v1").or_else(|| address.strip_suffix("/v2")).unwrap_or(address);
    if let Some((whole, _)) = host.split_once('/') {
        bail!("{registry:?} includes a path, but settings apply to a whole registry: use {whole:?}");
    }
    Ok(host.to_owned())
}

/// The members in file order, without null values.
fn members<'n, 't>(node: &'n Node<'t>) -> anyhow::Result<Vec<(&'n str, &'n Node<'t>)>> {
    if node.is_null() {
        return Ok(Vec::new());
    }
    let mut members: Vec<_> = node.members()?.into_iter().filter(|(_, member)| !member.is_null()).collect();
    members.sort_by_key(|(_, member)| member.line);
    Ok(members)
}

fn unknown(key: &str, value: &Node<'_>, known: &str) -> anyhow::Error {
    anyhow!("line {}: unknown key {key:?}, expected {known}", value.line)
}

fn mirror(host: &str, entry: &Node<'_>, config: &mut RegistriesConfig) -> anyhow::Result<()> {
    let urls = config.mirrors.entry(host.to_owned()).or_default();
    for (key, value) in members(entry)? {
        match key {
            "endpoint" => {
                for url in value.items().iter().filter(|url| !url.is_null()) {
                    urls.push(url.text()?.to_owned());
                }
            }
            "rewrite" => {
                let rewrites = config.rewrites.entry(host.to_owned()).or_default();
                for (pattern, replacement) in members(value)? {
                    let rewrite = Rewrite::new(pattern, replacement.text()?);
                    let place = || format!("line {}: {pattern:?} is not a valid regular expression", replacement.line);
                    let rewrite = rewrite.with_context(place)?;
                    if let Some(group) = rewrite.undefined_group() {
                        let line = replacement.line;
                        bail!(
                            "line {line}: {pattern:?} has no capture group for ${group}: add parentheses, as \
                             in \"^team/(.*)\""
                        );
                    }
                    rewrites.push(rewrite);
                }
            }
            _ => return Err(unknown(key, value, "endpoint or rewrite")),
        }
    }
    Ok(())
}

fn registry(host: &str, entry: &Node<'_>, config: &mut RegistriesConfig) -> anyhow::Result<()> {
    for (key, value) in members(entry)? {
        match key {
            "auth" => {
                let auth =
                    credentials(value)?.resolve().with_context(|| format!("line {}: auth of {host}", value.line))?;
                config.auth.extend(auth.map(|auth| (host.to_owned(), auth)));
            }
            "tls" => tls(host, value, config)?,
            _ => return Err(unknown(key, value, "auth or tls")),
        }
    }
    Ok(())
}

fn tls(host: &str, entry: &Node<'_>, config: &mut RegistriesConfig) -> anyhow::Result<()> {
    let (mut certificate, mut private_key) = (None, None);
    for (key, value) in members(entry)? {
        match key {
            "ca_file" => {
                config.ca_files.insert(host.to_owned(), value.text()?.into());
            }
            "cert_file" => certificate = Some(value.text()?.into()),
            "key_file" => private_key = Some(value.text()?.into()),
            "insecure_skip_verify" if value.flag()? => config.insecure.push(host.to_owned()),
            "insecure_skip_verify" => {}
            _ => return Err(unknown(key, value, "ca_file, cert_file, key_file or insecure_skip_verify")),
        }
    }
    match (certificate, private_key) {
        (Some(certificate), Some(key)) => {
            config.identities.insert(host.to_owned(), Identity { certificate, key });
        }
        (None, None) => {}
        _ => bail!("line {}: cert_file and key_file of {host} must be set together", entry.line),
    }
    Ok(())
}

#[derive(Default)]
struct Credentials {
    username: String,
    password: String,
    /// `base64(username:password)`
    auth: String,
    identity_token: String,
}

fn credentials(entry: &Node<'_>) -> anyhow::Result<Credentials> {
    let mut credentials = Credentials::default();
    for (key, value) in members(entry)? {
        let field = match key {
            "username" => &mut credentials.username,
            "password" => &mut credentials.password,
            "auth" => &mut credentials.auth,
            "identity_token" => &mut credentials.identity_token,
            _ => return Err(unknown(key, value, "username, password, auth or identity_token")),
        };
        value.text()?.clone_into(field);
    }
    Ok(credentials)
}

impl Credentials {
    fn resolve(self) -> anyhow::Result<Option<Auth>> {
        if !self.identity_token.is_empty() {
            return Ok(Some(Auth::IdentityToken(self.identity_token)));
        }
        if !self.auth.is_empty() {
            return Auth::from_docker(&self.auth).map(Some).context("it must be base64 of user:password");
        }
        let some = !self.username.is_empty();
        Ok(some.then_some(Auth::Basic { username: self.username, password: self.password }))
    }
}

/// Parses `user:password`.
pub fn parse_pair(text: &str) -> anyhow::Result<Auth> {
    let (username, password) = text.split_once(':').context("credentials must look like user:password")?;
    Ok(Auth::Basic { username: username.to_owned(), password: password.to_owned() })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mirrors_and_credentials_are_read() {
        let config = parse(
            "mirrors:\n  docker.io:\n    endpoint: [\"http://127.0.0.1:5000\"]\nconfigs:\n  r.lab:\n    auth: {auth: dTpw}\n    tls: {insecure_skip_verify: true}\n  a.lab:\n    tls: {ca_file: /a.pem}\n  b.lab:5000:\n    tls: {ca_file: /b.pem}\n",
        )
        .unwrap();
        assert_eq!(config.mirrors["docker.io"], ["http://127.0.0.1:5000"]);
        assert_eq!(config.insecure, ["r.lab"]);
        assert_eq!(config.ca_files["a.lab"], Path::new("/a.pem"));
        assert_eq!(config.ca_files["b.lab:5000"], Path::new("/b.pem"));
        assert_eq!(config.auth["r.lab"], Auth::Basic { username: "u".into(), password: "p".into() });
        assert!(parse("").unwrap().auth.is_empty());
    }

    #[test]
    fn reads_every_documented_k3s_field() {
        let config = parse(
            "---\nmirrors:\n  docker.io:\n    endpoint:\n    - m.lab\n    -\n    rewrite:\n      \"^rancher/(.*)\": \"x/$1\"\n  quay.io:\n  \"*\": {endpoint: all.lab}\nconfigs:\n  \"*\":\n    auth: {username: 0123, password: 12e4}\n    tls: {cert_file: /c.pem, key_file: /k.pem, insecure_skip_verify: yes}\n  a.lab: {auth: , tls: }\n---\n",
        )
        .unwrap();
        assert_eq!(
            (&config.mirrors["docker.io"][..], &config.mirrors["*"][..]),
            (&["m.lab".to_owned()][..], &["all.lab".to_owned()][..])
        );
        assert!(!config.mirrors.contains_key("quay.io"), "as if it were not there: that for all counts");
        assert_eq!(config.shared.iter().map(String::as_str).collect::<Vec<_>>(), ["*", "docker.io", "quay.io"]);
        assert_eq!(config.rewrites["docker.io"].len(), 1);
        assert_eq!(config.auth["*"], Auth::Basic { username: "0123".into(), password: "12e4".into() });
        assert_eq!(config.identities["*"], Identity { certificate: "/c.pem".into(), key: "/k.pem".into() });
        assert_eq!(config.insecure, ["*"]);
    }

    #[test]
    fn a_registry_may_be_given_as_an_address() {
        let config = parse(
            "mirrors:\n  https://index.docker.io/v1/: {endpoint: m.lab}\nconfigs:\n  http://m.lab:5000/: {auth: {username: u}}\n",
        );
        let config = config.unwrap();
        assert_eq!(config.mirrors["index.docker.io"], ["m.lab"]);
        assert!(config.shared.contains("index.docker.io") && config.auth.contains_key("m.lab:5000"));
        let part = parse("mirrors:\n  docker.io/library: {endpoint: m.lab}\n").unwrap_err().to_string();
        assert!(part.starts_with("\"docker.io/library\" ") && part.ends_with("use \"docker.io\""), "{part}");
    }

    #[test]
    fn errors_include_the_line() {
        for (text, words) in [
            ("mirror: {}", "line 1: unknown key \"mirror\""),
            ("mirrors:\n  a:\n    endpoints: [b]", "line 3: unknown key \"endpoints\", expected endpoint"),
            ("mirrors:\n  a: [b]", "line 2: expected a mapping"),
            ("mirrors:\n  a:\n    rewrite:\n      \"(\": b", "line 4: \"(\" is not a valid regular expression"),
            ("mirrors:\n  a:\n    rewrite:\n      team/x: b/$1", "line 4: \"team/x\" has no capture group for $1"),
            ("configs:\n  a:\n    auth: {auth: 'u:p'}", "auth of a: it must be base64 of user:password"),
            ("configs:\n  a:\n    tls: {cert_file: b}", "line 3: cert_file and key_file of a must be set together"),
        ] {
            let error = format!("{:#}", parse(text).unwrap_err());
            assert!(error.contains(words), "{error}");
        }
    }
}
