//! `rk user`: gives each user a namespace with quotas, and a kubeconfig. A user consists only of ordinary objects
//! ([`manifests`]), so the server has no state for users.

mod manifests;

pub use manifests::QuotaFlags;

use crate::ListFormat;
use anyhow::{Context as _, ensure};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use client::retry::optional;
use client::{Api, Kubeconfig};
use host::terminal::format_table;
use http::{Request, header};
use k8s_openapi::api::authentication::v1::{TokenRequest, TokenRequestSpec};
use k8s_openapi::api::core::v1::{Namespace, Node, Pod, ResourceQuota, ServiceAccount};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use k8s_openapi::api::rbac::v1::RoleBinding;
use k8s_openapi::api::storage::v1::StorageClass;
use kube::api::{DeleteParams, ListParams, PostParams};
use kube::{Client, ResourceExt as _};
use membership::kubeconfig;
use objects::quantity::Quantity;
use objects::resources::{Amounts, is_gpu};
use objects::shared_volumes::VIEW_PROVISIONER;
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::path::Path;
use std::str::FromStr;
use std::time::Duration;

/// The namespace of the users' ServiceAccounts, and the name of their admission policies.
const ACCOUNTS: &str = "rk-users";
/// The label of a user's namespace. Its value is the user's name.
const LABEL: &str = "rk.io/user";
/// The name of the RoleBinding, ResourceQuota, LimitRange and NetworkPolicy.
const OBJECT_NAME: &str = "user";
/// The ResourceQuota that keeps the workloads of a removed user from creating pods.
pub(crate) const REMOVED_QUOTA: &str = "removed-user";
/// A pod's own grace period can be arbitrarily long.
const MAX_GRACE_SECONDS: u32 = 30;
const TTL_SECONDS: std::ops::RangeInclusive<u64> = 600..=365 * 24 * 3600;

/// A name that is valid for a new namespace.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct UserName(pub String);

impl FromStr for UserName {
    type Err = &'static str;

    fn from_str(name: &str) -> Result<Self, Self::Err> {
        if !objects::names::dns1123_label(name).is_empty() {
            return Err(
                "use up to 63 lowercase letters, digits and hyphens, because it is also the name of a namespace",
            );
        }
        if name.starts_with("kube-") || [ACCOUNTS, "default"].contains(&name) {
            return Err("this namespace is reserved");
        }

        Ok(Self(name.to_owned()))
    }
}

/// The flags that describe a user's kubeconfig.
#[derive(Debug)]
pub struct CredentialFlags {
    pub server: Option<String>,
    pub ttl: Duration,
}

impl CredentialFlags {
    fn check(&self) -> anyhow::Result<()> {
        ensure!(TTL_SECONDS.contains(&self.ttl.as_secs()), "--ttl must be from 10m to 365d");

        let is_valid = |server: &String| url::Url::parse(server).is_ok_and(|url| url.scheme() == "https");
        ensure!(self.server.as_ref().is_none_or(is_valid), "--server must look like https://HOST:6443");
        Ok(())
    }
}

#[derive(Debug)]
pub struct AddOptions<'a> {
    pub names: BTreeSet<UserName>,
    pub quota: QuotaFlags,
    pub datasets: Vec<String>,
    pub credentials: CredentialFlags,
    pub output_dir: &'a Path,
    pub dry_run: bool,
}

/// An administrator's connection.
pub struct Users {
    client: Client,
    server: String,
    ca_pem: Vec<u8>,
}

impl Users {
    pub fn connect(path: &Path) -> anyhow::Result<Self> {
        let connection = kubeconfig::load(path)?;
        let ca_pem = connection.ca_pem.clone();

        // On a server, the connection does not use the virtual IP that the file has.
        let written = std::fs::read_to_string(path).ok().and_then(|text| Kubeconfig::parse(&text).ok());
        let server =
            written.filter(|file| file.ca_pem == ca_pem).map_or_else(|| connection.server.clone(), |file| file.server);

        Ok(Self { client: client::https(connection.into_https())?, server, ca_pem })
    }

