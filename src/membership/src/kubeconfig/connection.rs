//! Selects the cluster and the credentials of rk's own commands, with the kubeconfig reader of `rk kubectl`.

use crate::https::HttpsClient;
use anyhow::{Context as _, bail, ensure};
use client::kubeconfig::loader;
use client::tls::{self, Identity};
use client::{Credentials, HttpsConfig, ServerList};
use objects::kubeconfig::{Cluster, User, entry};
use parking_lot::Mutex;
use rustls_pki_types::CertificateDer;
use rustls_pki_types::pem::PemObject;
use serde_json::Value;
use std::fs::File;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;

/// A server sets this variable for the commands that it starts. They then use the entries that the server wrote,
/// because `--write-kubeconfig` may name a file in which a user switches contexts.
pub const SERVER_ENTRIES_VARIABLE: &str = "RK_INTERNAL_SERVER_KUBECONFIG";
/// The cluster's CA, relative to a server's data directory.
const SERVER_CA: &str = "server/tls/ca.crt";
/// The names that a server may give its cluster and user.
const SERVER_ENTRY_NAMES: [&str; 2] = ["default", "rk"];

/// The state of the one command that this process runs. It is global because the released functions take only a path.
static COMMAND: OnceLock<CommandState> = OnceLock::new();

struct CommandState {
    /// The value of `--context`.
    context: Option<String>,
    /// The context of the first connection. `kubectl config use-context` must not redirect a running command.
    pinned_context: OnceLock<String>,
    printed_warnings: Mutex<Vec<String>>,
}

/// An API server and the credentials for it.
#[derive(Clone)]
pub struct Connection {
    pub server: String,
    pub ca_pem: Vec<u8>,
    pub credentials: Credentials,
}

impl Connection {
    pub fn into_https(self) -> HttpsConfig {
        let Self { server, ca_pem, credentials } = self;
        HttpsConfig { servers: ServerList::new(vec![server]), ca_pem, credentials, by_name: false }
    }

    /// A client for single requests.
    pub fn https_client(&self) -> anyhow::Result<HttpsClient> {
        let identity = match &self.credentials {
            Credentials::Certificate { cert_pem, key_pem } => Some(Identity { cert_pem, key_pem }),
            _ => None,
        };
        let https = HttpsClient::new(&self.server, tls::trusting(&self.ca_pem, identity)?);

        match &self.credentials {
            Credentials::Token(token) => https.with_token(token),
            _ => Ok(https),
        }
    }
}

/// Records the value of `--context`. Only the first call has an effect.
pub fn select_context(context: Option<String>) {
    let context = context.filter(|name| !name.is_empty());
    COMMAND.get_or_init(|| CommandState {
        context,
        pinned_context: OnceLock::new(),
        printed_warnings: Mutex::default(),
    });
}

fn context_flag() -> Option<&'static str> {
    COMMAND.get()?.context.as_deref()
}

fn is_started_by_server() -> bool {
    std::env::var_os(SERVER_ENTRIES_VARIABLE).is_some()
}

fn context_name(config: &Value) -> &str {
    let current = config["current-context"].as_str().unwrap_or_default();
    let Some(command) = COMMAND.get() else { return current };

    command.pinned_context.get_or_init(|| context_flag().unwrap_or(current).to_owned()).as_str()
}

/// Prints each warning once, although a command may connect many times.
fn warn(message: String) {
    let Some(command) = COMMAND.get() else { return };
    let mut printed = command.printed_warnings.lock();
    if !printed.contains(&message) {
        eprintln!("rk: {message}");
        printed.push(message);
    }
}

/// Splits a list of files. The name of an existing file may contain a colon.
fn files(path: &Path) -> Vec<PathBuf> {
    if path.exists() {
        return vec![path.to_owned()];
    }

    std::env::split_paths(path).filter(|file| !file.as_os_str().is_empty()).collect()
}

/// Whether a cluster is selected. If so, a command must not fall back to this machine's credentials or sockets.
pub fn is_configured(path: &Path) -> bool {
    context_flag().is_some() || files(path).iter().any(|file| File::open(file).is_ok())
}

/// The namespace of the selected context, if it has one.
pub fn context_namespace(path: &Path) -> Option<String> {
    let config = loader::load(&files(path)).ok()?;
    let namespace = loader::context(&config, context_name(&config)).ok()?.namespace;

    Some(namespace).filter(|namespace| !namespace.is_empty())
}

