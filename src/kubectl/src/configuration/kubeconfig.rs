//! Loads the cluster address and credentials from the files in `KUBECONFIG`, from `~/.kube/config`, or from the
//! kubeconfig that the local rk server wrote.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
pub(crate) use client::kubeconfig::loader::LISTS;
use client::kubeconfig::loader::{self, LoadError, empty, word};
use objects::kubeconfig::{Cluster, User};
use serde_json::{Value, json};

use crate::cli::flags::Args;
use crate::cli::plugins;
use crate::error::{Error, Result, local_error};
use crate::terminal;
use crate::transport::api::segment;

const RK_KUBECONFIG: &str = "/etc/rk/rk.yaml";

/// The merged contents of all kubeconfig files.
#[derive(Debug)]
pub(crate) struct Config {
    /// New entries are written to the first file.
    pub(crate) files: Vec<PathBuf>,
    pub(crate) value: Value,
}

/// The server address, TLS settings and credentials for requests.
#[derive(Default)]
pub(crate) struct RestConfig {
    pub(crate) server: String,
    pub(crate) ca: Option<Vec<u8>>,
    pub(crate) insecure_skip_tls_verify: bool,
    /// The name to verify in the server's certificate, if it differs from the host.
    pub(crate) server_name: Option<String>,
    /// The proxy URL. If unset, the environment's proxy applies.
    pub(crate) proxy: Option<String>,
    /// The client certificate and key in PEM format.
    pub(crate) identity: Option<(Vec<u8>, Vec<u8>)>,
    pub(crate) authorization: Option<String>,
    /// The impersonation headers.
    pub(crate) impersonation: Vec<(String, String)>,
    pub(crate) namespace: String,
}

impl Config {
    pub(crate) fn load(args: &Args) -> Result<Self> {
        Self::from_files(files(args.non_empty("kubeconfig")), args)
    }

    /// Like [`Config::load`], for commands that create the file if it is missing.
    pub(crate) fn load_to_change(args: &Args) -> Result<Self> {
        let mut files = files(args.non_empty("kubeconfig"));
        if files.iter().any(|file| file.exists()) {
            return Self::from_files(files, args);
        }
        if let Some(home) = std::env::var_os("HOME").filter(|_| !is_explicit(args)) {
            files = vec![Path::new(&home).join(".kube/config")];
        }
        Ok(Self { files, value: empty() })
    }

    fn from_files(files: Vec<PathBuf>, args: &Args) -> Result<Self> {
        let value = loader::load(&files).map_err(|error| match error {
            LoadError::Read { file, source } => local_error(read_error_message(&file, &source, is_explicit(args))),
            other => other.into(),
        })?;

        Ok(Self { files, value })
    }

    /// An entry of one of the [`LISTS`], by its name.
    pub(crate) fn named(&self, list: &str, name: &str) -> Option<&Value> {
        loader::named(&self.value, list, name)
    }

    pub(crate) fn current<'a>(&'a self, args: &'a Args) -> &'a str {
        args.non_empty("context").or_else(|| self.value["current-context"].as_str()).unwrap_or_default()
    }

    pub(crate) fn rest_config(&self, args: &Args) -> Result<RestConfig> {
        let mut context = loader::context(&self.value, self.current(args))?;
        context.cluster = flag_or(args, "cluster", &context.cluster).unwrap_or_default();
        context.user = flag_or(args, "user", &context.user).unwrap_or_default();

        let cluster = loader::cluster(&self.value, &context.cluster)?;
        let user = loader::user(&self.value, &context.user)?;
        let server = flag_or(args, "server", &cluster.server).ok_or_else(|| {
            local_error(
                "no cluster is configured: set KUBECONFIG to the cluster's kubeconfig, or use --context or \
                 --server",
            )
        })?;
        let server = if server.contains("://") { server } else { format!("https://{server}") };
        let mut rest = RestConfig { server, ..RestConfig::default() };
        rest.insecure_skip_tls_verify = args.on_or("insecure-skip-tls-verify", cluster.insecure_skip_tls_verify);
        rest.proxy = non_empty(&cluster.proxy_url);
        let (data, file) = (cluster.certificate_authority_data.as_deref(), cluster.certificate_authority.as_deref());
        rest.ca = content(data, file, "certificate-authority", args)?;
        rest.server_name = flag_or(args, "tls-server-name", &cluster.tls_server_name);
        rest.namespace = flag_or(args, "namespace", &context.namespace).unwrap_or_else(|| "default".to_owned());
        rest.load_credentials(&cluster, &user, args)?;
        Ok(rest)
    }
}

