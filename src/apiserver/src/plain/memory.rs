//! Memory that requests from the network hold, and for whom: bodies as they arrive, the trees they are parsed to, answers
//! that their clients have not read yet, watches. It never exceeds [`ALL`]; docs/reference/limits.md has the bound of the whole process.
//!
//! One rule shares it out: nobody holds more than three times of what is left after it. So a single client has most of it, and
//! whoever comes next still finds room, however many of the first one's requests are under way. Who finds none is asked to
//! come again. Used by the handler; the components of this process bound themselves, and stay outside.

mod aliases;
mod weight;

use std::{
    collections::HashMap,
    hash::{BuildHasher, RandomState},
    pin::Pin,
    sync::{
        Arc, Mutex, MutexGuard, PoisonError,
        atomic::{AtomicBool, AtomicUsize, Ordering},
    },
    task::{Context, Poll, ready},
};

use bytes::Bytes;
use futures::StreamExt;
use http::Response;
use http_body::{Frame, SizeHint};
use objects::status::Status;

pub(crate) use self::weight::{ALONE, of_body as tree_of, of_json};
use crate::plain::body::{Body, BoxError, RequestBody, request_body};

/// For all requests together.
const ALL: usize = 256 << 20;
/// The most that one request may ever hold, by the rule above.
const MOST: usize = ALL / 4 * 3;
/// What every request costs: its task, its head, its part of the connection's buffers, and small documents.
const REQUEST: usize = 16 << 10;
/// Seconds after which a client that was sent away may come again.
const COME_AGAIN: u32 = 1;

/// See the module.
pub(crate) struct Memory {
    state: Mutex<State>,
    hasher: RandomState,
}

struct State {
    free: usize,
    /// By the hash of a user's name.
    held: HashMap<u64, usize>,
}

impl State {
    fn take(&mut self, owner: u64, bytes: usize) -> bool {
        let held = self.held.get(&owner).copied().unwrap_or(0) + bytes;
        let fits = self.free.checked_sub(bytes).is_some_and(|left| held <= left.saturating_mul(3));
        if fits {
            self.free -= bytes;
            self.held.insert(owner, held);
        }
        fits
    }

    fn give_back(&mut self, owner: u64, bytes: usize) {
        self.free += bytes;
        if let Some(held) = self.held.get_mut(&owner) {
            *held = held.saturating_sub(bytes);
            if *held == 0 {
                self.held.remove(&owner);
            }
        }
    }
}

impl Memory {
    pub(crate) fn new() -> Arc<Memory> {
        let state = State { free: ALL, held: HashMap::new() };
        Arc::new(Memory { state: Mutex::new(state), hasher: RandomState::new() })
    }

