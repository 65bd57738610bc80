//! The model's applications: their desired state, their manifests, and the changes that a step can make.

use crate::compat::Random;
use rk_tests::image::Image;
use serde_json::{Value, json};

pub(super) const NODES: [&str; 2] = ["server", "agent"];
/// The tags of the applications' image.
pub(super) const VERSIONS: [u64; 3] = [1, 2, 3];
const MAX_APPS: usize = 5;
/// The node port of the application with the number 0.
const FIRST_NODE_PORT: u16 = 30100;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Probe {
    Http,
    Tcp,
    Exec,
    /// An exec probe that always times out, and whose failures are tolerated.
    HangingExec,
}

/// A pod with a web server, and its ConfigMap, PVC, Service and NetworkPolicy.
#[derive(Clone, Debug)]
pub(super) struct App {
    number: u16,
    pub(super) node: &'static str,
    probe: Probe,
    version: u64,
    config: u64,
    /// Counts the pods. Each has another name.
    generation: u64,
    /// Whether only the client on the server may connect.
    pub(super) is_isolated: bool,
}

/// A change to the application with this number.
#[derive(Clone, Copy, Debug)]
pub(super) enum Change {
    Create(u16, &'static str, Probe),
    Delete(u16),
    ReplacePod(u16),
    UpdateImage(u16),
    UpdateConfig(u16),
    TogglePolicy(u16),
}

#[derive(Debug)]
pub(super) struct Apps {
    pub(super) all: Vec<App>,
    next_number: u16,
}

/// The objects to delete, as `KIND/NAME`, and the objects to apply.
#[derive(Debug, Default)]
pub(super) struct Requests {
    pub(super) delete: Vec<String>,
    pub(super) apply: Vec<Value>,
}

impl Change {
    fn number(self) -> u16 {
        match self {
            Self::Create(number, ..)
            | Self::Delete(number)
            | Self::ReplacePod(number)
            | Self::UpdateImage(number)
            | Self::UpdateConfig(number)
            | Self::TogglePolicy(number) => number,
        }
    }
}

impl Apps {
    /// Each node has an isolated and an open application, and each kind of probe is used.
    pub(super) fn initial() -> Self {
        let app = |number, node, probe, is_isolated| App { is_isolated, ..App::new(number, node, probe) };
        let all = vec![
            app(0, "server", Probe::Http, false),
            app(1, "server", Probe::Exec, true),
            app(2, "agent", Probe::HangingExec, false),
            app(3, "agent", Probe::Tcp, true),
        ];
        Self { all, next_number: 4 }
    }

    pub(super) fn choose_change(&self, random: &mut Random) -> Change {
        let app = random.pick(&self.all);
        let mut changes = vec![
            Change::ReplacePod(app.number),
            Change::UpdateImage(app.number),
            Change::UpdateConfig(app.number),
            Change::TogglePolicy(app.number),
        ];

        // Each node keeps an application.
        if self.all.iter().filter(|other| other.node == app.node).count() > 1 {
            changes.push(Change::Delete(app.number));
        }
        if self.all.len() < MAX_APPS {
            let probe = *random.pick(&[Probe::Http, Probe::Tcp, Probe::Exec, Probe::HangingExec]);
            let node = *random.pick(&NODES);
            changes.push(Change::Create(self.next_number, node, probe));
        }
        *random.pick(&changes)
    }

    /// Changes the desired state, and returns the requests that make the same change in the cluster.
    pub(super) fn change(&mut self, change: Change) -> Requests {
        if let Change::Create(number, node, probe) = change {
            self.all.push(App::new(number, node, probe));
            self.next_number = number + 1;
        }

        let index = self.all.iter().position(|app| app.number == change.number()).expect("the application exists");
        let app = &mut self.all[index];
        let before = app.object_names();

        match change {
            Change::Create(..) => {}
            Change::Delete(_) => {
                self.all.remove(index);
                return Requests { delete: before, ..Requests::default() };
            }
            Change::ReplacePod(_) => app.generation += 1,
            Change::UpdateImage(_) => app.version = app.version % VERSIONS.len() as u64 + 1,
            Change::UpdateConfig(_) => app.config += 1,
            Change::TogglePolicy(_) => app.is_isolated = !app.is_isolated,
        }

        let after = app.object_names();
        let delete = before.into_iter().filter(|name| !after.contains(name)).collect();
        Requests { delete, apply: app.objects() }
    }

    /// The applications that this change does not touch.
    pub(super) fn unchanged_by(&self, change: Change) -> Vec<App> {
        self.all.iter().filter(|app| app.number != change.number()).cloned().collect()
    }
}

impl App {
    fn new(number: u16, node: &'static str, probe: Probe) -> Self {
        Self { number, node, probe, version: VERSIONS[0], config: 0, generation: 0, is_isolated: false }
    }

