//! Upstream's `audit.k8s.io/v1` Event, with borrowed fields. `trail` decides when one is written. No I/O.

use std::{borrow::Cow, collections::BTreeMap, net::IpAddr};

use http::Uri;
use jiff::Timestamp;
use percent_encoding::percent_decode_str;
use serde::{Deserialize, Serialize, Serializer};
use serde_json::Value;

use super::policy::{Level, Stage};
use crate::support::{path::ResourcePath, user::User};

/// Maximum length of client-controlled text. Upstream uses the same limit for user agents.
const MAX_TEXT_CHARS: usize = 1024;

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Event<'e> {
    pub(super) kind: &'static str,
    pub(super) api_version: &'static str,
    pub(super) level: Level,
    #[serde(rename = "auditID")]
    pub(super) audit_id: &'e str,
    pub(super) stage: Stage,
    #[serde(rename = "requestURI")]
    pub(super) request_uri: &'e str,
    pub(super) verb: &'e str,
    pub(super) user: UserInfo<'e>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) impersonated_user: Option<UserInfo<'e>>,
    #[serde(rename = "sourceIPs", skip_serializing_if = "<[_]>::is_empty")]
    pub(super) source_ips: &'e [IpAddr],
    #[serde(skip_serializing_if = "str::is_empty")]
    pub(super) user_agent: &'e str,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) object_ref: Option<ObjectReference<'e>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) response_status: Option<&'e ResponseStatus>,
    /// Encoded as JSON.
    #[serde(skip)]
    pub(super) request_object: Option<&'e [u8]>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) response_object: Option<&'e Value>,
    #[serde(serialize_with = "micro_time")]
    pub(super) request_received_timestamp: Timestamp,
    #[serde(serialize_with = "micro_time")]
    pub(super) stage_timestamp: Timestamp,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub(super) annotations: &'e BTreeMap<Cow<'static, str>, String>,
}

impl Event<'_> {
    /// Appends the event as one line of JSON.
    pub(super) fn write_line(&self, line: &mut Vec<u8>) -> serde_json::Result<()> {
        serde_json::to_writer(&mut *line, self)?;
        if let Some(object) = self.request_object {
            line.pop();
            for part in [br#","requestObject":"#, object, b"}"] {
                line.extend_from_slice(part);
            }
        }
        line.push(b'\n');
        Ok(())
    }
}

fn micro_time<S: Serializer>(time: &Timestamp, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.collect_str(&format_args!("{time:.6}"))
}

#[derive(Default, Serialize)]
pub(super) struct UserInfo<'e> {
    #[serde(skip_serializing_if = "str::is_empty")]
    username: &'e str,
    #[serde(skip_serializing_if = "str::is_empty")]
    uid: &'e str,
    #[serde(skip_serializing_if = "<[_]>::is_empty")]
    groups: &'e [String],
    #[serde(skip_serializing_if = "Option::is_none")]
    extra: Option<&'e BTreeMap<String, Vec<String>>>,
}

impl<'e> UserInfo<'e> {
    pub(super) fn from_user(user: &'e User) -> UserInfo<'e> {
        let extra = Some(&user.extra).filter(|extra| !extra.is_empty());
        UserInfo { username: &user.name, uid: &user.uid, groups: &user.groups, extra }
    }
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct ObjectReference<'e> {
    #[serde(skip_serializing_if = "str::is_empty")]
    resource: Cow<'e, str>,
    #[serde(skip_serializing_if = "str::is_empty")]
    namespace: Cow<'e, str>,
    #[serde(skip_serializing_if = "str::is_empty")]
    name: Cow<'e, str>,
    #[serde(skip_serializing_if = "str::is_empty")]
    api_group: Cow<'e, str>,
    #[serde(skip_serializing_if = "str::is_empty")]
    api_version: Cow<'e, str>,
    #[serde(skip_serializing_if = "str::is_empty")]
    subresource: Cow<'e, str>,
}

impl<'e> ObjectReference<'e> {
    /// `created_name` is the name of the object that a request to a collection created.
    pub(super) fn new(at: &'e ResourcePath<'e>, created_name: &'e str) -> ObjectReference<'e> {
        ObjectReference {
            resource: truncate(at.resource),
            namespace: truncate(at.scope()),
            name: truncate(if at.name.is_empty() { created_name } else { &at.name }),
            api_group: truncate(at.group()),
            api_version: truncate(at.version()),
            subresource: truncate(at.subresource),
        }
    }
}

/// The response Status. As upstream, it has no kind or apiVersion, and its metadata is always empty.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct ResponseStatus {
    #[serde(skip_deserializing)]
    pub(super) metadata: Empty,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub(super) status: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub(super) message: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub(super) reason: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) details: Option<Value>,
    pub(super) code: u16,
}

#[derive(Debug, Default, Serialize)]
pub(super) struct Empty {}