    /// Creates or updates users. It checks all of them before it changes anything.
    pub async fn add(&self, options: AddOptions<'_>) -> anyhow::Result<()> {
        options.credentials.check()?;
        self.check_datasets(&options.datasets).await?;
        let gpu_resources = self.gpu_resources().await?;

        let mut plans = Vec::new();
        for name in &options.names {
            let namespace = self.namespace(name).await?;
            let level = namespace.as_ref().and_then(|own| own.labels().get("pod-security.kubernetes.io/enforce"));
            let quota = options.quota.apply(self.quota(&name.0).await?, &gpu_resources)?;
            self.check_quota(&quota).await?;
            plans.push((
                name,
                manifests::user_objects(name, &quota, level.map_or("baseline", String::as_str), &options.datasets),
            ));
        }

        let shared = manifests::cluster_objects();
        if options.dry_run {
            for object in shared.iter().chain(plans.iter().flat_map(|(_, objects)| objects)) {
                print!("---\n{}", yaml(object)?);
            }
            return Ok(());
        }

        durable::create_dir_all(options.output_dir)
            .with_context(|| format!("cannot create {}", options.output_dir.display()))?;
        self.apply(&shared).await?;
        for (name, objects) in plans {
            self.add_one(&name.0, &objects, &options).await?;
        }
        Ok(())
    }

    async fn add_one(&self, name: &str, objects: &[Value], options: &AddOptions<'_>) -> anyhow::Result<()> {
        let existed = self.accounts().get_opt(name).await?.is_some();
        self.apply(objects).await?;
        optional(self.quotas(name).delete(REMOVED_QUOTA, &DeleteParams::default()).await)?;
        if existed {
            println!("updated user {name}");
            return Ok(());
        }

        let path = options.output_dir.join(format!("{name}.kubeconfig"));
        let text = self.new_kubeconfig(name, &options.credentials).await?;
        pki::files::write_private(&path, text.as_bytes())
            .with_context(|| format!("cannot write {}; get it with `rk user kubeconfig {name}`", path.display()))?;

        println!("added user {name}; the kubeconfig is in {}", path.display());
        Ok(())
    }

    pub async fn list(&self, format: ListFormat) -> anyhow::Result<()> {
        let namespaces = Api::<Namespace>::all(self.client.clone()).list(&ListParams::default().labels(LABEL)).await;
        let namespaces = namespaces.context("cannot list the namespaces")?;
        let accounts = self.accounts().list(&ListParams::default()).await.context("cannot list the ServiceAccounts")?;

        let mut rows = vec![["NAME", "STATUS", "CPU", "MEMORY", "GPUS", "STORAGE"].map(str::to_owned)];
        let mut items = Vec::new();
        for namespace in namespaces {
            let name = namespace.name_any();
            let status = match accounts.iter().any(|account| account.name_any() == name) {
                _ if namespace.metadata.deletion_timestamp.is_some() => "Deleting",
                true => "Active",
                false => "Removed",
            };

            let quota = self.quota(&name).await?.unwrap_or_default();
            let texts: BTreeMap<_, _> = quota.iter().map(|(key, amount)| (key, amount.to_string())).collect();
            items.push(json!({"name": name, "status": status, "quota": texts}));

            let [cpu, memory, gpus, storage] = crate::top::namespaces::quota_of(&quota)
                .map(|amount| amount.map_or_else(|| "-".to_owned(), |amount| amount.to_string()));
            rows.push([name, status.to_owned(), cpu, memory, gpus, storage]);
        }

        match format {
            ListFormat::Json => println!("{}", serde_json::to_string_pretty(&items)?),
            ListFormat::Table => print!("{}", format_table(&rows)),
        }
        Ok(())
    }

    /// Prints a new kubeconfig. With `revoke`, all earlier ones stop working.
    pub async fn print_kubeconfig(
        &self,
        UserName(name): &UserName,
        flags: &CredentialFlags,
        revoke: bool,
    ) -> anyhow::Result<()> {
        flags.check()?;
        ensure!(self.accounts().get_opt(name).await?.is_some(), "user {name} does not exist: see `rk user ls`");

        // A token names the UID of its ServiceAccount.
        if revoke {
            self.accounts().delete(name, &DeleteParams::default()).await.context("cannot revoke the tokens")?;
            self.apply(&[manifests::account(name)]).await?;
        }

        print!("{}", self.new_kubeconfig(name, flags).await?);
        Ok(())
    }

