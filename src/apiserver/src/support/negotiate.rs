//! Content negotiation: the format of the response and of the request body.

use http::{
    HeaderMap,
    header::{ACCEPT, AsHeaderName, CONTENT_TYPE, USER_AGENT},
};
use objects::status::Status;

use crate::support::query::Query;

/// The comma-separated values of all headers with this name.
pub(crate) fn words(headers: &HeaderMap, name: impl AsHeaderName) -> impl Iterator<Item = &str> {
    let values = headers.get_all(name).into_iter().filter_map(|value| value.to_str().ok());
    values.flat_map(|value| value.split(',')).map(str::trim).filter(|word| !word.is_empty())
}

/// The encoding of a response.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Encoding {
    Json,
    PrettyJson,
    Yaml,
    Protobuf,
}

/// The requested representation of the object.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum View {
    Full,
    Table,
    PartialMetadata,
    PartialMetadataList,
}

/// The negotiated response format.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct ResponseFormat {
    pub(crate) encoding: Encoding,
    pub(crate) view: View,
    /// Whether the view is labelled v1beta1, which has the same schema.
    pub(crate) beta: bool,
}

impl ResponseFormat {
    fn whole(encoding: Encoding) -> ResponseFormat {
        ResponseFormat { encoding, view: View::Full, beta: false }
    }
}

/// Media types of whole objects, in the order the error message names them.
const ACCEPTED: [&str; 3] = ["application/json", "application/yaml", "application/vnd.kubernetes.protobuf"];
/// Media types of watch events.
const STREAMED: [&str; 2] = ["application/json;stream=watch", "application/vnd.kubernetes.protobuf;stream=watch"];

/// Chooses the first servable alternative of the Accept header; clients list them by preference. Only built-in kinds
/// have a protobuf encoding, but partial metadata always has one.
pub(crate) fn response_format(headers: &HeaderMap, query: &Query, protobuf: bool) -> Result<ResponseFormat, Status> {
    choose(headers, query, protobuf, |_| true)
}

/// Like [`response_format`], for watch streams, which have no YAML encoding.
pub(crate) fn stream(headers: &HeaderMap, query: &Query, protobuf: bool) -> Result<ResponseFormat, Status> {
    response_format(headers, query, protobuf)?;
    choose(headers, query, protobuf, |form| form.encoding != Encoding::Yaml)
        .map_err(|_| Status::not_acceptable(&STREAMED))
}

/// Like [`response_format`], for kinds without a table or metadata view, such as reviews.
pub(crate) fn whole(headers: &HeaderMap, query: &Query) -> Result<Encoding, Status> {
    choose(headers, query, true, |form| form.view == View::Full).map(|form| form.encoding)
}

fn choose(
    headers: &HeaderMap,
    query: &Query,
    protobuf: bool,
    accepted: impl Fn(&ResponseFormat) -> bool,
) -> Result<ResponseFormat, Status> {
    let json = if wants_pretty(headers, query) { Encoding::PrettyJson } else { Encoding::Json };
    let mut any = false;
    for header in headers.get_all(ACCEPT) {
        let Ok(text) = header.to_str() else { continue };
        for alternative in text.split(',').map(str::trim).filter(|a| !a.is_empty()) {
            any = true;
            if let Some(form) = alternative_form(alternative, json, protobuf).filter(&accepted) {
                check_include_object(form.view, query)?;
                return Ok(form);
            }
        }
    }
    if any { Err(Status::not_acceptable(&ACCEPTED)) } else { Ok(ResponseFormat::whole(json)) }
}

/// Validates the `includeObject` parameter of a table request.
fn check_include_object(view: View, query: &Query) -> Result<(), Status> {
    match query.text("includeObject") {
        Some(other) if view == View::Table && !["Metadata", "Object", "None"].contains(&other) => {
            let why = format!("Invalid value: {other:?}: must be 'Metadata', 'Object', 'None', or empty");
            Err(Status::bad_request(format!("Unable to convert to Table as requested: includeObject: {why}")))
        }
        _ => Ok(()),
    }
}

