//! `kubectl version`, `cluster-info`, `api-resources` and `api-versions`.

use serde_json::{Value, json};

use crate::cli::flags::Args;
use crate::configuration::kubeconfig::Config;
use crate::error::{Result, local_error};
use crate::printers::output::{OutputFormat, print_line, print_text};
use crate::printers::table::aligned;
use crate::resource::resources::Resource;
use crate::resource::session::Session;
use crate::transport::api::{ApiClient, ApiRequest, JSON, with_query};

/// The Kubernetes version that this kubectl implements.
pub(crate) const VERSION: &str = concat!("v1.37.0+rk", env!("CARGO_PKG_VERSION"));
const MINOR: i64 = 37;
/// The Kustomize version whose behaviour is implemented.
const KUSTOMIZE: &str = "v5.8.1";

pub(crate) async fn version(args: &Args) -> Result<()> {
    if let Some(other) = args.non_empty("output").filter(|output| !["json", "yaml"].contains(output)) {
        return Err(local_error(format!("--output must be 'yaml' or 'json', not {other:?}")));
    }
    let client =
        json!({"major": "1", "minor": MINOR.to_string(), "gitVersion": VERSION, "platform": objects::PLATFORM});
    let mut all = json!({"clientVersion": client, "kustomizeVersion": KUSTOMIZE});
    let mut failure = None;
    if !args.on("client") {
        // Print the client version even if the cluster is unreachable.
        let response = async {
            ApiClient::new(Config::load(args)?.rest_config(args)?, args)?.json(ApiRequest::get("/version")).await
        };
        match response.await {
            Ok(server) => all["serverVersion"] = server,
            Err(error) => failure = Some(error),
        }
    }
    let form = OutputFormat::from_args(args)?;
    if form.is_table() {
        print_line(format!("Client Version: {VERSION}\nKustomize Version: {KUSTOMIZE}"))?;
        if let Some(server) = all["serverVersion"]["gitVersion"].as_str() {
            print_line(format!("Server Version: {server}"))?;
        }
    } else {
        print_text(&form.write(&all)?)?;
    }
    if args.on("match-server-version") && all["serverVersion"].is_object() {
        same_version(&all["serverVersion"])?;
    }
    match skew(&all["serverVersion"]) {
        Some(warning) if args.on("warnings-as-errors") => return Err(local_error(warning)),
        Some(warning) => eprintln!("Warning: {warning}"),
        None => {}
    }
    failure.map_or(Ok(()), Err)
}

/// `--match-server-version`: fails if the server's version differs from the client's.
pub(crate) async fn match_version(session: &Session) -> Result<()> {
    if !session.args.on("match-server-version") || session.args.on("local") {
        return Ok(());
    }
    let response = session.api.json(ApiRequest::get("/version")).await;
    same_version(&response.map_err(|error| error.context("couldn't read version from server"))?)
}

fn same_version(server: &Value) -> Result<()> {
    match server["gitVersion"].as_str().unwrap_or_default() {
        VERSION => Ok(()),
        other => Err(local_error(format!("server version ({other}) differs from client version ({VERSION})"))),
    }
}

/// The warning for an unsupported version skew.
fn skew(server: &Value) -> Option<String> {
    let version = server["gitVersion"].as_str()?.trim_start_matches('v');
    let mut parts = version.split('.').map_while(|part| part.parse::<i64>().ok());
    let (major, minor) = (parts.next()?, parts.next()?);
    let is_far = major != 1 || (minor - MINOR).abs() > 1;
    is_far.then(|| {
        format!(
            "version difference between client (1.{MINOR}) and server ({major}.{minor}) exceeds the supported minor version \
             skew of +/-1"
        )
    })
}

pub(crate) async fn info(session: &Session) -> Result<()> {
    let server = &session.api.server;
    print_line(format!("Kubernetes control plane is running at {server}"))?;
    let path = session.built_in_resource("services")?.path(Some("kube-system"));
    for service in
        session.list(&with_query(&path, &[("labelSelector", "kubernetes.io/cluster-service=true")]), JSON).await?
    {
        let meta = &service["metadata"];
        let title = meta["labels"]["kubernetes.io/name"].as_str().or_else(|| meta["name"].as_str()).unwrap_or_default();
        print_line(format!("{title} is running at {}", link(&service, &format!("{server}{path}"))))?;
    }
    print_line("\nTo further debug and diagnose cluster problems, use 'rk status'.")
}

/// The URL of a cluster service: its load balancer, or the API server's proxy.
fn link(service: &Value, services: &str) -> String {
    let ports = service["spec"]["ports"].as_array().map(Vec::as_slice).unwrap_or_default();
    let balancer = &service["status"]["loadBalancer"]["ingress"][0];
    if let Some(host) = balancer["ip"].as_str().or_else(|| balancer["hostname"].as_str()) {
        return ports.iter().map(|port| format!("http://{host}:{} ", port["port"])).collect();
    }
    let name = service["metadata"]["name"].as_str().unwrap_or_default();
    let port = ports.first().and_then(|port| port["name"].as_str()).unwrap_or_default();
    let is_safe = port == "https" || ports.first().is_some_and(|port| port["port"] == 443);
    let name = match (is_safe, port) {
        (true, port) => format!("https:{name}:{port}"),
        (false, "") => name.to_owned(),
        (false, port) => format!("{name}:{port}"),
    };
    format!("{services}/{name}/proxy")
}

