//! One try of a probe or hook: exec, HTTP, TCP or gRPC.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, Instant};

use client::chain;
use k8s_openapi::api::core::v1::{Container, ExecAction, HTTPGetAction, Probe, TCPSocketAction};
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use runtime::{ContainerId, ExecSpec, Runtime};
use tokio::io::{AsyncRead, AsyncReadExt};

use super::http::Purpose;
use super::{dial, grpc, http};
use crate::pods::probes::ProbeContext;
use crate::spec::expand::expand;

/// Bytes of output that are kept for the event.
const MAX_OUTPUT: u64 = 10 << 10;
const SIGKILL: i32 = 9;

#[derive(Debug, thiserror::Error)]
pub(crate) enum ActionError {
    #[error("container has no port named {0:?}")]
    NoPort(String),
    #[error("invalid port number: {0}")]
    BadPort(i32),
    #[error("the pod has no address yet")]
    NoAddress,
    #[error("host {0:?} is neither a name nor an address")]
    BadHost(String),
    #[error("missing probe handler")]
    Missing,
}

/// What to do.
#[derive(Clone, Debug)]
pub(crate) enum Action {
    Exec(Vec<String>),
    Http(http::Request),
    Tcp { host: Host, port: u16 },
    Grpc { to: SocketAddr, spare: Option<SocketAddr>, service: String },
}

/// Whom to connect to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Host {
    /// A name or an address, as messages have it.
    pub(crate) name: String,
    /// The pod's other address: its server may listen there alone.
    pub(crate) spare: Option<IpAddr>,
}

/// How it went; the output is fit for an event.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Outcome {
    pub(crate) success: bool,
    /// Said though it went well.
    pub(crate) warning: bool,
    pub(crate) output: String,
}

impl Outcome {
    pub(crate) fn fine(output: impl Into<String>) -> Outcome {
        Outcome { success: true, warning: false, output: output.into() }
    }

    pub(crate) fn doubtful(output: impl Into<String>) -> Outcome {
        Outcome { success: true, warning: true, output: output.into() }
    }

    pub(crate) fn failed(output: impl Into<String>) -> Outcome {
        Outcome { success: false, warning: false, output: output.into() }
    }
}

impl Action {
    pub(crate) fn of_probe(probe: &Probe, container: &Container, pod_ips: &[String]) -> Result<Action, ActionError> {
        if let Some(exec) = &probe.exec {
            return Ok(Action::Exec(expanded(exec, container)));
        }
        if let Some(get) = &probe.http_get {
            return Action::http(get, container, pod_ips, Purpose::Probe);
        }
        if let Some(tcp) = &probe.tcp_socket {
            return Action::tcp(tcp, container, pod_ips);
        }
        let grpc = probe.grpc.as_ref().ok_or(ActionError::Missing)?;
        let port = u16::try_from(grpc.port).map_err(|_| ActionError::BadPort(grpc.port))?;
        let Host { name, spare } = host(None, pod_ips)?;
        let to = SocketAddr::new(name.parse().map_err(|_| ActionError::NoAddress)?, port);
        let spare = spare.map(|ip| SocketAddr::new(ip, port));
        Ok(Action::Grpc { to, spare, service: grpc.service.clone().unwrap_or_default() })
    }

    pub(crate) fn exec(exec: &ExecAction) -> Action {
        Action::Exec(exec.command.clone().unwrap_or_default())
    }

    pub(crate) fn tcp(tcp: &TCPSocketAction, container: &Container, ips: &[String]) -> Result<Action, ActionError> {
        Ok(Action::Tcp { host: host(tcp.host.as_deref(), ips)?, port: port(&tcp.port, container)? })
    }

    pub(crate) fn http(
        get: &HTTPGetAction,
        container: &Container,
        ips: &[String],
        purpose: Purpose,
    ) -> Result<Action, ActionError> {
        let (host, port) = (host(get.host.as_deref(), ips)?, port(&get.port, container)?);
        let tls = get.scheme.as_deref().is_some_and(|scheme| scheme.eq_ignore_ascii_case("https"));
        let path = get.path.as_deref().unwrap_or_default();
        let request =
            http::Request::new(tls, &host, port, path, purpose).map_err(|_| ActionError::BadHost(host.name))?;
        let headers = get.http_headers.iter().flatten().map(|h| (h.name.clone(), h.value.clone()));
        Ok(Action::Http(request.with(headers)))
    }
}

/// The command with the variables that the pod itself gives a value; others are empty, as upstream has it.
fn expanded(exec: &ExecAction, container: &Container) -> Vec<String> {
    let variables = container.env.iter().flatten();
    let values: BTreeMap<&str, &str> =
        variables.map(|v| (v.name.as_str(), v.value.as_deref().unwrap_or_default())).collect();
    exec.command.iter().flatten().map(|word| expand(word, |name| values.get(name).copied())).collect()
}

