//! Executes one attempt of a probe or lifecycle hook: exec, HTTP, TCP or gRPC.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, Instant};

use client::format_error;
use egress::AddressPolicy;
use k8s_openapi::api::core::v1::{Container, ExecAction, HTTPGetAction, Pod, Probe, TCPSocketAction};
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use runtime::{ContainerId, ExecSpec, Runtime, RuntimeError, Session};
use tokio::io::{AsyncRead, AsyncReadExt};

use super::http::Purpose;
use super::{dial, grpc, http};
use crate::pods::address_policy;
use crate::pods::probes::ProbeContext;
use crate::spec::expand::expand;

/// Bytes of output that are kept for the event.
const MAX_OUTPUT_BYTES: u64 = 10 << 10;

#[derive(Debug, thiserror::Error)]
pub(crate) enum ActionError {
    #[error("container has no port named {0:?}")]
    NoPort(String),
    #[error("invalid port number: {0}")]
    BadPort(i32),
    #[error("the pod has no address yet")]
    NoAddress,
    #[error("host {0:?} is neither a host name nor an IP address")]
    BadHost(String),
    #[error("missing probe handler")]
    Missing,
}

/// The handler of a probe or hook.
#[derive(Clone, Debug)]
pub(crate) enum ProbeAction {
    Exec(Vec<String>),
    Http(http::ProbeRequest),
    Tcp { host: TargetHost, port: u16 },
    Grpc { to: SocketAddr, fallback: Option<SocketAddr>, service: String },
}

/// The host to connect to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct TargetHost {
    /// A host name or IP address, as it appears in messages.
    pub(crate) name: String,
    pub(crate) policy: AddressPolicy,
    /// The pod's address in the other IP family, on which its server may be listening instead.
    pub(crate) fallback: Option<IpAddr>,
}

/// The result of an attempt. The output is suitable for an event.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ProbeOutcome {
    pub(crate) success: bool,
    /// The attempt succeeded, but its output is reported as a warning.
    pub(crate) warning: bool,
    /// The attempt could not be made, so it says nothing about the container's health.
    pub(crate) is_error: bool,
    pub(crate) output: String,
}

impl ProbeOutcome {
    pub(crate) fn succeeded(output: impl Into<String>) -> ProbeOutcome {
        ProbeOutcome { success: true, warning: false, is_error: false, output: output.into() }
    }

    pub(crate) fn with_warning(output: impl Into<String>) -> ProbeOutcome {
        ProbeOutcome { success: true, warning: true, is_error: false, output: output.into() }
    }

    pub(crate) fn errored(output: impl Into<String>) -> ProbeOutcome {
        ProbeOutcome { is_error: true, ..ProbeOutcome::failed(output) }
    }

    pub(crate) fn failed(output: impl Into<String>) -> ProbeOutcome {
        ProbeOutcome { success: false, warning: false, is_error: false, output: output.into() }
    }
}

impl ProbeAction {
    pub(crate) fn from_probe(
        probe: &Probe,
        pod: &Pod,
        container: &Container,
        pod_ips: &[String],
    ) -> Result<ProbeAction, ActionError> {
        if let Some(exec) = &probe.exec {
            return Ok(ProbeAction::Exec(expanded(exec, container)));
        }
        if let Some(get) = &probe.http_get {
            return ProbeAction::http(get, pod, container, pod_ips, Purpose::Probe);
        }
        if let Some(tcp) = &probe.tcp_socket {
            return ProbeAction::tcp(tcp, pod, container, pod_ips);
        }
        let grpc = probe.grpc.as_ref().ok_or(ActionError::Missing)?;
        let port = u16::try_from(grpc.port).map_err(|_| ActionError::BadPort(grpc.port))?;
        let TargetHost { name, fallback, .. } = host(None, pod, pod_ips)?;
        let to = SocketAddr::new(name.parse().map_err(|_| ActionError::NoAddress)?, port);
        let fallback = fallback.map(|ip| SocketAddr::new(ip, port));
        Ok(ProbeAction::Grpc { to, fallback, service: grpc.service.clone().unwrap_or_default() })
    }

    pub(crate) fn exec(exec: &ExecAction) -> ProbeAction {
        ProbeAction::Exec(exec.command.clone().unwrap_or_default())
    }

    pub(crate) fn tcp(
        tcp: &TCPSocketAction,
        pod: &Pod,
        container: &Container,
        ips: &[String],
    ) -> Result<ProbeAction, ActionError> {
        Ok(ProbeAction::Tcp { host: host(tcp.host.as_deref(), pod, ips)?, port: port(&tcp.port, container)? })
    }

