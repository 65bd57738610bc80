//! A container's environment: `env`, `envFrom`, service variables, and the expanded command. Pure.

pub use crate::compat::in_spec_env::*;
use std::collections::BTreeMap;
use std::net::IpAddr;

use k8s_openapi::api::core::v1::{ConfigMap, Container, EnvVarSource, FileKeySelector, Pod, Secret, Service};

use super::downward_api::{self, Allocatable, FieldError, PodAddresses};
use super::env_file;
use super::expand::expand;

/// Linux's limit on the total size of arguments and environment variables.
const MAX_ENV_BYTES: usize = 6 << 20;
/// What a variable costs in addition to its name and value.
const VARIABLE_BYTES: usize = 32;

/// Why the environment cannot be built. The container waits with `CreateContainerConfigError`.
#[derive(Debug, thiserror::Error)]
pub enum EnvError {
    #[error("configmap \"{0}\" not found")]
    NoConfigMap(String),
    #[error("secret \"{0}\" not found")]
    NoSecret(String),
    #[error("couldn't find key {key} in ConfigMap {namespace}/{name}")]
    NoConfigMapKey { namespace: String, name: String, key: String },
    #[error("couldn't find key {key} in Secret {namespace}/{name}")]
    NoSecretKey { namespace: String, name: String, key: String },
    #[error("key {key} of Secret {namespace}/{name} is not valid UTF-8 and cannot be used as an environment variable")]
    NotText { namespace: String, name: String, key: String },
    #[error(transparent)]
    Field(#[from] FieldError),
    #[error("environment variable key \"{key}\" not found in file \"{path}\"")]
    NoFileKey { path: String, key: String },
    #[error("couldn't parse env file \"{path}\": {why}")]
    File { path: String, why: String },
    #[error("environment variable {0} has a source that this node does not support")]
    Unsupported(String),
    #[error("the container's environment variables exceed the kernel's limit of 6 MiB")]
    TooLarge,
}

/// The prefetched objects that a pod's variables can refer to. An object that is absent here does not exist.
#[derive(Default)]
pub struct EnvSources {
    pub config_maps: BTreeMap<String, std::sync::Arc<ConfigMap>>,
    pub secrets: BTreeMap<String, std::sync::Arc<Secret>>,
    /// The contents or read errors of the existing env files, by volume and path.
    pub files: BTreeMap<(String, String), Result<String, String>>,
}

/// The inputs for computing the environment.
pub struct EnvInput<'a> {
    pub pod: &'a Pod,
    pub container: &'a Container,
    pub sources: &'a EnvSources,
    pub service_env: &'a BTreeMap<String, String>,
    pub addresses: &'a PodAddresses,
    pub allocatable: &'a Allocatable,
}

/// The names of the ConfigMaps and Secrets that `container` takes variables from.
pub fn references(container: &Container) -> (Vec<&str>, Vec<&str>) {
    let (mut maps, mut secrets) = (Vec::new(), Vec::new());
    for from in container.env_from.iter().flatten() {
        maps.extend(from.config_map_ref.as_ref().map(|r| r.name.as_str()));
        secrets.extend(from.secret_ref.as_ref().map(|r| r.name.as_str()));
    }
    for source in container.env.iter().flatten().filter_map(|v| v.value_from.as_ref()) {
        maps.extend(source.config_map_key_ref.as_ref().map(|r| r.name.as_str()));
        secrets.extend(source.secret_key_ref.as_ref().map(|r| r.name.as_str()));
    }
    (maps, secrets)
}

/// The variables, sorted by name. Later sources win: service variables, `envFrom` in order, `env` in order.
pub fn environment(input: &EnvInput<'_>) -> Result<BTreeMap<String, String>, EnvError> {
    let mut own = env_from(input)?;
    let mut size = size_of_variables(&own);
    for variable in input.container.env.iter().flatten() {
        let value = match (variable.value.as_deref().filter(|v| !v.is_empty()), &variable.value_from) {
            (Some(text), _) => {
                Some(expand(text, |n| own.get(n).or_else(|| input.service_env.get(n)).map(String::as_str)))
            }
            (None, Some(source)) => value_from(input, &variable.name, source)?,
            (None, None) => Some(String::new()),
        };
        // A missing optional source keeps the value from earlier sources.
        if let Some(value) = value {
            grow(&mut size, variable.name.len() + value.len())?;
            own.insert(variable.name.clone(), value);
        }
    }
    for (name, value) in input.service_env {
        grow(&mut size, name.len() + value.len())?;
        own.entry(name.clone()).or_insert_with(|| value.clone());
    }
    Ok(own)
}

