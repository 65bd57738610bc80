//! Encryption at rest: checks the store's raw bytes, and that clients see no difference.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use apiserver::{BoxError, DataKey, Encryption, EncryptionConfiguration, KEYS_RECORD, KeyKeeper, KeyRing};
use futures::future::BoxFuture;
use serde_json::{Value, json};
use storage::{Op, RangeRequest, Revision, Store, Txn};

use crate::server::{Server, TIMEOUT};

const SECRETS: &str = "/api/v1/namespaces/default/secrets";
const TEXT: &str = "Y29ycmVjdCBob3JzZQ==";

/// A key keeper whose record holds only key names: one letter each, with the write key first.
struct FakeKeyKeeper {
    store: Store,
    /// Simulates another server with a version that cannot decrypt.
    held_up: Arc<AtomicBool>,
}

impl FakeKeyKeeper {
    async fn write(store: &Store, names: &str) {
        let put = Op::put(KEYS_RECORD, names.to_owned());
        store.txn(Txn { success: vec![put], ..Txn::default() }).await.unwrap();
    }

    fn names(&self) -> (Revision, String) {
        let found = self.store.range(&RangeRequest::key(KEYS_RECORD)).unwrap().kvs.pop();
        found.map_or((0, String::new()), |kv| (kv.mod_revision, String::from_utf8(kv.value.to_vec()).unwrap()))
    }
}

impl KeyKeeper for FakeKeyKeeper {
    fn read(&self, known: Option<Revision>) -> Result<Option<KeyRing>, BoxError> {
        let (revision, names) = self.names();
        let key = |name: char| DataKey { name: name.into(), secret: [u8::try_from(name).unwrap(); 32] };
        let keys: Vec<DataKey> = names.chars().map(key).collect();
        Ok((known != Some(revision)).then(|| KeyRing { revision, writer: keys.first().cloned(), keys }))
    }

    fn prepare(&self, _prints: Vec<String>) -> BoxFuture<'_, Result<(), BoxError>> {
        Box::pin(async {
            if self.held_up.load(Ordering::Acquire) {
                return Err("an old server".into());
            }
            if self.names().0 == 0 {
                FakeKeyKeeper::write(&self.store, "a").await;
            }
            Ok(())
        })
    }

    fn settle(&self, revision: Revision) -> BoxFuture<'_, Result<(), BoxError>> {
        Box::pin(async move {
            let (now, names) = self.names();
            if now == revision && names.len() > 1 {
                FakeKeyKeeper::write(&self.store, &names[..1]).await;
            }
            Ok(())
        })
    }
}

fn with(configuration: &str) -> impl FnOnce(&Store) -> Encryption {
    with_others(configuration, Arc::default())
}

fn with_others(configuration: &str, held_up: Arc<AtomicBool>) -> impl FnOnce(&Store) -> Encryption {
    let configuration = match configuration {
        "" => EncryptionConfiguration::default(),
        text => EncryptionConfiguration::parse(text).unwrap(),
    };
    move |store| Encryption::new(Arc::new(FakeKeyKeeper { store: store.clone(), held_up }), configuration)
}

fn secret(name: &str) -> Value {
    json!({"metadata": {"name": name}, "data": {"password": TEXT}})
}

/// The raw value of an API key in the store.
fn raw(server: &Server, key: &str) -> Vec<u8> {
    let found = server.store().range(&RangeRequest::key(format!("/registry/{key}"))).unwrap().kvs.pop();
    found.map(|kv| kv.value.to_vec()).unwrap_or_default()
}

async fn begins(server: &Server, key: &str, head: &str) {
    let begun = tokio::time::timeout(TIMEOUT, async {
        let mut pause = tokio::time::interval(Duration::from_millis(10));
        while !raw(server, key).starts_with(head.as_bytes()) {
            pause.tick().await;
        }
    });
    begun.await.unwrap_or_else(|_| panic!("{key} does not begin with {head}"));
}

fn names(list: &Value) -> Vec<&str> {
    list["items"].as_array().unwrap().iter().filter_map(|item| item["metadata"]["name"].as_str()).collect()
}

