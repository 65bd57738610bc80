//! Reads a webhook's kubeconfig file. The current context's cluster is the webhook, and its user holds this server's
//! credentials. Paths are relative to the file. Unsupported fields are rejected by name instead of ignored, because
//! calls without the credential would fail anyway.

use std::{
    borrow::Cow,
    io,
    path::{Path, PathBuf},
};

use base64::{Engine, engine::general_purpose::STANDARD};
use http::{HeaderValue, Uri};
use objects::{
    kubeconfig::{self, Cluster, Config, NamedEntry, User},
    yaml,
};
use rustls::pki_types::ServerName;
use thiserror::Error;

use super::tls::{ClientIdentity, TlsError, TrustRoots};

/// Why a webhook's kubeconfig file is invalid.
#[derive(Debug, Error)]
pub enum KubeconfigError {
    /// The file, or a file that it references, cannot be read.
    #[error("cannot read {}", file.display())]
    Read {
        /// The file.
        file: PathBuf,
        /// The cause.
        source: io::Error,
    },
    /// The file is not YAML or does not match the schema.
    #[error("cannot parse the kubeconfig file {}", file.display())]
    Form {
        /// The file.
        file: PathBuf,
        /// The cause and its location.
        source: yaml::Error,
    },
    /// A field is missing, invalid or not supported.
    #[error("{}: {field} {why}", file.display())]
    Field {
        /// The file.
        file: PathBuf,
        /// The field's path.
        field: &'static str,
        /// The problem and how to fix it.
        why: &'static str,
    },
    /// A certificate or key is invalid.
    #[error("{}: invalid TLS configuration", file.display())]
    Tls {
        /// The file.
        file: PathBuf,
        /// The cause.
        source: TlsError,
    },
}

/// The connection settings from a kubeconfig file.
pub(super) struct WebhookConnection {
    pub(super) server: Uri,
    pub(super) server_name: Option<ServerName<'static>>,
    pub(super) trust: TrustRoots,
    pub(super) identity: Option<ClientIdentity>,
    pub(super) credential: Credential,
}

/// The source of the `Authorization` header.
pub(super) enum Credential {
    None,
    Fixed(HeaderValue),
    /// A bearer token file, which another program renews.
    TokenFile(PathBuf),
}

impl Credential {
    pub(super) async fn header(&self) -> Result<Option<HeaderValue>, KubeconfigError> {
        match self {
            Credential::None => Ok(None),
            Credential::Fixed(value) => Ok(Some(value.clone())),
            Credential::TokenFile(file) => {
                let text = tokio::fs::read(file).await.and_then(decode);
                let text = text.map_err(|source| KubeconfigError::Read { file: file.clone(), source })?;
                secret(file, "tokenFile", &format!("Bearer {}", text.trim())).map(Some)
            }
        }
    }
}

/// Reads a kubeconfig file and the certificates and keys that it refers to.
pub(super) fn read(file: &Path) -> Result<WebhookConnection, KubeconfigError> {
    let text = text_of(file)?;
    let form = |source| KubeconfigError::Form { file: file.to_owned(), source };
    let parsed = kubeconfig::parse(&text).map_err(form)?;
    let reader = Reader { file, dir: file.parent().unwrap_or(Path::new("")) };
    reader.describe(&parsed)
}

fn decode(bytes: Vec<u8>) -> io::Result<String> {
    yaml::text(&bytes).map(Cow::into_owned).map_err(io::Error::other)
}

fn text_of(file: &Path) -> Result<String, KubeconfigError> {
    let text = std::fs::read(file).and_then(decode);
    text.map_err(|source| KubeconfigError::Read { file: file.to_owned(), source })
}

struct Reader<'f> {
    file: &'f Path,
    dir: &'f Path,
}