    pub(super) fn name(&self) -> String {
        format!("app{}", self.number)
    }

    pub(super) fn pod_name(&self) -> String {
        format!("{}-{}", self.name(), self.generation)
    }

    pub(super) fn node_port(&self) -> u16 {
        FIRST_NODE_PORT + self.number
    }

    /// The start of each response. The volume keeps what the application's first pod wrote.
    pub(super) fn expected_response(&self) -> String {
        format!("pod={} image={} config={} volume={}-0 ", self.pod_name(), self.version, self.config, self.name())
    }

    fn object_names(&self) -> Vec<String> {
        let text = |value: &Value| value.as_str().expect("a string").to_owned();
        self.objects().iter().map(|object| text(&object["kind"]) + "/" + &text(&object["metadata"]["name"])).collect()
    }

    pub(super) fn objects(&self) -> Vec<Value> {
        let name = self.name();
        let labels = json!({"app": name});
        let object = |version: &str, kind: &str, field: &str, content: Value| json!({"apiVersion": version, "kind": kind, "metadata": {"name": name}, field: content});

        let claim = json!({"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Mi"}}});
        let port = json!({"port": 80, "targetPort": 8080, "nodePort": self.node_port()});
        let mut objects = vec![
            object("v1", "ConfigMap", "data", json!({"value": self.config.to_string()})),
            object("v1", "PersistentVolumeClaim", "spec", claim),
            object("v1", "Service", "spec", json!({"type": "NodePort", "selector": labels, "ports": [port]})),
            json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": self.pod_name(), "labels": labels}, "spec": self.pod_spec()}),
        ];

        if self.is_isolated {
            let peer = json!({"podSelector": {"matchLabels": {"app": "client-server"}}});
            let policy = json!({"podSelector": {"matchLabels": labels}, "ingress": [{"from": [peer]}]});
            objects.push(object("networking.k8s.io/v1", "NetworkPolicy", "spec", policy));
        }
        objects
    }

    fn pod_spec(&self) -> Value {
        let script = "test -s /data/first || hostname | dd of=/data/first conv=fsync; exec httpd -f -p 8080 -h /www";
        let mut container = json!({
            "name": "main",
            "image": format!("registry.lab/app:{}", self.version),
            "command": ["sh", "-c", script],
            "volumeMounts": [
                {"name": "config", "mountPath": "/config"},
                {"name": "config", "mountPath": "/first-config", "subPath": "value"},
                {"name": "data", "mountPath": "/data"},
                {"name": "memory", "mountPath": "/memory"},
            ],
        });

        let (kind, mut probe) = match self.probe {
            Probe::Http => ("readinessProbe", json!({"httpGet": {"port": 8080, "path": "/ready"}})),
            Probe::Tcp => ("readinessProbe", json!({"tcpSocket": {"port": 8080}})),
            Probe::Exec => ("readinessProbe", json!({"exec": {"command": ["test", "-s", "/data/first"]}})),
            Probe::HangingExec => ("livenessProbe", json!({"exec": {"command": ["sh", "-c", "sleep 3600; true"]}})),
        };
        probe["periodSeconds"] = 2.into();
        // A busy test machine must not make the pod unready.
        probe["failureThreshold"] = 10_000.into();
        container[kind] = probe;

        json!({
            "nodeSelector": {"kubernetes.io/hostname": self.node},
            "terminationGracePeriodSeconds": 1,
            "shareProcessNamespace": self.probe == Probe::Exec,
            "containers": [container],
            "volumes": [
                {"name": "config", "configMap": {"name": self.name()}},
                {"name": "data", "persistentVolumeClaim": {"claimName": self.name()}},
                {"name": "memory", "emptyDir": {"medium": "Memory"}},
            ],
        })
    }
}

/// A web server whose response shows the image's version and the volumes' content. It also writes the response's last
/// word, a random ID, to its log.
pub(super) fn image(version: u64) -> Image {
    let page = format!(
        r#"#!/bin/sh
read id </proc/sys/kernel/random/uuid
echo "$id" >&2
printf 'Content-Type: text/plain\r\n\r\n'
echo "pod=$(hostname) image={version} config=$(cat /config/value) volume=$(cat /data/first) $id"
"#
    );

    let mut layer = tar::Builder::new(Vec::new());
    for (path, content) in [("www/cgi-bin/index.cgi", page.as_str()), ("www/ready", "ready")] {
        let mut header = tar::Header::new_gnu();
        header.set_size(content.len() as u64);
        header.set_mode(0o755);
        layer.append_data(&mut header, path, content.as_bytes()).expect("append to a tar in memory");
    }
    Image::busybox().with_layer(layer.into_inner().expect("finish a tar in memory"))
}