    /// What a request of this user holds from its begin on.
    pub(crate) fn hold(self: &Arc<Self>, user: &str) -> Result<Arc<Hold>, Status> {
        let owner = self.hasher.hash_one(user);
        let (bytes, kept, refused) = (AtomicUsize::new(0), AtomicUsize::new(0), AtomicBool::new(false));
        let hold = Hold { memory: self.clone(), owner, bytes, kept, refused };
        hold.grow(REQUEST)?;
        Ok(Arc::new(hold))
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The memory of one request, until this is dropped: with the last piece of its answer, when that is sent.
pub(crate) struct Hold {
    memory: Arc<Memory>,
    owner: u64,
    bytes: AtomicUsize,
    /// What goes with pieces, and not with the request.
    kept: AtomicUsize,
    refused: AtomicBool,
}

impl Hold {
    /// Takes so much more, or says how to go on without.
    pub(crate) fn grow(&self, bytes: usize) -> Result<(), Status> {
        self.take(bytes, &self.bytes)
    }

    /// Gives back what is held no longer, though the request goes on.
    pub(crate) fn shrink(&self, bytes: usize) {
        self.give_back(bytes, &self.bytes);
    }

    /// The same bytes, which are counted from now on until nobody has them any more.
    pub(crate) fn keep(self: &Arc<Self>, bytes: Bytes) -> Result<Bytes, Status> {
        let counted = bytes.len();
        self.take(counted, &self.kept)?;
        Ok(Bytes::from_owner(Piece { bytes, counted, hold: self.clone() }))
    }

    fn take(&self, bytes: usize, part: &AtomicUsize) -> Result<(), Status> {
        let all = bytes.saturating_add(self.bytes.load(Ordering::Relaxed) + self.kept.load(Ordering::Relaxed));
        if all > MOST {
            let why = format!("this takes about {} MiB of memory, and one request may take {}", all >> 20, MOST >> 20);
            return Err(Status::too_large(&format!("{why}: ask for less at once")));
        }
        if self.memory.state().take(self.owner, bytes) {
            part.fetch_add(bytes, Ordering::Relaxed);
            return Ok(());
        }
        self.refused.store(true, Ordering::Relaxed);
        Err(busy())
    }

    fn give_back(&self, bytes: usize, part: &AtomicUsize) {
        // Most answers are no larger than what every request holds: that is not worth a lock.
        if bytes > 0 {
            part.fetch_sub(bytes, Ordering::Relaxed);
            self.memory.state().give_back(self.owner, bytes);
        }
    }

    /// A body whose bytes are counted as they come.
    pub(crate) fn metered(self: &Arc<Self>, body: RequestBody) -> RequestBody {
        request_body(Metered { body, hold: self.clone() })
    }

    /// Why a body that is metered could not be read: there was no room for it, or else what its reader says.
    pub(crate) fn reason(&self, of_reader: Status) -> Status {
        if self.refused.load(Ordering::Relaxed) { busy() } else { of_reader }
    }

    /// The request is carried out. What its client has not read yet of the answer goes on holding memory. No longer an answer than
    /// the request held already is ever refused: it may tell of something that was written.
    pub(crate) fn until_sent(self: Arc<Self>, response: Response<Body>) -> Result<Response<Body>, Status> {
        let (head, body) = response.into_parts();
        let body = match body {
            Body::Empty => Body::Empty,
            Body::Full(bytes) => {
                self.settle(bytes.len().max(REQUEST))?;
                Body::Full(Bytes::from_owner(Piece { bytes, counted: 0, hold: self }))
            }
            // Who reads too slowly for what others need is cut off; a watch goes on where it was.
            Body::Stream(chunks) => {
                self.settle(REQUEST)?;
                Body::stream(chunks.map(move |chunk| Ok(self.keep(chunk?)?)))
            }
        };
        Ok(Response::from_parts(head, body))
    }

    /// Holds so much from now on.
    fn settle(&self, bytes: usize) -> Result<(), Status> {
        let held = self.bytes.load(Ordering::Relaxed);
        if bytes > held {
            return self.grow(bytes - held);
        }
        self.shrink(held - bytes);
        Ok(())
    }
}

fn busy() -> Status {
    Status::too_many_requests("Too many requests, please try again later.", COME_AGAIN)
}

impl Drop for Hold {
    fn drop(&mut self) {
        self.memory.state().give_back(self.owner, *self.bytes.get_mut());
    }
}

/// Bytes on their way out, which the transport drops when it is done with them.
struct Piece {
    bytes: Bytes,
    /// What of the memory held goes with them, rather than with the request.
    counted: usize,
    hold: Arc<Hold>,
}

impl AsRef<[u8]> for Piece {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

impl Drop for Piece {
    fn drop(&mut self) {
        self.hold.give_back(self.counted, &self.hold.kept);
    }
}

/// A request's body on its way in.
struct Metered {
    body: RequestBody,
    hold: Arc<Hold>,
}

impl http_body::Body for Metered {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        let frame = ready!(Pin::new(&mut self.body).poll_frame(cx));
        if let Some(Ok(frame)) = &frame
            && let Some(data) = frame.data_ref()
            && let Err(status) = self.hold.grow(data.len())
        {
            return Poll::Ready(Some(Err(status.into())));
        }
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn who_floods_leaves_room_for_others() {
        let memory = Memory::new();
        let mut flood = Vec::new();
        while let Ok(hold) = memory.hold("flood")
            && hold.grow(1 << 20).is_ok()
        {
            flood.push(hold);
        }
        assert!((180..=192).contains(&flood.len()), "{}", flood.len());
        assert_eq!(memory.hold("flood").and_then(|hold| hold.grow(1 << 20)).unwrap_err().code(), 429);
        let node = memory.hold("system:node:a").unwrap();
        node.grow(3 << 20).unwrap();
        drop((flood, node));
        assert_eq!(memory.state().free, ALL);
        assert!(memory.state().held.is_empty());
    }

    #[test]
    fn what_can_never_fit_is_refused_for_good() {
        let memory = Memory::new();
        let hold = memory.hold("u").unwrap();
        assert_eq!(hold.grow(MOST + 1).unwrap_err().code(), 413);
        assert!(hold.grow(MOST / 2).is_ok());
        // Nor does it help to ask for it piece by piece.
        assert_eq!(hold.grow(MOST / 2).unwrap_err().code(), 413);
    }

    #[test]
    fn what_is_kept_counts_until_nobody_has_it() {
        let memory = Memory::new();
        let hold = memory.hold("u").unwrap();
        let mut copies: Vec<Bytes> = (0..3).map(|_| hold.keep(Bytes::from(vec![0; 1 << 20])).unwrap()).collect();
        let chunks = Body::stream(futures::stream::empty());
        drop(hold.until_sent(Response::new(chunks)).unwrap());
        assert_eq!(memory.state().free, ALL - REQUEST - (3 << 20));
        drop(copies.pop());
        assert_eq!(memory.state().free, ALL - REQUEST - (2 << 20));
        drop(copies);
        assert_eq!(memory.state().free, ALL);
    }

    #[test]
    fn an_answer_is_held_until_the_last_of_its_bytes_is_gone() {
        let memory = Memory::new();
        let answer = |hold: Arc<Hold>| hold.until_sent(Response::new(Body::from("x".repeat(1 << 20))));
        let hold = memory.hold("u").unwrap();
        hold.grow(5 << 20).unwrap();
        let Body::Full(bytes) = answer(hold).unwrap().into_body() else { panic!("it is whole") };
        let rest = bytes.slice(900..);
        drop(bytes);
        assert_eq!(memory.state().free, ALL - (1 << 20));
        drop(rest);
        assert_eq!(memory.state().free, ALL);
        // There is no more room, but this one has held as much before.
        let (one, other) = (memory.hold("u").unwrap(), memory.hold("u").unwrap());
        one.grow(1 << 20).unwrap();
        let flood: Vec<_> = std::iter::repeat_with(|| memory.hold("u")).map_while(Result::ok).collect();
        let kept = answer(one);
        assert!(kept.is_ok() && answer(other).is_err());
        drop((kept, flood));
    }

    #[tokio::test]
    async fn who_does_not_read_what_he_asked_for_is_cut_off() {
        let memory = Memory::new();
        let endless = futures::stream::repeat_with(|| Ok(Bytes::from(vec![0; 8 << 20])));
        let response = memory.hold("u").unwrap().until_sent(Response::new(Body::stream(endless))).unwrap();
        let Body::Stream(mut chunks) = response.into_body() else { panic!("it is a stream") };
        let mut unread = Vec::new();
        while let Some(Ok(chunk)) = chunks.next().await {
            unread.push(chunk);
        }
        assert_eq!(unread.len(), 23);
        drop(unread);
        assert!(chunks.next().await.unwrap().is_ok());
    }
}