pub(crate) fn size_of_variables(env: &BTreeMap<String, String>) -> usize {
    env.iter().map(|(name, value)| VARIABLE_BYTES + name.len() + value.len()).sum()
}

/// Adds a variable whose name and value have this many bytes.
fn grow(size: &mut usize, bytes: usize) -> Result<(), EnvError> {
    *size += VARIABLE_BYTES + bytes;
    if *size > MAX_ENV_BYTES { Err(EnvError::TooLarge) } else { Ok(()) }
}

fn namespace(input: &EnvInput<'_>) -> String {
    input.pod.metadata.namespace.clone().unwrap_or_default()
}

fn env_from(input: &EnvInput<'_>) -> Result<BTreeMap<String, String>, EnvError> {
    let mut out = BTreeMap::new();
    let mut size = 0;
    for from in input.container.env_from.iter().flatten() {
        let prefix = from.prefix.as_deref().unwrap_or_default();
        if let Some(reference) = &from.config_map_ref {
            match input.sources.config_maps.get(&reference.name) {
                Some(map) => {
                    for (key, value) in map.data.iter().flatten().filter(|(k, _)| is_variable_name(k)) {
                        grow(&mut size, prefix.len() + key.len() + value.len())?;
                        out.insert(format!("{prefix}{key}"), value.clone());
                    }
                }
                None if reference.optional == Some(true) => {}
                None => return Err(EnvError::NoConfigMap(reference.name.clone())),
            }
        }
        if let Some(reference) = &from.secret_ref {
            match input.sources.secrets.get(&reference.name) {
                Some(secret) => {
                    for (key, value) in secret.data.iter().flatten().filter(|(k, _)| is_variable_name(k)) {
                        let value = text(input, &reference.name, key, &value.0)?;
                        grow(&mut size, prefix.len() + key.len() + value.len())?;
                        out.insert(format!("{prefix}{key}"), value);
                    }
                }
                None if reference.optional == Some(true) => {}
                None => return Err(EnvError::NoSecret(reference.name.clone())),
            }
        }
    }
    Ok(out)
}

/// Any printable ASCII but `=` may be in a variable's name.
fn is_variable_name(key: &str) -> bool {
    !key.is_empty() && key.bytes().all(|b| (0x20..0x7f).contains(&b) && b != b'=')
}

fn text(input: &EnvInput<'_>, name: &str, key: &str, bytes: &[u8]) -> Result<String, EnvError> {
    match std::str::from_utf8(bytes) {
        Ok(text) => Ok(text.to_owned()),
        Err(_) => Err(EnvError::NotText { namespace: namespace(input), name: name.to_owned(), key: key.to_owned() }),
    }
}

fn value_from(input: &EnvInput<'_>, variable: &str, source: &EnvVarSource) -> Result<Option<String>, EnvError> {
    if let Some(reference) = &source.field_ref {
        return Ok(Some(downward_api::field(input.pod, input.addresses, &reference.field_path)?));
    }
    if let Some(reference) = &source.resource_field_ref {
        return Ok(Some(downward_api::resource(input.pod, Some(input.container), reference, input.allocatable)?));
    }
    if let Some(reference) = &source.config_map_key_ref {
        let map = input.sources.config_maps.get(&reference.name);
        let value = map.and_then(|m| m.data.as_ref()).and_then(|d| d.get(&reference.key)).cloned();
        return match (value, map, reference.optional == Some(true)) {
            (Some(value), ..) => Ok(Some(value)),
            (None, _, true) => Ok(None),
            (None, None, _) => Err(EnvError::NoConfigMap(reference.name.clone())),
            (None, Some(_), _) => Err(EnvError::NoConfigMapKey {
                namespace: namespace(input),
                name: reference.name.clone(),
                key: reference.key.clone(),
            }),
        };
    }
    if let Some(reference) = &source.secret_key_ref {
        let secret = input.sources.secrets.get(&reference.name);
        let value = secret.and_then(|s| s.data.as_ref()).and_then(|d| d.get(&reference.key));
        return match (value, secret, reference.optional == Some(true)) {
            (Some(value), ..) => Ok(Some(text(input, &reference.name, &reference.key, &value.0)?)),
            (None, _, true) => Ok(None),
            (None, None, _) => Err(EnvError::NoSecret(reference.name.clone())),
            (None, Some(_), _) => Err(EnvError::NoSecretKey {
                namespace: namespace(input),
                name: reference.name.clone(),
                key: reference.key.clone(),
            }),
        };
    }
    if let Some(reference) = &source.file_key_ref {
        return from_file(input.sources, reference);
    }
    Err(EnvError::Unsupported(variable.to_owned()))
}

