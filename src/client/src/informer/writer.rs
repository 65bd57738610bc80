//! Decodes lists and watch events into a store. Each version of an object is decoded at most once in a
//! [`StoreGroup`], and not at all if the same batch contains a newer version.

use std::collections::HashMap;
use std::sync::{Arc, Weak};

use k8s_openapi::apimachinery::pkg::apis::meta::v1::ListMeta;
use objects::pods::SharedSpecs;
use parking_lot::Mutex;

use super::Observed;
use super::compact::compact;
use super::encoded::Encoded;
use super::event::Event;
use super::object::Shared;
use super::store::{Store, Update};
use crate::api::{Page, decode, log_undecodable};
use crate::key::ObjectKey;

/// Stores of one type that watch the same cluster and share their decoded objects.
/// A writer holds the lock until its objects are stored, so that the next writer finds them.
#[derive(Clone, Default)]
pub(crate) struct StoreGroup(Arc<Mutex<Vec<Weak<Store>>>>);

/// Decodes objects of one kind into the store.
pub(super) struct StoreWriter {
    pub(super) store: Arc<Store>,
    group: StoreGroup,
    /// The only type-specific code.
    read: fn(&[u8], &mut SharedSpecs) -> kube::Result<Shared>,
    specs: Mutex<SharedSpecs>,
    metadata_only: bool,
}

/// A paginated list in progress.
#[derive(Default)]
pub(super) struct Pages {
    objects: Vec<Shared>,
    unreadable: Vec<ObjectKey>,
}

fn read<K: Observed>(json: &[u8], specs: &mut SharedSpecs) -> kube::Result<Shared> {
    let mut object: K = decode(json)?;
    compact(&mut object, specs);
    Ok(Arc::new(object))
}

/// Returns the object from one of `stores`, if one has exactly this version.
fn find_version(stores: &[Arc<Store>], key: &ObjectKey, uid: Option<&str>, version: Option<&str>) -> Option<Shared> {
    let version = version?;
    stores.iter().filter_map(|store| store.get_shared(key)).find(|object| {
        let meta = object.head();
        meta.uid.as_deref() == uid && meta.resource_version.as_deref() == Some(version)
    })
}

impl StoreWriter {
    pub(super) fn new<K: Observed>(store: Arc<Store>, group: StoreGroup, metadata_only: bool) -> Self {
        let mut members = group.0.lock();
        members.retain(|member| member.strong_count() > 0);
        members.push(Arc::downgrade(&store));
        drop(members);
        Self { store, group, read: read::<K>, specs: Mutex::default(), metadata_only }
    }

    /// The other stores of the group. Objects from the offline cache are never shared.
    fn peers(&self, members: &[Weak<Store>]) -> Vec<Arc<Store>> {
        let stores = members.iter().filter_map(Weak::upgrade);
        stores.filter(|store| !Arc::ptr_eq(store, &self.store) && store.is_synced_from_server()).collect()
    }

    /// Decodes an object, or logs why it cannot be decoded.
    fn read(&self, object: &Encoded<'_>) -> Option<Shared> {
        let decoded = (self.read)(&object.trimmed(self.metadata_only), &mut self.specs.lock());
        decoded.inspect_err(|error| log_undecodable(&object.kind, &object.key, error)).ok()
    }