#[tokio::test]
async fn secrets_are_reencrypted_transparently_after_upgrade_and_rotation() {
    let server = Server::start().await;
    let old = server.admin().create(SECRETS, secret("old")).await;
    assert!(raw(&server, "secrets/default/old").starts_with(b"{"));
    let server = server.restart_with(with("")).await;
    let admin = server.admin();
    assert_eq!(admin.get(&format!("{SECRETS}/old")).await.1["data"], old["data"], "at once");
    begins(&server, "secrets/default/old", "k8s:enc:aesgcm:v1:a:").await;
    admin.create("/api/v1/namespaces/default/configmaps", json!({"metadata": {"name": "open"}})).await;
    assert!(raw(&server, "configmaps/default/open").starts_with(b"{"));

    let made = admin.create(SECRETS, secret("new")).await;
    let stored = raw(&server, "secrets/default/new");
    assert!(stored.starts_with(b"k8s:enc:aesgcm:v1:a:"));
    assert!(!stored.windows(TEXT.len()).any(|part| part == TEXT.as_bytes() || part.starts_with(b"password")));
    // A no-op update creates no revision.
    assert_eq!(admin.put(&format!("{SECRETS}/new"), &made).await, (200, made.clone()));
    assert_eq!(raw(&server, "secrets/default/new"), stored);

    FakeKeyKeeper::write(server.store(), "ba").await;
    // The first write after the rotation already uses the new key.
    admin.create(SECRETS, secret("third")).await;
    assert!(raw(&server, "secrets/default/third").starts_with(b"k8s:enc:aesgcm:v1:b:"));
    for name in ["old", "new"] {
        begins(&server, &format!("secrets/default/{name}"), "k8s:enc:aesgcm:v1:b:").await;
    }
    begins(&server, "rk.io/encryption", "b").await;
    let (_, list) = admin.get(SECRETS).await;
    assert_eq!(names(&list), ["new", "old", "third"]);
    assert!(list["items"].as_array().unwrap().iter().all(|item| item["data"]["password"] == TEXT));
    let patch = json!({"data": {"more": TEXT}});
    let (code, patched) = admin.patch(&format!("{SECRETS}/new"), "application/merge-patch+json", patch).await;
    assert_eq!(
        (code, &patched["data"]["password"], &patched["metadata"]["uid"]),
        (200, &json!(TEXT), &made["metadata"]["uid"])
    );
}

#[tokio::test]
async fn undecryptable_object_is_reported_and_can_be_deleted() {
    let server = Server::start().await.restart_with(with("")).await;
    let admin = server.admin();
    admin.create(SECRETS, secret("a")).await;
    begins(&server, "secrets/default/a", "k8s:enc:").await;
    // A value that is moved to another key cannot be decrypted.
    let moved = Op::put("/registry/secrets/default/moved", raw(&server, "secrets/default/a"));
    let foreign = Op::put("/registry/secrets/default/foreign", "k8s:enc:aesgcm:v1:gone:0123456789abcdef0123456789");
    server.store().txn(Txn { success: vec![moved, foreign], ..Txn::default() }).await.unwrap();
    for name in ["moved", "foreign"] {
        let path = format!("{SECRETS}/{name}");
        let (code, refused) = admin.get(&path).await;
        let message = refused["message"].as_str().unwrap();
        assert_eq!(code, 500, "{message}");
        assert!(
            message.contains(&format!("unable to transform key \"/registry/secrets/default/{name}\"")),
            "{message}"
        );
        assert_eq!(admin.put(&path, &secret(name)).await.0, 500, "it would be lost");
        assert_eq!(admin.post(SECRETS, secret(name)).await.0, 409);
    }
    assert_eq!(server.api.unreadable().await.unwrap(), 2);
    assert_eq!(names(&admin.get(SECRETS).await.1), ["a"]);
    assert_eq!(names(&admin.get(&format!("{SECRETS}?limit=1")).await.1), ["a"]);
    let table = admin.table(SECRETS).await;
    assert_eq!(table["rows"].as_array().unwrap().len(), 3, "who looks finds them: {table}");
    assert_eq!(admin.delete(&format!("{SECRETS}/moved")).await.0, 200);
    assert_eq!(admin.delete(SECRETS).await.0, 200);
    assert_eq!(raw(&server, "secrets/default/foreign"), b"");
    // For this kind, an omitted object would count as deleted.
    let foreign =
        Op::put("/registry/apps/deployments/default/foreign", "k8s:enc:aesgcm:v1:gone:0123456789abcdef0123456789");
    server.store().txn(Txn { success: vec![foreign], ..Txn::default() }).await.unwrap();
    assert_eq!(admin.get("/apis/apps/v1/namespaces/default/deployments").await.0, 500);
}