fn from_file(sources: &EnvSources, reference: &FileKeySelector) -> Result<Option<String>, EnvError> {
    let FileKeySelector { key, path, volume_name, optional } = reference;
    let wrong = |why: String| EnvError::File { path: path.clone(), why };
    let found = match sources.files.get(&(volume_name.clone(), path.clone())) {
        None => None,
        Some(Ok(text)) => env_file::value(text, key).map_err(|error| wrong(error.to_string()))?,
        Some(Err(why)) => return Err(wrong(why.clone())),
    };
    if found.is_none() && *optional != Some(true) {
        return Err(EnvError::NoFileKey { path: path.clone(), key: key.clone() });
    }
    Ok(found)
}

/// Returns the expanded command and arguments, with the image's entrypoint and command as defaults.
///
/// `command` replaces both the image's entrypoint and its command. `args` alone replaces only the image's command.
pub fn arguments(
    container: &Container,
    env: &BTreeMap<String, String>,
    entrypoint: &[String],
    image_command: &[String],
) -> Vec<String> {
    let mut size = 0;
    let mut expanded = |list: &Option<Vec<String>>| -> Vec<String> {
        let one = |argument: &String| {
            // The kernel will reject the arguments anyway, so stop expanding them.
            if size > MAX_ENV_BYTES {
                return argument.clone();
            }
            let text = expand(argument, |name| env.get(name).map(String::as_str));
            size += text.len();
            text
        };
        list.iter().flatten().map(one).collect()
    };
    let command = expanded(&container.command);
    let args = expanded(&container.args);
    // Docker writes an entrypoint that was cleared as one empty string.
    let entrypoint = if entrypoint == [""] { &[] } else { entrypoint };
    match (command.is_empty(), args.is_empty()) {
        (false, _) => command.into_iter().chain(args).collect(),
        (true, false) => entrypoint.iter().cloned().chain(args).collect(),
        (true, true) => entrypoint.iter().chain(image_command).cloned().collect(),
    }
}

/// The Docker-link style variables for Services: those of the pod's namespace if `enableServiceLinks` is set, and
/// always the `kubernetes` Service.
pub fn service_variables<'a>(
    services: impl IntoIterator<Item = &'a Service>,
    pod_namespace: &str,
    enable_links: bool,
) -> BTreeMap<String, String> {
    let mut out = BTreeMap::new();
    for service in services {
        let namespace = service.metadata.namespace.as_deref().unwrap_or_default();
        let name = service.metadata.name.as_deref().unwrap_or_default();
        let master = namespace == "default" && name == "kubernetes";
        if master || (enable_links && namespace == pod_namespace) {
            add_service(&mut out, name, service);
        }
    }
    out
}

