//! The images folder, read when a node starts and followed from then on: archives are imported, and images that a list names are
//! pulled.

use crate::manifests::{Events, events};
use admin::images;
use anyhow::Context;
use futures::future::join;
use nix::sys::inotify::{AddWatchFlags, InitFlags, Inotify};
use runtime::{Auth, ImageRef, Images};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};
use tokio_util::sync::CancellationToken;

/// A broken archive is reported, and does not keep the node from starting. Nor does a registry: lists are seen to meanwhile.
pub(super) async fn load(images: Images, folder: &Path, stop: CancellationToken) -> anyhow::Result<()> {
    std::fs::create_dir_all(folder).with_context(|| format!("make {}", folder.display()))?;
    // What comes meanwhile is told afterwards.
    let changes = watch(folder);
    let mut files: Vec<_> = std::fs::read_dir(folder)?.flatten().map(|entry| entry.path()).collect();
    files.retain(|path| is_meant(path));
    files.sort();
    let (lists, archives): (Vec<_>, Vec<_>) = files.into_iter().partition(|path| is_list(path));
    for file in archives {
        import(&images, file).await;
    }
    let folder = folder.to_owned();
    let rest = async move {
        // Lists wait for registries; archives are for boxes that reach none.
        let (wanted, listed) = unbounded_channel();
        lists.into_iter().for_each(|list| wanted.send(list).unwrap_or_default());
        let following = async {
            match changes {
                Ok(changes) => follow(&images, &folder, changes, wanted).await,
                Err(error) => tracing::warn!(%error, "images that come into the images folder wait for the next start"),
            }
        };
        join(pull_listed(&images, listed), following).await;
    };
    tokio::spawn(async move { stop.run_until_cancelled(Box::pin(rest)).await });
    Ok(())
}

/// Files that are whole: their writer has closed them, or they come by a rename.
fn watch(folder: &Path) -> nix::Result<Events> {
    let inotify = Inotify::init(InitFlags::IN_CLOEXEC)?;
    inotify.add_watch(folder, AddWatchFlags::IN_CLOSE_WRITE | AddWatchFlags::IN_MOVED_TO)?;
    Ok(events(Arc::new(inotify)))
}

/// Lists go to `wanted`.
async fn follow(images: &Images, folder: &Path, mut changes: Events, wanted: UnboundedSender<PathBuf>) {
    while let Some(events) = changes.recv().await {
        for name in events.into_iter().filter_map(|event| event.name) {
            match folder.join(name) {
                file if !is_meant(&file) => {}
                file if is_list(&file) => wanted.send(file).unwrap_or_default(),
                file => import(images, file).await,
            }
        }
    }
}

async fn import(images: &Images, file: PathBuf) {
    match images::import(images.clone(), file.clone()).await {
        Ok(records) => tracing::info!(file = %file.display(), images = records.len(), "images imported"),
        Err(error) => tracing::error!(file = %file.display(), error = format!("{error:#}"), "images not imported"),
    }
}

/// A file, or an unpacked OCI archive. Hidden ones are notes of other programs, such as k3s's `.cache.json`.
fn is_meant(path: &Path) -> bool {
    let is_hidden = path.file_name().is_some_and(|name| name.as_encoded_bytes().starts_with(b"."));
    !is_hidden && (path.is_file() || path.join("index.json").is_file())
}

/// As k3s has them: text with the name of an image on each line.
fn is_list(path: &Path) -> bool {
    path.is_file() && path.extension().is_some_and(|extension| extension.eq_ignore_ascii_case("txt"))
}

async fn pull_listed(images: &Images, mut lists: UnboundedReceiver<PathBuf>) {
    while let Some(list) = lists.recv().await {
        let text = std::fs::read(&list).unwrap_or_else(|error| {
            tracing::error!(file = %list.display(), %error, "a list of images cannot be read");
            Vec::new()
        });
        for name in &listed(&text) {
            if let Err(error) = pull(images, name).await {
                let error = format!("{error:#}");
                tracing::warn!(file = %list.display(), name, error, "an image of a list is not pulled");
            }
        }
    }
}

/// In whatever encoding an editor or shell has saved them.
fn listed(text: &[u8]) -> Vec<String> {
    let text = objects::yaml::lossy_text(text);
    let lines = text.lines().map(str::trim).filter(|line| !line.is_empty() && !line.starts_with('#'));
    lines.map(str::to_owned).collect()
}

/// Unless the image is here.
async fn pull(images: &Images, name: &str) -> anyhow::Result<()> {
    let name: ImageRef = name.parse()?;
    if images.get(&name.to_string()).is_none() {
        images.pull(&name, &Auth::Anonymous, |_| ()).await?;
        tracing::info!(%name, "image pulled");
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lists_may_come_from_windows_and_have_remarks() {
        let text = "\u{feff}busybox:1\r\n\r\n# for the shop\r\nreg.lab/app\r\n";
        let utf16: Vec<u8> = text.encode_utf16().flat_map(u16::to_le_bytes).collect();
        for text in [text.as_bytes(), &utf16[..]] {
            assert_eq!(listed(text), ["busybox:1", "reg.lab/app"]);
        }
    }

    #[test]
    fn a_folder_that_comes_from_k3s_has_archives_lists_and_notes() {
        let folder = std::env::temp_dir().join(format!("rk-images-{}", std::process::id()));
        std::fs::create_dir_all(folder.join("layout")).unwrap();
        for name in [".cache.json", "images.tar.zst", "layout/index.json", "more.TXT"] {
            std::fs::write(folder.join(name), "").unwrap();
        }
        let names = ["images.tar.zst", "layout", ".cache.json", "more.TXT"].map(|name| folder.join(name));
        let (taken, lists) = (names.each_ref().map(|path| is_meant(path)), names.each_ref().map(|path| is_list(path)));
        std::fs::remove_dir_all(&folder).unwrap();
        assert_eq!((taken, lists), ([true, true, false, true], [false, false, false, true]));
    }
}
