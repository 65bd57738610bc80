//! The line that is written: upstream's `audit.k8s.io/v1` Event. Borrows all it says; see `trail` for when. Pure.

use std::{borrow::Cow, collections::BTreeMap, net::IpAddr};

use http::Uri;
use jiff::Timestamp;
use percent_encoding::percent_decode_str;
use serde::{Deserialize, Serialize, Serializer};
use serde_json::{Value, value::RawValue};

use super::policy::{Level, Stage};
use crate::plain::{path::ResourcePath, user::User};

/// Most characters of a text that a client chooses at will: as upstream has it for user agents.
const LONGEST: usize = 1024;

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
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) request_object: Option<&'e RawValue>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) response_object: Option<&'e Value>,
    #[serde(serialize_with = "micro_time")]
    pub(super) request_received_timestamp: Timestamp,
    #[serde(serialize_with = "micro_time")]
    pub(super) stage_timestamp: Timestamp,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub(super) annotations: &'e BTreeMap<Cow<'static, str>, String>,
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
    pub(super) fn of(user: &'e User) -> UserInfo<'e> {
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
    /// `made`: the name of what a request on a collection has made.
    pub(super) fn of(at: &'e ResourcePath<'e>, made: &'e str) -> ObjectReference<'e> {
        ObjectReference {
            resource: cut(at.resource),
            namespace: cut(at.scope()),
            name: cut(if at.name.is_empty() { made } else { &at.name }),
            api_group: cut(at.group()),
            api_version: cut(at.version()),
            subresource: cut(at.subresource),
        }
    }
}

/// The outcome, without kind and version, and with metadata that is always empty: so upstream has it.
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
    /// Without the length of what it repeats of the request.
    pub(super) fn cut(mut self) -> ResponseStatus {
        self.message = cut(&self.message).into_owned();
        self.details.iter_mut().for_each(cut_texts);
        self
    }
}

fn cut_texts(value: &mut Value) {
    match value {
        Value::String(text) => *text = cut(text).into_owned(),
        Value::Array(items) => items.iter_mut().for_each(cut_texts),
        Value::Object(members) => members.values_mut().for_each(cut_texts),
        _ => {}
    }
}

/// As much of a text as is written.
pub(super) fn cut(text: &str) -> Cow<'_, str> {
    if text.len() <= LONGEST {
        return Cow::Borrowed(text);
    }
    match text.char_indices().nth(LONGEST) {
        Some((end, _)) => Cow::Owned(format!("{}...TRUNCATED", &text[..end])),
        None => Cow::Borrowed(text),
    }
}

/// Path and query, without what opens a door: the values of parameters that are tokens. Some clients that cannot set a header
/// send theirs so, and proxied programs have tokens of their own.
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
    use crate::plain::path::{Target, parse};

    #[test]
    fn an_event_is_written_as_upstream_writes_it() {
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
            user: UserInfo::of(&jane),
            impersonated_user: None,
            source_ips: &["10.0.0.1".parse().unwrap()],
            user_agent: "kubectl",
            object_ref: Some(ObjectReference::of(&at, "")),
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
    fn tokens_in_addresses_are_hidden() {
        let shown = |text: &str| uri(&text.parse().unwrap()).into_owned();
        assert_eq!(shown("/a?watch=1&access_token=abc&x"), "/a?watch=1&access_token=REDACTED&x");
        assert_eq!(shown("/a?Token=abc&t%6Fken=b"), "/a?Token=REDACTED&t%6Fken=REDACTED");
        assert_eq!(shown("/a?continue=abc&tokens=2"), "/a?continue=abc&tokens=2");
        assert_eq!(shown("/a"), "/a");
    }

    #[test]
    fn long_texts_are_cut() {
        assert_eq!(cut("kubectl/1"), "kubectl/1");
        assert_eq!(cut(&"ü".repeat(2000)), format!("{}...TRUNCATED", "ü".repeat(1024)));
    }
}