    /// Applies a batch of watch events in one step, so that no reader sees a revision without all earlier changes. If
    /// an object cannot be decoded, its stored version is left unchanged.
    pub(super) fn apply(&self, events: &[Event<'_>]) {
        let members = self.group.0.lock();
        let peers = self.peers(&members);
        // The UID of the version that a later event stores. The last version before a deletion is always decoded,
        // because subscribers receive it as the deleted object.
        let mut later: HashMap<&ObjectKey, Option<&str>> = HashMap::new();
        let mut updates = Vec::with_capacity(events.len());
        for event in events.iter().rev() {
            match event {
                Event::Present(object) => {
                    let (key, uid) = (&object.key, object.uid.as_deref());
                    if later.get(key) == Some(&uid) {
                        continue;
                    }
                    let found = find_version(&peers, key, uid, object.resource_version.as_deref());
                    if let Some(decoded) = found.or_else(|| self.read(object)) {
                        later.insert(key, uid);
                        updates.push(Update::Put(decoded));
                    }
                }
                Event::Deleted(object) => {
                    later.remove(&object.key);
                    updates.push(Update::Delete(&object.key));
                }
                Event::Bookmark(_) | Event::Error(_) => {}
            }
        }
        updates.reverse();
        let revisions = events.iter().filter_map(|event| event.resource_version()?.parse::<u64>().ok());
        self.store.apply(updates, revisions.max().unwrap_or(0));
    }

    /// Decodes one page of a list.
    pub(super) fn page(&self, page: &[u8], pages: &mut Pages) -> kube::Result<ListMeta> {
        let page = Page::parse(page)?;
        for item in page.items() {
            let object = Encoded::scan(item).map_err(kube::Error::SerdeError)?;
            match self.read(&object) {
                Some(decoded) => pages.objects.push(decoded),
                None => pages.unreadable.push(object.key),
            }
        }
        Ok(page.metadata)
    }

    /// Replaces the store's contents with a complete list.
    pub(super) fn replace(&self, mut pages: Pages, revision: u64) {
        let members = self.group.0.lock();
        let peers = self.peers(&members);
        for object in &mut pages.objects {
            let meta = object.head();
            let (uid, version) = (meta.uid.as_deref(), meta.resource_version.as_deref());
            if let Some(found) = find_version(&peers, &ObjectKey::named(meta), uid, version) {
                *object = found;
            }
        }
        self.store.replace(pages.objects, pages.unreadable, revision);
    }

    /// Loads objects from the offline cache into the store.
    pub(super) fn load_offline_cache(&self, objects: &[Vec<u8>]) {
        let decoded = objects.iter().filter_map(|json| self.read(&Encoded::scan(json).ok()?));
        self.store.seed_from_offline_cache(decoded.collect());
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use k8s_openapi::api::apps::v1::ControllerRevision;

    use super::super::{Change, Subscription, event};
    use super::*;

    thread_local! {
        static DECODED: Cell<usize> = const { Cell::new(0) };
    }

    /// Builds an object whose data is nested `levels` deep.
    fn object(name: &str, uid: &str, revision: u64, levels: usize) -> String {
        let data = ["{\"a\":".repeat(levels), "1".into(), "}".repeat(levels)].concat();
        let identity = format!(r#""name":"{name}","namespace":"ns","uid":"{uid}","resourceVersion":"{revision}""#);
        format!(r#"{{"metadata":{{{identity},"managedFields":[{{"manager":"m"}}]}},"revision":1,"data":{data}}}"#)
    }

    fn writer(group: &StoreGroup) -> StoreWriter {
        let mut writer = StoreWriter::new::<ControllerRevision>(Arc::new(Store::new()), group.clone(), false);
        writer.read = |json, specs| {
            DECODED.set(DECODED.get() + 1);
            read::<ControllerRevision>(json, specs)
        };
        writer
    }

    fn list(writer: &StoreWriter, items: &[String]) {
        let mut pages = Pages::default();
        writer.page(format!(r#"{{"items":[{}]}}"#, items.join(",")).as_bytes(), &mut pages).unwrap();
        writer.replace(pages, 9);
    }

    /// Applies one batch and returns the number of decoded objects.
    fn watch(writer: &StoreWriter, events: &[(&str, String)]) -> usize {
        let line = |(kind, object): &(&str, String)| format!(r#"{{"type":"{kind}","object":{object}}}"#);
        let lines: Vec<String> = events.iter().map(line).collect();
        let events: Vec<Event<'_>> = lines.iter().map(|line| event::parse(line).unwrap()).collect();
        DECODED.set(0);
        writer.apply(&events);
        DECODED.get()
    }

    fn version(object: &ControllerRevision) -> String {
        let meta = &object.metadata;
        format!("{}@{}", meta.uid.as_deref().unwrap(), meta.resource_version.as_deref().unwrap())
    }

    fn stored(writer: &StoreWriter) -> Vec<Arc<ControllerRevision>> {
        writer.store.list()
    }

    fn versions(writer: &StoreWriter) -> Vec<String> {
        stored(writer).iter().map(|object| version(object)).collect()
    }

    fn changes(subscription: &mut Subscription<ControllerRevision>) -> Vec<String> {
        let describe = |change: Change<ControllerRevision>| match change {
            Change::Added(new) => format!("added {}", version(&new)),
            Change::Modified { old, new } => format!("{} to {}", version(&old), version(&new)),
            Change::Deleted(old) => format!("deleted {}", version(&old)),
        };
        std::iter::from_fn(|| subscription.try_next()).map(describe).collect()
    }

    #[test]
    fn list_skips_only_undecodable_objects() {
        let writer = writer(&StoreGroup::default());
        // The second object would exceed the parser's depth limit if the enclosing list counted. The third exceeds it
        // anyway.
        list(&writer, &[object("a", "a", 1, 1), object("b", "b", 2, 125), object("c", "c", 3, 5_000)]);
        assert_eq!(versions(&writer), ["a@1", "b@2"]);
        assert!(writer.store.is_synced() && stored(&writer)[0].metadata.managed_fields.is_none());
    }

    #[test]
    fn undecodable_update_keeps_the_last_decodable_version_until_deletion() {
        let writer = writer(&StoreGroup::default());
        list(&writer, &[object("a", "a", 1, 1)]);
        watch(&writer, &[("MODIFIED", object("a", "a", 10, 1)), ("MODIFIED", object("a", "a", 11, 5_000))]);
        list(&writer, &[object("a", "a", 11, 5_000)]);
        assert_eq!(versions(&writer), ["a@10"]);
        watch(&writer, &[("DELETED", object("a", "a", 12, 5_000))]);
        assert_eq!((writer.store.len(), writer.store.observed()), (0, 12));
    }

    #[test]
    fn decodes_only_the_latest_version_in_a_batch() {
        for size in [2, 200] {
            let writer = writer(&StoreGroup::default());
            let events: Vec<_> = (1..=size).map(|revision| ("MODIFIED", object("a", "a", revision, 1))).collect();
            assert_eq!(watch(&writer, &events), 1);
            assert_eq!((versions(&writer), writer.store.observed()), (vec![format!("a@{size}")], size));
        }
    }

    #[test]
    fn batch_delivers_the_same_changes_as_single_events() {
        // Every sequence of five steps. A step writes the object, deletes it, or replaces it with a new UID.
        for (mut steps, listed) in (0..3_u32.pow(5)).flat_map(|steps| [(steps, 0), (steps, 1_usize)]) {
            let (mut events, mut uid) = (Vec::new(), 0);
            for revision in 10..15 {
                uid += u32::from(steps % 3 == 2);
                let kind = if steps % 3 == 1 { "DELETED" } else { "MODIFIED" };
                events.push((kind, object("a", &uid.to_string(), revision, 1)));
                steps /= 3;
            }
            let [batched, single] = [5, 1].map(|size| {
                let writer = writer(&StoreGroup::default());
                list(&writer, &[object("a", "0", 1, 1)][..listed]);
                let mut subscription = Subscription::new(writer.store.subscribe());
                assert_eq!(changes(&mut subscription).len(), listed);
                for batch in events.chunks(size) {
                    watch(&writer, batch);
                }
                (changes(&mut subscription), versions(&writer), writer.store.observed())
            });
            assert_eq!(batched, single, "{events:?}");
        }
    }

    #[test]
    fn group_shares_equal_versions_only() {
        let group = StoreGroup::default();
        let (first, second) = (writer(&group), writer(&group));
        let is_shared = || Arc::ptr_eq(&stored(&first)[0], &stored(&second)[0]);
        list(&first, &[object("a", "a", 1, 1)]);
        list(&second, &[object("a", "a", 1, 1)]);
        assert!(is_shared());
        let update = |revision| [("MODIFIED", object("a", "a", revision, 1))];
        assert_eq!((watch(&second, &update(10)), watch(&first, &update(10))), (1, 0));
        assert!(is_shared());
        assert_eq!((watch(&first, &update(12)), watch(&second, &update(11))), (1, 1));
        assert_eq!(versions(&second), ["a@11"]);
    }

    #[test]
    fn group_does_not_share_objects_from_the_offline_cache() {
        let group = StoreGroup::default();
        let (offline, online) = (writer(&group), writer(&group));
        offline.load_offline_cache(&[object("a", "a", 1, 1).into_bytes()]);
        list(&online, &[object("a", "a", 1, 1)]);
        assert!(!Arc::ptr_eq(&stored(&offline)[0], &stored(&online)[0]));
    }
}