impl RestConfig {
    /// A placeholder for commands that do not contact a server.
    pub(crate) fn offline(args: &Args) -> Self {
        let namespace = args.non_empty("namespace").unwrap_or("default").to_owned();
        Self { server: "http://localhost".to_owned(), namespace, ..Self::default() }
    }

    fn load_credentials(&mut self, cluster: &Cluster, user: &User, args: &Args) -> Result<()> {
        self.impersonation = impersonation_headers(user, args);
        let certificate = content(
            user.client_certificate_data.as_deref(),
            user.client_certificate.as_deref(),
            "client-certificate",
            args,
        )?;
        let key = content(user.client_key_data.as_deref(), user.client_key.as_deref(), "client-key", args)?;
        self.identity = certificate.zip(key);
        let token = match args.text("token") {
            Some(token) => Some(token.to_owned()),
            None => loader::token(user)?,
        };
        self.authorization = token.map(|token| format!("Bearer {token}"));
        let own = |flag: &str, field: &str| args.text(flag).map(str::to_owned).or_else(|| non_empty(field));
        if let (Some(name), Some(password)) = (own("username", &user.username), own("password", &user.password)) {
            self.authorization = Some(format!("Basic {}", STANDARD.encode(format!("{name}:{password}"))));
        }
        if self.authorization.is_none() && user.auth_provider["name"] == "oidc" {
            let token = word(&user.auth_provider["config"]["id-token"]);
            self.authorization = token.map(|token| format!("Bearer {token}"));
        }
        if self.authorization.is_none() && user.exec.is_object() {
            args.plugin_policy.check(user.exec["command"].as_str().unwrap_or_default(), plugins::program)?;
            // The plugin cannot prompt if standard input carries a manifest.
            let can_prompt = terminal::stdin_is_tty() && !args.all("filename").contains(&"-");
            let request = self.exec_credential_request(&user.exec, cluster, can_prompt)?;
            self.run_exec_plugin(&user.exec, &request)?;
        }
        Ok(())
    }

    /// Builds the ExecCredential request for a credential plugin.
    fn exec_credential_request(&self, exec: &Value, cluster: &Cluster, can_prompt: bool) -> Result<Value> {
        let interactive = match exec["interactiveMode"].as_str() {
            Some("Never") => false,
            Some("Always") if !can_prompt => {
                return Err(local_error(
                    "exec plugin cannot support interactive mode: standard input is not a terminal",
                ));
            }
            _ => can_prompt,
        };
        let mut spec = json!({"interactive": interactive});
        if exec["provideClusterInfo"] == true {
            let mut about = json!({"server": self.server});
            if let Some(ca_pem) = &self.ca {
                about["certificate-authority-data"] = STANDARD.encode(ca_pem).into();
            }
            if let Some(name) = &self.server_name {
                about["tls-server-name"] = name.as_str().into();
            }
            if self.insecure_skip_tls_verify {
                about["insecure-skip-tls-verify"] = true.into();
            }
            let mut extensions = cluster.extensions.as_array().into_iter().flatten();
            if let Some(own) = extensions.find(|entry| entry["name"] == "client.authentication.k8s.io/exec") {
                about["config"] = own["extension"].clone();
            }
            spec["cluster"] = about;
        }
        Ok(json!({"apiVersion": exec["apiVersion"], "kind": "ExecCredential", "spec": spec}))
    }