/// A configuration that encrypts ConfigMaps and networking resources.
fn file(first: &str, second: &str) -> String {
    format!(
        "apiVersion: apiserver.config.k8s.io/v1\nkind: EncryptionConfiguration\nresources:\n- resources: [configmaps, \
         '*.networking.k8s.io']\n  providers: [{first}, {second}]\n"
    )
}

const MAPS: &str = "/api/v1/namespaces/default/configmaps";
const BY_KEY: &str = "{secretbox: {keys: [{name: mine, secret: MDEyMzQ1Njc4OWFiY2RlZjAxMjM0NTY3ODlhYmNkZWY=}]}}";
const PLAIN: &str = "{identity: {}}";

#[tokio::test]
async fn nothing_is_encrypted_while_a_server_cannot_decrypt() {
    let held_up = Arc::new(AtomicBool::new(true));
    let server = Server::start().await.restart_with(with_others(&file(BY_KEY, PLAIN), held_up.clone())).await;
    let admin = server.admin();
    admin.create(SECRETS, secret("a")).await;
    admin.create(MAPS, json!({"metadata": {"name": "m"}})).await;
    let stored = ["secrets/default/a", "configmaps/default/m"];
    assert!(stored.iter().all(|key| raw(&server, key).starts_with(b"{")));
    held_up.store(false, Ordering::Release);
    for key in stored {
        begins(&server, key, "k8s:enc:").await;
    }
    admin.create(MAPS, json!({"metadata": {"name": "n"}})).await;
    assert!(raw(&server, "configmaps/default/n").starts_with(b"k8s:enc:secretbox:v1:mine:"));
}

#[tokio::test]
async fn configuration_adds_and_removes_resources_and_keys() {
    let server = Server::start().await;
    server.admin().create(MAPS, json!({"metadata": {"name": "m"}, "data": {"a": "b"}})).await;
    let server = server.restart_with(with(&file(BY_KEY, PLAIN))).await;
    let admin = server.admin();
    begins(&server, "configmaps/default/m", "k8s:enc:secretbox:v1:mine:").await;
    admin.create(SECRETS, secret("a")).await;
    begins(&server, "secrets/default/a", "k8s:enc:aesgcm:v1:a:").await;
    let service = json!({"metadata": {"name": "s"}, "spec": {"ports": [{"port": 80}]}});
    let made = admin.create("/api/v1/namespaces/default/services", service).await;
    let address = made["spec"]["clusterIP"].as_str().unwrap();
    let record = raw(&server, &format!("networking.k8s.io/ipaddresses/{address}"));
    assert!(record.starts_with(b"k8s:enc:secretbox:v1:mine:"));

    let server = server.restart_with(with(&file(PLAIN, BY_KEY))).await;
    assert_eq!(server.admin().get(&format!("{MAPS}/m")).await.1["data"]["a"], "b");
    begins(&server, "configmaps/default/m", "{").await;
}

#[tokio::test]
async fn server_recreates_its_own_objects_if_their_keys_are_lost() {
    let server = Server::start().await.restart_with(with(&file(BY_KEY, PLAIN))).await;
    let own =
        ["configmaps/kube-system/extension-apiserver-authentication", "networking.k8s.io/servicecidrs/kubernetes"];
    for key in own {
        begins(&server, key, "k8s:enc:secretbox:v1:mine:").await;
    }
    server.admin().create(MAPS, json!({"metadata": {"name": "m"}})).await;

    let server = server.restart_with(with("")).await;
    for key in own {
        assert!(raw(&server, key).starts_with(b"{"), "{key}");
    }
    let (code, refused) = server.admin().get(&format!("{MAPS}/m")).await;
    let message = refused["message"].as_str().unwrap();
    assert_eq!(code, 500, "{message}");
    assert!(message.contains(":mine:") && message.contains("--encryption-provider-config"), "{message}");
}

