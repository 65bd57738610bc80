//! Writes the objects of each namespace to a file, so that one namespace can be restored into a running cluster.

use super::{API_TIMEOUT, manifest};
use anyhow::{Context, ensure};
use futures::AsyncReadExt;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ListMeta;
use kube::Client;
use kube::api::ListParams;
use objects::json_text::Members;
use std::collections::BTreeSet;
use std::fs::File;
use std::io::Write;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

/// The most objects in one response.
const PAGE_SIZE: u32 = 100;
/// The limit for a response with several objects. A larger one is dropped, and requested again with fewer objects.
const PAGE_BYTES: u64 = 8 << 20;
/// The limit for a response with one object. An aggregated API server may ignore the requested number of objects.
const OBJECT_BYTES: u64 = 64 << 20;

#[derive(Default)]
pub(super) struct Exported {
    pub(super) namespaces: BTreeSet<String>,
    /// The resources that could not be listed.
    pub(super) unlisted: Vec<String>,
    /// The names of the PersistentVolumes.
    pub(super) volumes: BTreeSet<String>,
}

struct Resource {
    /// Empty for the core group.
    group: String,
    version: String,
    kind: String,
    plural: String,
}

impl Resource {
    fn core(kind: &str, plural: &str) -> Self {
        Self { group: String::new(), version: "v1".into(), kind: kind.into(), plural: plural.into() }
    }

    fn api_version(&self) -> String {
        if self.group.is_empty() { self.version.clone() } else { format!("{}/{}", self.group, self.version) }
    }
}

/// The file in `staging` for a path in the snapshot.
pub(super) fn staged(staging: &Path, path: &str) -> PathBuf {
    staging.join(path.trim_start_matches('/'))
}

/// Writes [`manifest::NAMESPACES`] and [`manifest::PERSISTENT_VOLUMES`] under `staging`.
pub(super) async fn run(client: &Client, staging: &Path) -> anyhow::Result<Exported> {
    let (directory, volumes) = (staged(staging, manifest::NAMESPACES), staged(staging, manifest::PERSISTENT_VOLUMES));
    std::fs::create_dir_all(&directory).with_context(|| format!("cannot create {}", directory.display()))?;
    let file_of = |namespace: &str| directory.join(format!("{namespace}.jsonl"));
    let mut exported = Exported::default();
    append(&volumes, b"")?;
    list(client, &Resource::core("PersistentVolume", "persistentvolumes"), &mut |object| {
        exported.volumes.insert(object.name);
        append(&volumes, &object.line)
    })
    .await?;
    list(client, &Resource::core("Namespace", "namespaces"), &mut |object| {
        ensure!(!object.name.contains('/'), "invalid namespace name {:?}", object.name);
        append(&file_of(&object.name), &object.line)?;
        exported.namespaces.insert(object.name);
        Ok(())
    })
    .await?;
    for resource in discover(client).await.context("cannot discover the cluster's resources")? {
        // A namespace that was created in the meantime is not part of the backup.
        let listed = list(client, &resource, &mut |object| match exported.namespaces.contains(&object.namespace) {
            true => append(&file_of(&object.namespace), &object.line),
            false => Ok(()),
        })
        .await;
        match listed {
            // A conversion webhook or an aggregated API server may be down. The datastore snapshot is still complete.
            Err(error) if !resource.group.is_empty() && !error.is::<std::io::Error>() => {
                let name = format!("{}.{}", resource.plural, resource.group);
                let error = host::terminal::sanitize_line(&client::format_error(&*error));
                eprintln!("Warning: {error}. A restore of a single namespace will lack {name}.");
                exported.unlisted.push(name);
            }
            listed => listed?,
        }
    }
    Ok(exported)
}

fn append(path: &Path, line: &[u8]) -> anyhow::Result<()> {
    let file = File::options().create(true).append(true).mode(0o600).open(path);
    file.and_then(|mut file| file.write_all(line)).with_context(|| format!("cannot write {}", path.display()))
}

/// The namespaced resources that can be listed and created, each in its preferred version. Events are left out.
async fn discover(client: &Client) -> anyhow::Result<Vec<Resource>> {
    let groups =
        async { tokio::try_join!(client.list_core_api_versions_aggregated(), client.list_api_groups_aggregated()) };
    let (core, others) = tokio::time::timeout(API_TIMEOUT, Box::pin(groups)).await??;
    let mut resources: Vec<Resource> = Vec::new();
    for served in core.items.into_iter().chain(others.items) {
        let group = served.metadata.and_then(|metadata| metadata.name).unwrap_or_default();
        for version in served.versions {
            for resource in version.resources {
                let has_verbs = ["list", "create"].iter().all(|verb| resource.verbs.iter().any(|has| has == verb));
                let kind = resource.response_kind.and_then(|kind| kind.kind);
                let Some((plural, kind)) = resource.resource.zip(kind) else { continue };
                let is_event = plural == "events" && matches!(group.as_str(), "" | "events.k8s.io");
                let is_known = resources.iter().any(|known| known.group == group && known.plural == plural);
                if has_verbs && resource.scope.as_deref() == Some("Namespaced") && !is_event && !is_known {
                    let version = version.version.clone().unwrap_or_default();
                    resources.push(Resource { group: group.clone(), version, kind, plural });
                }
            }
        }
    }
    ensure!(!resources.is_empty(), "the API server returned no resources");
    Ok(resources)
}

struct Object {
    name: String,
    namespace: String,
    line: Vec<u8>,
}