fn add_service(out: &mut BTreeMap<String, String>, name: &str, service: &Service) {
    let Some(spec) = &service.spec else { return };
    let Some(ip) = spec.cluster_ip.as_deref().filter(|ip| ip.parse::<IpAddr>().is_ok()) else { return };
    let Some(ports) = spec.ports.as_deref().filter(|p| !p.is_empty()) else { return };
    let prefix = variable_prefix(name);
    let host = if ip.contains(':') { format!("[{ip}]") } else { ip.to_owned() };
    out.insert(format!("{prefix}_SERVICE_HOST"), ip.to_owned());
    out.insert(format!("{prefix}_SERVICE_PORT"), ports[0].port.to_string());
    for (index, port) in ports.iter().enumerate() {
        // The environment will be rejected anyway.
        if out.len() * VARIABLE_BYTES > MAX_ENV_BYTES {
            return;
        }
        let protocol = port.protocol.as_deref().unwrap_or("TCP");
        let lower = protocol.to_ascii_lowercase();
        if let Some(port_name) = port.name.as_deref().filter(|n| !n.is_empty()) {
            out.insert(format!("{prefix}_SERVICE_PORT_{}", variable_prefix(port_name)), port.port.to_string());
        }
        let url = format!("{lower}://{host}:{}", port.port);
        if index == 0 {
            out.insert(format!("{prefix}_PORT"), url.clone());
        }
        let base = format!("{prefix}_PORT_{}_{}", port.port, protocol.to_ascii_uppercase());
        out.insert(format!("{base}_PROTO"), lower);
        out.insert(format!("{base}_PORT"), port.port.to_string());
        out.insert(format!("{base}_ADDR"), ip.to_owned());
        out.insert(base, url);
    }
}

