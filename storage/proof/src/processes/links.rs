//! Proxies between member processes, one per direction of each pair, that can drop or delay messages.

use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use storage::MemberId;
use tokio::io::AsyncReadExt;
use tokio::net::{UnixListener, UnixStream};
use tokio::task::JoinHandle;
use tokio::time::sleep;

use super::wire;
use crate::seeded::Seeded;

#[derive(Debug)]
struct State {
    random: Seeded,
    /// The directed links that drop messages.
    cuts: BTreeSet<(MemberId, MemberId)>,
    /// The maximum delay in each direction, in milliseconds.
    delay: u64,
}

#[derive(Clone, Debug)]
pub(super) struct Links {
    run: PathBuf,
    state: Arc<Mutex<State>>,
}

/// A running proxy. Dropping it stops the proxy.
pub(super) struct Link(JoinHandle<()>);

impl Drop for Link {
    fn drop(&mut self) {
        self.0.abort();
    }
}

impl Links {
    pub(super) fn new(run: &Path, random: Seeded) -> Self {
        let state = State { random, cuts: BTreeSet::new(), delay: 0 };
        Self { run: run.to_owned(), state: Arc::new(Mutex::new(state)) }
    }

    pub(super) fn cut(&self, from: MemberId, to: MemberId) {
        self.state.lock().cuts.insert((from, to));
    }

    pub(super) fn slow_down(&self, delay: u64) {
        self.state.lock().delay = delay;
    }

    pub(super) fn heal(&self) {
        let mut state = self.state.lock();
        state.cuts.clear();
        state.delay = 0;
    }

    /// Starts the proxy from one member to another.
    pub(super) fn connect(&self, from: MemberId, to: MemberId) -> io::Result<Link> {
        let listener = UnixListener::bind(wire::link(&self.run, from, to))?;
        let this = self.clone();
        let proxy = async move {
            while let Ok((stream, _)) = listener.accept().await {
                let this = this.clone();
                // A broken connection is just another fault.
                tokio::spawn(async move { drop(this.forward(stream, from, to).await) });
            }
        };
        Ok(Link(tokio::spawn(proxy)))
    }

    /// Discards the traffic until the caller gives up.
    async fn silence(stream: &mut UnixStream) -> io::Result<()> {
        stream.read(&mut [0; 1]).await.map(drop)
    }

    async fn simulate_transit(&self, from: MemberId, to: MemberId) -> bool {
        let delay = {
            let mut state = self.state.lock();
            let most = state.delay;
            Duration::from_millis(state.random.below(most + 1))
        };
        if !delay.is_zero() {
            sleep(delay).await;
        }
        !self.state.lock().cuts.contains(&(from, to))
    }

    async fn forward(&self, mut stream: UnixStream, from: MemberId, to: MemberId) -> io::Result<()> {
        let (sender, request) = wire::read_request(&mut stream).await?;
        if !self.simulate_transit(from, to).await {
            return Self::silence(&mut stream).await;
        }
        let Ok(mut far) = UnixStream::connect(wire::peer_socket(&self.run, to)).await else {
            return wire::write_response(&mut stream, None).await;
        };
        wire::write_request(&mut far, sender, &request).await?;
        let answer = wire::read_response(&mut far).await?;
        if !self.simulate_transit(to, from).await {
            return Self::silence(&mut stream).await;
        }
        wire::write_response(&mut stream, answer.as_deref()).await
    }
}
