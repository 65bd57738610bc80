//! `kubectl proxy --www`: serves static files next to the API, for web pages that use it. Files are streamed in chunks.

use std::fs::File;
use std::io::{self, Read};
use std::path::{Path, PathBuf};

use bytes::Bytes;
use futures::stream;
use http::{HeaderValue, Method, Response, StatusCode, header};
use http_body_util::{BodyExt, Either, StreamBody};
use hyper::body::Frame;

use super::{Reply, text_response};
use crate::cli::flags::Args;
use crate::transport::api::segment;

const PREFIX: &str = "static";
const INDEX: &str = "index.html";
const CHUNK_BYTES: usize = 64 << 10;
/// Content types that browsers cannot, or must not, sniff.
const TYPES: [(&str, &str); 9] = [
    ("css", "text/css; charset=utf-8"),
    ("htm", "text/html; charset=utf-8"),
    ("html", "text/html; charset=utf-8"),
    ("js", "text/javascript; charset=utf-8"),
    ("json", "application/json"),
    ("mjs", "text/javascript; charset=utf-8"),
    ("svg", "image/svg+xml"),
    ("txt", "text/plain; charset=utf-8"),
    ("wasm", "application/wasm"),
];

pub(super) struct StaticFiles {
    dir: PathBuf,
    /// Begins and ends with a slash.
    prefix: String,
}

impl StaticFiles {
    pub(super) fn from_args(args: &Args) -> Option<Self> {
        let dir = PathBuf::from(args.non_empty("www")?);
        if !dir.is_dir() {
            eprintln!("warning: static file directory {} is not a directory", dir.display());
        }
        let prefix = args.text("www-prefix").unwrap_or(PREFIX).trim_matches('/');
        Some(Self { dir, prefix: if prefix.is_empty() { "/".to_owned() } else { format!("/{prefix}/") } })
    }

    /// Whether the path belongs to the files and not to the API prefix `others`. The longer prefix wins.
    pub(super) fn handles(&self, path: &str, others: &str) -> bool {
        path.starts_with(&self.prefix) && (others.len() <= self.prefix.len() || !path.starts_with(others))
    }

    /// `path` must not contain dot segments.
    pub(super) fn respond(&self, method: &Method, path: &str) -> Response<Reply> {
        if ![Method::GET, Method::HEAD].contains(method) {
            return text_response(StatusCode::METHOD_NOT_ALLOWED, "405 method not allowed");
        }
        // A leading slash would make it an absolute path on the host.
        let rest = path.strip_prefix(&self.prefix).unwrap_or_default().trim_start_matches('/');
        self.found(rest).unwrap_or_else(|| text_response(StatusCode::NOT_FOUND, "404 page not found"))
    }

    fn found(&self, rest: &str) -> Option<Response<Reply>> {
        let mut file = self.dir.join(rest);
        if std::fs::metadata(&file).ok()?.is_dir() {
            if !rest.is_empty() && !rest.ends_with('/') {
                return redirect_to_dir(rest.rsplit('/').next().unwrap_or_default());
            }
            if !file.join(INDEX).is_file() {
                return dir_listing(&file);
            }
            file.push(INDEX);
        }
        // Opening a FIFO would block.
        if !file.is_file() {
            return None;
        }
        let mut response = Response::new(content(File::open(&file).ok()?));
        let ending = file.extension().unwrap_or_default().to_string_lossy().to_lowercase();
        if let Some((_, kind)) = TYPES.iter().find(|(known, _)| *known == ending) {
            response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static(kind));
        }
        Some(response)
    }
}

fn content(file: File) -> Reply {
    let pieces = stream::try_unfold(file, |mut file| async move {
        let mut piece = vec![0; CHUNK_BYTES];
        let length = file.read(&mut piece)?;
        piece.truncate(length);
        Ok::<_, io::Error>((length > 0).then(|| (Frame::data(Bytes::from(piece)), file)))
    });
    Either::Right(StreamBody::new(pieces).boxed_unsync())
}