#[tokio::test]
async fn undecryptable_service_keeps_its_address() {
    let server = Server::start().await.restart_with(with("")).await;
    let service = json!({"metadata": {"name": "s"}, "spec": {"type": "NodePort", "ports": [{"port": 80}]}});
    let made = server.admin().create("/api/v1/namespaces/default/services", service).await;
    let address = format!("networking.k8s.io/ipaddresses/{}", made["spec"]["clusterIP"].as_str().unwrap());
    let port = format!("ranges/nodeports/{}", made["spec"]["ports"][0]["nodePort"]);
    let foreign = Op::put("/registry/services/default/s", "k8s:enc:aesgcm:v1:gone:0123456789abcdef0123456789");
    server.store().txn(Txn { success: vec![foreign], ..Txn::default() }).await.unwrap();
    let server = server.restart_with(with("")).await;
    for record in [address, port] {
        assert!(!raw(&server, &record).is_empty(), "{record}");
    }
}

#[tokio::test]
async fn server_starts_with_undecryptable_roles_and_namespaces_and_denies() {
    let server = Server::start().await;
    let admin = server.admin();
    admin.create("/api/v1/namespaces", json!({"metadata": {"name": "lost"}})).await;
    admin.create("/api/v1/namespaces/lost/serviceaccounts", json!({"metadata": {"name": "default"}})).await;
    let group = "rbac.authorization.k8s.io";
    let bindings = format!("/apis/{group}/v1/clusterrolebindings");
    let rules = json!([{"verbs": ["create"], "apiGroups": [group], "resources": ["rolebindings"]}]);
    admin
        .create(&format!("/apis/{group}/v1/clusterroles"), json!({"metadata": {"name": "binder"}, "rules": rules}))
        .await;
    let of = |user: &str, role: &str| {
        json!({"metadata": {"name": user}, "subjects": [{"apiGroup": group, "kind": "User", "name": user}],
            "roleRef": {"apiGroup": group, "kind": "ClusterRole", "name": role}})
    };
    admin.create(&bindings, of("joe", "binder")).await;
    admin.create(&bindings, of("viewer", "system:discovery")).await;
    let keys = ["clusterrolebindings/viewer", "clusterroles/view", "clusterroles/system:node-proxier"];
    let keys = keys.map(|key| format!("/registry/{group}/{key}"));
    let spaces = ["lost", "kube-system"].map(|name| format!("/registry/namespaces/{name}"));
    let foreign = |key| Op::put(key, "k8s:enc:aesgcm:v1:gone:0123456789abcdef0123456789");
    let success = keys.into_iter().chain(spaces).map(foreign).collect();
    server.store().txn(Txn { success, ..Txn::default() }).await.unwrap();

    let server = server.restart_with(with("")).await;
    let admin = server.admin();
    let (code, list) = admin.get(&bindings).await;
    assert!(code == 200 && !names(&list).contains(&"viewer"), "{list}");
    // The role may become readable again, so it must not be bound now.
    let own = format!("/apis/{group}/v1/namespaces/default/rolebindings");
    assert_eq!(server.client("joe", &[]).post(&own, of("joe", "view")).await.0, 404);
    let (_, list) = admin.get("/api/v1/namespaces").await;
    assert!(["default", "kube-system", "lost"].iter().all(|name| names(&list).contains(name)), "{list}");
    assert_eq!(server.api.unreadable().await.unwrap(), 5);
    admin.create(SECRETS, secret("a")).await;
    let container = json!({"name": "c", "image": "i", "securityContext": {"privileged": true}});
    let pod = json!({"metadata": {"name": "p"}, "spec": {"containers": [container]}});
    let (code, refused) = admin.post("/api/v1/namespaces/lost/pods", pod).await;
    assert!(code == 403 && refused["message"].as_str().unwrap().contains("restricted"), "{refused}");
}

#[tokio::test]
async fn uses_cluster_keys_while_another_server_lacks_the_configured_key() {
    let held_up = Arc::new(AtomicBool::new(true));
    let server = Server::start().await;
    FakeKeyKeeper::write(server.store(), "a").await;
    let server = server.restart_with(with_others(&file(BY_KEY, PLAIN), held_up.clone())).await;
    server.admin().create(MAPS, json!({"metadata": {"name": "m"}})).await;
    assert!(raw(&server, "configmaps/default/m").starts_with(b"k8s:enc:aesgcm:v1:a:"));
    held_up.store(false, Ordering::Release);
    begins(&server, "configmaps/default/m", "k8s:enc:secretbox:v1:mine:").await;
}
