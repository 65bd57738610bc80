//! The table that nodes receive, and its stream to each node. A node gets only the entries that have changed. Each
//! change is compared and encoded once for all nodes that have the previous version.

use crate::table_entries::{Line, TableEntries, TableEntry, difference};
use bytes::Bytes;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, OnceLock};
use tokio::sync::watch;

/// Versions share the entries that an endpoint change leaves alone, so these are neither copied nor compared.
pub(super) type SharedEntries = BTreeMap<String, Arc<TableEntry>>;

pub(super) type TableSender = watch::Sender<Option<Arc<NodeTable>>>;
pub(super) type TableReceiver = watch::Receiver<Option<Arc<NodeTable>>>;

/// One version of the table. The default is the empty table that precedes the first version.
#[derive(Default)]
pub(super) struct NodeTable {
    version: u64,
    pub(super) entries: SharedEntries,
    /// Nodes that are excluded from serving ingress traffic.
    excluded_nodes: BTreeSet<String>,
    /// The encoded difference to the previous version. The first stream that needs it computes it.
    delta: OnceLock<Bytes>,
}

impl NodeTable {
    /// The next version, after a compilation.
    pub(super) fn replaced(&self, entries: TableEntries, excluded_nodes: BTreeSet<String>) -> Self {
        let entries = entries.into_iter().map(|(key, entry)| (key, Arc::new(entry))).collect();
        Self { version: self.version + 1, entries, excluded_nodes, delta: OnceLock::new() }
    }

    /// The next version, in which only these entries differ.
    pub(super) fn updated(&self, changed: TableEntries) -> Self {
        let mut entries = self.entries.clone();
        entries.extend(changed.into_iter().map(|(key, entry)| (key, Arc::new(entry))));
        Self { version: self.version + 1, entries, excluded_nodes: self.excluded_nodes.clone(), delta: OnceLock::new() }
    }

    fn entries_for(&self, node: &str) -> &SharedEntries {
        static NOTHING: SharedEntries = SharedEntries::new();
        if self.excluded_nodes.contains(node) { &NOTHING } else { &self.entries }
    }

    /// The lines that a node with the version `sent` needs. Empty if nothing has changed for that node.
    fn changes_since(&self, sent: &NodeTable, node: &str) -> Bytes {
        let compute = || {
            let lines = difference(sent.entries_for(node), self.entries_for(node));
            if lines.is_empty() { Bytes::new() } else { encode(lines.iter().chain([&Line::Complete])) }
        };
        let is_excluded = sent.excluded_nodes.contains(node) || self.excluded_nodes.contains(node);
        if sent.version + 1 == self.version && !is_excluded {
            self.delta.get_or_init(compute).clone()
        } else {
            compute()
        }
    }
}

/// The latest version. Only the compiler task publishes versions, so it cannot change before that task sends the next.
pub(super) fn latest(tables: &TableSender) -> Arc<NodeTable> {
    tables.borrow().clone().unwrap_or_default()
}

/// Encodes each line as JSON, with its newline. Encoding a `Line` cannot fail.
fn encode<'a>(lines: impl IntoIterator<Item = &'a Line>) -> Bytes {
    let texts = lines.into_iter().map(|line| serde_json::to_string(line).map(|text| text + "\n").unwrap_or_default());
    Bytes::from(texts.collect::<String>())
}

/// The state of one node's stream.
pub(super) struct NodeStream {
    node: String,
    tables: TableReceiver,
    /// The last version sent. It is shared, so that connections do not each copy the table.
    sent: Arc<NodeTable>,
    enabled: bool,
    begun: bool,
}

impl NodeStream {
    pub(super) fn new(node: &str, tables: TableReceiver, enabled: bool) -> Self {
        Self { node: node.to_owned(), tables, sent: Arc::default(), enabled, begun: false }
    }

