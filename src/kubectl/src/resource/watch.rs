//! Changes as they happen: of a list, line by line, and of one object until it is as somebody wants it. Nothing is polled.

use std::time::Duration;

use serde_json::Value;

use crate::error::{Error, Result};
use crate::resource::session::Target;
use crate::transport::api::{Api, Call, Lines, with_query};

/// A watch under way.
pub(crate) struct Watch(Lines);

/// `ADDED`, `MODIFIED`, `DELETED`, and the object.
pub(crate) struct Event {
    pub(crate) kind: String,
    pub(crate) object: Value,
}

impl Watch {
    /// `version`: what is known already; without one it begins with what there is.
    pub(crate) async fn open(api: &Api, path: &str, version: &str, accept: &'static str) -> Result<Self> {
        let path = with_query(path, &[("watch", "true"), ("resourceVersion", version)]);
        Ok(Self(api.stream(Call::get(path).accept(accept)).await?.lines()))
    }

    /// `None` when the server has ended it, as it does now and then.
    pub(crate) async fn next(&mut self) -> Result<Option<Event>> {
        while let Some(line) = self.0.next().await? {
            let mut event: Value = serde_json::from_slice(&line)?;
            let object = event["object"].take();
            match event["type"].as_str().unwrap_or_default() {
                "BOOKMARK" => {}
                "ERROR" => {
                    let code = object["code"].as_u64().and_then(|code| u16::try_from(code).ok()).unwrap_or(500);
                    return Err(Error::of(code, object.to_string().as_bytes()));
                }
                kind => return Ok(Some(Event { kind: kind.to_owned(), object })),
            }
        }
        Ok(None)
    }
}

/// The object alone, in its collection.
pub(crate) fn path_of_one(target: &Target) -> String {
    let selector = format!("metadata.name={}", target.name);
    with_query(&target.resource.path(Some(&target.namespace)), &[("fieldSelector", &selector)])
}

/// Shows each state of an object to `judge`, `None` where it isn't there, until that says something.
pub(crate) async fn follow<T>(
    api: &Api,
    target: &Target,
    mut judge: impl FnMut(Option<&Value>) -> Result<Option<T>>,
) -> Result<T> {
    loop {
        let object = api.optional(&target.path()).await?;
        if let Some(end) = judge(object.as_ref())? {
            return Ok(end);
        }
        let version =
            object.as_ref().and_then(|object| object["metadata"]["resourceVersion"].as_str()).unwrap_or_default();
        let mut watch = match Watch::open(api, &path_of_one(target), version, crate::transport::api::JSON).await {
            // Forgotten already: what there is now counts.
            Err(error) if error.is(410) => continue,
            watch => watch?,
        };
        if let Some(end) = until(&mut watch, &mut judge).await? {
            return Ok(end);
        }
    }
}

async fn until<T>(watch: &mut Watch, judge: &mut impl FnMut(Option<&Value>) -> Result<Option<T>>) -> Result<Option<T>> {
    loop {
        let event = match watch.next().await {
            Err(error) if error.is(410) => return Ok(None),
            event => event?,
        };
        let Some(Event { kind, object }) = event else { return Ok(None) };
        if let Some(end) = judge((kind != "DELETED").then_some(&object))? {
            return Ok(Some(end));
        }
    }
}

/// `None` when it takes longer than that; without a limit it may take for ever.
pub(crate) async fn within<T>(limit: Option<Duration>, work: impl Future<Output = Result<T>>) -> Result<Option<T>> {
    match limit {
        None => work.await.map(Some),
        Some(limit) => tokio::time::timeout(limit, work).await.ok().transpose(),
    }
}
