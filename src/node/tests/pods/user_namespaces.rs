//! Pods with their own user namespace (`hostUsers: false`).

use std::fs;

use k8s_openapi::api::core::v1::Secret;
use serde_json::json;

use crate::test_host::{SERVE, is_phase, is_ready, on_test_host, shell};

#[test]
fn pod_with_user_namespace_owns_its_volumes() {
    if let Err(reason) = runtime::check_user_namespaces() {
        skip::because!("{reason}");
        return;
    }
    on_test_host(|machine, rk| async move {
        let secret: Secret = serde_json::from_value(
            json!({"metadata": {"name": "key", "namespace": "default"}, "data": {"pw": "aHVzaA=="}}),
        )
        .unwrap();
        machine.api.put(&secret).unwrap();
        let host = machine.path("host");
        fs::create_dir(&host).unwrap();
        let script = "read inside outside count < /proc/self/uid_map; echo $inside $count; busybox cat /key/pw; echo; \
                      busybox stat -c %u:%g /key/..data/pw /shared /memory /host; echo kept > /host/file";
        let mut c = shell("c", script);
        c["volumeMounts"] = json!([{"name": "key", "mountPath": "/key"}, {"name": "shared", "mountPath": "/shared"},
            {"name": "memory", "mountPath": "/memory"}, {"name": "host", "mountPath": "/host"}]);
        let volumes = json!([
            {"name": "key", "secret": {"secretName": "key", "defaultMode": 0o400}},
            {"name": "shared", "emptyDir": {}},
            {"name": "memory", "emptyDir": {"medium": "Memory"}},
            {"name": "host", "hostPath": {"path": host}}]);
        let spec = json!({"hostUsers": false, "restartPolicy": "Never", "containers": [c],
            "securityContext": {"fsGroup": 4242}, "volumes": volumes});
        machine.create("own", spec);
        machine.pod("own", "success", is_phase("Succeeded")).await;
        let expected = "0 65536\nhush\n0:4242\n0:4242\n0:4242\n0:0\n";
        assert_eq!(machine.log("own", "c", 0), expected);
        assert_eq!(fs::read_to_string(host.join("file")).unwrap(), "kept\n");

        let mut probed = shell("c", SERVE);
        probed["readinessProbe"] = json!({"exec": {"command": ["busybox", "true"]}, "periodSeconds": 1});
        machine.create("probed", json!({"hostUsers": false, "containers": [probed]}));
        machine.pod("probed", "readiness", is_ready).await;
        (machine, rk)
    });
}