    pub(super) async fn next(&mut self) -> Option<Bytes> {
        if !self.enabled && !std::mem::replace(&mut self.begun, true) {
            return Some(encode([&Line::Off]));
        }
        loop {
            let table = self.tables.wait_for(Option::is_some).await.ok()?.clone().unwrap_or_default();
            let is_new = !Arc::ptr_eq(&table, &self.sent);
            let lines = if is_new { table.changes_since(&self.sent, &self.node) } else { Bytes::new() };
            self.sent = table;
            if self.enabled && (!lines.is_empty() || !self.begun) {
                self.begun = true;
                return Some(if lines.is_empty() { encode([&Line::Complete]) } else { lines });
            }
            self.tables.changed().await.ok()?;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn backend(port: u16) -> TableEntry {
        TableEntry::Backend(vec![([10, 42, 0, 2], port).into()])
    }

    fn entries(list: &[(&str, u16)]) -> TableEntries {
        list.iter().map(|(key, port)| ((*key).to_owned(), backend(*port))).collect()
    }

    /// The lines that set these entries.
    fn lines(list: &[(&str, u16)]) -> Bytes {
        let lines: Vec<Line> = entries(list).into_iter().map(|(key, entry)| Line::Set(key, entry)).collect();
        encode(lines.iter().chain([&Line::Complete]))
    }

    fn publish(tables: &TableSender, list: &[(&str, u16)], excluded: &[&str]) {
        let excluded = excluded.iter().map(|node| (*node).to_owned()).collect();
        let table = latest(tables).replaced(entries(list), excluded);
        tables.send_replace(Some(Arc::new(table)));
    }

    #[tokio::test]
    async fn excluded_node_gets_an_empty_table() {
        let tables = TableSender::new(None);
        publish(&tables, &[("a", 1)], &["edge"]);
        let [mut edge, mut front] = ["edge", "front"].map(|node| NodeStream::new(node, tables.subscribe(), true));
        assert_eq!(edge.next().await, Some(lines(&[])));
        assert_eq!(front.next().await, Some(lines(&[("a", 1)])));
        assert!(Arc::ptr_eq(&front.sent, &latest(&tables)), "what was sent is not copied");
        publish(&tables, &[("a", 1)], &["front"]);
        assert_eq!(edge.next().await, Some(lines(&[("a", 1)])));
        assert_eq!(front.next().await, Some(encode([&Line::Gone("a".to_owned()), &Line::Complete])));
    }

    #[tokio::test]
    async fn a_change_is_encoded_once_for_any_number_of_nodes() {
        for count in [2, 200] {
            let tables = TableSender::new(None);
            let mut streams: Vec<_> =
                (0..count).map(|number| NodeStream::new(&format!("node-{number}"), tables.subscribe(), true)).collect();
            publish(&tables, &[("a", 1), ("b", 1)], &[]);
            futures::future::join_all(streams.iter_mut().map(NodeStream::next)).await;
            publish(&tables, &[("a", 1), ("b", 2)], &[]);
            let sent = futures::future::join_all(streams.iter_mut().map(NodeStream::next)).await;
            assert_eq!(sent, vec![Some(lines(&[("b", 2)])); count]);
            let buffers: BTreeSet<_> = sent.iter().flatten().map(|lines| lines.as_ptr()).collect();
            assert_eq!(buffers.len(), 1);
        }
    }

    #[tokio::test]
    async fn slow_node_gets_the_changes_of_the_versions_that_it_skipped() {
        let tables = TableSender::new(None);
        publish(&tables, &[("a", 1), ("b", 1), ("c", 1)], &[]);
        let [mut slow, mut fast] = ["slow", "fast"].map(|node| NodeStream::new(node, tables.subscribe(), true));
        assert_eq!(slow.next().await, fast.next().await);
        for change in [("a", 2), ("b", 2)] {
            let table = latest(&tables).updated(entries(&[change]));
            tables.send_replace(Some(Arc::new(table)));
            assert_eq!(fast.next().await, Some(lines(&[change])));
        }
        assert_eq!(slow.next().await, Some(lines(&[("a", 2), ("b", 2)])));
    }
}
