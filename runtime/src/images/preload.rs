//! Lookups during the import of the node's images directory at startup. The import runs in the background, so a missing
//! image may still be in an archive.

use super::store::Store;
use super::{ImageRecord, Images};
use std::collections::HashSet;
use std::sync::Arc;

/// The progress of the import at startup.
#[derive(Debug, Default)]
pub(super) struct PreloadState {
    running: bool,
    /// The images that took a name from another image during this import. If several archives contain the same name,
    /// the last archive wins, so the name may move again. Also the images of [`PreloadGuard::delay`].
    retagged: HashSet<String>,
}

/// Marks the import at startup as running until it is dropped.
#[derive(Debug)]
pub struct PreloadGuard(Arc<Store>);

impl PreloadGuard {
    /// Makes lookups that find the image `id` wait too, because the import may move its names to another image.
    pub fn delay(&self, id: &str) {
        self.0.note_retag(id);
    }
}

impl Drop for PreloadGuard {
    fn drop(&mut self) {
        self.0.changes.send_replace(PreloadState::default());
    }
}

impl Store {
    /// Call this before the image `id` takes a name from another image.
    pub(super) fn note_retag(&self, id: &str) {
        self.changes.send_if_modified(|state| state.running && state.retagged.insert(id.to_owned()));
    }
}

impl Images {
    /// Makes [`Images::get_or_await_preload`] wait for missing images until the guard is dropped.
    pub fn begin_preload(&self) -> PreloadGuard {
        self.store.changes.send_modify(|state| state.running = true);
        PreloadGuard(Arc::clone(&self.store))
    }

    /// Like [`Images::get`]. While the import at startup runs, waits until the image appears or the import ends.
    pub async fn get_or_await_preload(&self, name_or_id: &str) -> Option<ImageRecord> {
        let mut found = None;
        let is_final = |state: &PreloadState| {
            found = self.get(name_or_id);
            !state.running || found.as_ref().is_some_and(|image| !state.retagged.contains(&image.id))
        };
        // The store owns the sender, so the wait cannot fail.
        drop(self.store.changes.subscribe().wait_for(is_final).await);
        found
    }

    /// Whether the import at startup is running.
    pub fn is_preloading(&self) -> bool {
        self.store.changes.borrow().running
    }

    /// Waits until the import at startup has ended.
    pub async fn preloaded(&self) {
        drop(self.store.changes.subscribe().wait_for(|state| !state.running).await);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::images::{ImageConfig, RegistriesConfig};
    use std::pin::{Pin, pin};
    use std::task::{Context, Poll, Waker};

    fn poll<T>(future: Pin<&mut (impl Future<Output = T> + Send)>) -> Poll<T> {
        future.poll(&mut Context::from_waker(Waker::noop()))
    }

    fn add(images: &Images, name: &str, user: &str) -> ImageRecord {
        let config = ImageConfig { user: user.to_owned(), ..ImageConfig::default() };
        images.add_layer_image(&name.parse().unwrap(), &[], &config).unwrap()
    }

    #[test]
    fn only_missing_images_wait_for_the_import() {
        let root = tempfile::tempdir().unwrap();
        let images = Images::open(root.path().to_owned(), RegistriesConfig::default()).unwrap();
        let present = add(&images, "present:1", "1");
        let guard = images.begin_preload();
        assert_eq!(poll(pin!(images.get_or_await_preload("present:1"))), Poll::Ready(Some(present)));
        let mut late = pin!(images.get_or_await_preload("late:1"));
        let mut absent = pin!(images.get_or_await_preload("absent:1"));
        assert!(poll(late.as_mut()).is_pending());
        let imported = add(&images, "late:1", "2");
        assert_eq!(poll(late), Poll::Ready(Some(imported)));
        assert!(poll(absent.as_mut()).is_pending() && poll(pin!(images.preloaded())).is_pending());
        drop(guard);
        assert_eq!(poll(absent), Poll::Ready(None));
        assert!(poll(pin!(images.preloaded())).is_ready());
    }

    #[test]
    fn an_image_from_a_replaced_archive_waits_for_its_successor() {
        let root = tempfile::tempdir().unwrap();
        let images = Images::open(root.path().to_owned(), RegistriesConfig::default()).unwrap();
        let old = add(&images, "app:1", "old");
        let guard = images.begin_preload();
        guard.delay(&old.id);
        let mut lookup = pin!(images.get_or_await_preload("app:1"));
        assert!(poll(lookup.as_mut()).is_pending() && images.is_preloading());
        let new = add(&images, "app:1", "new");
        drop(guard);
        assert_eq!(poll(lookup), Poll::Ready(Some(new)));
    }

    #[test]
    fn a_name_in_several_archives_does_not_resolve_to_the_older_image_after_a_restart() {
        let root = tempfile::tempdir().unwrap();
        let images = Images::open(root.path().to_owned(), RegistriesConfig::default()).unwrap();
        add(&images, "app:1", "new");
        let guard = images.begin_preload();
        add(&images, "app:1", "old");
        let mut lookup = pin!(images.get_or_await_preload("app:1"));
        assert!(poll(lookup.as_mut()).is_pending());
        let new = add(&images, "app:1", "new");
        drop(guard);
        assert_eq!(poll(lookup), Poll::Ready(Some(new)));
    }
}
