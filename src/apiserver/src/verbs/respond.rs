//! Builds responses from stored bytes or JSON values, in the requested format.

use std::{collections::HashSet, io::Write as _};

use bytes::{BufMut as _, Bytes};
use futures::stream;
use http::{
    HeaderMap, HeaderValue, Response, StatusCode,
    header::{
        ACCEPT_ENCODING, CACHE_CONTROL, CONTENT_ENCODING, CONTENT_TYPE, IF_NONE_MATCH, RETRY_AFTER, VARY, WARNING,
    },
};
use objects::yaml;
use objects::{
    protobuf::{JsonShape, Transcoder},
    status::Status,
};
use serde_json::Value;

use crate::{
    persistence::{convert, registry::Resource, table_and_metadata},
    support::{
        body::Body,
        chunks::{Chunks, Gzipped, unpacked},
        encoded, long_errors,
        memory_budget::MAX_REQUEST_BYTES,
        negotiate::{self, Encoding, ResponseFormat, View, words},
        protobuf_envelope,
    },
    verbs::request_context::RequestContext,
};

/// Larger responses are compressed for remote clients that accept gzip.
const MIN_GZIP_BYTES: usize = 128 * 1024;

/// The limit for all warnings of a response, as upstream. Clients reject overly long headers.
const MAX_TOTAL_WARNING_CHARS: usize = 4096;
/// The limit per warning when the total is exceeded.
const MAX_WARNING_CHARS: usize = 256;

const JSON: HeaderValue = HeaderValue::from_static("application/json");
const YAML: HeaderValue = HeaderValue::from_static("application/yaml");