fn wants_pretty(headers: &HeaderMap, query: &Query) -> bool {
    if query.get("pretty").is_some() {
        return query.flag("pretty");
    }
    let agent = headers.get(USER_AGENT).and_then(|v| v.to_str().ok()).unwrap_or_default();
    ["curl/", "Wget/", "Mozilla/"].iter().any(|prefix| agent.starts_with(prefix))
}

fn alternative_form(alternative: &str, json: Encoding, protobuf: bool) -> Option<ResponseFormat> {
    let mut parts = alternative.split(';').map(str::trim);
    let encoding = match parts.next()? {
        "application/json" | "application/*" | "*/*" => json,
        "application/yaml" => Encoding::Yaml,
        "application/vnd.kubernetes.protobuf" => Encoding::Protobuf,
        _ => return None,
    };
    let (mut view, mut group, mut version) = (None, None, None);
    for (name, value) in parts.filter_map(|p| p.split_once('=')) {
        match name {
            "as" => view = Some(value),
            "g" => group = Some(value),
            "v" => version = Some(value),
            "stream" if value != "watch" => return None,
            _ => {}
        }
    }
    let view = match view {
        None if group.is_none() && version.is_none() => View::Full,
        Some(_) if group != Some("meta.k8s.io") || !matches!(version, Some("v1" | "v1beta1")) => return None,
        Some("Table") => View::Table,
        Some("PartialObjectMetadata") => View::PartialMetadata,
        Some("PartialObjectMetadataList") => View::PartialMetadataList,
        // An unknown or incomplete view.
        _ => return None,
    };
    let beta = view != View::Full && version == Some("v1beta1");
    // A client that also accepts JSON names it as a later alternative.
    let has_protobuf = match view {
        View::Full => protobuf,
        View::Table => false,
        View::PartialMetadata | View::PartialMetadataList => !beta,
    };
    (encoding != Encoding::Protobuf || has_protobuf).then_some(ResponseFormat { encoding, view, beta })
}

/// Encoding of a request body.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum BodyKind {
    Json,
    Yaml,
    Protobuf,
    Cbor,
    JsonPatch,
    MergePatch,
    StrategicMergePatch,
    ApplyPatch,
}

/// Reads the Content-Type of a request; a missing one is JSON.
pub(crate) fn body_kind(headers: &HeaderMap) -> Option<BodyKind> {
    let text = headers.get(CONTENT_TYPE).map_or(Some("application/json"), |v| v.to_str().ok())?;
    match text.split(';').next().unwrap_or_default().trim() {
        "" | "application/json" | "*/*" => Some(BodyKind::Json),
        "application/yaml" => Some(BodyKind::Yaml),
        "application/vnd.kubernetes.protobuf" => Some(BodyKind::Protobuf),
        "application/cbor" => Some(BodyKind::Cbor),
        "application/json-patch+json" => Some(BodyKind::JsonPatch),
        "application/merge-patch+json" => Some(BodyKind::MergePatch),
        "application/strategic-merge-patch+json" => Some(BodyKind::StrategicMergePatch),
        "application/apply-patch+yaml" => Some(BodyKind::ApplyPatch),
        _ => None,
    }
}

/// Media types of objects in request bodies, for the 415 message.
pub(crate) const OBJECT_TYPES: [&str; 3] = ACCEPTED;
/// Media types of patches, for the 415 message.
pub(crate) const PATCH_TYPES: [&str; 4] = [
    "application/json-patch+json",
    "application/merge-patch+json",
    "application/strategic-merge-patch+json",
    "application/apply-patch+yaml",
];

#[cfg(test)]
mod tests {
    use http::HeaderValue;

    use super::*;

    fn chosen(accept: &str) -> Result<ResponseFormat, Status> {
        let mut headers = HeaderMap::new();
        headers.insert(ACCEPT, accept.parse().unwrap());
        response_format(&headers, &Query::default(), false)
    }

    #[test]
    fn kubectl_gets_a_table() {
        let accept = "application/json;as=Table;v=v1;g=meta.k8s.io,application/json;as=Table;v=v1beta1;g=meta.k8s.io,application/json";
        assert_eq!(chosen(accept).unwrap().view, View::Table);
    }

