//! Checks the control plane: the Raft members, each server's datastore, the virtual IP and the certificates.

use super::report::{Check, Finding, count};
use crate::requests::{Failure, Fetched, Requests};
use client::HttpsConfig;
use futures::future::{join, join_all, join3};
use host::terminal::format_size;
use jiff::{SignedDuration, Timestamp};
use membership::kubeconfig::Connection;
use membership::members::MEMBERS_PATH;
use membership::members::certificates::CertificateList;
use membership::members::join_api::{MemberList, MemberRow};
use membership::server_list;
use std::net::SocketAddr;

pub(super) const READYZ: &str = "/readyz";
/// A server without contact for this many seconds is unreachable.
const UNREACHABLE_AFTER_SECONDS: f64 = 10.0;
/// From this share of the storage quota, the API server can reject the writes of the largest namespace.
const QUOTA_WARNING_PERCENT: u64 = 75;

/// `is_server`: this machine is a server, so it must be able to reach the virtual IP.
pub(super) async fn checks(api: &Requests, config: &Connection, is_server: bool) -> Vec<Check> {
    let readyz_of = &async |server: String| -> Fetched<String> {
        let config = HttpsConfig { by_name: true, ..Connection { server, ..config.clone() }.into_https() };
        Requests::new(config, api.deadline)?.text(READYZ).await
    };
    let from_members = async {
        let list = api.get::<MemberList>(MEMBERS_PATH).await;
        let Ok(known) = &list else { return (list, Vec::new(), None) };
        // A single server is the one in the kubeconfig.
        let rows = known.members.iter().filter(|row| row.role != "witness" && is_reachable(known, row));
        let each = rows.filter(|_| known.members.len() > 1).map(|row| async move {
            let address = row.addresses.first().map_or("", String::as_str);
            (format!("server {}", row.name), readyz_of(format!("https://{address}")).await)
        });
        let (each, virtual_ip) = join(join_all(each), virtual_ip(known, is_server, readyz_of)).await;
        (list, each, virtual_ip)
    };
    let (own, (list, mut each, virtual_ip), metrics) =
        join3(api.text(READYZ), Box::pin(from_members), api.text("/metrics")).await;
    let mut connection = Check::new("API server");
    if let Err(failure) = readiness("", &own) {
        connection.findings.push(unreachable_api(&config.server, &failure));
    }
    let is_silent = |row: &MemberRow| {
        each.iter()
            .any(|(server, response)| *server == format!("server {}", row.name) && readiness("", response).is_err())
    };
    // A member that has just died still has a recent response in the list.
    let list = match list {
        Ok(old) if is_server && old.members.iter().any(is_silent) => Ok(without_contact(old, is_silent)),
        other => other,
    };
    if each.is_empty() {
        each.push((format!("the server at {}", config.server), own));
    }
    let mut store = store(&each, metrics);
    // Without the list, other servers may exist that were not queried.
    store.read(list.as_ref());
    [connection, members(list)].into_iter().chain(virtual_ip).chain([store]).collect()
}

fn without_contact(mut list: MemberList, is_silent: impl Fn(&MemberRow) -> bool) -> MemberList {
    for row in list.members.iter_mut().filter(|row| is_silent(row)) {
        row.heard_seconds = None;
    }
    list
}

pub(super) fn unreachable_api(server: &str, failure: &Failure) -> Finding {
    let next = connection_advice(&failure.message).to_owned();
    Finding::new(format!("cannot query the API server at {server}: {failure}"), next)
}

/// Advice for a failed connection, based on the error text.
fn connection_advice(why: &str) -> &'static str {
    let says = |words: &[&str]| words.iter().any(|word| why.contains(word));
    if says(&["xpired", "NotValidYet", "not valid yet"]) {
        "a certificate is expired or not yet valid; compare the clocks (`date` on both machines), or copy \
         /etc/rk/rk.yaml from a server again"
    } else if says(&["UnknownIssuer", "BadSignature", "Unauthorized"]) {
        "the server belongs to another cluster than this kubeconfig; run `rk check` on that machine to see \
         what uses the port (for example k3s), or copy /etc/rk/rk.yaml from a server again"
    } else if says(&["no leader", "waiting for a leader"]) {
        "the cluster has lost quorum; `rk member list` shows which members do not respond; start them, or, if they \
         are permanently lost, see `rk member recover --help`"
    } else {
        "on that server, check `systemctl status rk` and `journalctl -u rk`"
    }
}

/// Evaluates a server's response for `/readyz`. Fails if that is not a health report.
pub(super) fn readiness(server: &str, response: &Fetched<String>) -> Fetched<Option<Finding>> {
    let Err(failure) = response else { return Ok(None) };
    let failed = failure.message.lines().filter_map(|line| line.strip_prefix("[-]")?.split(' ').next());
    let failed: Vec<&str> = failed.collect();
    let (what, next) = match failed.first() {
        None => return Err(failure.clone()),
        Some(_) if failed.contains(&"disk-space") => (
            format!("the datastore of {server} is read-only, because its disk is full"),
            "on that server: df -h; free some space, but delete nothing in server/db; it recovers without a restart",
        ),
        Some(&"etcd") => (
            format!("the datastore of {server} accepts no writes: it has no quorum, or its disk is slow or failing"),
            "rk member list shows which servers do not respond; on that server: journalctl -u rk",
        ),
        Some(first) => (format!("{server} is not ready: its check {first} fails"), "on that server: journalctl -u rk"),
    };
    Ok(Some(Finding::new(what, next.to_owned())))
}