/// Loads the selected context from a file, or from a list of files as in `KUBECONFIG`.
pub fn load(path: &Path) -> anyhow::Result<Connection> {
    let files = files(path);
    let config = loader::load(&files)
        .context("cannot read the admin kubeconfig: run this command as root on a server, or pass --kubeconfig")?;

    let selected = if is_started_by_server() {
        let data_dir = PathBuf::from(std::env::var_os("RK_DATA_DIR").unwrap_or_default());
        server_entries(&config, &data_dir)
    } else {
        select(&config, context_name(&config), files.len())
    };
    let mut connection = selected
        .and_then(|(cluster, user)| resolve(&cluster, &user, &config))
        .with_context(|| format!("cannot use the kubeconfig {}", path.display()))?;

    // Clusters on different networks may have the same virtual IP, so the CA must match too.
    let local = files.iter().find_map(|file| {
        let local = super::local_server(file, &connection.server)?;
        share_a_certificate(&super::read(file).ok()?.ca_pem, &connection.ca_pem).then_some(local)
    });
    if let Some(local) = local {
        connection.server = local;
    }

    Ok(connection)
}

/// The client certificate that the server with this data directory wrote to the kubeconfig, whatever the current context
/// is.
pub fn certificate_of_server(path: &Path, data_dir: &Path) -> Option<String> {
    let config = loader::load(&[path.to_owned()]).ok()?;
    let (_, user) = server_entries(&config, data_dir).ok()?;
    let pem = objects::kubeconfig::decode(&user.client_certificate_data?).ok()?;

    String::from_utf8(pem).ok()
}

/// Finds the entries that the server wrote. They may no longer be the first, because kubectl sorts a file that it edits.
fn server_entries(config: &Value, data_dir: &Path) -> anyhow::Result<(Cluster, User)> {
    let path = data_dir.join(SERVER_CA);
    let local_ca = std::fs::read(&path).with_context(|| format!("cannot read {}", path.display()))?;

    let named = SERVER_ENTRY_NAMES
        .into_iter()
        .filter_map(|name| loader::cluster(config, name).ok().zip(loader::user(config, name).ok()));

    named
        .chain([first_entries(config)])
        .find(|(cluster, _)| matches!(ca_of(cluster), Ok(Some(ca)) if share_a_certificate(&local_ca, &ca)))
        .context("this server's cluster is missing: restart rk to write it again")
}

fn first_entries(config: &Value) -> (Cluster, User) {
    (entry(&config["clusters"][0]["cluster"]), entry(&config["users"][0]["user"]))
}

fn count(config: &Value, list: &str) -> usize {
    config[list].as_array().map_or(0, Vec::len)
}

fn select(config: &Value, name: &str, file_count: usize) -> anyhow::Result<(Cluster, User)> {
    if !name.is_empty() {
        let context = loader::context(config, name)?;
        return Ok((loader::cluster(config, &context.cluster)?, loader::user(config, &context.user)?));
    }

    // Released versions need no context in a single file.
    let (cluster, user) = first_entries(config);
    if count(config, "clusters") > 1 || count(config, "users") > 1 {
        ensure!(
            file_count == 1 && has_embedded_certificates(&cluster, &user),
            "current-context is not set: pass --context"
        );
        warn(format!("current-context is not set; using the first user and the first cluster, {}", cluster.server));
    }

    Ok((cluster, user))
}

fn has_embedded_certificates(cluster: &Cluster, user: &User) -> bool {
    cluster.certificate_authority_data.is_some() && user.client_certificate_data.is_some()
}

