//! Receives the proxy's table from a server, and stores it in the offline cache ([`crate::offline`]).

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use client::{ObjectCacheBackend, ObjectKey, format_error};
use futures::StreamExt as _;
use ingress::table_entries::{Line, PATH, TableEntries};
use tokio::sync::watch;

use crate::context::Context;
use crate::network::server_stream::{self, ServerStreamError};

/// How long a proxy that has outlived rk keeps its own table, which may be newer than the cached one, if no server
/// responds.
const ADOPTED_TABLE_TIMEOUT: Duration = Duration::from_secs(5);

/// Publishes the cached table, and then each complete table from a server. The last one stays published while no server
/// is reachable. Never returns.
pub(super) async fn follow(context: &Context, tables: &watch::Sender<Option<TableEntries>>, is_proxy_running: bool) {
    let from_cache = async {
        if is_proxy_running {
            tokio::time::sleep(ADOPTED_TABLE_TIMEOUT).await;
        }
        let cache = context.offline_cache().cloned().filter(|_| tables.borrow().is_none());
        if let Some(cache) = cache
            && let Ok(Some(cached)) = tokio::task::spawn_blocking(move || load_cached(cache.as_ref())).await
        {
            tables.send_if_modified(|table| table.is_none() && table.replace(cached).is_none());
        }
    };
    tokio::join!(from_cache, follow_servers(context, tables));
}

async fn follow_servers(context: &Context, tables: &watch::Sender<Option<TableEntries>>) {
    let mut backoff = server_stream::backoff();
    loop {
        let mut received = false;
        let Err(error) = read(context, tables, &mut received).await;
        if received {
            backoff.reset();
        }
        tracing::debug!(error = %format_error(&error), "Ingress configuration stream ended; reconnecting");
        tokio::time::sleep(backoff.next_delay()).await;
    }
}

async fn read(
    context: &Context,
    tables: &watch::Sender<Option<TableEntries>>,
    received: &mut bool,
) -> Result<Infallible, ServerStreamError> {
    let mut lines = server_stream::lines(&context.client, PATH, context.offline_cache()).await?;
    let mut table = TableBuilder::new(context.offline_cache().cloned());
    loop {
        let line = serde_json::from_str(&lines.next().await.ok_or(ServerStreamError::Ended)??)?;
        if let Some(complete) = table.apply(line) {
            tables.send_replace(Some(complete));
        }
        *received = true;
    }
}

/// Builds tables from the lines of one connection. The cache gets only complete tables.
struct TableBuilder {
    cache: Option<Arc<dyn ObjectCacheBackend>>,
    entries: TableEntries,
    /// The keys that have changed since the last complete table.
    changed: BTreeSet<String>,
    /// Whether the cache may have entries that this connection has not sent.
    replaces_cache: bool,
}

impl TableBuilder {
    fn new(cache: Option<Arc<dyn ObjectCacheBackend>>) -> Self {
        Self { cache, entries: TableEntries::new(), changed: BTreeSet::new(), replaces_cache: true }
    }

    /// Returns the table if the line completes it.
    fn apply(&mut self, line: Line) -> Option<TableEntries> {
        match line {
            Line::Set(key, entry) => {
                self.changed.insert(key.clone());
                self.entries.insert(key, entry);
                return None;
            }
            Line::Gone(key) => {
                self.entries.remove(&key);
                self.changed.insert(key);
                return None;
            }
            Line::Complete => {}
            Line::Off => (self.entries, self.replaces_cache) = (TableEntries::new(), true),
        }
        self.store();
        Some(self.entries.clone())
    }

    fn store(&mut self) {
        let changed = std::mem::take(&mut self.changed);
        let Some(cache) = &self.cache else { return };
        for key in changed {
            let line = self.entries.get(&key).map(|entry| Line::Set(key.clone(), entry.clone()));
            match line.and_then(|line| serde_json::to_vec(&line).ok()) {
                Some(line) => cache.keep(PATH, &ObjectKey::cluster(key), &line),
                None => cache.forget(PATH, &ObjectKey::cluster(key)),
            }
        }
        if std::mem::take(&mut self.replaces_cache) {
            cache.complete(PATH, &self.entries.keys().map(ObjectKey::cluster).collect());
        }
    }
}

/// `None` if any entry is unreadable, because that entry could restrict access to the routes of the others.
fn load_cached(cache: &dyn ObjectCacheBackend) -> Option<TableEntries> {
    let entry = |line: &Vec<u8>| match serde_json::from_slice(line) {
        Ok(Line::Set(key, entry)) => Some((key, entry)),
        _ => None,
    };
    cache.recall(PATH)?.iter().map(entry).collect()
}

#[cfg(test)]
mod tests {
    use ingress::table_entries::TableEntry;

    use super::*;
    use crate::offline::Store;

    fn set(key: &str, port: u16) -> Line {
        Line::Set(key.to_owned(), TableEntry::Backend(vec![([10, 42, 0, 2], port).into()]))
    }

    #[tokio::test]
    async fn cache_has_the_last_complete_table() {
        let folder = tempfile::tempdir().unwrap();
        let store = Store::open(folder.path().join("kept"), b"secret").unwrap();
        let connect = || TableBuilder::new(Some(Arc::new(store.clone())));
        let cached = || {
            store.flush();
            load_cached(&store)
        };
        let send =
            |table: &mut TableBuilder, lines: Vec<Line>| lines.into_iter().fold(None, |_, line| table.apply(line));
        let mut table = connect();
        assert_eq!((send(&mut table, vec![set("a", 1), set("b", 1)]), cached()), (None, None));
        let first = table.apply(Line::Complete).unwrap();
        send(&mut table, vec![Line::Gone("a".into()), set("b", 2), set("c", 1)]);
        assert_eq!(cached(), Some(first));
        let second = table.apply(Line::Complete).unwrap();
        assert_eq!(cached(), Some(second));

        let mut table = connect();
        send(&mut table, vec![set("c", 1), Line::Complete]);
        assert_eq!(cached().unwrap().into_keys().collect::<Vec<_>>(), ["c"]);
        store.keep(PATH, &ObjectKey::cluster("d"), br#"{"set":["d",{"ofNewerRelease":1}]}"#);
        assert_eq!(cached(), None);
        table.apply(Line::Off);
        assert_eq!(cached(), Some(TableEntries::new()));
    }
}