fn host(given: Option<&str>, pod_ips: &[String]) -> Result<Host, ActionError> {
    if let Some(given) = given.filter(|host| !host.is_empty()) {
        return Ok(Host { name: given.to_owned(), spare: None });
    }
    let name = pod_ips.first().ok_or(ActionError::NoAddress)?.clone();
    Ok(Host { name, spare: pod_ips.get(1).and_then(|ip| ip.parse().ok()) })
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

/// Tries once, for no longer than `timeout`.
pub(crate) async fn perform(context: &ProbeContext, id: &ContainerId, action: &Action, timeout: Duration) -> Outcome {
    match action {
        Action::Exec(command) => {
            let begun = Instant::now();
            let outcome = exec(&context.runtime, id, command, timeout).await;
            context.deeds.runtime.observe(("exec_sync", outcome.success), begun.elapsed());
            outcome
        }
        Action::Http(request) => http::get(request, timeout).await,
        Action::Tcp { host, port } => {
            match tokio::time::timeout(timeout, dial::connect(&host.name, host.spare, *port)).await {
                Ok(Ok(_)) => Outcome::fine(""),
                Ok(Err(error)) => Outcome::failed(error.to_string()),
                Err(_) => Outcome::failed(format!("dial tcp {}:{port}: i/o timeout", host.name)),
            }
        }
        Action::Grpc { to, spare, service } => grpc::check(*to, *spare, service, timeout).await,
    }
}

async fn exec(runtime: &Runtime, id: &ContainerId, command: &[String], timeout: Duration) -> Outcome {
    let spec = ExecSpec { args: command.to_vec(), ..ExecSpec::default() };
    let mut session = match runtime.exec(id, spec).await {
        Ok(session) => session,
        Err(error) => return Outcome::failed(chain(&error)),
    };
    drop(session.stdin.take());
    let control = session.control.clone();
    let (stdout, stderr) = (session.stdout.take(), session.stderr.take());
    let work = async {
        let (out, err) = tokio::join!(read(stdout), read(stderr));
        (out + &err, session.wait().await)
    };
    match tokio::time::timeout(timeout, work).await {
        Ok((output, Ok(0))) => Outcome::fine(output),
        Ok((output, Ok(code))) => {
            let mut output = output;
            if output.is_empty() {
                output = format!("command terminated with exit code {code}");
            }
            Outcome::failed(output)
        }
        Ok((_, Err(error))) => Outcome::failed(chain(&error)),
        Err(_) => {
            control.kill(SIGKILL).await;
            Outcome::failed(format!(
                "command timed out: \"{}\" timed out after {}s",
                command.join(" "),
                timeout.as_secs()
            ))
        }
    }
}

/// Reads to the end, keeping the beginning.
async fn read(stream: Option<impl AsyncRead + Unpin>) -> String {
    let Some(stream) = stream else { return String::new() };
    let mut kept = Vec::new();
    let mut limited = stream.take(MAX_OUTPUT);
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

    fn action(probe: serde_json::Value) -> Result<Action, ActionError> {
        Action::of_probe(
            &serde_json::from_value(probe).unwrap(),
            &container(),
            &["10.42.0.7".to_owned(), "fd42::7".to_owned()],
        )
    }

    #[test]
    fn ports_may_be_named_and_hosts_given() {
        let Action::Tcp { host, port } = action(json!({"tcpSocket": {"port": "web"}})).unwrap() else {
            panic!("not tcp")
        };
        let pod = Host { name: "10.42.0.7".to_owned(), spare: Some("fd42::7".parse().unwrap()) };
        assert_eq!((host, port), (pod, 8080));
        let get = json!({"httpGet": {"port": 81, "host": "127.0.0.1", "path": "/x", "scheme": "HTTPS"}});
        let Action::Http(request) = action(get).unwrap() else { panic!("not http") };
        assert_eq!(request.address(), "https://127.0.0.1:81/x");
        let named = json!({"httpGet": {"port": 80, "host": "web.example"}});
        let Action::Http(request) = action(named).unwrap() else { panic!("not http") };
        assert_eq!(request.address(), "http://web.example:80/");
        assert!(matches!(action(json!({"tcpSocket": {"port": "none"}})), Err(ActionError::NoPort(_))));
        assert!(matches!(action(json!({"tcpSocket": {"port": 70000}})), Err(ActionError::BadPort(70000))));
        assert!(matches!(action(json!({})), Err(ActionError::Missing)));
    }

    #[test]
    fn commands_name_the_variables_of_their_container() {
        let exec = ExecAction { command: Some(vec!["check".into(), "$(PORT)/$(FROM)/$(NONE)".into()]) };
        let env = json!({"name": "c", "env": [{"name": "PORT", "value": "80"},
            {"name": "FROM", "valueFrom": {"fieldRef": {"fieldPath": "metadata.name"}}}]});
        assert_eq!(expanded(&exec, &serde_json::from_value(env).unwrap()), ["check", "80//$(NONE)"]);
    }
}
