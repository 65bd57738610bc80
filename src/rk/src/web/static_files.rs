//! Serves `server/static` at `/static/` on the API port without authentication, as in k3s. HelmCharts use it for charts
//! in air-gapped clusters.

use apiserver::{Body, BoxError, ExtraRoute, RequestBody, User};
use futures::future::BoxFuture;
use futures::stream::StreamExt;
use http::{HeaderValue, Method, Request, Response, StatusCode, header};
use percent_encoding::percent_decode_str;
use std::borrow::Cow;
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::{Component, Path, PathBuf};
use std::sync::Arc;
use tokio_util::io::ReaderStream;

pub(crate) const PREFIX: &str = "/static/";

/// The directory to serve.
pub(crate) struct StaticFiles(pub(crate) PathBuf);

impl ExtraRoute for StaticFiles {
    fn handle(&self, request: Request<RequestBody>, _: Arc<User>) -> BoxFuture<'static, Response<Body>> {
        let file = file_path(&self.0, request.uri().path());
        let method = request.method().clone();
        Box::pin(async move {
            match file {
                _ if !matches!(method, Method::GET | Method::HEAD) => error_response(StatusCode::METHOD_NOT_ALLOWED),
                Some(file) => {
                    let found = serve_file(&file, method == Method::HEAD).await;
                    found.unwrap_or_else(|| error_response(StatusCode::NOT_FOUND))
                }
                None => error_response(StatusCode::NOT_FOUND),
            }
        })
    }
}

/// The percent-decoded file name after `prefix`.
pub(crate) fn name<'p>(path: &'p str, prefix: &str) -> Option<Cow<'p, [u8]>> {
    path.strip_prefix(prefix).map(|name| percent_decode_str(name).into())
}

/// The file's path, or `None` if it would escape the directory.
fn file_path(directory: &Path, path: &str) -> Option<PathBuf> {
    let name = name(path, PREFIX)?;
    let name = Path::new(OsStr::from_bytes(&name));
    name.components().all(|part| matches!(part, Component::Normal(_))).then(|| directory.join(name))
}

async fn serve_file(file: &Path, head: bool) -> Option<Response<Body>> {
    // Opening a FIFO could block forever.
    let about = tokio::fs::metadata(file).await.ok().filter(std::fs::Metadata::is_file)?;
    let content = tokio::fs::File::open(file).await.ok()?;
    let chunks = ReaderStream::with_capacity(content, 64 << 10).map(|chunk| chunk.map_err(BoxError::from));
    let mut response = Response::new(if head { Body::Empty } else { Body::stream(chunks) });
    let headers = response.headers_mut();
    headers.insert(header::CONTENT_LENGTH, about.len().into());
    headers.insert(header::CONTENT_TYPE, HeaderValue::from_static("application/octet-stream"));
    headers.insert(header::X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    Some(response)
}

fn error_response(status: StatusCode) -> Response<Body> {
    let mut response = Response::new(Body::from("file not found, or method not allowed\n"));
    *response.status_mut() = status;
    response
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn serves_only_files_inside_the_directory() {
        let folder = std::env::temp_dir().join(format!("rk-static-{}", std::process::id()));
        std::fs::create_dir_all(folder.join("charts")).unwrap();
        std::fs::write(folder.join("charts/a-1.0.0.tgz"), "chart").unwrap();
        let file = file_path(&folder, "/static/charts/a-1.0.0.tgz").unwrap();
        let response = serve_file(&file, false).await.unwrap();
        assert_eq!(response.headers()[header::CONTENT_LENGTH], "5");
        let Body::Stream(chunks) = response.into_body() else { panic!("no stream") };
        let content: Vec<_> = chunks.map(Result::unwrap).collect().await;
        assert_eq!(content, ["chart"]);
        assert!(serve_file(&folder.join("charts"), false).await.is_none(), "a folder is not listed");
        std::fs::remove_dir_all(&folder).unwrap();
        for path in ["/static/../token", "/static//etc/passwd", "/static/charts/../../token", "/static/%2e%2E%2Ftoken"]
        {
            assert_eq!(file_path(&folder, path), None, "{path}");
        }
    }

    #[test]
    fn decodes_percent_encoded_names() {
        for (path, name) in [("app-1.0.0%2Brk1.tgz", "app-1.0.0+rk1.tgz"), ("a%20b/%C3%BC", "a b/ü"), ("100%", "100%")]
        {
            assert_eq!(
                file_path(Path::new("/s"), &format!("{PREFIX}{path}")),
                Some(Path::new("/s").join(name)),
                "{path}"
            );
        }
    }
}
