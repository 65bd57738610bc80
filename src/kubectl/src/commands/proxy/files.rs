//! `kubectl proxy --www`: files of a folder beside the API, for pages that ask it. They are read in pieces, as they are sent.

use std::fs::File;
use std::io::{self, Read};
use std::path::{Path, PathBuf};

use bytes::Bytes;
use futures::stream;
use http::{HeaderValue, Method, Response, StatusCode, header};
use http_body_util::{BodyExt, Either, StreamBody};
use hyper::body::Frame;

use super::{Reply, plain};
use crate::cli::flags::Args;
use crate::transport::api::segment;

const PREFIX: &str = "static";
const INDEX: &str = "index.html";
const PIECE: usize = 64 << 10;
/// What browsers do not find out by themselves, or must not.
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

pub(super) struct Files {
    folder: PathBuf,
    /// Begins and ends with a slash.
    prefix: String,
}

impl Files {
    pub(super) fn of(args: &Args) -> Option<Self> {
        let folder = PathBuf::from(args.filled("www")?);
        if !folder.is_dir() {
            eprintln!("warning: static file directory {} is not a directory", folder.display());
        }
        let prefix = args.text("www-prefix").unwrap_or(PREFIX).trim_matches('/');
        Some(Self { folder, prefix: if prefix.is_empty() { "/".to_owned() } else { format!("/{prefix}/") } })
    }

    /// Whether a path is meant for files, and not for the API, whose paths begin with `others`: the longer beginning counts.
    pub(super) fn has(&self, path: &str, others: &str) -> bool {
        path.starts_with(&self.prefix) && (others.len() <= self.prefix.len() || !path.starts_with(others))
    }

    /// `path` has none of the steps that lead out of a folder.
    pub(super) fn answer(&self, method: &Method, path: &str) -> Response<Reply> {
        if ![Method::GET, Method::HEAD].contains(method) {
            return plain(StatusCode::METHOD_NOT_ALLOWED, "405 method not allowed");
        }
        // With a slash before it, it would be a path of the machine's.
        let rest = path.strip_prefix(&self.prefix).unwrap_or_default().trim_start_matches('/');
        self.found(rest).unwrap_or_else(|| plain(StatusCode::NOT_FOUND, "404 page not found"))
    }

    fn found(&self, rest: &str) -> Option<Response<Reply>> {
        let mut file = self.folder.join(rest);
        if std::fs::metadata(&file).ok()?.is_dir() {
            if !rest.is_empty() && !rest.ends_with('/') {
                return moved(rest.rsplit('/').next().unwrap_or_default());
            }
            if !file.join(INDEX).is_file() {
                return listed(&file);
            }
            file.push(INDEX);
        }
        // A pipe would keep the reader waiting.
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
        let mut piece = vec![0; PIECE];
        let length = file.read(&mut piece)?;
        piece.truncate(length);
        Ok::<_, io::Error>((length > 0).then(|| (Frame::data(Bytes::from(piece)), file)))
    });
    Either::Right(StreamBody::new(pieces).boxed_unsync())
}

/// Links on a folder's page are relative to it, so it has a slash at the end.
fn moved(name: &str) -> Option<Response<Reply>> {
    let mut response = plain(StatusCode::MOVED_PERMANENTLY, "301 moved permanently");
    let place = HeaderValue::try_from(format!("./{}/", segment(name))).ok()?;
    response.headers_mut().insert(header::LOCATION, place);
    Some(response)
}

/// What a folder without a page of its own has.
fn listed(folder: &Path) -> Option<Response<Reply>> {
    let mut names: Vec<(String, bool)> = std::fs::read_dir(folder)
        .ok()?
        .flatten()
        .map(|entry| (entry.file_name().to_string_lossy().into_owned(), entry.path().is_dir()))
        .collect();
    names.sort();
    let line = |(name, is_folder): &(String, bool)| {
        let slash = if *is_folder { "/" } else { "" };
        format!("<a href=\"./{}{slash}\">{}{slash}</a>\n", segment(name), escaped(name))
    };
    let lines: String = names.iter().map(line).collect();
    let mut response = plain(StatusCode::OK, &format!("<!doctype html>\n<pre>\n{lines}</pre>"));
    response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static("text/html; charset=utf-8"));
    Some(response)
}

fn escaped(text: &str) -> String {
    text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;")
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn asked(files: &Files, path: &str) -> (u16, String, String) {
        let response = files.answer(&Method::GET, path);
        let text = |name: header::HeaderName| {
            response.headers().get(name).and_then(|value| value.to_str().ok()).unwrap_or_default()
        };
        let head = format!("{}{}", text(header::CONTENT_TYPE), text(header::LOCATION));
        let code = response.status().as_u16();
        let Either::Right(body) = response.into_body() else { panic!("nobody else was asked") };
        (code, head, String::from_utf8(body.collect().await.unwrap().to_bytes().to_vec()).unwrap())
    }

    #[tokio::test]
    async fn a_folder_shows_its_files_and_nothing_beside_them() {
        let home = tempfile::tempdir().unwrap();
        let folder = home.path().join("www");
        std::fs::create_dir_all(folder.join("a b")).unwrap();
        std::fs::write(home.path().join("secret"), "secret").unwrap();
        std::fs::write(folder.join("big.JS"), "x".repeat(PIECE + 1)).unwrap();
        std::fs::write(folder.join("a b/<i>"), "plain").unwrap();
        let words = [format!("--www={}", folder.display()), "--www-prefix=/w".to_owned()];
        let args = crate::cli::flags::parse(&crate::cli::verbs::flags_of("proxy"), &words).unwrap();
        let files = Files::of(&args).unwrap();
        assert!(files.has("/w/x", "/") && !files.has("/api", "/") && !files.has("/w/api/v1", "/w/api/"));
        let (code, kind, text) = asked(&files, "/w/big.JS").await;
        assert_eq!((code, kind.as_str(), text.len()), (200, "text/javascript; charset=utf-8", PIECE + 1));
        assert_eq!(asked(&files, "/w/a b").await.1, "text/plain; charset=utf-8./a%20b/");
        let (_, _, page) = asked(&files, "/w/a b/").await;
        assert!(page.contains("<a href=\"./%3Ci%3E\">&lt;i&gt;</a>"), "{page}");
        assert_eq!(asked(&files, "/w/a b/<i>").await.2, "plain");
        let outside = format!("/w/{}", home.path().join("secret").display());
        assert_eq!(asked(&files, &outside).await.0, 404, "a path of the machine's");
        std::fs::write(folder.join(INDEX), "home").unwrap();
        assert_eq!(asked(&files, "/w/").await.2, "home");
        assert_eq!(files.answer(&Method::POST, "/w/").status(), StatusCode::METHOD_NOT_ALLOWED);
    }
}
