//! DELETE of a collection: every object that the selectors accept. Several are under way at a time, for the store flushes their writes
//! together; they begin and are told of in the list's order. After a failure no more begin, and those under way are waited for.

use std::{future::Future, sync::Arc};

use futures::{StreamExt, stream::FuturesOrdered};
use http::Response;
use objects::{status::Status, strategy::deletion::DeleteOptions};
use serde_json::Value;

use super::{body, delete, options};
use crate::{
    access::{audit::trail::Trail, authn::User},
    admission::Api,
    plain::{
        body::Body,
        memory::{ALONE, Hold, of_json},
    },
    state::{conversion, place::Place},
    stored::{cache::Entry, registry::Resource, selection::Selection},
    verbs::{call::Call, respond},
};

/// Deletions that are under way at a time. Each has a seat among all requests.
pub(crate) const SIDE_BY_SIDE: usize = 16;
/// For the trees of what was deleted, and again for those of what is being deleted, unless it is one alone.
const ROOM: usize = 16 << 20;
/// What the smallest of them takes.
const SMALLEST: usize = 16 << 10;
/// More than there is room for in the head of an answer.
const WARNINGS: usize = 1024;

/// How one object's deletion ended.
struct Done {
    /// Memory that was taken for it.
    tree: usize,
    /// The object, unless somebody else was quicker.
    deleted: Result<Option<Value>, Status>,
    warnings: Vec<String>,
}

/// What was deleted, for the answer, in the memory of its request.
struct Told<'h> {
    items: Vec<Value>,
    warnings: Vec<String>,
    hold: Option<&'h Hold>,
    /// For the items.
    held: usize,
    /// For what is under way.
    lent: usize,
    /// No more is told: there was too little room for all.
    is_over: bool,
}

impl Told<'_> {
    fn new(hold: Option<&Hold>) -> Told<'_> {
        Told { items: Vec::new(), warnings: Vec::new(), hold, held: 0, lent: 0, is_over: false }
    }

    /// Takes memory for the tree of the next object, if need be that of the others.
    fn make_room(&mut self, tree: usize) -> Result<(), Status> {
        if let Some(hold) = self.hold
            && hold.grow(tree).is_err()
        {
            self.forget();
            hold.grow(tree)?;
        }
        self.lent += tree;
        Ok(())
    }

    fn add(&mut self, done: Done) -> Result<(), Status> {
        let room = WARNINGS.saturating_sub(self.warnings.len());
        self.warnings.extend(done.warnings.into_iter().take(room));
        self.lent -= done.tree;
        self.held += done.tree;
        let deleted = done.deleted.map(|deleted| self.items.extend(deleted));
        if self.is_over || self.held >= ROOM {
            self.forget();
        }
        deleted
    }

    fn forget(&mut self) {
        self.items.clear();
        self.is_over = true;
        let held = std::mem::take(&mut self.held);
        self.hold.iter().for_each(|hold| hold.shrink(held));
    }
}

/// Does all `jobs`, each of which comes with the memory that it takes.
async fn carry_out<J>(jobs: impl Iterator<Item = (usize, J)>, told: &mut Told<'_>) -> Result<(), Status>
where
    J: Future<Output = Done>,
{
    let mut under_way = FuturesOrdered::new();
    let mut ended = begin_all(jobs, told, &mut under_way).await;
    // To break off would leave open whether they were deleted.
    while let Some(done) = under_way.next().await {
        ended = ended.and(told.add(done));
    }
    ended
}

/// Begins one after the other, as soon as there is room for it.
async fn begin_all<J>(
    jobs: impl Iterator<Item = (usize, J)>,
    told: &mut Told<'_>,
    under_way: &mut FuturesOrdered<J>,
) -> Result<(), Status>
where
    J: Future<Output = Done>,
{
    for (tree, job) in jobs {
        while under_way.len() >= SIDE_BY_SIDE || told.lent + tree > ROOM {
            let Some(done) = under_way.next().await else { break };
            told.add(done)?;
        }
        while let Err(refusal) = told.make_room(tree) {
            let done = under_way.next().await.ok_or(refusal)?;
            told.add(done)?;
        }
        under_way.push_back(job);
    }
    Ok(())
}

/// What is to become of each object.
struct Order<'c> {
    api: &'c Api,
    user: &'c User,
    trail: &'c Trail,
    resource: &'c Arc<Resource>,
    options: &'c DeleteOptions,
    dry_run: bool,
}

impl Order<'_> {
    async fn delete(&self, entry: Arc<Entry>, tree: usize) -> Done {
        let place = Place {
            resource: self.resource.clone(),
            namespace: entry.namespace(),
            name: entry.name(),
            subresource: "",
        };
        let mut warnings = Vec::new();
        let (told, trail) = (&mut warnings, Some(self.trail));
        let deleted = delete::delete_object(self.api, self.user, &place, self.options, self.dry_run, told, trail).await;
        let deleted = match deleted {
            Ok(delete::Deleted::Gone(value) | delete::Deleted::Marked(value)) => Ok(Some(value)),
            Err(status) if status.is_not_found() => Ok(None),
            Err(status) => Err(status),
        };
        Done { tree, deleted, warnings }
    }
}

