//! `/static/` of the API's port: the files of `server/static`, for everybody, as on k3s. Charts lie there for HelmCharts on boxes without
//! a repository.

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

/// The folder.
pub(crate) struct StaticFiles(pub(crate) PathBuf);

impl ExtraRoute for StaticFiles {
    fn handle(&self, request: Request<RequestBody>, _: Arc<User>) -> BoxFuture<'static, Response<Body>> {
        let file = place(&self.0, request.uri().path());
        let method = request.method().clone();
        Box::pin(async move {
            match file {
                _ if !matches!(method, Method::GET | Method::HEAD) => refused(StatusCode::METHOD_NOT_ALLOWED),
                Some(file) => {
                    let found = answer(&file, method == Method::HEAD).await;
                    found.unwrap_or_else(|| refused(StatusCode::NOT_FOUND))
                }
                None => refused(StatusCode::NOT_FOUND),
            }
        })
    }
}

/// The name of a file that a path of the API's port has behind `prefix`. Clients write `+`, blanks and other letters as `%2B`.
pub(crate) fn name<'p>(path: &'p str, prefix: &str) -> Option<Cow<'p, [u8]>> {
    path.strip_prefix(prefix).map(|name| percent_decode_str(name).into())
}

/// `None`: it would lead out of the folder.
fn place(folder: &Path, path: &str) -> Option<PathBuf> {
    let name = name(path, PREFIX)?;
    let name = Path::new(OsStr::from_bytes(&name));
    name.components().all(|part| matches!(part, Component::Normal(_))).then(|| folder.join(name))
}

async fn answer(file: &Path, head: bool) -> Option<Response<Body>> {
    // Opening a pipe might never end.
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

fn refused(status: StatusCode) -> Response<Body> {
    let mut response = Response::new(Body::from("there is no such file to be read\n"));
    *response.status_mut() = status;
    response
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn files_of_the_folder_are_there_and_none_beside_it() {
        let folder = std::env::temp_dir().join(format!("rk-static-{}", std::process::id()));
        std::fs::create_dir_all(folder.join("charts")).unwrap();
        std::fs::write(folder.join("charts/a-1.0.0.tgz"), "chart").unwrap();
        let file = place(&folder, "/static/charts/a-1.0.0.tgz").unwrap();
        let response = answer(&file, false).await.unwrap();
        assert_eq!(response.headers()[header::CONTENT_LENGTH], "5");
        let Body::Stream(chunks) = response.into_body() else { panic!("no stream") };
        let content: Vec<_> = chunks.map(Result::unwrap).collect().await;
        assert_eq!(content, ["chart"]);
        assert!(answer(&folder.join("charts"), false).await.is_none(), "a folder is not listed");
        std::fs::remove_dir_all(&folder).unwrap();
        for path in ["/static/../token", "/static//etc/passwd", "/static/charts/../../token", "/static/%2e%2E%2Ftoken"]
        {
            assert_eq!(place(&folder, path), None, "{path}");
        }
    }

    #[test]
    fn names_come_as_clients_write_them() {
        for (path, name) in [("app-1.0.0%2Brk1.tgz", "app-1.0.0+rk1.tgz"), ("a%20b/%C3%BC", "a b/ü"), ("100%", "100%")]
        {
            assert_eq!(place(Path::new("/s"), &format!("{PREFIX}{path}")), Some(Path::new("/s").join(name)), "{path}");
        }
    }
}
