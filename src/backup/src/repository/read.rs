//! Reads the files of a snapshot. Every blob is checked against its ID, and every name is validated.

use super::backend::from_rustic;
use super::catalog::KEPT_TAG;
use super::manifest::{self, Manifest};
use super::session::Indexed;
use super::{Backup, Repository, store};
use anyhow::{Context, ensure};
use bytes::{Buf, Bytes};
use rustic_core::repofile::{BlobType, Metadata, Node, NodeType, Tree};
use rustic_core::{Id, TreeId};
use std::ffi::OsStr;
use std::io::{self, Read};
use std::os::unix::ffi::OsStrExt;
use std::path::{Component, Path, PathBuf};
use std::sync::Arc;

const MAX_MANIFEST_BYTES: u64 = 64 << 20;
pub(super) const MAX_PATH_BYTES: usize = 4095;

impl Repository {
    /// A volume whose snapshot retention has deleted has no `snapshot`.
    pub(crate) fn manifest(&self, backup: &Backup) -> anyhow::Result<Manifest> {
        let read = || {
            let node = self.node(&backup.id, Path::new(manifest::MANIFEST))?.context("the file is missing")?;
            let mut content = Vec::new();
            self.reader(&node).take(MAX_MANIFEST_BYTES).read_to_end(&mut content)?;
            anyhow::Ok(serde_json::from_slice::<Manifest>(&content)?)
        };
        let mut manifest =
            read().with_context(|| format!("cannot read the manifest of backup {}", backup.short_id()))?;
        ensure!(
            manifest.format <= manifest::FORMAT,
            "backup {} has a newer format: use rk {} or later",
            backup.short_id(),
            manifest.rk_version
        );
        for marker in self.session.catalog.markers(backup) {
            for record in &mut manifest.volumes {
                if record.snapshot.take_if(|_| !marker.tags.contains(&format!("{KEPT_TAG}{}", record.name))).is_some() {
                    (record.expired, record.error) = (true, Some("retention has deleted this copy".to_owned()));
                }
            }
        }
        Ok(manifest)
    }

    /// The file or directory at `path` in a snapshot. `None` if it does not exist.
    pub(crate) fn node(&self, snapshot: &str, path: &Path) -> anyhow::Result<Option<Node>> {
        let mut node = root(self.session.catalog.snapshot(snapshot)?.tree);
        for name in path.components().filter(|component| *component != Component::RootDir) {
            let found = children(&self.indexed, &node)?.into_iter().find(|child| child.name() == name.as_os_str());
            let Some(child) = found else { return Ok(None) };
            node = child;
        }
        Ok(Some(node))
    }

    /// The directory `path` and everything below it, depth first. The returned paths are relative to `path`.
    pub(crate) fn walk(
        &self,
        snapshot: &str,
        path: &Path,
    ) -> anyhow::Result<impl Iterator<Item = anyhow::Result<(PathBuf, Node)>> + use<>> {
        let node = self.node(snapshot, path)?.filter(Node::is_dir);
        let node = node.with_context(|| format!("the snapshot has no directory {}", path.display()))?;
        Ok(walk(self.indexed.clone(), node, MAX_PATH_BYTES))
    }

    /// Streams the content of a file.
    pub(crate) fn reader(&self, node: &Node) -> impl Read + Send + use<> {
        let blobs: Vec<Id> = node.content.iter().flatten().map(|id| **id).collect();
        FileReader { indexed: self.indexed.clone(), blobs: blobs.into_iter(), current: Bytes::new() }
    }
}

/// A node for the root directory of a snapshot.
pub(super) fn root(tree: TreeId) -> Node {
    Node { subtree: Some(tree), ..Node::new_node(OsStr::new(""), NodeType::Dir, Metadata::default()) }
}

/// All nodes of a snapshot, starting with its [`root`]. A file's path includes that of its volume, so it can be longer.
pub(super) fn walk_snapshot(
    indexed: Arc<Indexed>,
    tree: TreeId,
) -> impl Iterator<Item = anyhow::Result<(PathBuf, Node)>> {
    walk(indexed, root(tree), 2 * MAX_PATH_BYTES)
}

fn walk(
    indexed: Arc<Indexed>,
    top: Node,
    max_path_bytes: usize,
) -> impl Iterator<Item = anyhow::Result<(PathBuf, Node)>> {
    let mut top = Some(top);
    let mut open: Vec<(PathBuf, std::vec::IntoIter<Node>)> = Vec::new();
    std::iter::from_fn(move || {
        let (path, node) = match top.take() {
            Some(node) => (PathBuf::new(), node),
            None => loop {
                let (directory, rest) = open.last_mut()?;
                if let Some(node) = rest.next() {
                    break (directory.join(node.name()), node);
                }
                open.pop();
            },
        };
        let mut enter = || {
            ensure!(path.as_os_str().len() <= max_path_bytes, "the path is too long");
            if node.is_dir() {
                open.push((path.clone(), children(&indexed, &node)?.into_iter()));
            }
            Ok(())
        };
        let entered = enter().with_context(|| format!("cannot read {path:?} in the snapshot"));
        Some(entered.map(|()| (path, node)))
    })
}

/// The entries of a directory. Other nodes have none.
fn children(indexed: &Indexed, node: &Node) -> anyhow::Result<Vec<Node>> {
    if !node.is_dir() {
        return Ok(Vec::new());
    }
    let nodes = tree(indexed, node.subtree.context("a directory has no tree")?)?;
    for name in nodes.iter().map(Node::name) {
        ensure!(is_file_name(name.as_bytes()), "a directory contains the invalid name {name:?}");
    }
    Ok(nodes)
}

pub(super) fn tree(indexed: &Indexed, id: TreeId) -> anyhow::Result<Vec<Node>> {
    let Tree { nodes } = serde_json::from_slice(&blob(indexed, BlobType::Tree, *id)?).context("a tree is damaged")?;
    Ok(nodes)
}

pub(super) fn is_file_name(name: &[u8]) -> bool {
    !matches!(name, b"" | b"." | b"..") && !name.contains(&b'/') && !name.contains(&0)
}

fn blob(indexed: &Indexed, tpe: BlobType, id: Id) -> anyhow::Result<Bytes> {
    let content = indexed.cat_blob(tpe, id.to_hex().as_str()).map_err(from_rustic)?;
    ensure!(store::id_of(&content) == id, "the blob {id} is damaged");
    Ok(content)
}

struct FileReader {
    indexed: Arc<Indexed>,
    blobs: std::vec::IntoIter<Id>,
    current: Bytes,
}

impl Read for FileReader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while self.current.is_empty() {
            let Some(id) = self.blobs.next() else { return Ok(0) };
            self.current = blob(&self.indexed, BlobType::Data, id).map_err(io::Error::other)?;
        }
        let length = buffer.len().min(self.current.len());
        self.current.copy_to_slice(&mut buffer[..length]);
        Ok(length)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rejects_names_that_leave_their_directory() {
        for name in ["", ".", "..", "a/b", "/", "a\0"] {
            assert!(!is_file_name(name.as_bytes()), "{name:?}");
        }
        assert!(is_file_name(b"..a\xff"));
    }
}
