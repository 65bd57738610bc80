//! Large objects: how much of them is buffered per client.

use http::Method;
use http_body_util::BodyExt;
use serde_json::{Value, json};
use tokio::time::timeout;

use crate::server::{Server, TIMEOUT};

const MAPS: &str = "/api/v1/namespaces/default/configmaps";

#[tokio::test]
async fn watcher_receives_pending_changes_in_chunks() {
    let server = Server::start().await;
    let admin = server.admin();
    let map = |turn: usize| json!({"metadata": {"name": "large"}, "data": {"turn": turn.to_string(), "x": "x".repeat(300_000)}});
    let made = admin.create(MAPS, map(0)).await;
    let from = made["metadata"]["resourceVersion"].as_str().unwrap();
    let path = format!("{MAPS}?watch=true&resourceVersion={from}");
    let mut watch = admin.send(Method::GET, &path, "application/json", None).await.into_body();
    for turn in 1..=10 {
        assert_eq!(admin.put(&format!("{MAPS}/large"), &map(turn)).await.0, 200);
    }
    let (mut text, mut longest) = (Vec::new(), 0);
    while text.iter().filter(|byte| **byte == b'\n').count() < 10 {
        let frame = timeout(TIMEOUT, watch.frame()).await.unwrap().unwrap().unwrap().into_data().unwrap();
        longest = longest.max(frame.len());
        text.extend_from_slice(&frame);
    }
    let events: Vec<Value> =
        text.split(|byte| *byte == b'\n').filter_map(|line| serde_json::from_slice(line).ok()).collect();
    let turns = events.iter().map(|event| event["object"]["data"]["turn"].as_str().unwrap().parse::<usize>().unwrap());
    assert!(turns.eq(1..=10), "all of them, in order");
    assert!(longest < 600_000, "{longest}");
}
