//! A kubeconfig file as the description of a webhook: the current context's cluster is the service, its user is what this
//! server shows there. Paths in it are relative to the file. What cannot be done is refused by name, never passed over:
//! a webhook without its credential would be asked in vain.

use std::{
    borrow::Cow,
    io,
    path::{Path, PathBuf},
};

use base64::{Engine, engine::general_purpose::STANDARD};
use http::{HeaderValue, Uri};
use objects::{
    kubeconfig::{self, Cluster, Config, Named, User},
    yaml,
};
use rustls::pki_types::ServerName;
use thiserror::Error;

use super::tls::{Identity, TlsError, Trust};

/// Why a kubeconfig file describes no webhook.
#[derive(Debug, Error)]
pub enum KubeconfigError {
    /// The file, or one that it names.
    #[error("cannot read {}", file.display())]
    Read {
        /// Which.
        file: PathBuf,
        /// Why.
        source: io::Error,
    },
    /// Not YAML, or of another form.
    #[error("{} is no kubeconfig file", file.display())]
    Form {
        /// Which.
        file: PathBuf,
        /// Where in it.
        source: yaml::Error,
    },
    /// A field that is missing, wrong, or asks for what is not built.
    #[error("{}: {field} {why}", file.display())]
    Field {
        /// Which file.
        file: PathBuf,
        /// Its place there.
        field: &'static str,
        /// What is wrong, and the way out.
        why: &'static str,
    },
    /// A certificate or a key.
    #[error("{}: its certificates cannot be used", file.display())]
    Tls {
        /// Which file.
        file: PathBuf,
        /// Why.
        source: TlsError,
    },
}

/// What a file says of a service.
pub(super) struct Described {
    pub(super) server: Uri,
    pub(super) server_name: Option<ServerName<'static>>,
    pub(super) trust: Trust,
    pub(super) identity: Option<Identity>,
    pub(super) credential: Credential,
}

/// What goes into the header `Authorization`.
pub(super) enum Credential {
    None,
    Fixed(HeaderValue),
    /// A file with a bearer token that others renew.
    TokenFile(PathBuf),
}

impl Credential {
    pub(super) async fn header(&self) -> Result<Option<HeaderValue>, KubeconfigError> {
        match self {
            Credential::None => Ok(None),
            Credential::Fixed(value) => Ok(Some(value.clone())),
            Credential::TokenFile(file) => {
                let text = tokio::fs::read_to_string(file).await;
                let text = text.map_err(|source| KubeconfigError::Read { file: file.clone(), source })?;
                secret(file, "tokenFile", &format!("Bearer {}", text.trim())).map(Some)
            }
        }
    }
}

/// Reads a file, and the certificates and keys that it names.
pub(super) fn read(file: &Path) -> Result<Described, KubeconfigError> {
    let text = text_of(file)?;
    let form = |source| KubeconfigError::Form { file: file.to_owned(), source };
    let parsed = kubeconfig::parse(&text).map_err(form)?;
    let reader = Reader { file, folder: file.parent().unwrap_or(Path::new("")) };
    reader.describe(&parsed)
}

fn text_of(file: &Path) -> Result<String, KubeconfigError> {
    let decode = |bytes: Vec<u8>| yaml::text(&bytes).map(Cow::into_owned).map_err(io::Error::other);
    let text = std::fs::read(file).and_then(decode);
    text.map_err(|source| KubeconfigError::Read { file: file.to_owned(), source })
}

struct Reader<'f> {
    file: &'f Path,
    folder: &'f Path,
}

