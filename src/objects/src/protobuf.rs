//! The protobuf form of API objects, converted from and to JSON values along a table of field numbers.
//!
//! On the wire an object is the four bytes `k8s\0` and a `runtime.Unknown` message that names version and kind and
//! carries the object's own message. Watches frame `meta.v1.WatchEvent` messages without that envelope, each object
//! within enveloped. Kinds that the table does not know (custom resources) have no protobuf form.
//!
//! The same table defines the [`JsonShape`] of each kind.

mod decode;
mod encode;
mod json_shape;
mod special_types;
mod table;
mod wire;

use crate::kinds;
use encode::{Encoder, Scratch};
use serde_json::Value;
use wire::{Field, Reader, Writer, varint_size};

pub use json_shape::JsonShape;
pub use table::Definition;

/// The prefix of every enveloped object.
pub const MAGIC: &[u8] = b"k8s\0";

/// The nesting limit. Only nested CRD schemas come close, and every stored object is below it.
const MAX_DEPTH: usize = 128;

const META: &str = "io.k8s.apimachinery.pkg.apis.meta.v1.";

/// The field number of an object, both as a list item and in its envelope.
const OBJECT: u32 = 2;

/// An error in decoding or encoding protobuf.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ProtobufError {
    #[error("the object does not start with the protobuf prefix k8s\\x00")]
    Envelope,
    #[error("the protobuf message is truncated or malformed at byte {0}")]
    Malformed(usize),
    #[error("{0} has no protobuf form")]
    Unknown(String),
    #[error("the protobuf message is nested too deeply")]
    TooDeep,
    #[error("the object is not JSON at byte {0}")]
    Json(usize),
    #[error("field {0}: string is not valid UTF-8")]
    Text(String),
    #[error("field {field}: {value} does not fit {wanted}")]
    Type { field: String, value: String, wanted: &'static str },
}

/// A decoded object. It includes `apiVersion` and `kind` if the envelope had them.
#[derive(Debug, Clone, PartialEq)]
pub struct Decoded {
    pub api_version: String,
    pub kind: String,
    pub value: Value,
}

/// The definition of a kind, a list of one, or one of the types that every group version shares.
pub fn definition_of(api_version: &str, kind: &str) -> Option<Definition> {
    let row = |kind: &str| kinds::find_object(api_version, kind).map(|row| row.schema.to_string());
    let list = || Some(row(kind.strip_suffix("List")?)? + "List");
    let shared = || Some(format!("{META}{kind}"));
    // Subresource bodies (TokenRequest, Eviction, Scale) are not in the KINDS table. Look them up through another kind
    // of the same group version.
    let beside = || {
        let row = kinds::KINDS.iter().find(|row| row.api_version() == api_version)?;
        Some(format!("{}{kind}", row.schema.strip_suffix(row.kind.as_ref())?))
    };
    let find = |name: Option<String>| table::find(&name?);
    find(row(kind)).or_else(|| find(list())).or_else(|| find(shared())).or_else(|| find(beside()))
}

/// Reads an enveloped object.
pub fn decode(bytes: &[u8]) -> Result<Decoded, ProtobufError> {
    let body = bytes.strip_prefix(MAGIC).ok_or(ProtobufError::Envelope)?;
    let (api_version, kind, raw) = decode::unknown(body)?;
    let mut value = decode::message(raw, definition(&api_version, &kind)?)?;
    if let Value::Object(members) = &mut value {
        for (name, text) in [("apiVersion", &api_version), ("kind", &kind)] {
            if !text.is_empty() {
                members.insert(name.to_owned(), Value::String(text.clone()));
            }
        }
    }
    Ok(Decoded { api_version, kind, value })
}

fn definition(api_version: &str, kind: &str) -> Result<Definition, ProtobufError> {
    definition_of(api_version, kind).ok_or_else(|| ProtobufError::Unknown(format!("{api_version}, Kind={kind}")))
}

