//! `/logs/`: serves the files in the host's log directory, for `kubectl get --raw /api/v1/nodes/NAME/proxy/logs/`.
//! Symbolic links are followed only within that directory.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use futures::Stream;
use http::{Response, StatusCode};
use tokio_util::io::ReaderStream;

use super::responses::{self, Body};
use crate::volumes::subpath;

enum LogTarget {
    File(File, u64),
    /// The entry names. Directories end with a slash.
    Directory(Vec<String>),
}

/// Responds with a file or a directory listing.
pub(super) async fn serve(root: PathBuf, path: String) -> Response<Body> {
    let found = tokio::task::spawn_blocking(move || find(&root, &path)).await;
    match found.unwrap_or_else(|error| Err(io::Error::other(error))) {
        Ok(LogTarget::Directory(names)) => {
            responses::with_content_type(StatusCode::OK, "text/html; charset=utf-8", page(&names))
        }
        Ok(LogTarget::File(file, size)) => responses::stream(contents(file, size)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            responses::text(StatusCode::NOT_FOUND, "404 page not found")
        }
        Err(error) => responses::text(StatusCode::FORBIDDEN, error),
    }
}

/// The contents of the first of `paths` that is a file.
pub(super) async fn first_file(root: PathBuf, paths: Vec<String>) -> Option<impl Stream<Item = io::Result<Bytes>>> {
    let find_file = move |path: &String| match find(&root, path) {
        Ok(LogTarget::File(file, size)) => Some((file, size)),
        _ => None,
    };
    let (file, size) = tokio::task::spawn_blocking(move || paths.iter().find_map(find_file)).await.ok()??;
    Some(contents(file, size))
}

/// Data that is appended from now on is not included.
fn contents(file: File, size: u64) -> impl Stream<Item = io::Result<Bytes>> {
    ReaderStream::new(tokio::io::AsyncReadExt::take(tokio::fs::File::from_std(file), size))
}

fn find(root: &Path, path: &str) -> io::Result<LogTarget> {
    let root = root.canonicalize()?;
    let resolved = root.join(path.trim_matches('/')).canonicalize()?;
    let within = resolved.strip_prefix(&root).map_err(|_| io::Error::from(io::ErrorKind::NotFound))?;
    let file = subpath::open(&root, within)?;
    let found = file.metadata()?;
    if !found.is_dir() {
        return Ok(LogTarget::File(file, found.len()));
    }
    let mut names = Vec::new();
    for entry in fs::read_dir(&resolved)? {
        let entry = entry?;
        let slash = if entry.path().is_dir() { "/" } else { "" };
        names.push(format!("{}{slash}", entry.file_name().to_string_lossy()));
    }
    names.sort_unstable();
    Ok(LogTarget::Directory(names))
}

fn page(names: &[String]) -> String {
    let escaped =
        |name: &str| name.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;").replace('"', "&#34;");
    let links = names.iter().map(|name| {
        let address =
            percent_encoding::utf8_percent_encode(name.trim_end_matches('/'), percent_encoding::NON_ALPHANUMERIC);
        let slash = if name.ends_with('/') { "/" } else { "" };
        format!("<a href=\"{address}{slash}\">{}</a>\n", escaped(name))
    });
    format!("<!doctype html>\n<pre>\n{}</pre>\n", links.collect::<String>())
}

#[cfg(test)]
mod tests {
    use super::*;
    use http_body_util::BodyExt;
    use std::os::unix::fs::symlink;

    #[tokio::test]
    async fn serves_only_files_inside_the_log_directory() {
        let machine = tempfile::tempdir().unwrap();
        let logs = machine.path().join("log");
        fs::create_dir_all(logs.join("pods")).unwrap();
        fs::write(logs.join("a<b.log"), "one\n").unwrap();
        fs::write(machine.path().join("secret"), "x").unwrap();
        symlink(machine.path().join("secret"), logs.join("out")).unwrap();
        let get = async |path: &str| {
            let response = serve(logs.clone(), path.to_owned()).await;
            let status = response.status().as_u16();
            let body = response.into_body().collect().await.unwrap().to_bytes();
            (status, String::from_utf8(body.to_vec()).unwrap())
        };
        assert_eq!(get("a<b.log").await, (200, "one\n".to_owned()));
        let (status, page) = get("").await;
        assert!(
            status == 200 && page.contains("<a href=\"pods/\">pods/</a>") && page.contains(">a&lt;b.log</a>"),
            "{page}"
        );
        for path in ["out", "../secret", "none"] {
            assert_eq!(get(path).await.0, 404, "{path}");
        }
    }
}
