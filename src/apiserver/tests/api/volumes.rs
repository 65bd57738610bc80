//! PersistentVolumeClaims and StorageClasses.

use serde_json::{Value, json};

use crate::server::Server;

const CLAIMS: &str = "/api/v1/namespaces/default/persistentvolumeclaims";
const CLASSES: &str = "/apis/storage.k8s.io/v1/storageclasses";
const MERGE: &str = "application/merge-patch+json";

fn sized(size: &str) -> Value {
    json!({"spec": {"resources": {"requests": {"storage": size}}}})
}

#[tokio::test]
async fn only_bound_pvc_with_expandable_class_can_grow() {
    let server = Server::start().await;
    let admin = server.admin();
    for (name, grows) in [("elastic", true), ("stiff", false)] {
        let class =
            json!({"metadata": {"name": name}, "provisioner": "example.org/disk", "allowVolumeExpansion": grows});
        admin.create(CLASSES, class).await;
        let mut claim = sized("1Gi");
        claim["metadata"] = json!({"name": name});
        claim["spec"]["storageClassName"] = name.into();
        claim["spec"]["accessModes"] = json!(["ReadWriteOnce"]);
        admin.create(CLAIMS, claim).await;
        let path = format!("{CLAIMS}/{name}");
        assert_eq!(admin.patch(&path, MERGE, sized("2Gi")).await.0, 422, "it is not bound");
        let bound = json!({"status": {"phase": "Bound", "capacity": {"storage": "1Gi"}}});
        assert_eq!(admin.patch(&format!("{path}/status"), MERGE, bound).await.0, 200);
        let (code, answer) = admin.patch(&path, MERGE, sized("2Gi")).await;
        if grows {
            assert_eq!(code, 200, "{answer}");
            assert_eq!(admin.patch(&path, MERGE, sized("512Mi")).await.0, 422, "smaller than it is");
        } else {
            let why = "persistentvolumeclaims \"stiff\" is forbidden: only dynamically provisioned pvc can be resized and \
                       the storageclass that provisions the pvc must support resize";
            assert_eq!((code, answer["message"].as_str()), (403, Some(why)));
        }
    }
}

#[tokio::test]
async fn protection_finalizers_are_added_on_create() {
    let server = Server::start().await;
    let class = json!({"metadata": {"name": "gold"}, "driverName": "d.example", "parameters": {"iops": "1"}});
    let made = server.admin().create("/apis/storage.k8s.io/v1/volumeattributesclasses", class).await;
    assert_eq!(made["metadata"]["finalizers"], json!(["kubernetes.io/vac-protection"]));
}