/// Writes an object, enveloped. Version and kind are the object's own.
pub fn encode(object: &Value) -> Result<Vec<u8>, ProtobufError> {
    let text = |name: &str| object.get(name).and_then(Value::as_str).unwrap_or_default();
    let mut out = Vec::new();
    Transcoder::default().object(&mut out, text("apiVersion"), text("kind"), object.to_string().as_bytes())?;
    Ok(out)
}

/// An envelope ends with `contentEncoding` and `contentType`, both empty.
const END: &[u8] = b"\x1a\x00\x22\x00";

fn types(api_version: &str, kind: &str) -> Vec<u8> {
    let mut types = Writer::default();
    types.text(1, api_version);
    types.text(2, kind);
    let mut unknown = Writer::default();
    unknown.bytes(1, &types.finish());
    unknown.finish()
}

/// Appends a frame of a watch: the length, four bytes big-endian, and a WatchEvent of an enveloped object, which is as
/// [`Transcoder::part`] wrote it.
pub fn watch_frame(out: &mut Vec<u8>, event: &str, (api_version, kind): (&str, &str), object: &[u8]) {
    let begin = out.len();
    let types = types(api_version, kind);
    let enveloped = [MAGIC, types.as_slice(), object, END];
    let size = enveloped.iter().map(|part| part.len()).sum::<usize>();
    let mut frame = Writer::from(std::mem::take(out));
    frame.written().extend_from_slice(&[0; 4]);
    frame.text(1, event);
    frame.delimited(2);
    // The nested message has one field: a one-byte tag, the length and the envelope.
    frame.put((1 + varint_size(size) + size) as u64);
    frame.delimited(1);
    frame.put(size as u64);
    enveloped.iter().for_each(|part| frame.written().extend_from_slice(part));
    *out = frame.finish();
    let length = u32::try_from(out.len() - begin - 4).unwrap_or(u32::MAX).to_be_bytes();
    out[begin..begin + 4].copy_from_slice(&length);
}

/// Encodes objects from JSON text. It reuses its buffers, so use one transcoder for many objects.
#[derive(Debug, Default)]
pub struct Transcoder {
    scratch: Scratch,
    object: Vec<u8>,
}

impl Transcoder {
    /// Appends an object, enveloped.
    pub fn object(
        &mut self,
        out: &mut Vec<u8>,
        api_version: &str,
        kind: &str,
        json: &[u8],
    ) -> Result<(), ProtobufError> {
        let definition = definition(api_version, kind)?;
        out.extend_from_slice(MAGIC);
        out.extend_from_slice(&types(api_version, kind));
        self.part(out, definition, json)?;
        out.extend_from_slice(END);
        Ok(())
    }

    /// Appends an object in the encoding used inside lists and envelopes, for caching. The result is a valid list item
    /// and the input of [`watch_frame`].
    pub fn part(&mut self, out: &mut Vec<u8>, definition: Definition, json: &[u8]) -> Result<(), ProtobufError> {
        self.field(out, OBJECT, definition, json)
    }

    /// Like [`watch_frame`], for an object given as JSON text.
    pub fn watch_frame(
        &mut self,
        out: &mut Vec<u8>,
        event: &str,
        (api_version, kind): (&str, &str),
        json: &[u8],
    ) -> Result<(), ProtobufError> {
        let definition = definition(api_version, kind)?;
        let mut object = std::mem::take(&mut self.object);
        object.clear();
        let written = self.part(&mut object, definition, json);
        if written.is_ok() {
            watch_frame(out, event, (api_version, kind), &object);
        }
        self.object = object;
        written
    }

    /// Appends a message as a field.
    fn field(
        &mut self,
        out: &mut Vec<u8>,
        number: u32,
        definition: Definition,
        json: &[u8],
    ) -> Result<(), ProtobufError> {
        let mut writer = Writer::from(std::mem::take(out));
        let written = Encoder::new(json, &mut writer, &mut self.scratch)
            .and_then(|mut encoder| encoder.message(number, definition));
        *out = writer.finish();
        written
    }
}

/// A list whose items are written one by one: the head, each item, the end.
#[derive(Debug, Clone, Copy)]
pub struct ListForm {
    list: Definition,
    item: Definition,
}