    /// Runs an exec credential plugin.
    fn run_exec_plugin(&mut self, exec: &Value, request: &Value) -> Result<()> {
        let program = exec["command"].as_str().unwrap_or_default();
        let mut command = Command::new(program);
        command.args(exec["args"].as_array().into_iter().flatten().filter_map(Value::as_str));
        for variable in exec["env"].as_array().into_iter().flatten() {
            command.env(variable["name"].as_str().unwrap_or_default(), variable["value"].as_str().unwrap_or_default());
        }
        if request["spec"]["interactive"] == true {
            command.stdin(Stdio::inherit());
        }
        let output = command.env("KUBERNETES_EXEC_INFO", request.to_string()).stderr(Stdio::inherit()).output();
        let output = output.map_err(|error| local_error(format!("getting credentials: exec: {program}: {error}")))?;
        if !output.status.success() {
            return Err(local_error(format!("getting credentials: exec: {program} failed: {}", output.status)));
        }
        let response: Value = serde_json::from_slice(&output.stdout)
            .map_err(|_| local_error(format!("getting credentials: {program} did not print a valid ExecCredential")))?;
        let text = |field: &str| response["status"][field].as_str().map(str::to_owned);
        self.authorization = text("token").map(|token| format!("Bearer {token}"));
        let pem = |field| text(field).map(String::into_bytes);
        self.identity = pem("clientCertificateData").zip(pem("clientKeyData")).or(self.identity.take());
        Ok(())
    }
}

/// The impersonation headers, from the flags or else from the kubeconfig user.
fn impersonation_headers(user: &User, args: &Args) -> Vec<(String, String)> {
    let texts = |list: &Value| list.as_array().into_iter().flatten().filter_map(word).collect::<Vec<_>>();
    let mut headers = Vec::new();
    headers.extend(flag_or(args, "as", &user.as_user).map(|name| ("impersonate-user".to_owned(), name)));
    headers.extend(flag_or(args, "as-uid", &user.as_uid).map(|uid| ("impersonate-uid".to_owned(), uid)));
    let given: Vec<String> = args.all("as-group").into_iter().map(str::to_owned).collect();
    let groups = if given.is_empty() { texts(&user.as_groups) } else { given };
    headers.extend(groups.into_iter().map(|group| ("impersonate-group".to_owned(), group)));
    let extra = |key: &str| format!("impersonate-extra-{}", segment(key).to_lowercase());
    let given: Vec<_> = args.all("as-user-extra").into_iter().filter_map(|pair| pair.split_once('=')).collect();
    if given.is_empty() {
        for (key, values) in user.as_user_extra.as_object().into_iter().flatten() {
            headers.extend(texts(values).into_iter().map(|value| (extra(key), value)));
        }
    }
    headers.extend(given.into_iter().map(|(key, value)| (extra(key), value.to_owned())));
    headers
}

fn non_empty(field: &str) -> Option<String> {
    (!field.is_empty()).then(|| field.to_owned())
}

/// The value of a flag, or else of the kubeconfig's field. An empty value counts as unset.
fn flag_or(args: &Args, flag: &str, field: &str) -> Option<String> {
    non_empty(args.non_empty(flag).unwrap_or(field))
}

fn files(flag: Option<&str>) -> Vec<PathBuf> {
    if let Some(file) = flag {
        return vec![file.into()];
    }
    let listed = std::env::var_os("KUBECONFIG").filter(|value| !value.is_empty());
    if let Some(listed) = listed {
        return std::env::split_paths(&listed).filter(|file| !file.as_os_str().is_empty()).collect();
    }
    let home = std::env::var_os("HOME").map(|home| Path::new(&home).join(".kube/config"));
    let own = std::env::var_os("RK_WRITE_KUBECONFIG").map_or_else(|| PathBuf::from(RK_KUBECONFIG), PathBuf::from);
    vec![home.filter(|file| file.exists()).unwrap_or(own)]
}

/// Whether the kubeconfig was set explicitly.
fn is_explicit(args: &Args) -> bool {
    args.non_empty("kubeconfig").is_some() || std::env::var_os("KUBECONFIG").is_some_and(|value| !value.is_empty())
}