    pub async fn remove(&self, user: &UserName, delete_data: bool, yes: bool) -> anyhow::Result<()> {
        let UserName(name) = user;
        let namespace = self.namespace(user).await?;
        ensure!(
            namespace.is_some() || self.accounts().get_opt(name).await?.is_some(),
            "user {name} does not exist: see `rk user ls`"
        );

        let effect = match delete_data {
            true => format!("namespace {name} will be deleted with all of its objects and the data of its volumes."),
            false => format!("the pods in namespace {name} will be deleted. Its PVCs and other objects are kept."),
        };
        host::terminal::confirm(&format!("user {name} will lose access, and {effect}"), yes)?;

        let params = DeleteParams::default();
        optional(self.accounts().delete(name, &params).await).context("cannot delete the ServiceAccount")?;
        optional(Api::<RoleBinding>::namespaced(self.client.clone(), name).delete(OBJECT_NAME, &params).await)?;

        if namespace.as_ref().is_some_and(|namespace| namespace.metadata.deletion_timestamp.is_none()) {
            self.stop_pods(name).await?;
        }

        if delete_data || namespace.is_none() {
            optional(Api::<Namespace>::all(self.client.clone()).delete(name, &params).await)?;
            println!("removed user {name}");
        } else {
            println!("removed user {name}; to delete the data too, run: rk user remove {name} --delete-data");
        }
        Ok(())
    }

    async fn stop_pods(&self, namespace: &str) -> anyhow::Result<()> {
        self.apply(&[manifests::quota_without_pods(namespace, REMOVED_QUOTA)]).await?;

        let pods = Api::<Pod>::namespaced(self.client.clone(), namespace);
        for pod in pods.list(&ListParams::default()).await.context("cannot list the pods")? {
            let own = pod.spec.as_ref().and_then(|spec| spec.termination_grace_period_seconds?.try_into().ok());
            let params = DeleteParams::default().grace_period(own.unwrap_or(u32::MAX).clamp(1, MAX_GRACE_SECONDS));
            optional(pods.delete(&pod.name_any(), &params).await).context("cannot delete a pod")?;
        }
        Ok(())
    }

    fn accounts(&self) -> Api<ServiceAccount> {
        Api::namespaced(self.client.clone(), ACCOUNTS)
    }

    fn quotas(&self, namespace: &str) -> Api<ResourceQuota> {
        Api::namespaced(self.client.clone(), namespace)
    }

    /// Fails if a namespace of this name exists for another purpose.
    async fn namespace(&self, UserName(name): &UserName) -> anyhow::Result<Option<Namespace>> {
        let found = Api::<Namespace>::all(self.client.clone()).get_opt(name).await;
        let found = found.with_context(|| format!("cannot get namespace {name}"))?;
        ensure!(
            found.as_ref().is_none_or(|namespace| namespace.labels().get(LABEL) == Some(name)),
            "namespace {name} does not belong to a user; to give it to one, first run: kubectl label namespace {name} {LABEL}={name}"
        );

        Ok(found)
    }

    async fn quota(&self, namespace: &str) -> anyhow::Result<Option<Amounts>> {
        let quota = self.quotas(namespace).get_opt(OBJECT_NAME).await.context("cannot get the ResourceQuota")?;
        let hard = quota.and_then(|quota| quota.spec?.hard);

        Ok(hard.map(|hard| hard.into_iter().map(|(key, amount)| (key, Quantity::of(&amount))).collect()))
    }

    async fn gpu_resources(&self) -> anyhow::Result<BTreeSet<String>> {
        let nodes = Api::<Node>::all(self.client.clone())
            .list(&ListParams::default())
            .await
            .context("cannot list the nodes")?;
        let resources = nodes.into_iter().filter_map(|node| node.status?.capacity).flat_map(BTreeMap::into_keys);

        Ok(resources.filter(|name| is_gpu(name)).collect())
    }

