//! Answers: stored bytes or JSON values in the form the client asked for.

use std::collections::HashSet;

use bytes::Bytes;
use futures::stream;
use http::{
    HeaderMap, HeaderValue, Response, StatusCode,
    header::{
        ACCEPT_ENCODING, CACHE_CONTROL, CONTENT_ENCODING, CONTENT_TYPE, IF_NONE_MATCH, RETRY_AFTER, VARY, WARNING,
    },
};
use objects::{protobuf::Transcoder, status::Status};
use serde_json::Value;

use crate::{
    plain::{
        body::Body,
        chunks::{Chunks, Gzipped, unpacked},
        encoded,
        negotiate::{self, Encoding, Form, View, words},
        wire,
    },
    stored::{convert, registry::Resource, views},
    verbs::call::Call,
};

/// Answers larger than this are compressed for remote clients that take gzip.
const GZIP_FROM: usize = 128 * 1024;

/// Letters of all warnings of an answer, as upstream: clients refuse heads that are too long.
const MOST_WARNED: usize = 4096;
/// Letters of each, where there are more.
const MOST_OF_WARNING: usize = 256;

const JSON: HeaderValue = HeaderValue::from_static("application/json");
const YAML: HeaderValue = HeaderValue::from_static("application/yaml");

/// A failure, or a bare success, as an answer.
pub(crate) fn status(status: &Status) -> Response<Body> {
    let mut response = Response::new(Body::from(status.to_json()));
    *response.status_mut() = StatusCode::from_u16(status.code()).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
    response.headers_mut().insert(CONTENT_TYPE, JSON);
    if let Some(seconds) = status.retry_after() {
        response.headers_mut().insert(RETRY_AFTER, HeaderValue::from(seconds));
    }
    if status.code() == 401 {
        response.headers_mut().insert(http::header::WWW_AUTHENTICATE, HeaderValue::from_static("Bearer"));
    }
    response
}

/// A failure with all that the client was to be warned of: in YAML for who wants that, and in JSON for all others, who read it.
pub(crate) fn refused(call: &Call, status: &Status) -> Response<Body> {
    let mut response = self::status(status);
    if matches!(negotiate::whole(call.headers(), &call.query), Ok(Encoding::Yaml))
        && let Ok(text) = serde_yaml_ng::to_string(status)
    {
        *response.body_mut() = Body::from(text.into_bytes());
        response.headers_mut().insert(CONTENT_TYPE, YAML);
    }
    with_warnings(response, &call.warnings)
}

/// Plain text.
pub(crate) fn text(code: StatusCode, text: impl Into<Bytes>) -> Response<Body> {
    let mut response = Response::new(Body::Full(text.into()));
    *response.status_mut() = code;
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("text/plain; charset=utf-8"));
    response
}

/// A JSON document as it is.
pub(crate) fn json(bytes: impl Into<Bytes>) -> Response<Body> {
    let mut response = Response::new(Body::Full(bytes.into()));
    response.headers_mut().insert(CONTENT_TYPE, JSON);
    response
}

/// Bytes in the wire form that `encoding` names, compressed when that pays.
pub(crate) fn bytes(call: &Call, code: u16, encoding: Encoding, bytes: Bytes) -> Response<Body> {
    let packed = (bytes.len() >= GZIP_FROM && takes_gzip(call)).then(|| Body::gzip(&bytes));
    match packed {
        Some(Ok(packed)) => headed(Body::Full(packed), code, encoding, true),
        _ => headed(Body::Full(bytes), code, encoding, false),
    }
}

/// An answer that is made as the client reads it, when it is a long one; compressed when that pays.
pub(crate) fn chunks(call: &Call, encoding: Encoding, mut chunks: Chunks) -> Result<Response<Body>, Status> {
    let first = chunks.fill(GZIP_FROM)?;
    if chunks.is_done() {
        return Ok(bytes(call, 200, encoding, first));
    }
    let chunks = std::iter::once(Ok(first)).chain(chunks);
    Ok(if takes_gzip(call) {
        headed(Body::stream(stream::iter(Gzipped::new(chunks))), 200, encoding, true)
    } else {
        headed(Body::stream(stream::iter(chunks)), 200, encoding, false)
    })
}