    pub(crate) fn http(
        get: &HTTPGetAction,
        pod: &Pod,
        container: &Container,
        ips: &[String],
        purpose: Purpose,
    ) -> Result<ProbeAction, ActionError> {
        let (host, port) = (host(get.host.as_deref(), pod, ips)?, port(&get.port, container)?);
        let tls = get.scheme.as_deref().is_some_and(|scheme| scheme.eq_ignore_ascii_case("https"));
        let path = get.path.as_deref().unwrap_or_default();
        let request =
            http::ProbeRequest::new(tls, &host, port, path, purpose).map_err(|_| ActionError::BadHost(host.name))?;
        let headers = get.http_headers.iter().flatten().map(|h| (h.name.clone(), h.value.clone()));
        Ok(ProbeAction::Http(request.with_headers(headers)))
    }
}

/// Expands variables in the command. As upstream does, only literal values from the pod spec are used, and other
/// variables are empty.
fn expanded(exec: &ExecAction, container: &Container) -> Vec<String> {
    let variables = container.env.iter().flatten();
    let values: BTreeMap<&str, &str> =
        variables.map(|v| (v.name.as_str(), v.value.as_deref().unwrap_or_default())).collect();
    exec.command.iter().flatten().map(|word| expand(word, |name| values.get(name).copied())).collect()
}

fn host(given: Option<&str>, pod: &Pod, pod_ips: &[String]) -> Result<TargetHost, ActionError> {
    if let Some(given) = given.filter(|host| !host.is_empty()) {
        return Ok(TargetHost { name: given.to_owned(), policy: address_policy::for_pod(pod), fallback: None });
    }
    let name = pod_ips.first().ok_or(ActionError::NoAddress)?.clone();
    let fallback = pod_ips.get(1).and_then(|ip| ip.parse().ok());
    Ok(TargetHost { name, policy: AddressPolicy::Unrestricted, fallback })
}

fn port(port: &IntOrString, container: &Container) -> Result<u16, ActionError> {
    let number = match port {
        IntOrString::Int(number) => *number,
        IntOrString::String(name) => {
            let named = container.ports.iter().flatten().find(|p| p.name.as_deref() == Some(name));
            let number = named.map(|p| p.container_port).or_else(|| name.parse().ok());
            number.ok_or_else(|| ActionError::NoPort(name.clone()))?
        }
    };
    u16::try_from(number).ok().filter(|p| *p > 0).ok_or(ActionError::BadPort(number))
}

/// Makes one attempt, limited to `timeout`.
pub(crate) async fn perform(
    context: &ProbeContext,
    id: &ContainerId,
    action: &ProbeAction,
    timeout: Duration,
) -> ProbeOutcome {
    match action {
        ProbeAction::Exec(command) => {
            let started_at = Instant::now();
            let outcome = exec(&context.runtime, id, command, timeout).await;
            context.metrics.runtime.observe(("exec_sync", outcome.success), started_at.elapsed());
            outcome
        }
        ProbeAction::Http(request) => http::get(request, timeout).await,
        ProbeAction::Tcp { host, port } => {
            match tokio::time::timeout(timeout, dial::connect(&host.name, host.policy, host.fallback, *port)).await {
                Ok(Ok(_)) => ProbeOutcome::succeeded(""),
                Ok(Err(error)) => ProbeOutcome::failed(error.to_string()),
                Err(_) => ProbeOutcome::failed(format!("dial tcp {}:{port}: i/o timeout", host.name)),
            }
        }
        ProbeAction::Grpc { to, fallback, service } => grpc::check(*to, *fallback, service, timeout).await,
    }
}

pub(crate) async fn exec(runtime: &Runtime, id: &ContainerId, command: &[String], timeout: Duration) -> ProbeOutcome {
    let session = runtime.exec_kill_on_drop(id, command.to_vec()).await;
    exec_outcome(session, command, timeout).await
}

/// Unlike [`exec`], this never kills the command. A lifecycle hook must continue when rk stops, because the next start
/// does not repeat a postStart hook. It ends with its container at the latest.
pub(crate) async fn exec_lifecycle_hook(
    context: &ProbeContext,
    id: &ContainerId,
    command: &[String],
    timeout: Duration,
) -> ProbeOutcome {
    let started_at = Instant::now();
    let spec = ExecSpec { args: command.to_vec(), ..ExecSpec::default() };
    let session = context.runtime.exec(id, spec).await;

    let outcome = exec_outcome(session, command, timeout).await;
    context.metrics.runtime.observe(("exec_sync", outcome.success), started_at.elapsed());
    outcome
}