fn read_error_message(file: &Path, error: &std::io::Error, explicit: bool) -> String {
    let hint = match error.kind() {
        std::io::ErrorKind::NotFound if explicit => ": check the path in --kubeconfig or KUBECONFIG",
        std::io::ErrorKind::PermissionDenied => ": run this as root, or copy the file to ~/.kube/config",
        std::io::ErrorKind::NotFound => {
            ": no rk server runs on this host and ~/.kube/config does not exist; set KUBECONFIG to the \
             cluster's kubeconfig"
        }
        _ => "",
    };
    let why = match error.kind() {
        std::io::ErrorKind::NotFound => "no such file or directory".to_owned(),
        _ => error.to_string(),
    };
    format!("read {}: {why}{hint}", file.display())
}

/// Reads a value from its flag, its `…-data` field or its file, in that order.
fn content(data: Option<&str>, file: Option<&Path>, key: &str, args: &Args) -> Result<Option<Vec<u8>>> {
    Ok(match args.text(key) {
        Some(file) => loader::content(None, Some(Path::new(file)), key)?,
        None => loader::content(data, file, key)?,
    })
}

impl From<LoadError> for Error {
    fn from(error: LoadError) -> Self {
        local_error(client::format_error(&error))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use client::kubeconfig::loader::{merge, read};
    use objects::kubeconfig;

    const FILE: &str = "
clusters:
- {name: a, cluster: {server: 'https://10.0.0.1:6443', certificate-authority: ca.crt}}
users:
- {name: me, user: {token: 123}}
contexts:
- {name: one, context: {cluster: a, user: me, namespace: shop}}
current-context: one
";

    #[test]
    fn first_file_wins_and_paths_are_relative_to_their_file() {
        let mut all = json!({"clusters": [], "contexts": [], "users": [], "current-context": ""});
        merge(&mut all, read(FILE.as_bytes(), Path::new("/one/config")).unwrap());
        merge(&mut all, read(FILE.replace("10.0.0.1", "10.0.0.2").as_bytes(), Path::new("/two/config")).unwrap());
        assert_eq!(all["clusters"].as_array().unwrap().len(), 1);
        assert_eq!(all["clusters"][0]["cluster"]["certificate-authority"], "/one/ca.crt");
        assert_eq!(all["clusters"][0]["cluster"]["server"], "https://10.0.0.1:6443");
        assert_eq!(all["current-context"], "one");
    }

    #[test]
    fn rejects_unknown_api_version() {
        let error = read(b"apiVersion: v-1\nkind: Config\n", Path::new("c")).unwrap_err().to_string();
        assert!(error.starts_with("error loading config file \"c\": no kind"), "{error}");
        assert!(read(b"apiVersion: v1\nkind: Config\n", Path::new("c")).is_ok());
    }

    #[test]
    fn missing_explicit_file_does_not_mention_local_server() {
        let gone = std::io::Error::from(std::io::ErrorKind::NotFound);
        let named = read_error_message(Path::new("/a"), &gone, true);
        assert!(
            named.starts_with("read /a: no such file or directory")
                && named.ends_with("check the path in --kubeconfig or KUBECONFIG"),
            "{named}"
        );
        assert!(read_error_message(Path::new("/a"), &gone, false).contains("no rk server runs on this host"));
    }

    #[test]
    fn accepts_numeric_token() {
        let mut rest = RestConfig::default();
        rest.load_credentials(&Cluster::default(), &kubeconfig::entry(&json!({"token": 123})), &Args::default())
            .unwrap();
        assert_eq!(rest.authorization.as_deref(), Some("Bearer 123"));
        let user = json!({"auth-provider": {"name": "oidc", "config": {"id-token": "a.b.c"}}});
        let mut rest = RestConfig::default();
        rest.load_credentials(&Cluster::default(), &kubeconfig::entry(&user), &Args::default()).unwrap();
        assert_eq!(rest.authorization.as_deref(), Some("Bearer a.b.c"));
    }

    #[test]
    fn impersonates_as_configured_in_kubeconfig() {
        let user = json!({"as": "ann", "as-groups": ["ops", "dev"], "as-user-extra": {"acme.com/Team": ["blue"]}});
        let headers = |words: &[&str]| {
            let words: Vec<_> = words.iter().map(|word| (*word).to_owned()).collect();
            let args = crate::cli::flags::parse(&crate::cli::verbs::flags_of("get"), &words).unwrap();
            impersonation_headers(&kubeconfig::entry(&user), &args)
                .into_iter()
                .map(|(name, value)| format!("{name}: {value}"))
                .collect::<Vec<_>>()
        };
        let extra = "impersonate-extra-acme.com%2fteam: blue";
        let own = ["impersonate-user: ann", "impersonate-group: ops", "impersonate-group: dev", extra];
        assert_eq!(headers(&[]), own);
        let given = ["impersonate-user: bob", "impersonate-group: qa", extra];
        assert_eq!(headers(&["--as=bob", "--as-group=qa"]), given);
    }

    #[test]
    fn exec_plugin_receives_cluster_info_on_request() {
        let rest = RestConfig { server: "https://a".into(), ca: Some(b"ca".to_vec()), ..RestConfig::default() };
        let extension = json!({"name": "client.authentication.k8s.io/exec", "extension": {"audience": "x"}});
        let cluster: Cluster = kubeconfig::entry(&json!({"extensions": [extension]}));
        let spec = |exec: Value, can_prompt| {
            rest.exec_credential_request(&exec, &cluster, can_prompt).map(|told| told["spec"].clone())
        };
        assert_eq!(spec(json!({}), false).unwrap(), json!({"interactive": false}));
        assert_eq!(spec(json!({"interactiveMode": "Never"}), true).unwrap(), json!({"interactive": false}));
        assert!(spec(json!({"interactiveMode": "Always"}), false).is_err());
        let about = json!({"server": "https://a", "certificate-authority-data": "Y2E=", "config": {"audience": "x"}});
        let told = spec(json!({"provideClusterInfo": true}), true).unwrap();
        assert_eq!(told, json!({"interactive": true, "cluster": about}));
    }

    #[test]
    fn supports_tls_server_name() {
        let text = FILE.replace("certificate-authority: ca.crt", "tls-server-name: api.lab.example");
        let config = Config { files: vec![], value: read(text.as_bytes(), Path::new("config")).unwrap() };
        let named = |words: &[&str]| {
            let words: Vec<_> =
                words.iter().chain(&["--insecure-skip-tls-verify"]).map(|word| (*word).to_owned()).collect();
            let args = crate::cli::flags::parse(&crate::cli::verbs::flags_of("get"), &words).unwrap();
            let rest = config.rest_config(&args).unwrap();
            (rest.server_name.clone(), crate::transport::api::ApiClient::new(rest, &args).is_ok())
        };
        assert_eq!(named(&[]), (Some("api.lab.example".to_owned()), true));
        assert_eq!(named(&["--tls-server-name=other.example"]), (Some("other.example".to_owned()), true));
        assert!(!named(&["--tls-server-name=no name"]).1);
    }

    #[test]
    fn context_selects_cluster_user_and_namespace() {
        let text = FILE.replace(", certificate-authority: ca.crt", "");
        let config = Config { files: vec![], value: read(text.as_bytes(), Path::new("config")).unwrap() };
        let rest = config.rest_config(&Args::default()).unwrap();
        assert_eq!((rest.server.as_str(), rest.namespace.as_str()), ("https://10.0.0.1:6443", "shop"));
        assert_eq!(rest.server_name, None);
        assert!(config.named("contexts", "two").is_none());
        let words = ["--namespace=", "--context="].map(str::to_owned);
        let unset = crate::cli::flags::parse(&crate::cli::verbs::flags_of("get"), &words).unwrap();
        assert_eq!(config.rest_config(&unset).unwrap().namespace, "shop", "an empty flag says nothing");
    }
}