fn resolve(cluster: &Cluster, user: &User, config: &Value) -> anyhow::Result<Connection> {
    let address = cluster.server.trim_start_matches("https://").trim_end_matches('/');
    ensure!(!address.is_empty(), "no cluster is configured: check --kubeconfig, KUBECONFIG and --context");
    ensure!(!address.contains("://"), "the server's URL must start with https://");

    // Released versions accept first entries with embedded certificates, whatever else those entries contain.
    let (first_cluster, first_user) = first_entries(config);
    let was_accepted = has_embedded_certificates(cluster, user)
        && cluster.server == first_cluster.server
        && user.client_certificate_data == first_user.client_certificate_data
        && user.as_user == first_user.as_user;
    let unsupported = [
        ("a path in the server's URL", address.contains('/')),
        ("proxy-url", !cluster.proxy_url.is_empty()),
        ("tls-server-name", !cluster.tls_server_name.is_empty()),
        ("insecure-skip-tls-verify", cluster.insecure_skip_tls_verify),
        ("impersonation (as)", !user.as_user.is_empty()),
    ];
    for (setting, _) in unsupported.into_iter().filter(|(_, is_set)| *is_set) {
        ensure!(was_accepted, "this command does not support {setting}: remove it, or select another --context");
        warn(format!("ignoring {setting} in the kubeconfig, because this command does not support it"));
    }

    let ca_pem = ca_of(cluster)?.context("the cluster needs certificate-authority or certificate-authority-data")?;
    Ok(Connection { server: format!("https://{address}"), ca_pem, credentials: credentials(user)? })
}

fn ca_of(cluster: &Cluster) -> Result<Option<Vec<u8>>, loader::LoadError> {
    loader::content(
        cluster.certificate_authority_data.as_deref(),
        cluster.certificate_authority.as_deref(),
        "certificate-authority",
    )
}

fn credentials(user: &User) -> anyhow::Result<Credentials> {
    let certificate = loader::content(
        user.client_certificate_data.as_deref(),
        user.client_certificate.as_deref(),
        "client-certificate",
    )?;
    if let Some(cert_pem) = certificate {
        let key = loader::content(user.client_key_data.as_deref(), user.client_key.as_deref(), "client-key")?;
        let key_pem = key.context("the client certificate needs client-key or client-key-data")?;
        return Ok(Credentials::Certificate { cert_pem, key_pem });
    }

    match loader::token(user)? {
        Some(token) => Ok(Credentials::Token(token)),
        None => bail!(
            "the user needs a client certificate or a token: only `rk kubectl` supports exec plugins, auth-provider \
             and passwords"
        ),
    }
}

fn share_a_certificate(left: &[u8], right: &[u8]) -> bool {
    let known: Vec<_> = CertificateDer::pem_slice_iter(left).map_while(Result::ok).collect();
    CertificateDer::pem_slice_iter(right).map_while(Result::ok).any(|certificate| known.contains(&certificate))
}

/// The CA of a context's cluster, or nothing if the cluster names none.
fn ca_of_context(config: &Value, name: &str) -> anyhow::Result<Vec<u8>> {
    let context = loader::context(config, name)?;
    Ok(ca_of(&loader::cluster(config, &context.cluster)?)?.unwrap_or_default())
}

/// For a command that works on the data directory: fails if the selected context belongs to another cluster. Such a
/// command may run before a server or its kubeconfig exists.
pub fn ensure_local(path: &Path, data_dir: &Path) -> anyhow::Result<()> {
    if is_started_by_server() {
        return Ok(());
    }

    let config = loader::load(&files(path)).unwrap_or_default();
    // A server's only entry must not block a restore, during which the CA changes.
    if context_flag().is_none() && count(&config, "clusters") <= 1 {
        return Ok(());
    }

    let Ok(local_ca) = std::fs::read(data_dir.join(SERVER_CA)) else { return Ok(()) };
    let name = context_name(&config);
    ensure!(
        name.is_empty() || share_a_certificate(&local_ca, &ca_of_context(&config, name)?),
        "this command works on the server in {}, but the context {name:?} does not have that server's CA: select \
         the server's cluster with --context or --kubeconfig",
        data_dir.display()
    );

    Ok(())
}