/// Answers a DELETE of a collection with what was in it, or with an empty list where that takes much memory: a namespace that goes may
/// hold any number of objects, and clients only look at the code.
pub(crate) async fn delete_collection(call: &mut Call, place: &Place<'_>) -> Result<Response<Body>, Status> {
    let selection = Selection::of(&call.query, &place.resource)?;
    call.query.integer("timeoutSeconds")?;
    let body = body::optional_value(call, "DeleteOptions").await?;
    let (options, dry_run) = options::delete_options(&call.query, body.as_ref())?;
    call.warnings.extend(options::unsaid(&place.resource, &options));
    call.api.hub.linearize().await?;
    let cache = call.api.hub.of(&place.resource)?;
    let mut entries = cache.list(place.namespace, |entry| selection.may_match(entry)).entries;
    if selection.is_late() {
        entries = conversion::selected(&call.api, &place.resource, &selection, entries, call.hold.as_ref()).await?;
    }
    let hold = call.hold.clone();
    let mut told = Told::new(hold.as_deref());
    let (api, user, trail) = (&*call.api, &*call.user, &call.trail);
    let order = Order { api, user, trail, resource: &place.resource, options: &options, dry_run };
    let jobs = entries.into_iter().map(|entry| {
        let tree = of_json(&entry.value).clamp(SMALLEST, ALONE);
        (tree, Box::pin(order.delete(entry, tree)))
    });
    let ended = carry_out(jobs, &mut told).await;
    call.warnings.append(&mut told.warnings);
    ended?;
    let list = serde_json::json!({
        "apiVersion": place.resource.api_version,
        "kind": place.resource.kind.list_kind,
        "metadata": {"resourceVersion": call.api.config.store.revision().to_string()},
        "items": told.items,
    });
    respond::value(call, 200, &list)
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use serde_json::json;
    use tokio::task::yield_now;

    use super::*;
    use crate::plain::memory::Memory;

    /// Counts what is under way.
    #[derive(Default)]
    struct Busy {
        now: Cell<usize>,
        most: Cell<usize>,
        begun: Cell<usize>,
    }

    impl Busy {
        async fn delete(&self, number: usize, tree: usize, deleted: Result<Option<Value>, Status>) -> Done {
            self.begun.set(self.begun.get() + 1);
            self.now.set(self.now.get() + 1);
            self.most.set(self.most.get().max(self.now.get()));
            // The later ones of each three end first.
            for _ in 0..3 - number % 3 {
                yield_now().await;
            }
            self.now.set(self.now.get() - 1);
            Done { tree, deleted, warnings: vec![number.to_string()] }
        }
    }

    #[tokio::test]
    async fn several_are_deleted_at_a_time_and_told_of_in_order() {
        let (busy, mut told) = (Busy::default(), Told::new(None));
        let jobs = (0..100).map(|n| (1, busy.delete(n, 1, Ok(Some(json!(n))))));
        carry_out(jobs, &mut told).await.unwrap();
        assert_eq!((busy.most.get(), told.held, told.lent), (SIDE_BY_SIDE, 100, 0));
        assert_eq!(told.items, (0..100).map(|n| json!(n)).collect::<Vec<_>>());
        assert_eq!(told.warnings, (0..100).map(|n| n.to_string()).collect::<Vec<_>>());
    }

    #[tokio::test]
    async fn large_ones_are_deleted_alone() {
        let (busy, mut told) = (Busy::default(), Told::new(None));
        let jobs = (0..5).map(|n| (ROOM, busy.delete(n, ROOM, Ok(None))));
        carry_out(jobs, &mut told).await.unwrap();
        assert_eq!((busy.most.get(), busy.begun.get(), told.lent), (1, 5, 0));
    }

    #[tokio::test]
    async fn after_a_failure_none_begins_and_none_is_broken_off() {
        let (busy, mut told) = (Busy::default(), Told::new(None));
        let jobs = (0..100).map(|n| {
            let deleted = if n < 20 { Ok(None) } else { Err(Status::bad_request(n.to_string())) };
            (1, busy.delete(n, 1, deleted))
        });
        let status = carry_out(jobs, &mut told).await.unwrap_err();
        assert_eq!(status.message(), "20");
        assert!((21..=20 + SIDE_BY_SIDE).contains(&busy.begun.get()), "{}", busy.begun.get());
        assert_eq!((busy.now.get(), told.lent), (0, 0));
    }

    #[tokio::test]
    async fn who_finds_no_memory_waits_for_those_under_way() {
        let hold = Memory::new().hold("u").unwrap();
        while hold.grow(1 << 20).is_ok() {}
        hold.shrink(3 << 20);
        let (busy, mut told) = (Busy::default(), Told::new(Some(&hold)));
        let jobs = (0..9).map(|n| (1 << 20, busy.delete(n, 1 << 20, Ok(Some(json!(n))))));
        carry_out(jobs, &mut told).await.unwrap();
        assert_eq!((busy.most.get(), busy.begun.get(), told.items.len()), (3, 9, 0));
        let jobs = std::iter::once((5 << 20, busy.delete(0, 5 << 20, Ok(None))));
        assert!(carry_out(jobs, &mut told).await.is_err());
    }

    #[test]
    fn where_memory_is_short_all_are_deleted_and_none_is_told() {
        let hold = Memory::new().hold("u").unwrap();
        let mut told = Told::new(Some(&hold));
        let done = |tree| Done { tree, deleted: Ok(Some(json!({}))), warnings: Vec::new() };
        told.make_room(8 << 20).unwrap();
        told.add(done(8 << 20)).unwrap();
        while hold.grow(1 << 20).is_ok() {}
        assert_eq!(told.items.len(), 1);
        for _ in 0..3 {
            told.make_room(7 << 20).unwrap();
            told.add(done(7 << 20)).unwrap();
            assert!(told.items.is_empty());
        }
        assert!(told.make_room(9 << 20).is_err());
    }
}
