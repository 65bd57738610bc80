//! The user and groups that each container runs as, for its status. They are read from `/proc` once, when the
//! container's first process exists.

use std::collections::{BTreeSet, HashMap};

use k8s_openapi::api::core::v1::{ContainerStatus as ApiContainerStatus, ContainerUser, LinuxContainerUser, PodStatus};
use runtime::{ContainerState, ContainerStatus};

use crate::status::containers::container_id;

/// By container ID, in the API's format.
#[derive(Default)]
pub(super) struct ContainerUsers(HashMap<String, ContainerUser>);

impl ContainerUsers {
    /// Reads the users of new containers and forgets removed ones.
    pub(super) fn refresh(&mut self, containers: &[ContainerStatus]) {
        self.0.retain(|id, _| containers.iter().any(|c| container_id(c.id.as_str()) == *id));
        for container in containers.iter().filter(|c| c.state == ContainerState::Running && c.pid > 0) {
            let id = container_id(container.id.as_str());
            if self.0.contains_key(&id) {
                continue;
            }
            let read_proc = |what: &str| std::fs::read_to_string(format!("/proc/{}/{what}", container.pid));
            let [status, uids, gids] = ["status", "uid_map", "gid_map"].map(|what| read_proc(what).unwrap_or_default());
            if let Some(user) = parse(&status, &uids, &gids) {
                self.0.insert(id, user);
            }
        }
    }

    /// Adds the users to a status. A container without a reading keeps the value from the previous status.
    pub(super) fn add_to_status(&self, status: &mut PodStatus, previous: &PodStatus) {
        let PodStatus { container_statuses, init_container_statuses, ephemeral_container_statuses, .. } = status;
        for list in [container_statuses, init_container_statuses, ephemeral_container_statuses] {
            for container in list.iter_mut().flatten() {
                let Some(id) = &container.container_id else { continue };
                let known = || all(previous).find(|old| old.container_id.as_ref() == Some(id))?.user.clone();
                container.user = self.0.get(id).cloned().or_else(known);
            }
        }
    }
}

fn all(status: &PodStatus) -> impl Iterator<Item = &ApiContainerStatus> {
    let lists = [&status.container_statuses, &status.init_container_statuses, &status.ephemeral_container_statuses];
    lists.into_iter().flat_map(|list| list.iter().flatten())
}

/// Parses the real UID, real GID and groups from `/proc/PID/status`, and maps them into the container's user namespace.
fn parse(status: &str, uids: &str, gids: &str) -> Option<ContainerUser> {
    let line = |name: &str| status.lines().find_map(|line| line.strip_prefix(name));
    let first = |name: &str| line(name)?.split_whitespace().next()?.parse::<i64>().ok();
    let (uid, gid) = (map_id(uids, first("Uid:")?)?, map_id(gids, first("Gid:")?)?);
    let groups = line("Groups:").unwrap_or_default().split_whitespace().filter_map(|group| group.parse().ok());
    let groups = groups.filter_map(|group| map_id(gids, group));
    let groups: BTreeSet<i64> = groups.chain([gid]).collect();
    let linux = LinuxContainerUser { uid, gid, supplemental_groups: Some(groups.into_iter().collect()) };
    Some(ContainerUser { linux: Some(linux) })
}

/// Maps a host ID into a user namespace. Each line of `map` has the first ID inside, the first ID on the host, and the
/// length.
fn map_id(map: &str, id: i64) -> Option<i64> {
    map.lines().find_map(|line| {
        let numbers: Vec<i64> = line.split_whitespace().filter_map(|number| number.parse().ok()).collect();
        let [first, outside, count] = numbers[..] else { return None };
        (outside..outside + count).contains(&id).then_some(first + id - outside)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_ids_from_proc_status() {
        let text =
            "Name:\tsh\nUid:\t1000\t1000\t1000\t1000\nGid:\t3000\t3000\t3000\t3000\nFDSize:\t64\nGroups:\t4000 2000 \n";
        let same = "         0          0 4294967295\n";
        let user = parse(text, same, same).unwrap().linux.unwrap();
        assert_eq!((user.uid, user.gid, user.supplemental_groups), (1000, 3000, Some(vec![2000, 3000, 4000])));
        assert!(parse("Name:\tsh\n", same, same).is_none());
    }

    #[test]
    fn ids_are_mapped_into_the_user_namespace() {
        let text = "Uid:\t66536\t66536\t66536\t66536\nGid:\t65536\t65536\t65536\t65536\nGroups:\t65736 \n";
        let map = "         0      65536      65536\n";
        let user = parse(text, map, map).unwrap().linux.unwrap();
        assert_eq!((user.uid, user.gid, user.supplemental_groups), (1000, 0, Some(vec![0, 200])));
    }
}