impl ListForm {
    /// The encoder for the list kind `kind`.
    pub fn of(api_version: &str, kind: &str) -> Result<ListForm, ProtobufError> {
        let list = definition(api_version, kind)?;
        let items = list.message().members().find("items").map(|(_, row)| (row.number, row.ty));
        let Some((OBJECT, table::Type::Message(item))) = items else {
            return Err(ProtobufError::Unknown(format!("{api_version}, Kind={kind}")));
        };
        Ok(ListForm { list, item })
    }

    /// The definition of the list's items.
    pub fn item_definition(&self) -> Definition {
        self.item
    }

    /// Appends everything that precedes the items. `json` is the list without items, and `items` is their total size.
    pub fn head(
        &self,
        out: &mut Vec<u8>,
        (api_version, kind): (&str, &str),
        json: &[u8],
        items: usize,
    ) -> Result<(), ProtobufError> {
        let mut own = Vec::new();
        Transcoder::default().field(&mut own, 2, self.list, json)?;
        // Drop the encoded length, because the length written here must also cover the items.
        let Some((_, Field::Bytes(fields))) = Reader::new(&own).next()? else { return Err(ProtobufError::Envelope) };
        let mut writer = Writer::from(std::mem::take(out));
        writer.written().extend_from_slice(MAGIC);
        writer.written().extend_from_slice(&types(api_version, kind));
        writer.delimited(2);
        writer.put((fields.len() + items) as u64);
        writer.written().extend_from_slice(fields);
        *out = writer.finish();
        Ok(())
    }

    /// Appends an item.
    pub fn item(&self, transcoder: &mut Transcoder, out: &mut Vec<u8>, json: &[u8]) -> Result<(), ProtobufError> {
        transcoder.part(out, self.item, json)
    }

    /// Appends everything that follows the items.
    pub fn end(out: &mut Vec<u8>) {
        out.extend_from_slice(END);
    }
}

#[cfg(test)]
mod reference_encoder;

