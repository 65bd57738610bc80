//! What a tenant's images can do to other tenants, and to the memory of the node.

use rk_tests::Cluster;
use rk_tests::http_server::{Pages, Site};
use rk_tests::image::Image;
use rk_tests::kubectl::Kubectl;
use rk_tests::need;
use serde_json::{Value, json};
use std::time::Duration;

const TIMEOUT: Duration = Duration::from_secs(120);

/// Runs a pod that exits at once. Returns `Completed`, or the reason why the image is not available.
fn run_pod(kubectl: &Kubectl<'_>, name: &str, image: &str, policy: &str, pull_secrets: &[Value]) -> String {
    let container = json!({"name": "main", "image": image, "imagePullPolicy": policy, "command": ["true"]});
    let spec = json!({"restartPolicy": "Never", "containers": [container], "imagePullSecrets": pull_secrets});
    let pod = json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name}, "spec": spec});
    kubectl.ok_with(&["create", "-f", "-"], &pod.to_string());

    let query = ["get", "pod", name, "-o", "jsonpath={.status.containerStatuses[0].state.*.reason}"];
    kubectl.until(TIMEOUT, &query, |reason| ["Completed", "ErrImageNeverPull", "ImagePullBackOff"].contains(&reason))
}

#[test]
fn the_id_of_a_private_image_does_not_run_it() {
    if !need::met("the_id_of_a_private_image_does_not_run_it", need::CLUSTER) {
        return;
    }
    let cluster = Cluster::ready();
    let image = Image::busybox().with_config(json!({"Env": ["PATH=/bin", "PRIVATE=true"]}));
    let pages = Pages { basic: Some("dXNlcjpwYXNz".to_owned()), ..image.pages("private", "1") };
    let registry = Site::start(cluster.server.host.listen(), pages).address;

    cluster.kubectl(|kubectl| {
        let server = format!("--docker-server={registry}");
        kubectl.ok(&[
            "create",
            "secret",
            "docker-registry",
            "login",
            &server,
            "--docker-username=user",
            "--docker-password=pass",
        ]);
        let login = [json!({"name": "login"})];
        assert_eq!(run_pod(kubectl, "owner", &format!("{registry}/private:1"), "IfNotPresent", &login), "Completed");

        let by_id = format!("{registry}/private@{}", image.id());
        assert_eq!(run_pod(kubectl, "owner-by-id", &by_id, "Never", &login), "Completed");
        assert_eq!(run_pod(kubectl, "by-id", &by_id, "Never", &[json!({"name": "absent"})]), "ErrImageNeverPull");
        let events = ["get", "events", "--field-selector=reason=FailedToRetrieveImagePullSecret"];
        kubectl.until(TIMEOUT, &events, |text| text.contains("(absent)"));

        let by_local_name = format!("rk.local/anything@{}", image.id());
        assert_eq!(run_pod(kubectl, "by-local-name", &by_local_name, "Never", &[]), "ErrImageNeverPull");
    });
}

fn anonymous_memory_mib(pid: u32) -> u64 {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).expect("the server is running");
    let line = status.lines().find_map(|line| line.strip_prefix("RssAnon:")).expect("the status has RssAnon");
    line.trim().trim_end_matches(" kB").parse::<u64>().expect("a number") >> 10
}

#[test]
fn the_labels_of_stored_images_use_no_memory() {
    const LABEL_MIB: u64 = 7;

    if !need::met("the_labels_of_stored_images_use_no_memory", need::CLUSTER) {
        return;
    }
    let count: u64 = if rk_tests::is_long_form() { 80 } else { 8 };
    let cluster = Cluster::ready();
    let pid = cluster.server.process.as_ref().expect("the server is running").pid();
    let label = "x".repeat(usize::try_from(LABEL_MIB << 20).expect("a small size"));

    cluster.kubectl(|kubectl| {
        let run = |number: u64| {
            let image =
                Image::busybox().with_config(json!({"Env": ["PATH=/bin"], "Labels": {number.to_string(): label}}));
            let registry = Site::start(cluster.server.host.listen(), image.pages("app", "1")).address;
            assert_eq!(
                run_pod(kubectl, &format!("p{number}"), &format!("{registry}/app:1"), "Always", &[]),
                "Completed"
            );
        };
        run(0);
        let before = anonymous_memory_mib(pid);

        // The pods stay, so their containers' records are measured too.
        (1..=count).for_each(run);

        let limit = before + count * LABEL_MIB / 2;
        rk_tests::until("the server has released the labels", Duration::from_secs(60), || {
            let now = anonymous_memory_mib(pid);
            if now < limit { Ok(()) } else { Err(format!("it had {before} MiB, and now has {now} MiB")) }
        });
    });
}
