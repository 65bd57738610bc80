//! `rk crictl inspect`, `inspectp` and `inspecti`. The fields that scripts use are where crictl has them.

use super::options::{Form, InspectOptions};
use super::{image_list, output};
use crate::admin_socket::containers::{Container, Pod};
use runtime::ImageRecord;
use serde_json::{Value, json};

/// Go's zero time.
const NEVER: &str = "0001-01-01T00:00:00Z";

/// Formats the result of `find` for each ID: one object, or a list of several.
pub(super) fn all(args: &InspectOptions, find: impl Fn(&str) -> anyhow::Result<Value>) -> anyhow::Result<String> {
    let mut found = args.ids.iter().map(|id| find(id)).collect::<anyhow::Result<Vec<Value>>>()?;
    if args.quiet {
        found.iter_mut().filter_map(Value::as_object_mut).for_each(|one| drop(one.remove("info")));
    }
    let (form, template) = (args.output.unwrap_or(Form::Json), args.template.as_deref());
    if matches!(form, Form::Json | Form::Yaml) && found.len() > 1 {
        return output::write(&found.into(), form, template);
    }
    found.iter().map(|one| output::write(one, form, template)).collect()
}

pub(super) fn image(image: &ImageRecord) -> Value {
    let config = &image.config;
    let config = json!({
        "User": config.user,
        "Env": config.env,
        "Entrypoint": config.entrypoint,
        "Cmd": config.cmd,
        "WorkingDir": config.working_dir,
        "Labels": config.labels,
    });
    let layers = json!({"type": "layers", "diff_ids": image.diff_ids});
    json!({"status": image_list::image_json(image), "info": {"imageSpec": {"config": config, "rootfs": layers}}})
}

pub(super) fn container(pod: &Pod, container: &Container) -> Value {
    let (more, exit) = (&container.more, container.more.exit.as_ref());
    json!({
        "status": {
            "id": container.id,
            "metadata": {"name": container.name, "attempt": container.attempt},
            "state": format!("CONTAINER_{:?}", container.state).to_uppercase(),
            "createdAt": container.created_at,
            "startedAt": more.started_at.map_or_else(|| NEVER.to_owned(), |time| time.to_string()),
            "finishedAt": exit.map_or_else(|| NEVER.to_owned(), |exit| exit.finished_at.to_string()),
            "exitCode": exit.map_or(0, |exit| exit.code),
            "reason": exit.map_or("", |exit| &exit.reason),
            "message": exit.map_or("", |exit| &exit.message),
            "image": {"image": container.image},
            "imageRef": more.image_id,
            "labels": more.labels,
            "logPath": more.log_path,
        },
        "info": {"sandboxID": pod.id, "pid": more.pid},
    })
}

pub(super) fn pod(pod: &Pod) -> Value {
    json!({
        "status": {
            "id": pod.id,
            "metadata": {"name": pod.name, "namespace": pod.namespace, "uid": pod.id, "attempt": 0},
            "state": if pod.is_ready { "SANDBOX_READY" } else { "SANDBOX_NOTREADY" },
            "createdAt": pod.created_at,
            "labels": pod.labels,
        },
        "info": {
            "pid": pod.pid,
            "runtimeSpec": {"linux": {"namespaces": [{"type": "network", "path": pod.netns}]}},
        },
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn inspects_several_ids() {
        let args = |ids: &[&str]| InspectOptions {
            ids: ids.iter().map(|id| (*id).to_owned()).collect(),
            output: None,
            template: None,
            quiet: true,
        };
        let find = |id: &str| Ok(json!({"status": {"id": id}, "info": {}}));
        let told = |ids: &[&str]| serde_json::from_str::<Value>(&all(&args(ids), find).unwrap()).unwrap();
        assert_eq!(told(&["a"]), json!({"status": {"id": "a"}}));
        assert_eq!(told(&["a", "b"])[1]["status"]["id"], "b");
        let yaml = InspectOptions { output: Some(Form::Yaml), ..args(&["a", "b"]) };
        assert!(all(&yaml, find).unwrap().starts_with("- status:\n"));
    }

    #[test]
    fn output_has_pids_and_namespaces_where_crictl_does() {
        let pod = super::super::tests::pod();
        let told = container(&pod, &pod.containers[0]);
        assert_eq!(told["info"]["pid"], 42);
        assert_eq!(told["status"]["state"], "CONTAINER_RUNNING");
        assert_eq!(told["status"]["finishedAt"], NEVER);
        let told = super::pod(&pod);
        assert_eq!(told["info"]["runtimeSpec"]["linux"]["namespaces"][0]["path"], "/proc/41/ns/net");
    }
}
