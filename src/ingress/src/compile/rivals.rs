//! Whose hosts and paths are, where several Ingresses want them: the older one's.

use std::collections::BTreeMap;

use proxy::{ELEMENT_END, PathRule};

use super::{Compiler, Subject};
use crate::hosts::SHARED;

/// Who has a host and path, the oldest first.
pub(super) type Taken = BTreeMap<(Option<String>, String), Vec<String>>;

/// The same for rules that the same requests fit. Which form a path has in the proxy's table depends on what its Ingress does with
/// requests, and must not take them from another one.
fn place(path: &PathRule) -> String {
    match path {
        PathRule::Exact(text) => format!("exactly {text}"),
        PathRule::Prefix(text) => text.trim_end_matches('/').to_owned(),
        PathRule::Pattern(text) => text.strip_suffix(ELEMENT_END).unwrap_or(text).to_owned(),
        PathRule::Rest => "the rest".to_owned(),
    }
}

impl Compiler<'_> {
    /// Whether the host is the Ingress' namespace's; the owner is told if not.
    pub(super) fn may_have(&mut self, subject: &Subject<'_>, host: &str) -> bool {
        let Some(holder) = self.around.hosts.holder(host, &[subject.namespace]) else { return true };
        let message = format!(
            "{host} belongs to namespace {holder}, which has named it, or all of its domain, first: neither paths nor certificates of it \
             are served from here, unless an administrator annotates the IngressClass with {SHARED}={host}"
        );
        self.tell(subject, "HostTaken", message);
        false
    }

    /// Whether an older Ingress has all of a host that others do not ask for.
    pub(super) fn is_anothers(&self, subject: &Subject<'_>, host: &str) -> bool {
        let (owner, root) = (format!("{}/{}", subject.namespace, subject.name), PathRule::Prefix("/".to_owned()));
        let holders = self.taken.get(&(Some(host.to_owned()), place(&root)));
        holders.is_some_and(|holders| holders.iter().any(|holder| *holder != owner))
    }

    /// Whether the Ingress gets a path; the owner is told of an older one that has it. What is for any host each namespace has for
    /// its own hosts.
    pub(super) fn takes(&mut self, subject: &Subject<'_>, owner: &str, host: Option<&str>, path: &PathRule) -> bool {
        let mut place = (host.map(str::to_owned), place(path));
        if subject.wishes.secure.is_some() && !self.taken.contains_key(&place) {
            // Another one may have the path by TLS.
            place.1.push_str(" without TLS");
        }
        let holders = self.taken.entry(place).or_default();
        let is_own = |holder: &&String| holder.split('/').next() == Some(subject.namespace);
        let (own, is_free) = (holders.iter().find(is_own).cloned(), holders.is_empty());
        if own.as_deref() == Some(owner) {
            // Of its own rules the first has the requests.
            return true;
        }
        let takes = is_free || (host.is_none() && own.is_none());
        if takes {
            holders.push(owner.to_owned());
        }
        if !is_free {
            let path = match path {
                PathRule::Exact(path) | PathRule::Prefix(path) | PathRule::Pattern(path) => path.as_str(),
                PathRule::Rest => " (default backend)",
            };
            let (host, holder) = (host.unwrap_or("any host"), own.as_deref().unwrap_or("one of another namespace"));
            let but = if takes { ". This one has it for hosts of its own namespace alone" } else { "" };
            self.tell(subject, "PathTaken", format!("{host}{path} belongs to an older Ingress: {holder}{but}"));
        }
        takes
    }
}
