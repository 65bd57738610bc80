//! `/image-store`: lists and imports this node's images, for `rk images --all-nodes`.
//!
//! An import is a POST, so it needs the permission to create `nodes/proxy`. That already allows running a command in any of
//! the node's containers.

use std::io::{self, Read};

use futures::TryStreamExt as _;
use http::{Request, Response, StatusCode};
use http_body_util::BodyDataStream;
use hyper::body::Incoming;
use runtime::{ImageError, ImageRecord, Images};
use serde::{Deserialize, Serialize};
use tokio_util::io::{StreamReader, SyncIoBridge};

use super::backend::Host;
use super::responses::{self, Body};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Operation {
    List,
    /// Takes an archive without layers, and returns the paths of those that an import needs.
    MissingLayers,
    Import,
}

/// An image without its grants, which are derived from the credentials of tenants.
#[derive(Debug, Serialize, Deserialize)]
pub struct ImageSummary {
    pub id: String,
    pub names: Vec<String>,
    pub size: u64,
}

fn summaries(records: Vec<ImageRecord>) -> Vec<ImageSummary> {
    records.into_iter().map(|record| ImageSummary { id: record.id, names: record.names, size: record.size }).collect()
}

pub(super) async fn serve(host: &dyn Host, operation: Operation, request: Request<Incoming>) -> Response<Body> {
    let Some(images) = host.image_store() else {
        return responses::text(StatusCode::NOT_FOUND, "this node has no image store");
    };

    let body = request.into_body();
    let result = match operation {
        Operation::List => Ok(responses::json(&summaries(images.list_without_config()))),
        Operation::MissingLayers => {
            read_body(body, move |archive| images.missing_layers(archive)).await.map(|paths| responses::json(&paths))
        }
        Operation::Import => import(images, body).await.map(|records| responses::json(&summaries(records))),
    };

    result.unwrap_or_else(|error| responses::text(StatusCode::UNPROCESSABLE_ENTITY, error))
}

/// Imports the archive in a request's body.
pub async fn import(images: Images, body: Incoming) -> io::Result<Vec<ImageRecord>> {
    read_body(body, move |archive| images.import(archive)).await
}

async fn read_body<T: Send + 'static>(
    body: Incoming,
    read: impl FnOnce(&mut dyn Read) -> Result<T, ImageError> + Send + 'static,
) -> io::Result<T> {
    let mut archive = SyncIoBridge::new(StreamReader::new(BodyDataStream::new(body).map_err(io::Error::other)));
    let task = tokio::task::spawn_blocking(move || {
        let result = read(&mut archive);
        // Drain the body even after an error, because the client reads the response only after sending everything.
        if let Err(error) = io::copy(&mut archive, &mut io::sink()) {
            tracing::debug!(%error, "cannot read the rest of the image archive");
        }
        result
    });

    task.await?.map_err(io::Error::other)
}
