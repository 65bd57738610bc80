//! Mounts the routes of `rk upgrade`, and maps a client certificate to the machine that it belongs to.

use super::routes::{ADMINISTRATORS, member_name, status_response};
use apiserver::{Body, ExtraRoute, RequestBody, User};
use futures::TryStreamExt as _;
use futures::future::BoxFuture;
use http::{Request, Response, StatusCode};
use membership::members::credentials::PeerCredentials;
use membership::members::self_registration::Registrar;
use membership::raft_transport::Peers;
use std::sync::Arc;
use storage::{Member, Store};
use upgrade::cluster::{Caller, Role, Routes, Servers, machine_name};

pub(super) struct UpgradeRoutes {
    pub(super) routes: Arc<Routes>,
    pub(super) store: Store,
}

impl ExtraRoute for UpgradeRoutes {
    fn handle(&self, request: Request<RequestBody>, user: Arc<User>) -> BoxFuture<'static, Response<Body>> {
        let members: Vec<_> = self.store.members().into_iter().map(|known| known.member).collect();
        let (routes, caller) = (self.routes.clone(), caller(&user, &members));
        Box::pin(async move {
            let Some(caller) = caller else {
                let message = "only administrators and the cluster's machines may use this path";
                return status_response(StatusCode::FORBIDDEN, message);
            };
            match routes.handle(caller, request).await {
                Ok(chunks) => Response::new(Body::stream(chunks.err_into())),
                Err(refusal) => status_response(refusal.status, &refusal.message),
            }
        })
    }
}

fn caller(user: &User, members: &[Member]) -> Option<Caller> {
    if user.in_group(ADMINISTRATORS) {
        return Some(Caller::Administrator);
    }
    let role = |member: &Member| if member.is_witness() { Role::Witness } else { Role::Server };
    let name = |member: &Member| machine_name(member.host_name(), role(member));
    if let Some(certified) = member_name(user) {
        let member = members.iter().find(|member| member.name == certified)?;
        return Some(Caller::Machine { name: name(member), role: role(member) });
    }
    // The certificate of a server's node must not report for that server.
    let node = user.node_name().filter(|node| members.iter().all(|member| name(member) != *node))?;
    Some(Caller::Machine { name: node.to_owned(), role: Role::Agent })
}

/// The servers other than the member `me`.
pub(super) fn other_servers(
    store: &Store,
    credentials: &Arc<PeerCredentials>,
    peers: &Arc<Peers>,
    me: &Member,
) -> Servers {
    let (store, own, peers, me) = (store.clone(), credentials.clone(), peers.clone(), me.clone());
    let urls = move || Registrar { store: &store, credentials: &own, peers: &peers, me: &me, hints: &[] }.servers();
    let credentials = credentials.clone();
    Servers::new(urls, Arc::new(move |server: &str| credentials.api_client(server)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use pki::Identity;

    #[test]
    fn a_certificate_names_only_its_own_machine() {
        let members =
            ["one".to_owned(), Member::witness_name("tie", 7)].map(|name| Member { name, ..Member::default() });
        let machine = |identity: Identity| match caller(&User::new(&identity.user, &identity.groups), &members)? {
            Caller::Machine { name, role } => Some((name, role)),
            Caller::Administrator => panic!("{} is not an administrator", identity.user),
        };
        let witness = Identity::new(&format!("system:rk:{}", members[1].name), &[apiserver::SERVERS]);
        assert_eq!(machine(witness), Some(("witness.tie".to_owned(), Role::Witness)));
        assert_eq!(machine(Identity::server("one")), Some(("one".to_owned(), Role::Server)));
        assert_eq!(machine(Identity::node("tie")), Some(("tie".to_owned(), Role::Agent)));
        for other in [
            Identity::server("removed"),
            Identity::node("one"),
            Identity::node("witness.tie"),
            Identity::new("user", &[]),
        ] {
            assert_eq!(machine(other), None);
        }
    }
}