impl Reader<'_> {
    fn field_error(&self, field: &'static str, why: &'static str) -> KubeconfigError {
        KubeconfigError::Field { file: self.file.to_owned(), field, why }
    }

    fn describe(&self, parsed: &Config) -> Result<WebhookConnection, KubeconfigError> {
        let find = |list: &'_ [NamedEntry], name: &str| list.iter().position(|one| one.name == name);
        if parsed.current_context.is_empty() {
            return Err(self.field_error("current-context", "is missing: set it to the name of the context to use"));
        }
        let context = find(&parsed.contexts, &parsed.current_context).map(|at| parsed.contexts[at].context.clone());
        let context = context.ok_or_else(|| self.field_error("current-context", "does not match any context"))?;
        let cluster = find(&parsed.clusters, &context.cluster).map(|at| parsed.clusters[at].cluster.clone());
        let cluster = cluster.ok_or_else(|| self.field_error("context.cluster", "does not match any cluster"))?;
        let user = match context.user.as_str() {
            "" => User::default(),
            name => find(&parsed.users, name)
                .map(|at| parsed.users[at].user.clone())
                .ok_or_else(|| self.field_error("context.user", "does not match any user"))?,
        };
        if !cluster.proxy_url.is_empty() {
            return Err(
                self.field_error("cluster.proxy-url", "is not supported: remove it to call the service directly")
            );
        }
        Ok(WebhookConnection {
            server: self.server(&cluster.server)?,
            server_name: self.server_name(cluster.tls_server_name.clone())?,
            trust: self.trust(&cluster)?,
            identity: self.identity(&user)?,
            credential: self.credential(user)?,
        })
    }

    fn server(&self, text: &str) -> Result<Uri, KubeconfigError> {
        let wrong = || self.field_error("cluster.server", "must be a URL such as https://HOST:PORT/PATH");
        // A bare HOST:PORT also parses, and is rejected below.
        let url: Uri = text.trim().parse().map_err(|_| wrong())?;
        // A `$` indicates an unexpanded template.
        let is_host = |host: &str| !host.is_empty() && !host.contains('$');
        let good = matches!(url.scheme_str(), Some("https" | "http")) && url.host().is_some_and(is_host);
        if good { Ok(url) } else { Err(wrong()) }
    }

    fn server_name(&self, text: String) -> Result<Option<ServerName<'static>>, KubeconfigError> {
        if text.is_empty() {
            return Ok(None);
        }
        let wrong = |_| self.field_error("cluster.tls-server-name", "is not a valid host name");
        ServerName::try_from(text).map(Some).map_err(wrong)
    }

    fn trust(&self, cluster: &Cluster) -> Result<TrustRoots, KubeconfigError> {
        let pem = self.pem(
            "cluster.certificate-authority-data",
            cluster.certificate_authority_data.as_deref(),
            cluster.certificate_authority.as_deref(),
        )?;
        match (pem, cluster.insecure_skip_tls_verify) {
            (Some(_), true) => {
                let why = "cannot be combined with a certificate authority: remove one of them";
                Err(self.field_error("cluster.insecure-skip-tls-verify", why))
            }
            (Some(pem), false) => Ok(TrustRoots::Bundle(pem)),
            (None, true) => Ok(TrustRoots::Insecure),
            (None, false) => Ok(TrustRoots::System),
        }
    }

    fn identity(&self, user: &User) -> Result<Option<ClientIdentity>, KubeconfigError> {
        let certificate = self.pem(
            "user.client-certificate-data",
            user.client_certificate_data.as_deref(),
            user.client_certificate.as_deref(),
        )?;
        let key = self.pem("user.client-key-data", user.client_key_data.as_deref(), user.client_key.as_deref())?;
        match (certificate, key) {
            (Some(certificate), Some(key)) => Ok(Some(ClientIdentity { certificate, key })),
            (None, None) => Ok(None),
            _ => Err(self.field_error("user.client-certificate", "and user.client-key must be set together")),
        }
    }

    fn credential(&self, user: User) -> Result<Credential, KubeconfigError> {
        if !user.exec.is_null() || !user.auth_provider.is_null() {
            let why = "and user.auth-provider are not supported: use a client certificate, token or tokenFile";
            return Err(self.field_error("user.exec", why));
        }
        // As in client-go, the token file takes precedence.
        if let Some(file) = user.token_file {
            return Ok(Credential::TokenFile(self.dir.join(file)));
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

    /// PEM data, inline or from a referenced file.
    fn pem(
        &self,
        field: &'static str,
        data: Option<&str>,
        file: Option<&Path>,
    ) -> Result<Option<String>, KubeconfigError> {
        match (data.filter(|data| !data.is_empty()), file.filter(|file| !file.as_os_str().is_empty())) {
            (Some(data), _) => {
                let text = kubeconfig::decode(data).ok().and_then(|bytes| String::from_utf8(bytes).ok());
                text.map(Some).ok_or_else(|| self.field_error(field, "is not base64-encoded PEM"))
            }
            (None, Some(file)) => text_of(&self.dir.join(file)).map(Some),
            (None, None) => Ok(None),
        }
    }
}

fn secret(file: &Path, field: &'static str, text: &str) -> Result<HeaderValue, KubeconfigError> {
    let why = "contains characters that are not allowed in an HTTP header";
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

    fn describe(text: impl AsRef<[u8]>) -> Result<WebhookConnection, KubeconfigError> {
        let folder = tempfile::tempdir().unwrap();
        std::fs::write(folder.path().join("ca.pem"), "the authority").unwrap();
        std::fs::write(folder.path().join("config"), text).unwrap();
        read(&folder.path().join("config"))
    }

    #[tokio::test]
    async fn accepts_common_file_variations_and_relative_paths() {
        let described = describe(format!("\u{feff}{FILE}")).unwrap();
        assert_eq!(described.server.to_string(), "https://hook.lab:8443/review");
        assert_eq!(described.trust, TrustRoots::Bundle("the authority".into()));
        let header = described.credential.header().await.unwrap().unwrap();
        assert!(header == "Bearer secret" && header.is_sensitive());
        let powershell: Vec<u8> = format!("\u{feff}{FILE}").encode_utf16().flat_map(u16::to_le_bytes).collect();
        assert_eq!(describe(powershell).unwrap().server, described.server);
        let described = describe(FILE.replace("certificate-authority: ca.pem", "insecure-skip-tls-verify: yes"));
        assert_eq!(described.unwrap().trust, TrustRoots::Insecure);
    }

    #[test]
    fn errors_name_the_invalid_or_unsupported_field() {
        let fault = |from: &str, to: &str| describe(FILE.replace(from, to)).err().unwrap().to_string();
        assert!(
            fault("current-context: a", "current-context: b")
                .contains("config: current-context does not match any context")
        );
        assert!(fault("token: secret", "exec: {command: x}").contains("user.exec"));
        assert!(fault("certificate-authority: ca.pem", "proxy-url: http://p").contains("cluster.proxy-url"));
        for address in ["hook.lab", "http://$FALCO_SERVICE_CLUSTERIP:8765/k8s_audit"] {
            assert!(fault("https://hook.lab:8443/review", address).contains("cluster.server must be"), "{address}");
        }
        assert!(fault("ca.pem", "no.pem").contains("no.pem"));
        assert!(fault("token: secret", "client-key: ca.pem").contains("must be set together"));
    }
}