/// Warns if a command defaults to the kubeconfig `own` while kubectl defaults to another cluster.
pub fn warn_if_kubectl_differs(own: &Path) {
    let Some(home) = std::env::var_os("HOME") else { return };
    let current_ca = |file: PathBuf| {
        let config = loader::load(&[file]).ok()?;
        ca_of_context(&config, &loader::word(&config["current-context"])?).ok()
    };

    if let Some(kubectl_ca) = current_ca(Path::new(&home).join(".kube/config"))
        && let Some(own_ca) = current_ca(own.to_owned())
        && !share_a_certificate(&kubectl_ca, &own_ca)
    {
        warn(format!(
            "using {}, not the current context of ~/.kube/config; pass --kubeconfig to choose",
            own.display()
        ));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FILE: &str = "
clusters:
- {name: a, cluster: {server: 'https://a:1', certificate-authority-data: Y2E=, tls-server-name: x}}
- {name: b, cluster: {server: 'b:1/', certificate-authority: ca.crt}}
- {name: c, cluster: {server: 'https://c:1/clusters/c', certificate-authority-data: Y2E=}}
users:
- {name: admin, user: {client-certificate-data: Y2E=, client-key-data: Y2E=}}
- {name: robot, user: {tokenFile: token}}
- {name: plugin, user: {exec: {command: login}}}
contexts:
- {name: a, context: {cluster: a, user: admin}}
- {name: b, context: {cluster: b, user: robot}}
- {name: c, context: {cluster: c, user: admin}}
- {name: plugin, context: {cluster: b, user: plugin}}
";

    fn certificate(base64: &str) -> String {
        format!("-----BEGIN CERTIFICATE-----\n{base64}\n-----END CERTIFICATE-----\n")
    }

    struct Directory(PathBuf);

    impl Directory {
        fn new(name: &str) -> Self {
            let path = std::env::temp_dir().join(format!("rk-context-{name}-{}", std::process::id()));
            std::fs::create_dir_all(path.join("server/tls")).unwrap();
            std::fs::write(path.join("config"), FILE).unwrap();
            std::fs::write(path.join("ca.crt"), certificate("AAAA")).unwrap();
            std::fs::write(path.join("token"), "secret\n").unwrap();
            Self(path)
        }

        fn list(&self, context: &str) -> PathBuf {
            std::fs::write(self.0.join("current"), format!("current-context: '{context}'")).unwrap();
            std::env::join_paths(["missing", "current", "config"].map(|name| self.0.join(name))).unwrap().into()
        }
    }

    impl Drop for Directory {
        fn drop(&mut self) {
            drop(std::fs::remove_dir_all(&self.0));
        }
    }

    #[test]
    fn follows_the_current_context_of_a_list_and_sends_its_token() {
        let directory = Directory::new("list");
        let ca = pki::Ca::generate("rk-test", jiff::Timestamp::now()).unwrap();
        std::fs::write(directory.0.join("ca.crt"), &ca.cert_pem).unwrap();

        let connection = load(&directory.list("b")).unwrap();
        let mut headers = http::HeaderMap::new();
        connection.https_client().unwrap().authorize(&mut headers);

        assert_eq!(connection.server, "https://b:1");
        assert_eq!(headers["authorization"], "Bearer secret");
    }

    #[test]
    fn an_unusable_context_does_not_select_another_cluster() {
        let directory = Directory::new("unusable");
        for (context, expected) in [("gone", "not found"), ("c", "a path"), ("plugin", "exec"), ("", "not set")] {
            let error = load(&directory.list(context)).err().unwrap();
            assert!(format!("{error:#}").contains(expected), "{error:#}");
        }
    }

    #[test]
    fn accepts_first_entries_as_released_versions_do() {
        let directory = Directory::new("released");
        for path in [directory.0.join("config"), directory.list("a")] {
            assert_eq!(load(&path).unwrap().server, "https://a:1");
        }
    }

    #[test]
    fn a_server_finds_its_entries_in_a_sorted_file() {
        let directory = Directory::new("sorted");
        let text = b"
clusters:
- {name: default, cluster: {server: other, certificate-authority-data: Y2E=}}
- {name: rk, cluster: {server: own, certificate-authority: ca.crt}}
users: [{name: default, user: {token: other}}, {name: rk, user: {token: own}}]
";
        let config = loader::read(text, &directory.0.join("config")).unwrap();

        std::fs::write(directory.0.join(SERVER_CA), certificate("AAAA")).unwrap();
        let (cluster, user) = server_entries(&config, &directory.0).unwrap();
        assert_eq!([cluster.server, user.token], ["own", "own"]);

        std::fs::write(directory.0.join(SERVER_CA), certificate("BBBB")).unwrap();
        assert!(server_entries(&config, &directory.0).is_err());
    }

    #[test]
    fn a_local_command_rejects_the_context_of_another_cluster() {
        let directory = Directory::new("local");
        for (ca, is_local) in [("AAAA", true), ("BBBB", false)] {
            std::fs::write(directory.0.join("server/tls/ca.crt"), certificate(ca)).unwrap();
            assert_eq!(ensure_local(&directory.list("b"), &directory.0).is_ok(), is_local);
        }
    }
}