/// A JSON document that is kept compressed: as it is for who takes that, for others unpacked as they read it.
pub(crate) fn packed(call: &Call, packed: Bytes) -> Response<Body> {
    if knows_gzip(call) {
        return headed(Body::Full(packed), 200, Encoding::Json, true);
    }
    headed(Body::stream(stream::iter(unpacked(packed))), 200, Encoding::Json, false)
}

/// Whether a client has the document with this tag already, by one of those that it names.
pub(crate) fn is_known(headers: &HeaderMap, tag: &HeaderValue) -> bool {
    words(headers, IF_NONE_MATCH).any(|known| {
        // A weak tag will do: the same content is asked for, not the same bytes.
        known == "*" || tag == known.strip_prefix("W/").unwrap_or(known)
    })
}

/// Whether compressing pays: for a client on this machine it costs more than it saves.
fn takes_gzip(call: &Call) -> bool {
    !call.local && knows_gzip(call)
}

fn knows_gzip(call: &Call) -> bool {
    accepts_gzip(call.headers())
}

/// Whether gzip is among the encodings that a client takes. With a weight of nothing it says that it does not.
pub fn accepts_gzip(headers: &HeaderMap) -> bool {
    words(headers, ACCEPT_ENCODING).any(|encoding| {
        let mut parts = encoding.split(';').map(str::trim);
        let is_gzip = parts.next().is_some_and(|name| name.eq_ignore_ascii_case("gzip"));
        let weight = parts.find_map(|part| part.strip_prefix("q=")).and_then(|weight| weight.parse::<f32>().ok());
        is_gzip && weight.is_none_or(|weight| weight > 0.0)
    })
}

fn headed(body: Body, code: u16, encoding: Encoding, gzip: bool) -> Response<Body> {
    let mut response = Response::new(body);
    *response.status_mut() = StatusCode::from_u16(code).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
    let content_type = match encoding {
        Encoding::Json | Encoding::PrettyJson => JSON,
        Encoding::Yaml => YAML,
        Encoding::Protobuf => HeaderValue::from_static("application/vnd.kubernetes.protobuf"),
    };
    let headers = response.headers_mut();
    headers.insert(CONTENT_TYPE, content_type);
    headers.insert(CACHE_CONTROL, HeaderValue::from_static("no-cache, private"));
    if gzip {
        headers.insert(CONTENT_ENCODING, HeaderValue::from_static("gzip"));
        headers.insert(VARY, HeaderValue::from_static("Accept-Encoding"));
    }
    response
}

/// A value in the form the client asked for; for objects that are not stored (reviews, Scale, Status).
pub(crate) fn value(call: &Call, code: u16, value: &Value) -> Result<Response<Body>, Status> {
    let form = negotiate::form(call.headers(), &call.query, true)?;
    let encoding = form.encoding;
    Ok(bytes(call, code, encoding, encode(value, encoding)?.into()))
}

/// A stored object in the form the client asked for.
pub(crate) fn stored(
    call: &Call,
    code: u16,
    resource: &Resource,
    stored: &Bytes,
    revision: u64,
) -> Result<Response<Body>, Status> {
    let form = negotiate::form(call.headers(), &call.query, !resource.kind.custom)?;
    let mut out = Vec::with_capacity(stored.len() + 64);
    match (form.encoding, form.view) {
        (Encoding::Json, View::Full) => convert::write(&mut out, resource, stored, revision)?,
        (Encoding::Protobuf, View::Full) => {
            let mut json = Vec::with_capacity(stored.len() + 64);
            convert::write(&mut json, resource, stored, revision)?;
            let written = Transcoder::default().object(&mut out, &resource.api_version, &resource.kind.kind, &json);
            written.map_err(wire::refusal)?;
        }
        _ => {
            let value = convert::from_stored(resource, encoded::decode(stored, revision)?)?;
            return object(call, code, resource, value, form);
        }
    }
    Ok(bytes(call, code, form.encoding, out.into()))
}