impl Reader<'_> {
    fn fault(&self, field: &'static str, why: &'static str) -> KubeconfigError {
        KubeconfigError::Field { file: self.file.to_owned(), field, why }
    }

    fn describe(&self, parsed: &Config) -> Result<Described, KubeconfigError> {
        let find = |list: &'_ [Named], name: &str| list.iter().position(|one| one.name == name);
        if parsed.current_context.is_empty() {
            return Err(self.fault("current-context", "is missing: it says which of the contexts is meant"));
        }
        let context = find(&parsed.contexts, &parsed.current_context).map(|at| parsed.contexts[at].context.clone());
        let context = context.ok_or_else(|| self.fault("current-context", "names none of the contexts"))?;
        let cluster = find(&parsed.clusters, &context.cluster).map(|at| parsed.clusters[at].cluster.clone());
        let cluster = cluster.ok_or_else(|| self.fault("context.cluster", "names none of the clusters"))?;
        let user = match context.user.as_str() {
            "" => User::default(),
            name => find(&parsed.users, name)
                .map(|at| parsed.users[at].user.clone())
                .ok_or_else(|| self.fault("context.user", "names none of the users"))?,
        };
        if !cluster.proxy_url.is_empty() {
            return Err(
                self.fault("cluster.proxy-url", "is not built yet: leave it out, the service is called directly")
            );
        }
        Ok(Described {
            server: self.server(&cluster.server)?,
            server_name: self.server_name(cluster.tls_server_name.clone())?,
            trust: self.trust(&cluster)?,
            identity: self.identity(&user)?,
            credential: self.credential(user)?,
        })
    }

    fn server(&self, text: &str) -> Result<Uri, KubeconfigError> {
        let wrong = || self.fault("cluster.server", "must be an address such as https://HOST:PORT/PATH");
        // As a path of its own: some say HOST:PORT alone.
        let url: Uri = text.trim().parse().map_err(|_| wrong())?;
        // With a `$` it is a template that was not filled in.
        let is_host = |host: &str| !host.is_empty() && !host.contains('$');
        let good = matches!(url.scheme_str(), Some("https" | "http")) && url.host().is_some_and(is_host);
        if good { Ok(url) } else { Err(wrong()) }
    }

    fn server_name(&self, text: String) -> Result<Option<ServerName<'static>>, KubeconfigError> {
        if text.is_empty() {
            return Ok(None);
        }
        let wrong = |_| self.fault("cluster.tls-server-name", "is no host name");
        ServerName::try_from(text).map(Some).map_err(wrong)
    }

    fn trust(&self, cluster: &Cluster) -> Result<Trust, KubeconfigError> {
        let pem = self.pem(
            "cluster.certificate-authority-data",
            cluster.certificate_authority_data.as_deref(),
            cluster.certificate_authority.as_deref(),
        )?;
        match (pem, cluster.insecure_skip_tls_verify) {
            (Some(_), true) => {
                let why = "makes no sense beside a certificate authority: leave one of them out";
                Err(self.fault("cluster.insecure-skip-tls-verify", why))
            }
            (Some(pem), false) => Ok(Trust::Only(pem)),
            (None, true) => Ok(Trust::Anybody),
            (None, false) => Ok(Trust::Machine),
        }
    }

    fn identity(&self, user: &User) -> Result<Option<Identity>, KubeconfigError> {
        let certificate = self.pem(
            "user.client-certificate-data",
            user.client_certificate_data.as_deref(),
            user.client_certificate.as_deref(),
        )?;
        let key = self.pem("user.client-key-data", user.client_key_data.as_deref(), user.client_key.as_deref())?;
        match (certificate, key) {
            (Some(certificate), Some(key)) => Ok(Some(Identity { certificate, key })),
            (None, None) => Ok(None),
            _ => Err(self.fault("user.client-certificate", "and user.client-key are needed together")),
        }
    }

    fn credential(&self, user: User) -> Result<Credential, KubeconfigError> {
        if !user.exec.is_null() || !user.auth_provider.is_null() {
            let why = "and user.auth-provider are not built: use a client certificate, token or tokenFile";
            return Err(self.fault("user.exec", why));
        }
        // As clients do: the file counts where both are given.
        if let Some(file) = user.token_file {
            return Ok(Credential::TokenFile(self.folder.join(file)));
        }
        if !user.token.is_empty() {
            return secret(self.file, "user.token", &format!("Bearer {}", user.token)).map(Credential::Fixed);
        }
        if user.username.is_empty() {
            return Ok(Credential::None);
        }
        let pair = STANDARD.encode(format!("{}:{}", user.username, user.password));
        secret(self.file, "user.username", &format!("Basic {pair}")).map(Credential::Fixed)
    }

    /// A PEM text that stands in the file, or in another one that it names.
    fn pem(
        &self,
        field: &'static str,
        data: Option<&str>,
        file: Option<&Path>,
    ) -> Result<Option<String>, KubeconfigError> {
        match (data.filter(|data| !data.is_empty()), file.filter(|file| !file.as_os_str().is_empty())) {
            (Some(data), _) => {
                let text = kubeconfig::decode(data).ok().and_then(|bytes| String::from_utf8(bytes).ok());
                text.map(Some).ok_or_else(|| self.fault(field, "is no PEM text in base64"))
            }
            (None, Some(file)) => text_of(&self.folder.join(file)).map(Some),
            (None, None) => Ok(None),
        }
    }
}

