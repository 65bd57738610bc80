//! A client that sends requests continuously from a host or a pod, and records failures and the longest gap between
//! responses.

use nix::sched::{CloneFlags, setns};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::fs::File;
use std::io::{Read, Write};
use std::net::{Ipv4Addr, SocketAddr, SocketAddrV4, TcpStream, UdpSocket};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

/// The interval between requests.
const REQUEST_INTERVAL: Duration = Duration::from_millis(50);
/// Three times the delay that a lost SYN causes.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(3);

/// The kind of request.
#[derive(Debug, Clone)]
pub enum Ask {
    /// An HTTP GET of `/` on a new connection.
    Page(SocketAddrV4),
    /// Resolves a name with the first DNS server that responds.
    Name { servers: Vec<Ipv4Addr>, name: String },
    /// An HTTP GET of `/` on port 80 of a DNS name.
    NamedPage { servers: Vec<Ipv4Addr>, name: String },
}

/// A running client. Dropping it ends it.
#[derive(Debug)]
pub struct Traffic {
    what: String,
    stop: Arc<AtomicBool>,
    seen: Arc<Mutex<Seen>>,
    thread: Option<JoinHandle<()>>,
}

/// A client's results.
#[derive(Debug, Clone, Default)]
pub struct Seen {
    /// The count of each distinct response.
    pub answers: BTreeMap<String, usize>,
    /// The time and error of each failure.
    pub failures: Vec<(Instant, String)>,
    /// The longest gap between responses.
    pub longest: Duration,
    last: Option<Instant>,
}

impl Seen {
    pub fn answered(&self) -> usize {
        self.answers.values().sum()
    }

    fn note(&mut self, asked: Instant, outcome: Result<String, String>) {
        let now = Instant::now();
        match outcome {
            Ok(answer) => {
                *self.answers.entry(answer).or_default() += 1;
                if let Some(last) = self.last.replace(now) {
                    self.longest = self.longest.max(now - last);
                }
            }
            Err(error) => self.failures.push((asked, error)),
        }
    }
}

impl Traffic {
    /// # Panics
    /// When `namespace`, a network namespace, cannot be entered.
    pub fn start(what: &str, namespace: &File, ask: Ask) -> Self {
        let namespace = namespace.try_clone().expect("share the namespace");
        let (stop, seen) = (Arc::new(AtomicBool::new(false)), Arc::new(Mutex::new(Seen::default())));
        let (ending, shared) = (stop.clone(), seen.clone());
        let thread = std::thread::spawn(move || {
            setns(namespace, CloneFlags::CLONE_NEWNET).expect("enter the namespace");
            while !ending.load(Ordering::Relaxed) {
                let asked = Instant::now();
                let outcome = ask.once().map_err(|error| error.to_string());
                shared.lock().note(asked, outcome);
                std::thread::park_timeout(REQUEST_INTERVAL);
            }
        });
        Self { what: what.to_owned(), stop, seen, thread: Some(thread) }
    }

    /// Waits for `more` further responses.
    pub fn goes_on(&self, more: usize, limit: Duration) {
        self.has_answered(self.answered() + more, limit);
    }

    /// The number of responses since the results were last taken.
    pub fn answered(&self) -> usize {
        self.seen.lock().answered()
    }

    /// Waits until there are `wanted` responses since the results were last taken.
    pub fn has_answered(&self, wanted: usize, limit: Duration) {
        crate::until(&format!("{}: answers", self.what), limit, || {
            let seen = self.seen.lock();
            if seen.answered() >= wanted { Ok(()) } else { Err(format!("{:?}", seen.failures.last())) }
        });
    }

    /// Takes the results since the last call. The current gap keeps counting.
    pub fn take(&self) -> Seen {
        let mut seen = self.seen.lock();
        let last = seen.last;
        std::mem::replace(&mut *seen, Seen { last, ..Seen::default() })
    }

    /// Asserts that nothing has failed since the last call, and returns the longest gap between responses.
    ///
    /// # Panics
    /// If a request failed.
    pub fn never_failed(&self, when: &str) -> Duration {
        let seen = self.take();
        println!("{when}: {}: {} answers, longest wait {:?}", self.what, seen.answered(), seen.longest);
        assert!(seen.failures.is_empty(), "{when}: {}: {:?}", self.what, seen.failures);
        assert!(seen.answered() > 0, "{when}: {}: nothing was asked", self.what);
        seen.longest
    }
}

impl Drop for Traffic {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
        if let Some(thread) = self.thread.take() {
            // Its panic was already printed.
            drop(thread.join());
        }
    }
}

impl Ask {
    /// Sends one request from the calling thread's network namespace, and returns the response.
    pub fn once(&self) -> std::io::Result<String> {
        match self {
            Self::Page(address) => page(*address),
            Self::Name { servers, name } => lookup(servers, name).map(|ip| ip.to_string()),
            Self::NamedPage { servers, name } => page(SocketAddrV4::new(lookup(servers, name)?, 80)),
        }
    }
}

/// Tries each server twice, as resolvers do.
fn lookup(servers: &[Ipv4Addr], name: &str) -> std::io::Result<Ipv4Addr> {
    let mut last = Err(std::io::ErrorKind::NotFound.into());
    for server in servers.iter().chain(servers) {
        last = resolve(*server, name);
        if last.is_ok() {
            break;
        }
    }
    last
}

fn page(address: SocketAddrV4) -> std::io::Result<String> {
    let mut stream = TcpStream::connect_timeout(&SocketAddr::V4(address), REQUEST_TIMEOUT)?;
    stream.set_read_timeout(Some(REQUEST_TIMEOUT))?;
    stream.set_write_timeout(Some(REQUEST_TIMEOUT))?;
    stream.write_all(b"GET / HTTP/1.0\r\n\r\n")?;
    let mut answer = String::new();
    stream.read_to_string(&mut answer)?;
    let (head, body) = answer.split_once("\r\n\r\n").unwrap_or_default();
    if head.contains(" 200 ") { Ok(body.trim().to_owned()) } else { Err(std::io::Error::other(answer)) }
}

fn resolve(server: Ipv4Addr, name: &str) -> std::io::Result<Ipv4Addr> {
    let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0))?;
    socket.connect((server, 53))?;
    socket.set_read_timeout(Some(Duration::from_secs(1)))?;
    socket.send(&dns_query(name)?)?;
    let mut response = [0; 512];
    let read = socket.recv(&mut response)?;
    dns_address(&response[..read])
}

/// A DNS query for the A record of `name`.
pub fn dns_query(name: &str) -> std::io::Result<Vec<u8>> {
    let mut query = vec![0x12, 0x34, 1, 0, 0, 1, 0, 0, 0, 0, 0, 0];
    for label in name.split('.') {
        query.push(u8::try_from(label.len()).map_err(std::io::Error::other)?);
        query.extend_from_slice(label.as_bytes());
    }
    query.extend_from_slice(&[0, 0, 1, 0, 1]);
    Ok(query)
}

/// The only address in the response to a [`dns_query`].
pub fn dns_address(response: &[u8]) -> std::io::Result<Ipv4Addr> {
    // The only answer is the last record, and its last four bytes are the address.
    match response {
        [0x12, 0x34, _, code, _, _, 0, 1, .., a, b, c, d] if code & 0xf == 0 => Ok(Ipv4Addr::new(*a, *b, *c, *d)),
        other => Err(std::io::Error::other(format!("unexpected DNS response: {other:?}"))),
    }
}