/// Calls `each` with the objects of all namespaces.
async fn list(
    client: &Client,
    resource: &Resource,
    each: &mut (dyn FnMut(Object) -> anyhow::Result<()> + Send),
) -> anyhow::Result<()> {
    let root = if resource.group.is_empty() { "api" } else { "apis" };
    let path = format!("/{root}/{}/{}", resource.api_version(), resource.plural);
    let failed = || format!("cannot list {path}");
    let mut params = ListParams::default().limit(PAGE_SIZE);
    loop {
        let limit = params.limit.unwrap_or(PAGE_SIZE);
        let request = kube::core::Request::new(&path).list(&params).with_context(failed)?;
        let read = Box::pin(read_page(client, request, limit));
        let Some(text) = tokio::time::timeout(API_TIMEOUT, read).await.with_context(failed)?.with_context(failed)?
        else {
            ensure!(limit > 1, "{}: the response with one object is larger than {} MiB", failed(), OBJECT_BYTES >> 20);
            params.limit = Some(limit.div_ceil(8));
            continue;
        };
        if (text.len() as u64) < PAGE_BYTES / 2 {
            params.limit = Some(PAGE_SIZE.min(limit * 2));
        }
        let page = Members::parse(&text).with_context(failed)?;
        for item in page.array("items").with_context(failed)? {
            each(encode(resource, item).with_context(failed)?)?;
        }
        let metadata: ListMeta = page.decode("metadata").with_context(failed)?;
        params.continue_token = metadata.continue_.filter(|token| !token.is_empty());
        if params.continue_token.is_none() {
            return Ok(());
        }
    }
}

/// Reads a response with up to `limit` objects. `None` if it is too large.
async fn read_page(client: &Client, request: http::Request<Vec<u8>>, limit: u32) -> anyhow::Result<Option<Vec<u8>>> {
    let (mut text, most) = (Vec::new(), if limit > 1 { PAGE_BYTES } else { OBJECT_BYTES });
    let body = Box::pin(client.request_stream(request).await?);
    // An `io::Error` would count as a failure of the staging directory.
    body.take(most + 1).read_to_end(&mut text).await.map_err(|error| anyhow::anyhow!("{error}"))?;
    Ok(Some(text).filter(|text| text.len() as u64 <= most))
}

/// Adds the API version and the kind, which list items lack. The other members stay encoded, so that no depth of
/// nesting is a problem.
fn encode(resource: &Resource, item: &[u8]) -> anyhow::Result<Object> {
    let (api_version, kind) = (serde_json::to_vec(&resource.api_version())?, serde_json::to_vec(&resource.kind)?);
    let mut members = Members::parse(item)?;
    let metadata = Members::parse(members.get("metadata").context("no metadata")?)?;
    let (name, namespace) = (metadata.decode("name")?, metadata.decode("namespace")?);
    members.0.extend([("apiVersion".into(), api_version.as_slice()), ("kind".into(), kind.as_slice())]);
    let mut line = members.to_json();
    // In JSON, a newline can only be white space.
    line.retain(|byte| *byte != b'\n');
    line.push(b'\n');
    Ok(Object { name, namespace, line })
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeMap;

    #[tokio::test]
    async fn large_objects_are_listed_in_smaller_pages() {
        const COUNT: usize = 15;
        let last_page = std::sync::Arc::new(parking_lot::Mutex::new(BTreeMap::new()));
        let pages = last_page.clone();
        let server = tower::service_fn(move |request: http::Request<kube::client::Body>| {
            let query = || url::form_urlencoded::parse(request.uri().query().unwrap().as_bytes());
            let number = |key| query().find(|pair| pair.0 == key).map_or(0, |pair| pair.1.parse::<usize>().unwrap());
            let (start, end) = (number("continue"), COUNT.min(number("continue") + number("limit")));
            let data = "x".repeat(700_000);
            let items = (start..end).map(|name| format!(r#"{{"metadata":{{"name":"{name}"}},"data":"{data}"}}"#));
            let (items, next) =
                (items.collect::<Vec<_>>().join(","), if end < COUNT { end.to_string() } else { String::new() });
            let page = format!(r#"{{"metadata":{{"continue":"{next}"}},"items":[{items}]}}"#);
            pages.lock().insert(start, page.len() as u64);
            std::future::ready(Ok::<_, std::io::Error>(http::Response::new(kube::client::Body::from(
                page.into_bytes(),
            ))))
        });
        let mut names = Vec::new();
        let mut each = |object: Object| {
            names.push(object.name.parse::<usize>()?);
            Ok(())
        };
        list(&Client::new(server, "default"), &Resource::core("ConfigMap", "configmaps"), &mut each).await.unwrap();
        assert_eq!(names, Vec::from_iter(0..COUNT));
        assert!(last_page.lock().values().all(|bytes| *bytes <= PAGE_BYTES));
    }

    #[test]
    fn an_object_becomes_one_line_with_its_kind() {
        let item = r#"{"data": {"a":
"b\n"}, "metadata": {"name":"n","namespace":"shop"}}"#;
        let object = encode(&Resource::core("Secret", "secrets"), item.as_bytes()).unwrap();
        assert_eq!((object.name.as_str(), object.namespace.as_str()), ("n", "shop"));
        let expected =
            r#"{"apiVersion":"v1","data":{"a":"b\n"},"kind":"Secret","metadata":{"name":"n","namespace":"shop"}}"#;
        assert_eq!(String::from_utf8(object.line).unwrap(), format!("{expected}\n"));
    }
}