fn secret(file: &Path, field: &'static str, text: &str) -> Result<HeaderValue, KubeconfigError> {
    let why = "has letters that no header may have";
    let wrong = |_| KubeconfigError::Field { file: file.to_owned(), field, why };
    let mut value = HeaderValue::try_from(text).map_err(wrong)?;
    value.set_sensitive(true);
    Ok(value)
}

#[cfg(test)]
mod tests {
    use super::*;

    const FILE: &str = "apiVersion: v1\r\nkind: Config\r\ncurrent-context: a\r\ncontexts:\r\n\
        - {name: a, context: {cluster: c, user: u}}\r\nclusters:\r\n\
        - {name: c, cluster: {server: \"https://hook.lab:8443/review\", certificate-authority: ca.pem}}\r\nusers:\r\n\
        - {name: u, user: {token: secret}}\r\n";

    fn describe(text: impl AsRef<[u8]>) -> Result<Described, KubeconfigError> {
        let folder = tempfile::tempdir().unwrap();
        std::fs::write(folder.path().join("ca.pem"), "the authority").unwrap();
        std::fs::write(folder.path().join("config"), text).unwrap();
        read(&folder.path().join("config"))
    }

    #[tokio::test]
    async fn a_file_is_read_as_people_save_it_and_paths_are_relative_to_it() {
        let described = describe(format!("\u{feff}{FILE}")).unwrap();
        assert_eq!(described.server.to_string(), "https://hook.lab:8443/review");
        assert_eq!(described.trust, Trust::Only("the authority".into()));
        let header = described.credential.header().await.unwrap().unwrap();
        assert!(header == "Bearer secret" && header.is_sensitive());
        let powershell: Vec<u8> = format!("\u{feff}{FILE}").encode_utf16().flat_map(u16::to_le_bytes).collect();
        assert_eq!(describe(powershell).unwrap().server, described.server);
        let described = describe(FILE.replace("certificate-authority: ca.pem", "insecure-skip-tls-verify: yes"));
        assert_eq!(described.unwrap().trust, Trust::Anybody);
    }

    #[test]
    fn what_cannot_be_done_is_refused_by_name() {
        let fault = |from: &str, to: &str| describe(FILE.replace(from, to)).err().unwrap().to_string();
        assert!(fault("current-context: a", "current-context: b").contains("config: current-context names none"));
        assert!(fault("token: secret", "exec: {command: x}").contains("user.exec"));
        assert!(fault("certificate-authority: ca.pem", "proxy-url: http://p").contains("cluster.proxy-url"));
        for address in ["hook.lab", "http://$FALCO_SERVICE_CLUSTERIP:8765/k8s_audit"] {
            assert!(fault("https://hook.lab:8443/review", address).contains("cluster.server must be"), "{address}");
        }
        assert!(fault("ca.pem", "no.pem").contains("no.pem"));
        assert!(fault("token: secret", "client-key: ca.pem").contains("needed together"));
    }
}