/// An object that is at hand as a value, in the form the client asked for.
pub(crate) fn object(
    call: &Call,
    code: u16,
    resource: &Resource,
    value: Value,
    form: Form,
) -> Result<Response<Body>, Status> {
    let mut shown = match form.view {
        View::Full => value,
        View::Table => views::table(resource, std::iter::once(value), views::Include::of(&call.query), None),
        View::PartialMetadata | View::PartialMetadataList => views::partial(&value),
    };
    if form.beta {
        views::into_beta(&mut shown);
    }
    Ok(bytes(call, code, form.encoding, encode(&shown, form.encoding)?.into()))
}

/// Encodes a value.
pub(crate) fn encode(value: &Value, encoding: Encoding) -> Result<Vec<u8>, Status> {
    match encoding {
        Encoding::Json => serde_json::to_vec(value).map_err(Status::internal),
        Encoding::PrettyJson => serde_json::to_vec_pretty(value)
            .map(|mut bytes| {
                bytes.push(b'\n');
                bytes
            })
            .map_err(Status::internal),
        Encoding::Yaml => serde_yaml_ng::to_string(value).map(String::into_bytes).map_err(Status::internal),
        Encoding::Protobuf => wire::to_protobuf(value),
    }
}

/// Adds `Warning` headers, each text once. Where they are too long together each is cut, and the last are left out.
pub(crate) fn with_warnings(mut response: Response<Body>, warnings: &[String]) -> Response<Body> {
    let mut seen = HashSet::new();
    let told: Vec<&String> = warnings.iter().filter(|warning| seen.insert(*warning)).collect();
    let letters: usize = told.iter().map(|warning| warning.chars().count()).sum();
    let most = if letters > MOST_WARNED { MOST_OF_WARNING } else { MOST_WARNED };
    let mut written = 0;
    for warning in told {
        if written >= MOST_WARNED {
            break;
        }
        let warning: String = warning.chars().take(most).collect();
        written += warning.chars().count();
        let quoted = warning.replace('\\', "\\\\").replace('"', "\\\"").replace(['\n', '\r'], " ");
        if let Ok(value) = HeaderValue::from_str(&format!("299 - \"{quoted}\"")) {
            response.headers_mut().append(WARNING, value);
        }
    }
    response
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn warnings_are_told_once_and_leave_the_head_short() {
        let told = |warnings: &[String]| {
            let response = with_warnings(Response::new(Body::Full(Bytes::new())), warnings);
            response.headers().get_all(WARNING).iter().map(HeaderValue::len).collect::<Vec<_>>()
        };
        let frame = "299 - \"\"".len();
        assert_eq!(told(&["a".repeat(300), "a".repeat(300)]), [300 + frame]);
        let many: Vec<String> = (100..200).map(|number| format!("{number}{}", "a".repeat(1000))).collect();
        assert_eq!(told(&many), [256 + frame; 16]);
    }

    #[test]
    fn gzip_goes_to_who_takes_it() {
        for (said, takes) in [
            ("gzip", true),
            ("br, GZIP;q=0.5", true),
            ("gzip;q=0", false),
            ("gzip; q=0.000, identity", false),
            ("x-gzipped", false),
            ("identity", false),
        ] {
            let headers = HeaderMap::from_iter([(ACCEPT_ENCODING, HeaderValue::from_static(said))]);
            assert_eq!(accepts_gzip(&headers), takes, "{said}");
        }
        assert!(!accepts_gzip(&HeaderMap::new()));
    }

    #[test]
    fn a_tag_is_known_among_others_weak_ones_and_in_any_line() {
        let tag = HeaderValue::from_static("\"AB\"");
        for (lines, known) in [
            (&["\"AB\""][..], true),
            (&["\"CD\", W/\"AB\""], true),
            (&["\"CD\"", "\"AB\""], true),
            (&["*"], true),
            (&["AB", "\"ABC\", W/\"CD\""], false),
            (&[], false),
        ] {
            let mut headers = HeaderMap::new();
            for &line in lines {
                headers.append(IF_NONE_MATCH, HeaderValue::from_static(line));
            }
            assert_eq!(is_known(&headers, &tag), known, "{lines:?}");
        }
    }
}
