//! Enforces a PodGroup's topology constraint: all its pods go to one domain, such as a rack or a zone.

use super::Rejection;
use crate::pod_groups::group_of;
use crate::state::{Cluster, NodeInfo, PodInfo};

#[derive(Debug, Clone, Copy)]
pub(super) struct GroupState<'a> {
    domain: Option<(&'a str, Option<&'a str>)>,
}

impl<'a> GroupState<'a> {
    pub(super) fn new(pod: &PodInfo, cluster: &'a Cluster) -> Self {
        Self { domain: group_of(pod).and_then(|group| cluster.domain(&group)) }
    }

    pub(super) fn filter(&self, node: &NodeInfo) -> Result<(), Rejection> {
        let Some((key, wanted)) = self.domain else { return Ok(()) };
        match node.label(key) {
            Some(own) if wanted.is_none_or(|wanted| wanted == own) => Ok(()),
            _ => Err(Rejection::unresolvable("node(s) didn't match pod group's topology constraint")),
        }
    }
}