fn store(responses: &[(String, Fetched<String>)], metrics: Fetched<String>) -> Check {
    let mut check = Check::new("store");
    for (server, response) in responses {
        let finding = match readiness(server, response) {
            Err(failure) if responses.len() > 1 => Err(format!("{server}: {failure}")),
            found => found.map_err(|failure| failure.message),
        };
        let finding = check.read(finding).flatten();
        check.findings.extend(finding);
    }
    let Some(metrics) = check.read(metrics) else { return check };
    let [used, quota] = ["apiserver_storage_size_bytes", "rk_storage_quota_bytes"]
        .map(|name| check.read(gauge(&metrics, name).ok_or(format!("the server has no metric {name}"))));
    check.summary = used.map(format_size);
    // Servers of earlier releases count only the stored bytes.
    let used = gauge(&metrics, "rk_storage_quota_used_bytes").or(used);
    if let Some((used, quota)) = used.zip(quota).filter(|(used, quota)| *used >= quota / 100 * QUOTA_WARNING_PERCENT) {
        let (used, quota) = (format_size(used), format_size(quota));
        check.findings.push(Finding::new(
            format!(
                "the datastore uses {used} of its quota of {quota}: writes can fail with `database space exceeded`"
            ),
            "delete objects, or give all servers more memory and restart them".to_owned(),
        ));
    }
    check
}

fn gauge(metrics: &str, name: &str) -> Option<u64> {
    let line = metrics.lines().find(|line| line.starts_with(name))?;
    // Large numbers may be written with an exponent.
    let bytes = line.rsplit(' ').next()?.parse::<f64>().ok().filter(|bytes| (0.0..1e18).contains(bytes))?;
    format!("{bytes:.0}").parse().ok()
}

/// `None` if the cluster has no virtual IP.
async fn virtual_ip(
    list: &MemberList,
    is_server: bool,
    readyz_of: &impl AsyncFn(String) -> Fetched<String>,
) -> Option<Check> {
    let ip = list.virtual_ip?;
    let leader = list.members.iter().find(|row| row.leader && row.role != "witness");
    let address = leader.and_then(|row| row.addresses.first()?.parse::<SocketAddr>().ok());
    let response = match address {
        Some(address) => readiness("", &readyz_of(server_list::url(ip, address.port())).await),
        None => Err(Failure::new("no server is the leader")),
    };
    let mut check = Check::new("virtual IP");
    check.summary = Some(ip.to_string());
    match response {
        Ok(_) => check.summary = Some(format!("{ip}, responds")),
        Err(failure) if is_server => check.findings.push(Finding::new(
            format!("the virtual IP {ip} does not respond: {failure}"),
            "on the leader: journalctl -u rk shows why it does not hold the address".to_owned(),
        )),
        Err(failure) => check.gaps.push(format!("{ip} is not reachable from this machine: {failure}")),
    }
    Some(check)
}

fn is_reachable(list: &MemberList, row: &MemberRow) -> bool {
    row.name == list.told_by || row.heard_seconds.is_some_and(|seconds| seconds <= UNREACHABLE_AFTER_SECONDS)
}

pub(super) fn members(list: Fetched<MemberList>) -> Check {
    let mut check = Check::new("servers");
    let Some(list) = check.read(list) else { return check };
    for row in list.members.iter().filter(|row| !is_reachable(&list, row)) {
        let next =
            format!("on that host: systemctl status rk; if it is permanently gone: rk member remove {}", row.name);
        let role = if row.role == "witness" { "witness" } else { "server" };
        check.findings.push(Finding::new(format!("{role} {} is unreachable from the other servers", row.name), next));
    }
    let (all, leader) = (list.members.len(), list.members.iter().find(|row| row.leader).map(|row| row.name.as_str()));
    let voters = list.members.iter().filter(|row| row.role != "learner").count();
    let advice = if voters == 2 { "; two voters tolerate no failure" } else { "" };
    let reachable = all - check.findings.len();
    check.summary = Some(format!("{reachable} of {all} reachable, leader: {}{advice}", leader.unwrap_or("none")));
    if leader.is_none() {
        check
            .findings
            .push(Finding::new("the cluster has no leader".to_owned(), connection_advice("no leader").into()));
    }
    check
}