/// Redirects to the directory with a trailing slash, which relative links need.
fn redirect_to_dir(name: &str) -> Option<Response<Reply>> {
    let mut response = text_response(StatusCode::MOVED_PERMANENTLY, "301 moved permanently");
    let place = HeaderValue::try_from(format!("./{}/", segment(name))).ok()?;
    response.headers_mut().insert(header::LOCATION, place);
    Some(response)
}

/// Lists a directory that has no index page.
fn dir_listing(dir: &Path) -> Option<Response<Reply>> {
    let mut names: Vec<(String, bool)> = std::fs::read_dir(dir)
        .ok()?
        .flatten()
        .map(|entry| (entry.file_name().to_string_lossy().into_owned(), entry.path().is_dir()))
        .collect();
    names.sort();
    let line = |(name, is_directory): &(String, bool)| {
        let slash = if *is_directory { "/" } else { "" };
        format!("<a href=\"./{}{slash}\">{}{slash}</a>\n", segment(name), escaped(name))
    };
    let lines: String = names.iter().map(line).collect();
    let mut response = text_response(StatusCode::OK, &format!("<!doctype html>\n<pre>\n{lines}</pre>"));
    response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static("text/html; charset=utf-8"));
    Some(response)
}

fn escaped(text: &str) -> String {
    text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;")
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn asked(files: &StaticFiles, path: &str) -> (u16, String, String) {
        let response = files.respond(&Method::GET, path);
        let text = |name: header::HeaderName| {
            response.headers().get(name).and_then(|value| value.to_str().ok()).unwrap_or_default()
        };
        let head = format!("{}{}", text(header::CONTENT_TYPE), text(header::LOCATION));
        let code = response.status().as_u16();
        let Either::Right(body) = response.into_body() else { panic!("nobody else was asked") };
        (code, head, String::from_utf8(body.collect().await.unwrap().to_bytes().to_vec()).unwrap())
    }

    #[tokio::test]
    async fn serves_only_files_inside_the_directory() {
        let home = tempfile::tempdir().unwrap();
        let dir = home.path().join("www");
        std::fs::create_dir_all(dir.join("a b")).unwrap();
        std::fs::write(home.path().join("secret"), "secret").unwrap();
        std::fs::write(dir.join("big.JS"), "x".repeat(CHUNK_BYTES + 1)).unwrap();
        std::fs::write(dir.join("a b/<i>"), "plain").unwrap();
        let words = [format!("--www={}", dir.display()), "--www-prefix=/w".to_owned()];
        let args = crate::cli::flags::parse(&crate::cli::verbs::flags_of("proxy"), &words).unwrap();
        let files = StaticFiles::from_args(&args).unwrap();
        assert!(files.handles("/w/x", "/") && !files.handles("/api", "/") && !files.handles("/w/api/v1", "/w/api/"));
        let (code, kind, text) = asked(&files, "/w/big.JS").await;
        assert_eq!((code, kind.as_str(), text.len()), (200, "text/javascript; charset=utf-8", CHUNK_BYTES + 1));
        assert_eq!(asked(&files, "/w/a b").await.1, "text/plain; charset=utf-8./a%20b/");
        let (_, _, page) = asked(&files, "/w/a b/").await;
        assert!(page.contains("<a href=\"./%3Ci%3E\">&lt;i&gt;</a>"), "{page}");
        assert_eq!(asked(&files, "/w/a b/<i>").await.2, "plain");
        let outside = format!("/w/{}", home.path().join("secret").display());
        assert_eq!(asked(&files, &outside).await.0, 404, "a path of the machine's");
        std::fs::write(dir.join(INDEX), "home").unwrap();
        assert_eq!(asked(&files, "/w/").await.2, "home");
        assert_eq!(files.respond(&Method::POST, "/w/").status(), StatusCode::METHOD_NOT_ALLOWED);
    }
}