/// Round trips, and bytes checked against the wire format by hand.
#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn pod_round_trips() {
        let pod = json!({
            "apiVersion": "v1", "kind": "Pod",
            "metadata": {"name": "web", "namespace": "d", "labels": {"a": "b", "c": ""}, "creationTimestamp": "2026-01-02T03:04:05Z",
                "managedFields": [{"manager": "m", "operation": "Apply", "fieldsType": "FieldsV1", "fieldsV1": {"f:spec": {}}}]},
            "spec": {
                "containers": [{"name": "c", "image": "i", "command": ["a", "b"], "ports": [{"containerPort": 80}],
                    "resources": {"limits": {"cpu": "100m"}},
                    "livenessProbe": {"httpGet": {"path": "/", "port": "http"}, "periodSeconds": 3},
                    "securityContext": {"runAsUser": 0, "privileged": false}}],
                "terminationGracePeriodSeconds": 0, "hostNetwork": true,
            },
            "status": {"phase": "Running", "startTime": "2026-01-02T03:04:06Z"},
        });
        let decoded = decode(&encode(&pod).unwrap()).unwrap();
        assert_eq!((decoded.api_version.as_str(), decoded.kind.as_str()), ("v1", "Pod"));
        for path in ["/metadata/labels", "/metadata/managedFields", "/metadata/creationTimestamp", "/spec", "/status"] {
            let (got, wanted) = (decoded.value.pointer(path), pod.pointer(path));
            assert!(contains(got.unwrap(), wanted.unwrap()), "{path}: {got:?} / {wanted:?}");
        }
    }

    /// Whether `got` contains all of `wanted`. Decoded JSON has extra members that are present even when zero.
    fn contains(got: &Value, wanted: &Value) -> bool {
        match (got, wanted) {
            (Value::Object(got), Value::Object(wanted)) => {
                wanted.iter().all(|(name, value)| got.get(name).is_some_and(|got| contains(got, value)))
            }
            (Value::Array(got), Value::Array(wanted)) => {
                got.len() == wanted.len() && got.iter().zip(wanted).all(|(got, wanted)| contains(got, wanted))
            }
            (got, wanted) => got == wanted,
        }
    }

    #[test]
    fn special_types_round_trip() {
        let deployment = json!({"apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": "d"}, "spec": {
        "selector": {}, "template": {},
        "strategy": {"rollingUpdate": {"maxSurge": "25%", "maxUnavailable": 1}}}});
        let back = decode(&encode(&deployment).unwrap()).unwrap().value;
        assert_eq!(back.pointer("/spec/strategy/rollingUpdate"), deployment.pointer("/spec/strategy/rollingUpdate"));
        let lease = json!({"apiVersion": "coordination.k8s.io/v1", "kind": "Lease", "metadata": {"name": "n"},
        "spec": {"renewTime": "2026-01-02T03:04:05.678901Z", "leaseDurationSeconds": 40}});
        let back = decode(&encode(&lease).unwrap()).unwrap().value;
        assert_eq!(back["spec"], lease["spec"]);
        let secret =
            json!({"apiVersion": "v1", "kind": "Secret", "metadata": {"name": "s"}, "data": {"k": "AAEC/w=="}});
        assert_eq!(decode(&encode(&secret).unwrap()).unwrap().value["data"], secret["data"]);
    }

    #[test]
    fn lists_statuses_and_options_have_definitions() {
        for (api_version, kind) in
            [("v1", "PodList"), ("v1", "Status"), ("v1", "DeleteOptions"), ("apps/v1", "DeploymentList")]
        {
            assert!(definition_of(api_version, kind).is_some(), "{api_version} {kind}");
        }
        assert_eq!(definition_of("example.com/v1", "Widget"), None);
    }

    #[test]
    fn encoding_matches_the_protobuf_wire_format() {
        let map = json!({"apiVersion": "v1", "kind": "ConfigMap", "data": {"a": "b"}});
        let bytes = encode(&map).unwrap();
        let types = b"\x0a\x0f\x0a\x02v1\x12\x09ConfigMap";
        let raw = b"\x12\x08\x12\x06\x0a\x01a\x12\x01b";
        assert_eq!(bytes, [MAGIC, types, raw, b"\x1a\x00\x22\x00"].concat());
        let mut frame = Vec::new();
        Transcoder::default()
            .watch_frame(&mut frame, "ADDED", ("v1", "ConfigMap"), map.to_string().as_bytes())
            .unwrap();
        assert_eq!(frame, [b"\0\0\0\x2e\x0a\x05ADDED\x12\x25\x0a\x23".as_slice(), &bytes].concat());
    }

    #[test]
    fn a_frame_of_any_size_holds_the_object_in_its_envelope() {
        let (mut transcoder, map) = (Transcoder::default(), definition_of("v1", "ConfigMap").unwrap());
        for size in (60..140).chain(16_330..16_390) {
            let object = json!({"apiVersion": "v1", "kind": "ConfigMap", "data": {"a": "x".repeat(size)}});
            let (mut kept, mut out) = (Vec::new(), b"before".to_vec());
            transcoder.part(&mut kept, map, object.to_string().as_bytes()).unwrap();
            watch_frame(&mut out, "MODIFIED", ("v1", "ConfigMap"), &kept);
            let frame = out.strip_prefix(b"before").unwrap();
            assert_eq!(u32::from_be_bytes(*frame.first_chunk().unwrap()) as usize, frame.len() - 4);
            let mut event = Reader::new(&frame[4..]);
            assert_eq!(event.next(), Ok(Some((1, Field::Bytes(b"MODIFIED")))));
            let Ok(Some((2, Field::Bytes(raw)))) = event.next() else { panic!("{size}") };
            assert_eq!(event.next(), Ok(None));
            let enveloped = encode(&object).unwrap();
            assert_eq!(Reader::new(raw).next(), Ok(Some((1, Field::Bytes(&enveloped)))), "{size}");
        }
    }

    #[test]
    fn corrupt_input_is_rejected_without_panic() {
        let whole = encode(
            &json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "web"}, "spec": {"containers": [{"name": "c"}]}}),
        );
        let whole = whole.unwrap();
        assert_eq!(decode(b"{}"), Err(ProtobufError::Envelope));
        for end in MAGIC.len()..whole.len() {
            // Truncation at a field boundary gives a smaller object. Anywhere else it gives an error.
            drop(decode(&whole[..end]));
        }
        for at in 0..whole.len() {
            for bit in 0..8 {
                let mut damaged = whole.clone();
                damaged[at] ^= 1 << bit;
                drop(decode(&damaged));
            }
        }
    }

    #[test]
    fn streamed_list_equals_whole_list() {
        let items: Vec<Value> =
            (0..3).map(|at| json!({"metadata": {"name": format!("pod-{at}")}, "spec": {}})).collect();
        let metadata = json!({"resourceVersion": "7", "continue": "x".repeat(200), "remainingItemCount": 300});
        let list = json!({"apiVersion": "v1", "kind": "PodList", "metadata": metadata, "items": items});
        let form = ListForm::of("v1", "PodList").unwrap();
        let mut transcoder = Transcoder::default();
        let mut body = Vec::new();
        for item in &items {
            form.item(&mut transcoder, &mut body, item.to_string().as_bytes()).unwrap();
        }
        let (mut out, own) = (Vec::new(), json!({ "metadata": metadata }).to_string());
        form.head(&mut out, ("v1", "PodList"), own.as_bytes(), body.len()).unwrap();
        out.extend_from_slice(&body);
        ListForm::end(&mut out);
        assert_eq!(out, encode(&list).unwrap());
        assert!(ListForm::of("v1", "Pod").is_err());
    }

    #[test]
    fn failed_encoding_leaves_no_partial_frame() {
        let mut out = b"before".to_vec();
        let mut transcoder = Transcoder::default();
        let refused =
            transcoder.watch_frame(&mut out, "ADDED", ("v1", "Pod"), br#"{"spec":{"containers":[{"name":7}]}}"#);
        let wanted = ProtobufError::Type { field: "name".into(), value: "a number".into(), wanted: "a string" };
        assert_eq!((refused, out.as_slice()), (Err(wanted), b"before".as_slice()));
        let whole = br#"{"metadata":{"name":"x"}}"#;
        transcoder.watch_frame(&mut out, "ADDED", ("v1", "Pod"), whole).unwrap();
        let mut enveloped = Vec::new();
        transcoder.object(&mut enveloped, "v1", "Pod", whole).unwrap();
        let length = u32::from_be_bytes(out[6..10].try_into().unwrap()) as usize;
        assert_eq!(length, out.len() - 10);
        assert!(out.windows(enveloped.len()).any(|window| window == enveloped));
    }

    /// How long a list of 2,000 pods takes:
    /// `cargo test --release -p objects -- --ignored --nocapture pods_are_written`.
    #[test]
    #[ignore = "a measurement"]
    fn pods_are_written() {
        let env: Vec<_> =
            (0..8).map(|at| json!({"name": format!("VARIABLE_{at}"), "value": format!("value-{at}")})).collect();
        let fields = json!({"f:metadata": {"f:labels": {".": {}, "f:app": {}, "f:tier": {}}}, "f:spec": {"f:containers": {
        "k:{\"name\":\"main\"}": {".": {}, "f:env": {".": {}, "k:{\"name\":\"VARIABLE_0\"}": {".": {}, "f:name": {}, "f:value": {}}},
            "f:image": {}, "f:imagePullPolicy": {}, "f:name": {}, "f:resources": {".": {}, "f:limits": {".": {}, "f:cpu": {}, "f:memory": {}},
                "f:requests": {".": {}, "f:cpu": {}, "f:memory": {}}}, "f:terminationMessagePath": {}, "f:terminationMessagePolicy": {}}},
        "f:dnsPolicy": {}, "f:enableServiceLinks": {}, "f:restartPolicy": {}, "f:schedulerName": {}, "f:securityContext": {}}});
        let pod = json!({
        "metadata": {"name": "pod-00001", "namespace": "load", "uid": "0d9cba51-7d2c-4b9a-9f43-1d4d2a2f9ed1", "resourceVersion": "123456",
            "generation": 1, "creationTimestamp": "2026-01-02T03:04:05Z", "labels": {"app": "load", "tier": "backend"},
            "annotations": {"example.com/note": "x".repeat(200)},
            "managedFields": [{"manager": "load", "operation": "Update", "apiVersion": "v1", "time": "2026-01-02T03:04:05Z",
                "fieldsType": "FieldsV1", "fieldsV1": fields}]},
        "spec": {"containers": [{"name": "main", "image": "registry.example.com/app:1.2.3", "env": env, "imagePullPolicy": "IfNotPresent",
                "resources": {"limits": {"cpu": "500m", "memory": "256Mi"}, "requests": {"cpu": "100m", "memory": "128Mi"}},
                "ports": [{"containerPort": 8080, "name": "http", "protocol": "TCP"}],
                "readinessProbe": {"httpGet": {"path": "/healthz", "port": "http", "scheme": "HTTP"}, "periodSeconds": 10, "timeoutSeconds": 1,
                    "successThreshold": 1, "failureThreshold": 3},
                "terminationMessagePath": "/dev/termination-log", "terminationMessagePolicy": "File",
                "volumeMounts": [{"name": "token", "mountPath": "/var/run/secrets/kubernetes.io/serviceaccount", "readOnly": true}]}],
            "volumes": [{"name": "token", "projected": {"defaultMode": 420, "sources": [
                {"serviceAccountToken": {"expirationSeconds": 3607, "path": "token"}},
                {"configMap": {"name": "kube-root-ca.crt", "items": [{"key": "ca.crt", "path": "ca.crt"}]}}]}}],
            "tolerations": [{"key": "node.kubernetes.io/not-ready", "operator": "Exists", "effect": "NoExecute", "tolerationSeconds": 300},
                {"key": "node.kubernetes.io/unreachable", "operator": "Exists", "effect": "NoExecute", "tolerationSeconds": 300}],
            "restartPolicy": "Always", "terminationGracePeriodSeconds": 30, "dnsPolicy": "ClusterFirst", "serviceAccountName": "default",
            "schedulerName": "nobody", "securityContext": {}, "priority": 0, "enableServiceLinks": true, "preemptionPolicy": "PreemptLowerPriority"},
        "status": {"phase": "Pending", "qosClass": "Burstable", "conditions": [{"type": "PodScheduled", "status": "False",
            "lastTransitionTime": "2026-01-02T03:04:05Z", "reason": "Unschedulable"}]}});
        let json = pod.to_string();
        let form = ListForm::of("v1", "PodList").unwrap();
        let mut best = std::time::Duration::MAX;
        let mut out = Vec::new();
        for _ in 0..20 {
            let begin = std::time::Instant::now();
            let mut transcoder = Transcoder::default();
            out.clear();
            for _ in 0..2000 {
                form.item(&mut transcoder, &mut out, json.as_bytes()).unwrap();
            }
            best = best.min(begin.elapsed());
        }
        println!("2000 pods, {} B of JSON and {} B of protobuf each: {best:?}", json.len(), out.len() / 2000);
        let mut enveloped = Vec::new();
        Transcoder::default().object(&mut enveloped, "v1", "Pod", json.as_bytes()).unwrap();
        let best = |work: &dyn Fn()| {
            let measured = (0..200).map(|_| {
                let begin = std::time::Instant::now();
                work();
                begin.elapsed()
            });
            measured.min().unwrap()
        };
        let decoded = best(&|| drop(std::hint::black_box(decode(&enveloped).unwrap())));
        let parsed = best(&|| drop(std::hint::black_box(serde_json::from_str::<Value>(&json).unwrap())));
        println!("one pod as a tree: from protobuf {decoded:?}, from JSON {parsed:?}");
    }
}