fn variable_prefix(name: &str) -> String {
    name.to_ascii_uppercase().replace(['-', '.'], "_")
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn pod(container: serde_json::Value) -> Pod {
        serde_json::from_value(json!({
            "metadata": {"name": "p", "namespace": "ns"}, "spec": {"containers": [container]}
        }))
        .unwrap()
    }

    fn sources() -> EnvSources {
        let map: ConfigMap = serde_json::from_value(json!({"data": {"k": "v", "bad=": "x"}})).unwrap();
        let secret: Secret = serde_json::from_value(json!({"data": {"s": "czNjcmV0"}})).unwrap();
        EnvSources {
            config_maps: [("cm".to_owned(), std::sync::Arc::new(map))].into(),
            secrets: [("sec".to_owned(), std::sync::Arc::new(secret))].into(),
            files: [(("v".to_owned(), "a.env".to_owned()), Ok("A='1'".to_owned()))].into(),
        }
    }

    fn compute(container: serde_json::Value, service: &[(&str, &str)]) -> Result<BTreeMap<String, String>, EnvError> {
        let pod = pod(container);
        environment(&EnvInput {
            pod: &pod,
            container: &pod.spec.as_ref().unwrap().containers[0],
            sources: &sources(),
            service_env: &service.iter().map(|(k, v)| ((*k).to_owned(), (*v).to_owned())).collect(),
            addresses: &PodAddresses::default(),
            allocatable: &Allocatable::default(),
        })
    }

    #[test]
    fn variables_are_read_from_env_files() {
        let from = |path: &str, key: &str, optional: bool| {
            let reference = json!({"volumeName": "v", "path": path, "key": key, "optional": optional});
            compute(json!({"name": "c", "env": [{"name": "X", "valueFrom": {"fileKeyRef": reference}}]}), &[])
        };
        assert_eq!(from("a.env", "A", false).unwrap()["X"], "1");
        assert!(!from("none.env", "A", true).unwrap().contains_key("X"));
        let error = from("a.env", "B", false).unwrap_err().to_string();
        assert_eq!(error, "environment variable key \"B\" not found in file \"a.env\"");
    }

    #[test]
    fn exponential_expansion_is_rejected() {
        let mut variables = vec![json!({"name": "A0", "value": "0123456789abcdef"})];
        variables
            .extend((1..100).map(|n| json!({"name": format!("A{n}"), "value": format!("$(A{})", n - 1).repeat(8)})));
        let error = compute(json!({"name": "c", "env": variables}), &[]).unwrap_err();
        assert!(matches!(error, EnvError::TooLarge), "{error}");
    }

    #[test]
    fn names_and_service_variables_count_towards_the_limit() {
        let from =
            |at: usize| json!({"prefix": format!("{at}{}", "P".repeat(1 << 20)), "configMapRef": {"name": "cm"}});
        let prefixed = compute(json!({"name": "c", "envFrom": Vec::from_iter((0..7).map(from))}), &[]);
        assert!(matches!(prefixed, Err(EnvError::TooLarge)));
        let linked = compute(json!({"name": "c"}), &[("A", &"x".repeat(MAX_ENV_BYTES))]);
        assert!(matches!(linked, Err(EnvError::TooLarge)));
    }

    #[test]
    fn env_overrides_env_from_and_expands_earlier_names() {
        let env = compute(
            json!({"name": "c",
            "envFrom": [{"prefix": "P_", "configMapRef": {"name": "cm"}}, {"secretRef": {"name": "sec"}}],
            "env": [
                {"name": "A", "value": "$(P_k)-$(SVC)-$(LATER)"},
                {"name": "s", "value": "mine"},
                {"name": "LATER", "value": "$(A)"},
                {"name": "EMPTY"},
                {"name": "NAME", "valueFrom": {"fieldRef": {"fieldPath": "metadata.name"}}},
                {"name": "OPT", "valueFrom": {"secretKeyRef": {"name": "none", "key": "x", "optional": true}}}
            ]}),
            &[("SVC", "svc")],
        )
        .unwrap();
        assert_eq!(env["A"], "v-svc-$(LATER)");
        assert_eq!(env["LATER"], "v-svc-$(LATER)");
        assert_eq!(env["s"], "mine");
        assert_eq!(env["NAME"], "p");
        assert_eq!(env["SVC"], "svc");
        assert_eq!(env["EMPTY"], "");
        assert!(!env.contains_key("OPT") && !env.contains_key("P_bad="));
    }

    #[test]
    fn missing_sources_have_upstream_messages() {
        let message = |source: serde_json::Value| {
            compute(json!({"name": "c", "env": [{"name": "A", "valueFrom": source}]}), &[]).unwrap_err().to_string()
        };
        assert_eq!(message(json!({"configMapKeyRef": {"name": "x", "key": "k"}})), "configmap \"x\" not found");
        assert_eq!(
            message(json!({"configMapKeyRef": {"name": "cm", "key": "zz"}})),
            "couldn't find key zz in ConfigMap ns/cm"
        );
        assert_eq!(
            message(json!({"secretKeyRef": {"name": "sec", "key": "zz"}})),
            "couldn't find key zz in Secret ns/sec"
        );
        let from = compute(json!({"name": "c", "envFrom": [{"secretRef": {"name": "no"}}]}), &[]).unwrap_err();
        assert_eq!(from.to_string(), "secret \"no\" not found");
    }

    #[test]
    fn command_and_args_replace_the_image_ones() {
        let env = BTreeMap::from([("X".to_owned(), "1".to_owned())]);
        let args = |command: &[&str], args: &[&str]| {
            let own = |l: &[&str]| Some(l.iter().map(|s| (*s).to_owned()).collect());
            let container = Container { command: own(command), args: own(args), ..Container::default() };
            arguments(&container, &env, &["/entry".to_owned()], &["cmd".to_owned()])
        };
        assert_eq!(args(&[], &[]), ["/entry", "cmd"]);
        assert_eq!(args(&[], &["$(X)"]), ["/entry", "1"]);
        assert_eq!(args(&["/c"], &[]), ["/c"]);
        assert_eq!(args(&["/c"], &["$(Y)"]), ["/c", "$(Y)"]);
    }

    #[test]
    fn services_become_link_variables() {
        let service = |ns: &str, name: &str, ip: &str| -> Service {
            serde_json::from_value(json!({"metadata": {"name": name, "namespace": ns},
                "spec": {"clusterIP": ip, "ports": [{"port": 443, "name": "https"}, {"port": 53, "protocol": "UDP"}]}}))
            .unwrap()
        };
        let all = [
            service("default", "kubernetes", "10.43.0.1"),
            service("ns", "my-db", "10.43.0.9"),
            service("ns", "headless", "None"),
            service("other", "x", "10.43.0.8"),
        ];
        let env = service_variables(&all, "ns", true);
        assert_eq!(env["KUBERNETES_SERVICE_HOST"], "10.43.0.1");
        assert_eq!(env["MY_DB_SERVICE_PORT_HTTPS"], "443");
        assert_eq!(env["MY_DB_PORT"], "tcp://10.43.0.9:443");
        assert_eq!(env["MY_DB_PORT_53_UDP"], "udp://10.43.0.9:53");
        assert!(!env.contains_key("X_SERVICE_HOST") && !env.contains_key("HEADLESS_SERVICE_HOST"));
        let bare = service_variables(&all, "ns", false);
        assert!(bare.contains_key("KUBERNETES_PORT") && !bare.contains_key("MY_DB_PORT"));
    }
}