pub(super) fn certificates(list: Fetched<CertificateList>, within: SignedDuration, now: Timestamp) -> Check {
    let mut check = Check::new("certificates");
    let Some(list) = check.read(list) else { return check };
    let all = list.authorities.iter().chain(&list.leaves);
    let ends = all.filter_map(|held| {
        // Older versions did not record the date of a node's certificate.
        let advice = if held.holder.starts_with("node ") { " (rk certificate rotate records it)" } else { "" };
        let end = held.end.ok_or_else(|| format!("the expiry date is unknown for {}{advice}", held.holder));
        Some((check.read(end)?, held.holder.as_str()))
    });
    let Some((end, holder)) = ends.min() else { return check };
    let left = end.duration_since(now);
    let days = count((left.as_hours() / 24).abs(), "day");
    let ends = if left.is_negative() { format!("expired {days} ago") } else { format!("expires in {days}") };
    let next = match holder {
        "authority" => "rk certificate rotate-ca",
        _ if left.is_negative() => {
            "start rk on that machine, which renews its certificate automatically; on a server: rk certificate rotate"
        }
        _ => "rk certificate rotate",
    };
    if left < within {
        check.findings.push(Finding::new(format!("the certificate of {holder} {ends}"), next.to_owned()));
    }
    check.summary = Some(format!("the first {ends} ({holder})"));
    check
}

#[cfg(test)]
mod tests {
    use super::*;
    use membership::join::certificates::CertificateInfo;

    #[test]
    fn advice_depends_on_the_error() {
        assert!(
            connection_advice("invalid peer certificate: certificate expired: verification time 1").contains("`date`")
        );
        assert!(connection_advice("invalid peer certificate: UnknownIssuer").contains("k3s"));
        assert!(connection_advice("Connection refused (os error 111)").contains("journalctl"));
    }

    #[test]
    fn reports_unreachable_members_and_a_missing_leader() {
        let check = |leader: &str, heard_seconds: Option<f64>| {
            let row = |name: &str| {
                let (id, role, leader) = ("1".into(), "voter".into(), name == leader);
                MemberRow { name: name.into(), id, role, leader, addresses: vec![], lag: None, heard_seconds }
            };
            let rows = vec![row("a"), row("b")];
            members(Ok(MemberList { cluster: "1/0".into(), told_by: "a".into(), members: rows, virtual_ip: None }))
        };
        let healthy = check("a", Some(0.1));
        assert!(healthy.findings.is_empty());
        assert_eq!(healthy.summary.unwrap(), "2 of 2 reachable, leader: a; two voters tolerate no failure");
        let found: Vec<_> = check("", None).findings.into_iter().map(|finding| finding.what).collect();
        assert_eq!(found, ["server b is unreachable from the other servers", "the cluster has no leader"]);
    }

    #[test]
    fn reports_each_server_that_accepts_no_writes() {
        let failed = |name: &str, text: &str| (format!("server {name}"), Err(Failure::new(text)));
        let responses = [
            ("server a".to_owned(), Ok("ok".to_owned())),
            failed("b", "[+]ping ok\n[-]etcd failed: reason withheld\n[-]disk-space failed: the disk is full"),
            failed("c", "[-]etcd failed: reason withheld"),
            failed("d", "connection refused"),
        ];
        let metrics = "apiserver_storage_size_bytes{id=\"x\"} 1.048576e6\nrk_storage_quota_bytes 8388608\n";
        let check = store(&responses, Ok(metrics.to_owned()));
        assert_eq!(check.findings[0].what, "the datastore of server b is read-only, because its disk is full");
        assert!(check.findings.len() == 2 && check.findings[1].what.contains("server c accepts no writes"));
        assert_eq!(
            (check.summary.unwrap().as_str(), check.gaps),
            ("1.0 MiB", vec!["server d: connection refused".to_owned()])
        );
    }

    #[test]
    fn reports_a_nearly_exhausted_quota() {
        let check = |metrics: &str| store(&[], Ok(format!("apiserver_storage_size_bytes {}\n{metrics}", 7 << 20)));
        assert!(check("rk_storage_quota_bytes 8388608").findings[0].what.contains("7.0 MiB of its quota of 8.0 MiB"));
        assert_eq!(check("").gaps, ["the server has no metric rk_storage_quota_bytes"]);
    }

    #[test]
    fn reports_the_first_expiry_and_unknown_dates() {
        let check = |holder: &str, end: &str| {
            let leaves = vec![CertificateInfo { holder: holder.into(), end: end.parse().ok(), authority: None }];
            let list = CertificateList { authorities: vec![], leaves };
            certificates(Ok(list), SignedDuration::from_hours(720), "2026-06-01T00:00:00Z".parse().unwrap())
        };
        let expired = check("node one", "2026-05-29T00:00:00Z").findings.remove(0);
        assert_eq!(expired.what, "the certificate of node one expired 3 days ago");
        assert!(expired.next.starts_with("start rk on that machine"));
        assert_eq!(check("authority", "2026-06-11T00:00:00Z").findings[0].next, "rk certificate rotate-ca");
        assert!(check("node one", "2027-06-01T00:00:00Z").findings.is_empty());
        assert_eq!(check("server b: not responding", "").gaps.len(), 1);
    }
}
