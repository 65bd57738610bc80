//! TCP traffic between two network namespaces.
//!
//! Rates are per CPU second of this process. The kernel forwards a packet through virtual devices on the sender's
//! thread, so that time includes the whole path. Both ends share one CPU, which excludes the cost of waking another.

use std::fs::File;
use std::io::{self, Read as _, Write as _};
use std::net::{IpAddr, Ipv4Addr, Shutdown, SocketAddr, TcpListener, TcpStream};
use std::panic::resume_unwind;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::Context as _;
use nix::sched::{CpuSet, sched_getcpu, sched_setaffinity};
use nix::unistd::Pid;
use rk_tests::host::in_namespace;

use crate::bench::processes;

pub(super) const PORT: u16 = 5001;
const DURATION: Duration = Duration::from_secs(1);
const TIMEOUT: Duration = Duration::from_secs(5);
const MIB: usize = 1 << 20;
/// The size of each read and write in the throughput test.
const CHUNK: usize = 128 << 10;
/// The size of each request and response in the round trip test.
const MESSAGE: usize = 100;

/// The network namespaces of a client and a server, and the address at which the client reaches the server.
pub(super) struct NetworkPath {
    pub(super) client: File,
    pub(super) server: File,
    pub(super) address: IpAddr,
}

impl NetworkPath {
    /// Returns the client's and the server's end of a new connection.
    pub(super) fn connect(&self) -> io::Result<(TcpStream, TcpStream)> {
        let listener = in_namespace(&self.server, || TcpListener::bind((Ipv4Addr::UNSPECIFIED, PORT)))?;
        let address = SocketAddr::new(self.address, PORT);
        let client = in_namespace(&self.client, || TcpStream::connect_timeout(&address, TIMEOUT))?;
        let (server, _) = listener.accept()?;
        for stream in [&client, &server] {
            stream.set_read_timeout(Some(TIMEOUT))?;
            stream.set_write_timeout(Some(TIMEOUT))?;
        }
        Ok((client, server))
    }

    /// MiB per CPU second over one connection.
    pub(super) fn throughput(&self) -> anyhow::Result<f64> {
        let (client, server) = self.connect()?;
        per_cpu_second(|| {
            thread::scope(|scope| -> io::Result<u32> {
                let receiver = scope.spawn(|| receive(&server));
                let sent = send(&client)?;
                receiver.join().unwrap_or_else(|panic| resume_unwind(panic))?;
                Ok(sent)
            })
        })
    }

    /// Requests with their responses per CPU second, one at a time over one connection.
    pub(super) fn round_trips(&self) -> anyhow::Result<f64> {
        let (mut client, mut server) = self.connect()?;
        per_cpu_second(|| {
            let (started, mut message, mut count) = (Instant::now(), [0; MESSAGE], 0);
            while started.elapsed() < DURATION {
                client.write_all(&message)?;
                server.read_exact(&mut message)?;
                server.write_all(&message)?;
                client.read_exact(&mut message)?;
                count += 1;
            }
            Ok(count)
        })
    }
}

/// Sends for [`DURATION`], and returns the number of MiB.
fn send(mut stream: &TcpStream) -> io::Result<u32> {
    let (started, chunk, mut sent) = (Instant::now(), vec![1; CHUNK], 0);
    while started.elapsed() < DURATION {
        for _ in 0..MIB / CHUNK {
            stream.write_all(&chunk)?;
        }
        sent += 1;
    }
    stream.shutdown(Shutdown::Write)?;
    Ok(sent)
}

fn receive(mut stream: &TcpStream) -> io::Result<()> {
    let mut chunk = vec![0; CHUNK];
    while stream.read(&mut chunk)? > 0 {}
    Ok(())
}

/// Runs `work` and the threads that it starts on one CPU, and divides its result by the CPU time.
fn per_cpu_second(work: impl FnOnce() -> io::Result<u32> + Send) -> anyhow::Result<f64> {
    let cpu_seconds = || processes::cpu_seconds(std::process::id()).context("cannot read the benchmark's CPU time");
    let pinned = || -> io::Result<u32> {
        let mut cpus = CpuSet::new();
        cpus.set(sched_getcpu()?)?;
        sched_setaffinity(Pid::from_raw(0), &cpus)?;
        work()
    };
    let before = cpu_seconds()?;
    let count = thread::scope(|scope| scope.spawn(pinned).join()).unwrap_or_else(|panic| resume_unwind(panic))?;
    Ok(f64::from(count) / (cpu_seconds()? - before))
}
