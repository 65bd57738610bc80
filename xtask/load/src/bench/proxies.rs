//! Runs nginx, HAProxy and Traefik as reverse proxies for the backend, configured to do the same work as rk's proxy: the
//! same number of workers, the same forwarding headers, TLS 1.3, keep-alive on both sides, and no access log.

use std::fs;
use std::net::SocketAddr;
use std::num::NonZero;
use std::path::Path;

use anyhow::Context as _;
use nix::sys::signal::Signal;
use rk_tests::Host;
use rk_tests::need::{Need, met};
use rk_tests::process::Background;
use serde_json::{Value, json};

use super::http_load::HOST;
use super::processes;
use super::server::Server;

pub(super) const NGINX: &str = "nginx";
pub(super) const TRAEFIK: &str = "traefik";
/// The limits of rk's proxy on worker threads and on idle connections to one endpoint.
const MAX_WORKERS: usize = 8;
const MAX_IDLE_CONNECTIONS: usize = 256;

/// A proxy's HTTP and HTTPS ports.
#[derive(Debug, Clone, Copy)]
pub(super) struct Ports {
    pub(super) plain: u16,
    pub(super) tls: u16,
}

/// The settings that all proxies share.
pub(super) struct ProxyConfig<'a> {
    pub(super) host: &'a Host,
    /// The directory for the proxies' files. It contains the certificate and its key.
    pub(super) folder: &'a Path,
    pub(super) certificate: &'a Path,
    pub(super) backend: SocketAddr,
}

/// A proxy to compare with rk's. It is stopped on drop.
pub(super) struct Peer {
    process: Background,
    name: &'static str,
    pub(super) ports: Ports,
}

impl Peer {
    pub(super) fn nginx(task: &ProxyConfig<'_>) -> anyhow::Result<Option<Self>> {
        let ports = Ports { plain: 8080, tls: 8443 };
        Self::start(task, NGINX, "nginx.conf", ports, &nginx(task, ports), &["-e", "stderr", "-c"])
    }

    pub(super) fn haproxy(task: &ProxyConfig<'_>) -> anyhow::Result<Option<Self>> {
        let ports = Ports { plain: 8081, tls: 8444 };
        Self::start(task, "haproxy", "haproxy.conf", ports, &haproxy(task, ports), &["-db", "-f"])
    }

    pub(super) fn traefik(task: &ProxyConfig<'_>) -> anyhow::Result<Option<Self>> {
        let ports = Ports { plain: 8082, tls: 8445 };
        let routes = task.folder.join("traefik-routes.yaml");
        fs::write(&routes, traefik_routes(task).to_string())
            .with_context(|| format!("cannot write {}", routes.display()))?;

        Self::start(task, TRAEFIK, "traefik.yaml", ports, &traefik(task, ports, &routes).to_string(), &["--configfile"])
    }

    /// Prints a message and returns `None` if the program is not installed.
    fn start(
        task: &ProxyConfig<'_>,
        name: &'static str,
        file: &str,
        ports: Ports,
        configuration: &str,
        arguments: &[&str],
    ) -> anyhow::Result<Option<Self>> {
        if !met(&format!("bench of {name}"), &[Need::Program(name)]) {
            return Ok(None);
        }
        let path = task.folder.join(file);
        fs::write(&path, configuration).with_context(|| format!("cannot write {}", path.display()))?;
        let mut command = task.host.command(name);
        command.args(arguments).arg(&path);
        // Only Traefik reads this variable. The others have their workers in the configuration.
        command.env("GOMAXPROCS", workers().to_string());
        let process = Background::start(command, &task.folder.join(format!("{name}.log")));
        Ok(Some(Self { process, name, ports }))
    }

    /// Call this once the proxy responds, when all its processes have started.
    pub(super) fn server(&self) -> Server {
        Server::new(self.name, processes::family(self.process.pid()))
    }

    pub(super) fn log(&self) -> String {
        self.process.log()
    }
}

impl Drop for Peer {
    fn drop(&mut self) {
        // SIGKILL would leave the proxy's child processes behind.
        if self.process.ended().is_none() {
            self.process.end(Signal::SIGTERM);
        }
    }
}