    /// Lets the API server validate the names of the resources.
    async fn check_quota(&self, hard: &Amounts) -> anyhow::Result<()> {
        let mut quota = ResourceQuota::default();
        quota.metadata.generate_name = Some(format!("{OBJECT_NAME}-"));
        quota.spec.get_or_insert_default().hard =
            Some(hard.iter().map(|(key, amount)| (key.clone(), amount.to_wire())).collect());

        let params = PostParams { dry_run: true, ..PostParams::default() };
        let result = self.quotas("default").create(&params, &quota).await;
        result.map(drop).map_err(|error| anyhow::anyhow!("cannot set the quota: {}", client::format_error(&error)))
    }

    async fn check_datasets(&self, names: &[String]) -> anyhow::Result<()> {
        let classes = Api::<StorageClass>::all(self.client.clone()).list(&ListParams::default()).await;
        let classes = classes.context("cannot list the StorageClasses")?;
        for name in names {
            ensure!(
                classes.iter().any(|class| class.name_any() == *name && class.provisioner == VIEW_PROVISIONER),
                "--dataset {name}: there is no such StorageClass with the provisioner {VIEW_PROVISIONER}"
            );
        }
        Ok(())
    }

    async fn apply(&self, objects: &[Value]) -> anyhow::Result<()> {
        for object in objects {
            let text = |pointer| object.pointer(pointer).and_then(Value::as_str).unwrap_or_default();
            let [version, kind, namespace, name] =
                ["/apiVersion", "/kind", "/metadata/namespace", "/metadata/name"].map(text);

            let root = if version == "v1" { "api" } else { "apis" };
            let scope = if namespace.is_empty() { String::new() } else { format!("/namespaces/{namespace}") };
            let plural = format!("{}s", kind.to_lowercase()).replace("policys", "policies");
            let request =
                Request::patch(format!("/{root}/{version}{scope}/{plural}/{name}?fieldManager=rk-user&force=true"))
                    .header(header::CONTENT_TYPE, "application/apply-patch+yaml")
                    .body(serde_json::to_vec(object)?)?;

            let response = self.client.request_text(request).await;
            response
                .map_err(|error| anyhow::anyhow!("cannot apply {kind} {name}: {}", client::format_error(&error)))?;
        }
        Ok(())
    }

    async fn new_kubeconfig(&self, name: &str, flags: &CredentialFlags) -> anyhow::Result<String> {
        let spec =
            TokenRequestSpec { expiration_seconds: flags.ttl.as_secs().try_into().ok(), ..TokenRequestSpec::default() };
        let request = TokenRequest { spec: Some(spec), ..TokenRequest::default() };
        let response = self.accounts().create_token_request(name, &request).await.context("cannot create a token")?;
        let token = response.status.and_then(|status| status.token).context("the response has no token")?;

        let server = match &flags.server {
            Some(server) => server.clone(),
            None => self.external_server().await?,
        };
        let entry = format!("{name}@rk");
        yaml(&json!({
            "apiVersion": "v1",
            "kind": "Config",
            "clusters": [{"name": entry, "cluster": {"server": server, "certificate-authority-data": STANDARD.encode(&self.ca_pem)}}],
            "users": [{"name": entry, "user": {"token": token}}],
            "contexts": [{"name": entry, "context": {"cluster": entry, "user": entry, "namespace": name}}],
            "current-context": entry,
        }))
    }

    /// A URL of the API server that works from other machines.
    async fn external_server(&self) -> anyhow::Result<String> {
        if !matches!(url::Url::parse(&self.server)?.host_str(), Some("127.0.0.1" | "[::1]" | "localhost")) {
            return Ok(self.server.clone());
        }

        let slice = Api::<EndpointSlice>::namespaced(self.client.clone(), "default").get_opt("kubernetes").await?;
        let address = slice.and_then(|slice| {
            let ip = slice.endpoints?.first()?.addresses.first()?.parse().ok()?;
            Some(SocketAddr::new(ip, slice.ports?.first()?.port?.try_into().ok()?))
        });
        Ok(format!("https://{}", address.context("cannot find the API server's address: pass --server")?))
    }
}

fn yaml(value: &Value) -> anyhow::Result<String> {
    kubectl::format_value(value, "yaml").map_err(anyhow::Error::msg)
}
