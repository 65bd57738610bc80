//! Upstream's kube-apiserver with its etcd, and a client that returns the raw responses of any API server.

use crate::cluster::START;
use crate::host::Host;
use crate::kubectl::Kubectl;
use crate::need::Need;
use crate::process::{Background, check};
use serde_json::{Value, json};
use std::io::{BufRead, BufReader, Write};
use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::process::Command;
use tempfile::TempDir;

/// The requirements of [`KubeApiserver`].
pub const NEEDS: &[Need] = &[
    Need::Root,
    Need::Kubectl,
    Need::Program("ip"),
    Need::Program("nsenter"),
    Need::Program("openssl"),
    Need::Program("etcd"),
    Need::Program("etcdctl"),
    Need::Program("kube-apiserver"),
];

/// One self-signed certificate is the CA, the serving certificate and the client certificate. Its subject is that of
/// rk's administrator, and its key also signs ServiceAccount tokens.
const OPENSSL_ARGUMENTS: &str = "req -x509 -newkey ec -pkeyopt ec_paramgen_curve:prime256v1 -nodes -keyout tls.key \
    -out tls.crt -subj /O=system:masters/CN=system:admin -addext subjectAltName=IP:127.0.0.1";
const ETCD_ARGUMENTS: &str = "--data-dir=etcd --listen-client-urls=http://127.0.0.1:2379 \
    --advertise-client-urls=http://127.0.0.1:2379 --listen-peer-urls=http://127.0.0.1:2380";
const APISERVER_ARGUMENTS: &str = "--etcd-servers=http://127.0.0.1:2379 --bind-address=127.0.0.1 \
    --tls-cert-file=tls.crt --tls-private-key-file=tls.key --client-ca-file=tls.crt --authorization-mode=RBAC \
    --service-account-key-file=tls.crt --service-account-signing-key-file=tls.key \
    --service-account-issuer=https://kubernetes.default.svc.cluster.local --service-cluster-ip-range=10.43.0.0/16";

/// A running kube-apiserver without controllers. Dropping it stops the processes, and then removes their files.
#[derive(Debug)]
pub struct KubeApiserver {
    _processes: [Background; 2],
    host: Host,
    directory: TempDir,
}

impl KubeApiserver {
    /// Starts etcd and kube-apiserver on a host without rk, and waits until the API is ready.
    pub fn start(host: Host) -> Self {
        let directory = tempfile::tempdir().expect("create a temporary directory");
        let command = |program: &str, arguments: &str| {
            let mut command = host.command(program);
            command.args(arguments.split_whitespace()).current_dir(directory.path());
            command
        };
        check(&mut command("openssl", OPENSSL_ARGUMENTS), None).expect("create a certificate");
        let kubeconfig = json!({
            "apiVersion": "v1", "kind": "Config", "current-context": "default",
            "clusters": [{"name": "default", "cluster": {
                "server": "https://127.0.0.1:6443", "certificate-authority": "tls.crt",
            }}],
            "users": [{"name": "default", "user": {"client-certificate": "tls.crt", "client-key": "tls.key"}}],
            "contexts": [{"name": "default", "context": {"cluster": "default", "user": "default"}}],
        });
        std::fs::write(directory.path().join("kubeconfig"), kubeconfig.to_string()).expect("write the kubeconfig");
        let processes = [("kube-apiserver", APISERVER_ARGUMENTS), ("etcd", ETCD_ARGUMENTS)].map(|(name, arguments)| {
            Background::start(command(name, arguments), &directory.path().join(format!("{name}.log")))
        });
        let server = Self { _processes: processes, host, directory };
        server.kubectl(|kubectl| kubectl.until(START * 2, &["get", "--raw", "/readyz"], |text| text == "ok"));
        server
    }

    /// Runs kubectl as the administrator.
    pub fn kubectl<T>(&self, use_it: impl FnOnce(&Kubectl<'_>) -> T) -> T {
        use_it(&Kubectl::on(&self.host, &self.directory.path().join("kubeconfig")))
    }

    /// An etcdctl command for the server's etcd, not yet run.
    pub fn etcdctl(&self, arguments: &[&str]) -> Command {
        let mut command = self.host.command("etcdctl");
        command.arg("--endpoints=http://127.0.0.1:2379").args(arguments);
        command
    }
}

/// Sends requests through `kubectl proxy`. Unlike other kubectl commands, the proxy does not decode the responses, and
/// one process serves all requests.
#[derive(Debug)]
pub struct RawClient {
    _proxy: Background,
    socket: PathBuf,
    _directory: TempDir,
}

impl RawClient {
    pub fn start(kubectl: &Kubectl<'_>) -> Self {
        // The path of a Unix socket must be short.
        let directory = tempfile::tempdir_in("/tmp").expect("create a temporary directory");
        let socket = directory.path().join("proxy.sock");
        let command = kubectl.command(&["proxy", &format!("--unix-socket={}", socket.display())]);
        let proxy = Background::start(command, &directory.path().join("proxy.log"));
        crate::until("kubectl proxy listens", START, || UnixStream::connect(&socket));
        Self { _proxy: proxy, socket, _directory: directory }
    }

    /// Returns the status code and the first JSON value of the response, which for a watch is its first event. A body
    /// that is not JSON is returned as null. The body of a PATCH request is a JSON patch.
    pub fn request(&self, method: &str, path: &str, body: Option<&Value>) -> (u16, Value) {
        let body = body.map(Value::to_string).unwrap_or_default();
        let content_type = if method == "PATCH" { "application/json-patch+json" } else { "application/json" };
        // With HTTP/1.0, the response is not chunked.
        let request = format!(
            "{method} {path} HTTP/1.0\r\nHost: localhost\r\nUser-Agent: compat\r\nAccept: application/json\r\n\
             Content-Type: {content_type}\r\nContent-Length: {}\r\n\r\n{body}",
            body.len()
        );
        let mut stream = UnixStream::connect(&self.socket).expect("connect to kubectl proxy");
        stream.set_read_timeout(Some(START)).expect("set a timeout");
        stream.write_all(request.as_bytes()).expect("send the request");
        let mut reader = BufReader::new(stream);
        let lines = (&mut reader).lines().map(|line| line.unwrap_or_else(|error| panic!("{method} {path}: {error}")));
        let head: Vec<String> = lines.take_while(|line| !line.is_empty()).collect();
        let code = head.first().and_then(|line| line.split(' ').nth(1)?.parse().ok()).expect("read the status code");
        let value = serde_json::Deserializer::from_reader(reader).into_iter::<Value>().next();
        (code, value.and_then(Result::ok).unwrap_or_default())
    }

    /// Like [`RawClient::request`], but returns only the JSON value.
    ///
    /// # Panics
    /// When the status code is not 2xx.
    pub fn ok(&self, method: &str, path: &str, body: Option<&Value>) -> Value {
        let (code, response) = self.request(method, path, body);
        assert!((200..300).contains(&code), "{method} {path}: {code} {response}");
        response
    }
}