pub(crate) async fn resources(session: &Session) -> Result<()> {
    let args = &session.args;
    let mut found: Vec<&Resource> = Vec::new();
    for row in session.all_resources().await? {
        // Keep only the preferred version of each resource.
        if !found.iter().any(|known| known.plural == row.plural && known.group == row.group) {
            found.push(row);
        }
    }
    let (verbs, categories) = (args.listed("verbs"), args.listed("categories"));
    found.retain(|row| {
        args.text("api-group").is_none_or(|group| row.group == group)
            && (!args.has("namespaced") || row.namespaced == args.on("namespaced"))
            && verbs.iter().all(|verb| row.verbs.iter().any(|it| it == verb))
            && categories.iter().all(|category| row.categories.iter().any(|it| it == category))
    });
    match args.text("sort-by") {
        Some("kind") => found.sort_by_key(|row| &row.kind),
        Some("name") => found.sort_by_key(|row| &row.plural),
        _ => found.sort_by_key(|row| (&row.group, &row.plural)),
    }
    let form = OutputFormat::from_args(args)?;
    if form == OutputFormat::Name {
        return print_text(&found.iter().map(|row| format!("{}\n", row.full_name())).collect::<String>());
    }
    print_text(&aligned(&table(&found, form == OutputFormat::Table { wide: true }, args.on("no-headers"))))
}

fn table(found: &[&Resource], wide: bool, headless: bool) -> Vec<Vec<String>> {
    let mut rows = Vec::new();
    let width = if wide { 7 } else { 5 };
    if !headless {
        let names = ["NAME", "SHORTNAMES", "APIVERSION", "NAMESPACED", "KIND", "VERBS", "CATEGORIES"];
        rows.push(names[..width].iter().map(|name| (*name).to_owned()).collect());
    }
    for row in found {
        let mut cells = vec![
            row.plural.clone(),
            row.short.join(","),
            row.api_version(),
            row.namespaced.to_string(),
            row.kind.clone(),
        ];
        if wide {
            cells.extend([row.verbs.join(","), row.categories.join(",")]);
        }
        rows.push(cells);
    }
    rows
}

pub(crate) async fn versions(session: &Session) -> Result<()> {
    let groups = session.api.json(ApiRequest::get("/apis")).await?;
    let core = session.api.json(ApiRequest::get("/api")).await?;
    let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
    let mut found: Vec<String> = core["versions"].as_array().into_iter().flatten().map(text).collect();
    for group in groups["groups"].as_array().into_iter().flatten() {
        found.extend(group["versions"].as_array().into_iter().flatten().map(|version| text(&version["groupVersion"])));
    }
    found.sort();
    print_text(&found.iter().map(|version| format!("{version}\n")).collect::<String>())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::resource::resources::{built_in, find};

    #[test]
    fn warns_about_version_skew() {
        let skew = |version: &str| skew(&json!({"gitVersion": version}));
        assert_eq!((skew("v1.37.0+rk0.1.0"), skew("v1.36.2-eks-1"), skew("?")), (None, None, None));
        assert!(skew("v1.35.0").unwrap().contains("client (1.37) and server (1.35)"));
    }

    #[test]
    fn match_server_version_requires_equal_versions() {
        assert!(same_version(&json!({"gitVersion": VERSION, "platform": objects::PLATFORM})).is_ok());
        let error = same_version(&json!({"gitVersion": "v1.37.0"})).unwrap_err().to_string();
        assert!(error.contains("(v1.37.0) differs"), "{error}");
    }

    #[test]
    fn links_cluster_services_by_load_balancer_or_proxy() {
        let link = |ports: Value, ingress: Value| {
            let status = json!({"loadBalancer": {"ingress": ingress}});
            link(&json!({"metadata": {"name": "a"}, "spec": {"ports": ports}, "status": status}), "s")
        };
        assert_eq!(link(json!([{"name": "dns", "port": 53}]), Value::Null), "s/a:dns/proxy");
        assert_eq!(link(json!([{"port": 443}]), Value::Null), "s/https:a:/proxy");
        assert_eq!(link(json!([{"port": 80}]), Value::Null), "s/a/proxy");
        assert_eq!(link(json!([{"port": 80}]), json!([{"ip": "10.0.0.9"}])), "http://10.0.0.9:80 ");
    }

    #[test]
    fn kinds_are_listed_with_their_short_names() {
        let all = built_in();
        let deployments = find(&all, "deployments").unwrap();
        let rows = table(&[deployments], false, false);
        assert_eq!(rows[0], ["NAME", "SHORTNAMES", "APIVERSION", "NAMESPACED", "KIND"]);
        assert_eq!(rows[1], ["deployments", "deploy", "apps/v1", "true", "Deployment"]);
        assert_eq!(table(&[deployments], true, true)[0].len(), 7);
    }
}
