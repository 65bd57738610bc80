//! Preloads images from `agent/images`, at startup and on changes: archives are imported, and images in `.txt` lists
//! are pulled.

mod imported;

use crate::manifests::{Events, events};
use admin::images;
use anyhow::Context;
use futures::future::join;
use imported::{Fingerprint, ImportedArchives};
use nix::sys::inotify::{AddWatchFlags, InitFlags, Inotify};
use runtime::{Auth, ImageRef, Images};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};
use tokio_util::sync::CancellationToken;

/// Starts the import in the background. Until it ends, containers whose image is missing wait for it. A broken archive
/// is logged and skipped.
pub(super) fn load(images: Images, directory: &Path, stop: CancellationToken) -> anyhow::Result<()> {
    std::fs::create_dir_all(directory).with_context(|| format!("cannot create directory {}", directory.display()))?;
    // Watch before listing, so that no file is missed.
    let changes = watch(directory);
    let mut files: Vec<_> = std::fs::read_dir(directory)?.flatten().map(|entry| entry.path()).collect();
    files.retain(|path| is_image_source(path));
    files.sort();
    let (lists, archives): (Vec<_>, Vec<_>) = files.into_iter().partition(|path| is_list(path));
    let mut imported = ImportedArchives::load(directory.with_file_name("imported-archives.json"));
    let preload = images.begin_preload();
    imported.outdated_images().for_each(|id| preload.delay(id));
    let directory = directory.to_owned();
    let rest = async move {
        for file in archives {
            if !imported.is_current(&file, &images) {
                import(&images, &mut imported, file).await;
            }
        }
        drop(preload);
        // Pull in a separate task, so that an unreachable registry does not delay archive imports.
        let (wanted, listed) = unbounded_channel();
        lists.into_iter().for_each(|list| wanted.send(list).unwrap_or_default());
        let following = async {
            match changes {
                Ok(changes) => follow(&images, imported, &directory, changes, wanted).await,
                Err(error) => {
                    tracing::warn!(%error, "cannot watch the images directory; new files are imported only at the next start")
                }
            }
        };
        join(pull_listed(&images, listed), following).await;
    };
    tokio::spawn(async move { stop.run_until_cancelled(Box::pin(rest)).await });
    Ok(())
}

/// Watches for complete files: closed after writing, renamed into place, or linked.
fn watch(directory: &Path) -> nix::Result<Events> {
    let inotify = Inotify::init(InitFlags::IN_CLOEXEC)?;
    inotify
        .add_watch(directory, AddWatchFlags::IN_CLOSE_WRITE | AddWatchFlags::IN_MOVED_TO | AddWatchFlags::IN_CREATE)?;
    Ok(events(Arc::new(inotify)))
}

/// Imports new archives and sends new lists to `wanted`.
async fn follow(
    images: &Images,
    mut imported: ImportedArchives,
    directory: &Path,
    mut changes: Events,
    wanted: UnboundedSender<PathBuf>,
) {
    while let Some(events) = changes.recv().await {
        for (mask, name) in events.into_iter().filter_map(|event| Some((event.mask, event.name?))) {
            match directory.join(name) {
                file if mask.contains(AddWatchFlags::IN_CREATE) && !is_link(&file) => {}
                file if !is_image_source(&file) => {}
                file if is_list(&file) => wanted.send(file).unwrap_or_default(),
                file => import(images, &mut imported, file).await,
            }
        }
    }
}

/// A new link is complete at once. Any other new file is still being written.
fn is_link(file: &Path) -> bool {
    file.symlink_metadata().is_ok_and(|metadata| metadata.is_symlink() || metadata.is_file() && metadata.nlink() > 1)
}

async fn import(images: &Images, imported: &mut ImportedArchives, file: PathBuf) {
    let fingerprint = Fingerprint::of(&file);
    match images::import(images.clone(), file.clone()).await {
        Ok(records) => {
            imported.record(&file, fingerprint, &records);
            tracing::info!(file = %file.display(), images = records.len(), "images imported");
        }
        Err(error) => {
            tracing::error!(file = %file.display(), error = format!("{error:#}"), "cannot import the image archive")
        }
    }
}

/// Whether this is a file or an unpacked OCI layout. Hidden files, such as k3s's `.cache.json`, are skipped.
fn is_image_source(path: &Path) -> bool {
    let is_hidden = path.file_name().is_some_and(|name| name.as_encoded_bytes().starts_with(b"."));
    !is_hidden && (path.is_file() || path.join("index.json").is_file())
}

/// Whether this is an image list as in k3s: a text file with one image per line.
fn is_list(path: &Path) -> bool {
    path.is_file() && path.extension().is_some_and(|extension| extension.eq_ignore_ascii_case("txt"))
}

async fn pull_listed(images: &Images, mut lists: UnboundedReceiver<PathBuf>) {
    while let Some(list) = lists.recv().await {
        let text = std::fs::read(&list).unwrap_or_else(|error| {
            tracing::error!(file = %list.display(), %error, "cannot read the image list");
            Vec::new()
        });
        for name in &listed(&text) {
            if let Err(error) = pull(images, name).await {
                let error = format!("{error:#}");
                tracing::warn!(file = %list.display(), name, error, "cannot pull an image from the image list");
            }
        }
    }
}

/// The image names in a list, in any text encoding that YAML allows.
fn listed(text: &[u8]) -> Vec<String> {
    let text = objects::yaml::lossy_text(text);
    let lines = text.lines().map(str::trim).filter(|line| !line.is_empty() && !line.starts_with('#'));
    lines.map(str::to_owned).collect()
}

/// Pulls the image unless it is present.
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
    fn lists_allow_windows_encodings_and_comments() {
        let text = "\u{feff}busybox:1\r\n\r\n# for the shop\r\nreg.lab/app\r\n";
        let utf16: Vec<u8> = text.encode_utf16().flat_map(u16::to_le_bytes).collect();
        for text in [text.as_bytes(), &utf16[..]] {
            assert_eq!(listed(text), ["busybox:1", "reg.lab/app"]);
        }
    }

    #[test]
    fn classifies_the_files_of_a_k3s_images_directory() {
        let folder = std::env::temp_dir().join(format!("rk-images-{}", std::process::id()));
        std::fs::create_dir_all(folder.join("layout")).unwrap();
        for name in [".cache.json", "images.tar.zst", "layout/index.json", "more.TXT"] {
            std::fs::write(folder.join(name), "").unwrap();
        }
        let names = ["images.tar.zst", "layout", ".cache.json", "more.TXT"].map(|name| folder.join(name));
        let (taken, lists) =
            (names.each_ref().map(|path| is_image_source(path)), names.each_ref().map(|path| is_list(path)));
        std::fs::remove_dir_all(&folder).unwrap();
        assert_eq!((taken, lists), ([true, true, false, true], [false, false, false, true]));
    }

    #[test]
    fn only_links_are_complete_when_they_appear() {
        let dir = tempfile::tempdir().unwrap();
        let [file, copy, hard, soft] = ["file", "copy", "hard", "soft"].map(|name| dir.path().join(name));
        [&file, &copy].iter().for_each(|path| std::fs::write(path, "").unwrap());
        std::fs::hard_link(&file, &hard).unwrap();
        std::os::unix::fs::symlink(&file, &soft).unwrap();
        assert_eq!([&hard, &soft, &copy, dir.path()].map(is_link), [true, true, false, false]);
    }
}
