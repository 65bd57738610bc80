//! Watches: of a list, event by event, and of one object until it meets a condition. Nothing is polled.

use std::time::Duration;

use serde_json::Value;

use crate::error::{Error, Result};
use crate::resource::session::Target;
use crate::transport::api::{ApiClient, ApiRequest, Lines, with_query};

/// An open watch.
pub(crate) struct Watch(Lines);

/// `ADDED`, `MODIFIED`, `DELETED`, and the object.
pub(crate) struct Event {
    pub(crate) kind: String,
    pub(crate) object: Value,
}

impl Watch {
    /// Starts after resourceVersion `version`. If it is empty, the watch starts with the existing objects.
    pub(crate) async fn open(api: &ApiClient, path: &str, version: &str, accept: &'static str) -> Result<Self> {
        let path = with_query(path, &[("watch", "true"), ("resourceVersion", version)]);
        Ok(Self(api.stream(ApiRequest::get(path).accept(accept)).await?.lines()))
    }

    /// Returns `None` when the server closes the watch, which it does periodically.
    pub(crate) async fn next(&mut self) -> Result<Option<Event>> {
        while let Some(line) = self.0.next().await? {
            let mut event: Value = serde_json::from_slice(&line)?;
            let object = event["object"].take();
            match event["type"].as_str().unwrap_or_default() {
                "BOOKMARK" => {}
                "ERROR" => {
                    let code = object["code"].as_u64().and_then(|code| u16::try_from(code).ok()).unwrap_or(500);
                    return Err(Error::from_response(code, object.to_string().as_bytes()));
                }
                kind => return Ok(Some(Event { kind: kind.to_owned(), object })),
            }
        }
        Ok(None)
    }
}

/// The collection path with a field selector for one object.
pub(crate) fn path_of_one(target: &Target) -> String {
    let selector = format!("metadata.name={}", target.name);
    with_query(&target.resource.path(Some(&target.namespace)), &[("fieldSelector", &selector)])
}

/// Calls `condition` with each state of an object, or `None` if it does not exist, until it returns a value.
pub(crate) async fn follow<T>(
    api: &ApiClient,
    target: &Target,
    mut condition: impl FnMut(Option<&Value>) -> Result<Option<T>>,
) -> Result<T> {
    loop {
        let object = api.optional(&target.path()).await?;
        if let Some(end) = condition(object.as_ref())? {
            return Ok(end);
        }
        let version =
            object.as_ref().and_then(|object| object["metadata"]["resourceVersion"].as_str()).unwrap_or_default();
        let mut watch = match Watch::open(api, &path_of_one(target), version, crate::transport::api::JSON).await {
            // The resourceVersion has expired, so fetch the object again.
            Err(error) if error.has_code(410) => continue,
            watch => watch?,
        };
        if let Some(end) = until(&mut watch, &mut condition).await? {
            return Ok(end);
        }
    }
}

async fn until<T>(
    watch: &mut Watch,
    condition: &mut impl FnMut(Option<&Value>) -> Result<Option<T>>,
) -> Result<Option<T>> {
    loop {
        let event = match watch.next().await {
            Err(error) if error.has_code(410) => return Ok(None),
            event => event?,
        };
        let Some(Event { kind, object }) = event else { return Ok(None) };
        if let Some(end) = condition((kind != "DELETED").then_some(&object))? {
            return Ok(Some(end));
        }
    }
}

/// Runs `work` with an optional timeout. Returns `None` if it times out.
pub(crate) async fn with_timeout<T>(
    limit: Option<Duration>,
    work: impl Future<Output = Result<T>>,
) -> Result<Option<T>> {
    match limit {
        None => work.await.map(Some),
        Some(limit) => tokio::time::timeout(limit, work).await.ok().transpose(),
    }
}