/// The number of worker threads of rk's proxy. Unlike nginx's `auto`, it respects the CPU affinity and cgroup limits.
fn workers() -> usize {
    std::thread::available_parallelism().map_or(1, NonZero::get).min(MAX_WORKERS)
}

/// Without `reuseport`, one worker would accept most connections.
fn nginx(task: &ProxyConfig<'_>, Ports { plain, tls }: Ports) -> String {
    let (address, folder) = (&task.host.address, task.folder.display());
    let (certificate, backend, workers) = (task.certificate.display(), task.backend, workers());
    format!(
        "daemon off;
user root;
worker_processes {workers};
pid {folder}/nginx.pid;
error_log stderr;
events {{ worker_connections 1024; }}
http {{
  access_log off;
  client_body_temp_path {folder}/nginx-body;
  proxy_temp_path {folder}/nginx-proxy;
  fastcgi_temp_path {folder}/nginx-fastcgi;
  scgi_temp_path {folder}/nginx-scgi;
  uwsgi_temp_path {folder}/nginx-uwsgi;
  keepalive_requests 1000000;
  upstream backend {{
    server {backend};
    keepalive {MAX_IDLE_CONNECTIONS};
    keepalive_requests 1000000;
  }}
  server {{
    listen {address}:{plain} reuseport;
    listen {address}:{tls} ssl reuseport;
    ssl_protocols TLSv1.3;
    ssl_certificate {certificate};
    ssl_certificate_key {certificate};
    location / {{
      proxy_pass http://backend;
      proxy_http_version 1.1;
      proxy_set_header Connection \"\";
      proxy_set_header Host $host;
      proxy_set_header X-Forwarded-For $remote_addr;
      proxy_set_header X-Real-IP $remote_addr;
      proxy_set_header X-Forwarded-Host $host;
      proxy_set_header X-Forwarded-Proto $scheme;
      proxy_set_header X-Forwarded-Port $server_port;
    }}
  }}
}}
"
    )
}

fn haproxy(task: &ProxyConfig<'_>, Ports { plain, tls }: Ports) -> String {
    let (address, certificate, backend) = (&task.host.address, task.certificate.display(), task.backend);
    let workers = workers();
    format!(
        "global
  maxconn 4096
  nbthread {workers}
  ssl-default-bind-options ssl-min-ver TLSv1.3
defaults
  mode http
  option forwardfor
  timeout connect 5s
  timeout client 60s
  timeout server 60s
frontend clients
  bind {address}:{plain}
  bind {address}:{tls} ssl crt {certificate}
  http-request set-header X-Real-IP %[src]
  http-request set-header X-Forwarded-Host %[req.hdr(host)]
  http-request set-header X-Forwarded-Proto %[ssl_fc,iif(https,http)]
  http-request set-header X-Forwarded-Port %[dst_port]
  default_backend pods
backend pods
  server one {backend}
"
    )
}

/// Like k3s, it leaves Traefik's defaults alone, and enables Prometheus metrics. JSON is valid YAML.
fn traefik(task: &ProxyConfig<'_>, Ports { plain, tls }: Ports, routes: &Path) -> Value {
    let address = &task.host.address;

    json!({
        "global": {"checkNewVersion": false, "sendAnonymousUsage": false},
        "entryPoints": {
            "web": {"address": format!("{address}:{plain}")},
            "websecure": {"address": format!("{address}:{tls}"), "http": {"tls": {}}},
            "metrics": {"address": "127.0.0.1:9100"},
        },
        "metrics": {"prometheus": {"entryPoint": "metrics"}},
        "providers": {"file": {"filename": routes}},
    })
}

/// The equivalent of the benchmark's Ingress.
fn traefik_routes(task: &ProxyConfig<'_>) -> Value {
    let rule = format!("Host(`{HOST}`) && PathPrefix(`/`)");

    json!({
        "http": {
            "routers": {"web": {"entryPoints": ["web", "websecure"], "rule": rule, "service": "web"}},
            "services": {"web": {"loadBalancer": {"servers": [{"url": format!("http://{}", task.backend)}]}}},
        },
        "tls": {"certificates": [{"certFile": task.certificate, "keyFile": task.certificate}]},
    })
}