impl ResponseStatus {
    /// Truncates the strings, which may echo client input.
    pub(super) fn truncated(mut self) -> ResponseStatus {
        self.message = truncate(&self.message).into_owned();
        self.details.iter_mut().for_each(truncate_strings);
        self
    }
}

fn truncate_strings(value: &mut Value) {
    match value {
        Value::String(text) => *text = truncate(text).into_owned(),
        Value::Array(items) => items.iter_mut().for_each(truncate_strings),
        Value::Object(members) => members.values_mut().for_each(truncate_strings),
        _ => {}
    }
}

/// Truncates text to `MAX_TEXT_CHARS`.
pub(super) fn truncate(text: &str) -> Cow<'_, str> {
    if text.len() <= MAX_TEXT_CHARS {
        return Cow::Borrowed(text);
    }
    match text.char_indices().nth(MAX_TEXT_CHARS) {
        Some((end, _)) => Cow::Owned(format!("{}...TRUNCATED", &text[..end])),
        None => Cow::Borrowed(text),
    }
}

/// The path and query, with the values of token parameters redacted. Some clients cannot set headers and send their
/// token this way, and proxied applications have their own tokens.
pub(super) fn uri(uri: &Uri) -> Cow<'_, str> {
    let Some(query) = uri.query() else { return Cow::Borrowed(uri.path()) };
    let hidden = |pair: &str| {
        let (name, value) = pair.split_once('=')?;
        let is_token = percent_decode_str(name).decode_utf8_lossy().to_ascii_lowercase().ends_with("token");
        (is_token && !value.is_empty()).then(|| format!("{name}=REDACTED"))
    };
    let pairs: Vec<_> = query.split('&').map(|pair| hidden(pair).unwrap_or_else(|| pair.to_owned())).collect();
    Cow::Owned(format!("{}?{}", uri.path(), pairs.join("&")))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::support::path::{Target, parse};

    #[test]
    fn serializes_event_like_upstream() {
        let path = "/apis/apps/v1/namespaces/default/deployments/web/scale";
        let Target::Resource(at) = parse(path) else { panic!("no resource") };
        let jane = User::new("jane", ["dev"]);
        let time: Timestamp = "2026-01-02T03:04:05.1Z".parse().unwrap();
        let annotations = BTreeMap::from([("authorization.k8s.io/decision".into(), "allow".to_owned())]);
        let event = Event {
            kind: "Event",
            api_version: "audit.k8s.io/v1",
            level: Level::Metadata,
            audit_id: "1",
            stage: Stage::ResponseComplete,
            request_uri: path,
            verb: "get",
            user: UserInfo::from_user(&jane),
            impersonated_user: None,
            source_ips: &["10.0.0.1".parse().unwrap()],
            user_agent: "kubectl",
            object_ref: Some(ObjectReference::new(&at, "")),
            response_status: Some(&ResponseStatus { code: 200, ..ResponseStatus::default() }),
            request_object: None,
            response_object: None,
            request_received_timestamp: time,
            stage_timestamp: time,
            annotations: &annotations,
        };
        let wanted = concat!(
            r#"{"kind":"Event","apiVersion":"audit.k8s.io/v1","level":"Metadata","auditID":"1","stage":"ResponseComplete","#,
            r#""requestURI":"/apis/apps/v1/namespaces/default/deployments/web/scale","verb":"get","#,
            r#""user":{"username":"jane","groups":["dev","system:authenticated"]},"sourceIPs":["10.0.0.1"],"#,
            r#""userAgent":"kubectl","objectRef":{"resource":"deployments","namespace":"default","name":"web","#,
            r#""apiGroup":"apps","apiVersion":"v1","subresource":"scale"},"responseStatus":{"metadata":{},"code":200},"#,
            r#""requestReceivedTimestamp":"2026-01-02T03:04:05.100000Z","#,
            r#""stageTimestamp":"2026-01-02T03:04:05.100000Z","annotations":{"authorization.k8s.io/decision":"allow"}}"#,
        );
        assert_eq!(serde_json::to_string(&event).unwrap(), wanted);
    }

    #[test]
    fn redacts_tokens_in_query() {
        let shown = |text: &str| uri(&text.parse().unwrap()).into_owned();
        assert_eq!(shown("/a?watch=1&access_token=abc&x"), "/a?watch=1&access_token=REDACTED&x");
        assert_eq!(shown("/a?Token=abc&t%6Fken=b"), "/a?Token=REDACTED&t%6Fken=REDACTED");
        assert_eq!(shown("/a?continue=abc&tokens=2"), "/a?continue=abc&tokens=2");
        assert_eq!(shown("/a"), "/a");
    }

    #[test]
    fn truncates_long_text() {
        assert_eq!(truncate("kubectl/1"), "kubectl/1");
        assert_eq!(truncate(&"ü".repeat(2000)), format!("{}...TRUNCATED", "ü".repeat(1024)));
    }
}