async fn exec_outcome(session: Result<Session, RuntimeError>, command: &[String], timeout: Duration) -> ProbeOutcome {
    let mut session = match session {
        Ok(session) => session,
        Err(error) => return ProbeOutcome::errored(format_error(&error)),
    };
    let (stdout, stderr) = (session.stdout.take(), session.stderr.take());
    let work = async {
        let (out, err) = tokio::join!(read(stdout), read(stderr));
        (out + &err, session.wait().await)
    };
    match tokio::time::timeout(timeout, work).await {
        Ok((output, Ok(0))) => ProbeOutcome::succeeded(output),
        Ok((output, Ok(code))) => {
            let mut output = output;
            if output.is_empty() {
                output = format!("command terminated with exit code {code}");
            }
            ProbeOutcome::failed(output)
        }
        Ok((_, Err(error))) => ProbeOutcome::errored(format_error(&error)),
        Err(_) => ProbeOutcome::failed(format!(
            "command timed out: \"{}\" timed out after {}s",
            command.join(" "),
            timeout.as_secs()
        )),
    }
}

/// Reads the stream to its end and returns the beginning.
async fn read(stream: Option<impl AsyncRead + Unpin>) -> String {
    let Some(stream) = stream else { return String::new() };
    let mut kept = Vec::new();
    let mut limited = stream.take(MAX_OUTPUT_BYTES);
    if let Err(error) = limited.read_to_end(&mut kept).await {
        tracing::debug!(error = %error, "cannot read a probe's output");
    }
    let mut rest = limited.into_inner();
    if let Err(error) = tokio::io::copy(&mut rest, &mut tokio::io::sink()).await {
        tracing::debug!(error = %error, "cannot read a probe's output");
    }
    String::from_utf8_lossy(&kept).into_owned()
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn container() -> Container {
        serde_json::from_value(json!({"name": "c", "ports": [{"name": "web", "containerPort": 8080}]})).unwrap()
    }

    fn action(probe: serde_json::Value) -> Result<ProbeAction, ActionError> {
        ProbeAction::from_probe(
            &serde_json::from_value(probe).unwrap(),
            &Pod::default(),
            &container(),
            &["10.42.0.7".to_owned(), "fd42::7".to_owned()],
        )
    }

    #[test]
    fn resolves_named_ports_and_explicit_hosts() {
        let ProbeAction::Tcp { host, port } = action(json!({"tcpSocket": {"port": "web"}})).unwrap() else {
            panic!("not tcp")
        };
        let fallback = Some("fd42::7".parse().unwrap());
        let pod = TargetHost { name: "10.42.0.7".to_owned(), policy: AddressPolicy::Unrestricted, fallback };
        assert_eq!((host, port), (pod, 8080));
        let get = json!({"httpGet": {"port": 81, "host": "127.0.0.1", "path": "/x", "scheme": "HTTPS"}});
        let ProbeAction::Http(request) = action(get).unwrap() else { panic!("not http") };
        assert_eq!(request.address(), "https://127.0.0.1:81/x");
        let named = json!({"httpGet": {"port": 80, "host": "web.example"}});
        let ProbeAction::Http(request) = action(named).unwrap() else { panic!("not http") };
        assert_eq!(request.address(), "http://web.example:80/");
        assert!(matches!(action(json!({"tcpSocket": {"port": "none"}})), Err(ActionError::NoPort(_))));
        assert!(matches!(action(json!({"tcpSocket": {"port": 70000}})), Err(ActionError::BadPort(70000))));
        assert!(matches!(action(json!({})), Err(ActionError::Missing)));
    }

    #[test]
    fn only_host_network_and_static_pods_may_name_local_hosts() {
        let policy = |pod| host(Some("127.0.0.1"), &serde_json::from_value(pod).unwrap(), &[]).unwrap().policy;
        assert_eq!(policy(json!({"spec": {"containers": []}})), AddressPolicy::Restricted);
        assert_eq!(policy(json!({"spec": {"containers": [], "hostNetwork": true}})), AddressPolicy::Unrestricted);
        let static_pod = json!({"metadata": {"uid": "0123456789abcdef0123456789abcdef"}});
        assert_eq!(policy(static_pod), AddressPolicy::Unrestricted);
    }

    #[test]
    fn commands_expand_container_variables() {
        let exec = ExecAction { command: Some(vec!["check".into(), "$(PORT)/$(FROM)/$(NONE)".into()]) };
        let env = json!({"name": "c", "env": [{"name": "PORT", "value": "80"},
            {"name": "FROM", "valueFrom": {"fieldRef": {"fieldPath": "metadata.name"}}}]});
        assert_eq!(expanded(&exec, &serde_json::from_value(env).unwrap()), ["check", "80//$(NONE)"]);
    }

    #[tokio::test]
    async fn command_that_cannot_start_is_an_error_and_not_a_failure() {
        let session = Err(RuntimeError::CannotRun("executable file not found".to_owned()));
        let outcome = exec_outcome(session, &[], Duration::from_secs(1)).await;

        assert_eq!(outcome, ProbeOutcome::errored("executable file not found"));
    }
}