/// A Status, failure or success, as a response.
pub(crate) fn status(status: &Status) -> Response<Body> {
    let json = long_errors::shortened(status).map_or_else(|| status.to_json(), |error| error.to_string().into_bytes());
    let mut response = Response::new(Body::from(json));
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

/// An error response with the request's warnings: YAML if requested, otherwise JSON, which all clients can read.
pub(crate) fn error_response(call: &RequestContext, status: &Status) -> Response<Body> {
    let mut response = self::status(status);
    if matches!(negotiate::whole(call.headers(), &call.query), Ok(Encoding::Yaml))
        && let Some(value) = long_errors::shortened(status).or_else(|| serde_json::to_value(status).ok())
    {
        *response.body_mut() = Body::from(yaml::emit::write(&value).into_bytes());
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

/// An encoded JSON document.
pub(crate) fn json(bytes: impl Into<Bytes>) -> Response<Body> {
    let mut response = Response::new(Body::Full(bytes.into()));
    response.headers_mut().insert(CONTENT_TYPE, JSON);
    response
}

/// Encoded bytes, compressed if that is worthwhile.
pub(crate) fn bytes(call: &RequestContext, code: u16, encoding: Encoding, bytes: Bytes) -> Response<Body> {
    let gzipped = (bytes.len() >= MIN_GZIP_BYTES && should_compress(call)).then(|| Body::gzip(&bytes));
    match gzipped {
        Some(Ok(gzipped)) => with_headers(Body::Full(gzipped), code, encoding, true),
        _ => with_headers(Body::Full(bytes), code, encoding, false),
    }
}

/// A response that is streamed if it is long, and compressed if that is worthwhile.
pub(crate) fn chunks(call: &RequestContext, encoding: Encoding, mut chunks: Chunks) -> Result<Response<Body>, Status> {
    let first = chunks.fill(MIN_GZIP_BYTES)?;
    if chunks.is_done() {
        return Ok(bytes(call, 200, encoding, first));
    }
    let chunks = std::iter::once(Ok(first)).chain(chunks);
    Ok(if should_compress(call) {
        with_headers(Body::stream(stream::iter(Gzipped::new(chunks))), 200, encoding, true)
    } else {
        with_headers(Body::stream(stream::iter(chunks)), 200, encoding, false)
    })
}

/// A gzip-compressed JSON document. It is sent as is if the client accepts gzip, and decompressed on the fly otherwise.
pub(crate) fn precompressed(call: &RequestContext, gzipped: Bytes) -> Response<Body> {
    if client_accepts_gzip(call) {
        return with_headers(Body::Full(gzipped), 200, Encoding::Json, true);
    }
    with_headers(Body::stream(stream::iter(unpacked(gzipped))), 200, Encoding::Json, false)
}

/// Whether If-None-Match lists this ETag.
pub(crate) fn etag_matches(headers: &HeaderMap, tag: &HeaderValue) -> bool {
    words(headers, IF_NONE_MATCH).any(|known| {
        // A weak ETag is enough, because only the content must match.
        known == "*" || tag == known.strip_prefix("W/").unwrap_or(known)
    })
}

/// Whether to compress. For a client on this host it costs more than it saves.
fn should_compress(call: &RequestContext) -> bool {
    !call.local && client_accepts_gzip(call)
}

fn client_accepts_gzip(call: &RequestContext) -> bool {
    accepts_gzip(call.headers())
}

/// Whether Accept-Encoding allows gzip. A weight of zero means that it does not.
pub fn accepts_gzip(headers: &HeaderMap) -> bool {
    words(headers, ACCEPT_ENCODING).any(|encoding| {
        let mut parts = encoding.split(';').map(str::trim);
        let is_gzip = parts.next().is_some_and(|name| name.eq_ignore_ascii_case("gzip"));
        let weight = parts.find_map(|part| part.strip_prefix("q=")).and_then(|weight| weight.parse::<f32>().ok());
        is_gzip && weight.is_none_or(|weight| weight > 0.0)
    })
}

fn with_headers(body: Body, code: u16, encoding: Encoding, gzip: bool) -> Response<Body> {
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

/// A value that is not a stored object (a review, Scale or Status), in the requested format.
pub(crate) fn value(call: &RequestContext, code: u16, value: Value) -> Result<Response<Body>, Status> {
    let form = negotiate::response_format(call.headers(), &call.query, true)?;
    Ok(bytes(call, code, form.encoding, encode_for(call, value, form.encoding)?.into()))
}

/// A stored object in the requested format.
pub(crate) fn stored(
    call: &RequestContext,
    code: u16,
    resource: &Resource,
    stored: &Bytes,
    revision: u64,
) -> Result<Response<Body>, Status> {
    let form = negotiate::response_format(call.headers(), &call.query, !resource.kind.custom)?;
    let mut out = Vec::with_capacity(stored.len() + 64);
    match (form.encoding, form.view) {
        (Encoding::Json, View::Full) => match call.json_shape(resource) {
            Some(shape) => {
                let mut json = Vec::with_capacity(stored.len() + 64);
                convert::write(&mut json, resource, stored, revision)?;
                shape.write(&mut out, &json).map_err(Status::internal)?;
            }
            None => convert::write(&mut out, resource, stored, revision)?,
        },
        (Encoding::Protobuf, View::Full) => {
            let mut json = Vec::with_capacity(stored.len() + 64);
            convert::write(&mut json, resource, stored, revision)?;
            let written = Transcoder::default().object(&mut out, &resource.api_version, &resource.kind.kind, &json);
            written.map_err(protobuf_envelope::encode_error)?;
        }
        _ => {
            let value = convert::from_stored(resource, encoded::decode(stored, revision)?)?;
            return object(call, code, resource, value, form);
        }
    }
    Ok(bytes(call, code, form.encoding, out.into()))
}

/// A parsed object in the requested format.
pub(crate) fn object(
    call: &RequestContext,
    code: u16,
    resource: &Resource,
    value: Value,
    form: ResponseFormat,
) -> Result<Response<Body>, Status> {
    let mut shown = match form.view {
        View::Full => value,
        View::Table => table_and_metadata::table(
            resource,
            std::iter::once(value),
            table_and_metadata::IncludeObject::from_query(&call.query),
            None,
        ),
        View::PartialMetadata | View::PartialMetadataList => table_and_metadata::partial(&value),
    };
    if form.beta {
        table_and_metadata::into_beta(&mut shown);
    }
    Ok(bytes(call, code, form.encoding, encode_for(call, shown, form.encoding)?.into()))
}

/// Encodes an object or a list in the JSON shape that the client reads.
pub(crate) fn encode_for(call: &RequestContext, mut value: Value, encoding: Encoding) -> Result<Vec<u8>, Status> {
    if encoding != Encoding::Protobuf
        && !call.is_component()
        && let Some(shape) = JsonShape::of_object(&value)
    {
        // One item at a time, so that a long list is never held twice.
        let items = value.get_mut("items").and_then(Value::as_array_mut).map(std::mem::take);
        shape.apply(&mut value);
        if let Some(mut items) = items {
            let item_shape = items.first().and_then(JsonShape::of_object);
            for item in &mut items {
                item_shape.into_iter().for_each(|shape| shape.apply(item));
                if let Some(members) = item.as_object_mut().filter(|_| !call.needs_item_types()) {
                    members.remove("apiVersion");
                    members.remove("kind");
                }
            }
            value["items"] = Value::Array(items);
        }
    }
    encode(&value, encoding)
}

/// Encodes a value.
pub(crate) fn encode(value: &Value, encoding: Encoding) -> Result<Vec<u8>, Status> {
    match encoding {
        Encoding::Json => serde_json::to_vec(value).map_err(Status::internal),
        Encoding::PrettyJson | Encoding::Yaml => indented(value, encoding, MAX_REQUEST_BYTES).ok_or_else(|| {
            Status::too_large(&format!(
                "the response is larger than the limit per request of {} MiB: request less data at once, or \
                 compact JSON",
                MAX_REQUEST_BYTES >> 20
            ))
        }),
        Encoding::Protobuf => protobuf_envelope::to_protobuf(value),
    }
}

/// Stops at `limit` bytes, because the memory estimate does not include the indentation.
fn indented(value: &Value, encoding: Encoding, limit: usize) -> Option<Vec<u8>> {
    if encoding == Encoding::Yaml {
        return yaml::emit::write_at_most(value, limit).map(String::into_bytes);
    }
    let mut writer = Vec::new().limit(limit).writer();
    serde_json::to_writer_pretty(&mut writer, value).ok()?;
    writer.write_all(b"\n").ok()?;
    Some(writer.into_inner().into_inner())
}

/// Adds one `Warning` header per distinct message. If they are too long in total, each is truncated and the last are
/// dropped.
pub(crate) fn with_warnings(mut response: Response<Body>, warnings: &[String]) -> Response<Body> {
    let mut seen = HashSet::new();
    let distinct: Vec<&String> = warnings.iter().filter(|warning| seen.insert(*warning)).collect();
    let total_chars: usize = distinct.iter().map(|warning| warning.chars().count()).sum();
    let limit = if total_chars > MAX_TOTAL_WARNING_CHARS { MAX_WARNING_CHARS } else { MAX_TOTAL_WARNING_CHARS };
    let mut written = 0;
    for warning in distinct {
        if written >= MAX_TOTAL_WARNING_CHARS {
            break;
        }
        let warning: String = warning.chars().take(limit).collect();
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
    fn deduplicates_and_truncates_warnings() {
        let distinct = |warnings: &[String]| {
            let response = with_warnings(Response::new(Body::Full(Bytes::new())), warnings);
            response.headers().get_all(WARNING).iter().map(HeaderValue::len).collect::<Vec<_>>()
        };
        let frame = "299 - \"\"".len();
        assert_eq!(distinct(&["a".repeat(300), "a".repeat(300)]), [300 + frame]);
        let many: Vec<String> = (100..200).map(|number| format!("{number}{}", "a".repeat(1000))).collect();
        assert_eq!(distinct(&many), [256 + frame; 16]);
    }

    #[test]
    fn indented_output_stops_at_the_limit() {
        let value = (0..50).fold(serde_json::json!([1, "a b c", "d\ne"]), |inner, _| serde_json::json!({"a": inner}));
        for encoding in [Encoding::Yaml, Encoding::PrettyJson] {
            let whole = encode(&value, encoding).unwrap();
            assert_eq!(indented(&value, encoding, whole.len()).as_ref(), Some(&whole));
            assert_eq!(indented(&value, encoding, whole.len() - 1), None);
            assert_eq!(indented(&value, encoding, whole.len() / 2), None);
        }
    }

    #[test]
    fn parses_accept_encoding_for_gzip() {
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
    fn matches_etag_in_lists_weak_tags_and_repeated_headers() {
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
            assert_eq!(etag_matches(&headers, &tag), known, "{lines:?}");
        }
    }
}
