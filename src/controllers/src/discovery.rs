//! API discovery for the controllers that handle every resource.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::APIResource as Served;
use kube::discovery::ApiResource;
use objects::status::Status;

/// One kind, in its group's preferred version, or the next best that has it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ServedResource {
    pub(crate) resource: ApiResource,
    pub(crate) namespaced: bool,
    verbs: Vec<String>,
}

impl ServedResource {
    pub(crate) fn supports(&self, verb: &str) -> bool {
        self.verbs.iter().any(|v| v == verb)
    }
}

/// The discovered resources and the groups that failed.
#[derive(Debug, Default)]
pub(crate) struct Discovered {
    pub(crate) kinds: Vec<ServedResource>,
    /// Groups whose discovery failed, as `group/version`.
    pub(crate) failed: Vec<String>,
}

pub(crate) async fn discover(client: &kube::Client) -> kube::Result<Discovered> {
    let mut found = Discovered::default();
    found.discover_group(client, "", vec!["v1".to_owned()]).await;
    for group in client.list_api_groups().await?.groups {
        let preferred = group.preferred_version.map(|preferred| preferred.version);
        let mut versions: Vec<String> = group.versions.into_iter().map(|version| version.version).collect();
        versions.sort_by_key(|version| Some(version) != preferred.as_ref());
        found.discover_group(client, &group.name, versions).await;
    }
    Ok(found)
}

/// Whether the error means that the resource or version is not served. Its objects may still exist.
pub(crate) fn is_unserved(error: &kube::Error) -> bool {
    matches!(error, kube::Error::Api(status) if status.message == Status::unknown_path().message())
}

impl Discovered {
    /// Adds a group's resources. If a version fails, later versions are skipped, because they may serve the same
    /// resources.
    async fn discover_group(&mut self, client: &kube::Client, group: &str, versions: Vec<String>) {
        let mut versions = versions.into_iter();
        while let Some(version) = versions.next() {
            let listed = if group.is_empty() {
                client.list_core_api_resources(&version).await
            } else {
                client.list_api_group_resources(&format!("{group}/{version}")).await
            };
            match listed {
                Ok(list) => list.resources.into_iter().for_each(|served| self.add(group, &version, served)),
                // The group was removed between the two requests, and its objects with it. An aggregated API server
                // that is still starting returns a different error, which implies nothing about its objects.
                Err(error) if is_unserved(&error) => {}
                Err(_) => {
                    let unknown = std::iter::once(version).chain(versions);
                    return self.failed.extend(unknown.map(|version| format!("{group}/{version}")));
                }
            }
        }
    }

    /// Adds a kind, unless a version that is preferred has it, too.
    fn add(&mut self, group: &str, version: &str, served: Served) {
        let is_known = |known: &ServedResource| known.resource.group == group && known.resource.plural == served.name;
        if !self.kinds.iter().any(is_known) {
            self.kinds.extend(kind(group, version, served));
        }
    }
}

fn kind(group: &str, version: &str, served: Served) -> Option<ServedResource> {
    if served.name.contains('/') {
        return None;
    }
    let resource = ApiResource {
        group: group.to_owned(),
        version: version.to_owned(),
        api_version: if group.is_empty() { version.to_owned() } else { format!("{group}/{version}") },
        kind: served.kind,
        plural: served.name,
    };
    Some(ServedResource { resource, namespaced: served.namespaced, verbs: served.verbs })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_kind_is_found_in_the_best_version_that_has_it() {
        let mut found = Discovered::default();
        for (version, name) in [("v1", "gateways"), ("v1beta1", "gateways"), ("v1beta1", "referencegrants")] {
            found.add("example.com", version, Served { name: name.to_owned(), ..Served::default() });
        }
        let kinds: Vec<_> = found.kinds.iter().map(|kind| (&*kind.resource.version, &*kind.resource.plural)).collect();
        assert_eq!(kinds, [("v1", "gateways"), ("v1beta1", "referencegrants")]);
    }
}