    #[test]
    fn protobuf_is_offered_for_metadata_but_not_tables() {
        let both = |view: &str| format!("application/vnd.kubernetes.protobuf;{view},application/json;{view}");
        let form = chosen(&both("as=PartialObjectMetadataList;g=meta.k8s.io;v=v1")).unwrap();
        assert_eq!((form.encoding, form.view), (Encoding::Protobuf, View::PartialMetadataList));
        let form = chosen(&both("as=Table;g=meta.k8s.io;v=v1")).unwrap();
        assert_eq!((form.encoding, form.view), (Encoding::Json, View::Table));
        assert_eq!(chosen("application/vnd.kubernetes.protobuf").unwrap_err().code(), 406);
    }

    #[test]
    fn views_of_the_beta_version_are_served() {
        let form = chosen("application/json;as=Table;v=v1beta1;g=meta.k8s.io").unwrap();
        assert_eq!((form.view, form.beta), (View::Table, true));
        assert_eq!(chosen("application/json;as=Table;v=v2;g=meta.k8s.io").unwrap_err().code(), 406);
    }

    #[test]
    fn unknown_types_are_not_acceptable() {
        assert_eq!(chosen("text/html").unwrap_err().code(), 406);
        assert_eq!(chosen("text/html, */*").unwrap(), ResponseFormat::whole(Encoding::Json));
        assert_eq!(chosen("application/json;g=meta.k8s.io;v=v1").unwrap_err().code(), 406);
    }

    #[test]
    fn validates_include_object() {
        let table = HeaderValue::from_static("application/json;as=Table;v=v1;g=meta.k8s.io");
        let table = HeaderMap::from_iter([(ACCEPT, table)]);
        let query = |text| Query::parse(Some(text));
        for fine in ["includeObject=Object", "includeObject=", "a=b"] {
            assert_eq!(response_format(&table, &query(fine), false).unwrap().view, View::Table, "{fine}");
        }
        let refused = response_format(&table, &query("includeObject=all"), false).unwrap_err();
        let detail = "Invalid value: \"all\": must be 'Metadata', 'Object', 'None', or empty";
        assert_eq!((refused.code(), refused.message().contains(detail)), (400, true), "{refused}");
        assert!(response_format(&HeaderMap::new(), &query("includeObject=all"), false).is_ok());
    }

    #[test]
    fn watch_streams_have_no_yaml() {
        let choose = |accept: &'static str| {
            let headers = HeaderMap::from_iter([(ACCEPT, HeaderValue::from_static(accept))]);
            stream(&headers, &Query::default(), false)
        };
        let message = |accept| choose(accept).unwrap_err().message().to_owned();
        let (stream, whole) = ("application/json;stream=watch, ", "application/json, application/yaml, ");
        assert!(message("application/yaml").contains(stream), "{}", message("application/yaml"));
        let table = "application/vnd.kubernetes.protobuf;as=Table;v=v1;g=meta.k8s.io";
        assert!(message(table).contains(whole), "{}", message(table));
        assert_eq!(choose("application/yaml, application/json").unwrap(), ResponseFormat::whole(Encoding::Json));
    }

    #[test]
    fn kinds_without_columns_have_no_table() {
        let table = "application/json;as=Table;v=v1;g=meta.k8s.io";
        let choose = |accept: String| {
            let headers = HeaderMap::from_iter([(ACCEPT, accept.parse().unwrap())]);
            whole(&headers, &Query::default())
        };
        assert_eq!(choose(table.to_owned()).unwrap_err().code(), 406);
        assert_eq!(choose(format!("{table},application/json")).unwrap(), Encoding::Json);
    }

    #[test]
    fn body_kinds() {
        let mut headers = HeaderMap::new();
        assert_eq!(body_kind(&headers), Some(BodyKind::Json));
        headers.insert(CONTENT_TYPE, "application/apply-patch+yaml; charset=utf-8".parse().unwrap());
        assert_eq!(body_kind(&headers), Some(BodyKind::ApplyPatch));
        headers.insert(CONTENT_TYPE, "text/plain".parse().unwrap());
        assert_eq!(body_kind(&headers), None);
    }
}
