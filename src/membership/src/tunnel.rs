//! The reverse tunnel through which a server reaches a node's kubelet API.
//!
//! The agent sends `GET /rk/v1/tunnel` with its node certificate and `Upgrade: rk-tunnel/1`. The connection then
//! carries yamux: the server opens streams, and the agent serves each as an HTTP/1.1 connection. An agent therefore
//! needs no open port and can be behind NAT.
//!
//! Every node, including a server's, keeps a tunnel to each other server ([`connections`]). Both ends detect a dead
//! peer ([`keepalive`]) and avoid a write deadlock ([`deadlock_guard`]).

mod agent;
pub mod connections;
mod deadlock_guard;
mod frame_writer;
mod keepalive;
pub mod server;
mod stream_limits;

pub const PATH: &str = "/rk/v1/tunnel";
pub const PROTOCOL: &str = "rk-tunnel/1";

/// The limit of concurrent streams in a tunnel. Each log follow, exec, attach or port-forward uses one.
const MAX_STREAMS: usize = 1024;
/// Set well above `MAX_STREAMS`, because yamux closes the whole connection when its limit is exceeded, and the two ends
/// release streams at different times.
const YAMUX_STREAMS: usize = 2 * MAX_STREAMS;
/// The largest frame body. With its header, it fills one TLS write.
const MAX_BODY_BYTES: usize = egress::relay::WRITE_BYTES - frame_writer::HEADER_BYTES;

fn yamux_config() -> yamux::Config {
    let mut config = yamux::Config::default();
    config.set_max_num_streams(YAMUX_STREAMS);
    config.set_split_send_size(MAX_BODY_BYTES);
    // yamux needs at least 256 KiB for each stream. This limit covers the whole connection.
    config.set_max_connection_receive_window(Some(YAMUX_STREAMS * 256 * 1024));
    config
}

/// Both ends of a tunnel over a pipe.
#[cfg(test)]
mod tests {
    use super::agent::accept;
    use super::server::{TunnelError, TunnelStream, Tunnels};
    use super::{MAX_STREAMS, keepalive};
    use apiserver::User;
    use objects::nodes::uplink::Uplink;
    use std::time::Duration;
    use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream};
    use tokio::task::JoinHandle;
    use tokio::time::Instant;

    fn serve(tunnels: &Tunnels, end: DuplexStream) -> JoinHandle<()> {
        let tunnels = tunnels.clone();
        tokio::spawn(async move { tunnels.serve("edge".into(), end).await })
    }

    fn administrator() -> User {
        User::new("admin", ["system:masters"])
    }

    async fn open(tunnels: &Tunnels) -> TunnelStream {
        loop {
            match tunnels.open("edge", &administrator()).await {
                Ok(stream) => return stream,
                Err(_) => tokio::task::yield_now().await,
            }
        }
    }

    /// An agent that replies to each stream's four bytes in reverse.
    fn reversing(end: DuplexStream) -> JoinHandle<Result<(), yamux::ConnectionError>> {
        tokio::spawn(accept(end, Uplink::Unmetered, |mut stream| {
            tokio::spawn(async move {
                let mut got = [0; 4];
                if stream.read_exact(&mut got).await.is_ok() {
                    got.reverse();
                    stream.write_all(&got).await.unwrap();
                    stream.shutdown().await.unwrap();
                }
            });
        }))
    }

    async fn assert_round_trip(mut stream: TunnelStream) {
        stream.write_all(b"ping").await.unwrap();
        let mut answer = String::new();
        stream.read_to_string(&mut answer).await.unwrap();
        assert_eq!(answer, "gnip");
    }

    #[tokio::test]
    async fn streams_reach_the_agent_and_end_with_the_tunnel() {
        let (server_end, agent_end) = tokio::io::duplex(64 * 1024);
        let tunnels = Tunnels::default();
        assert!(matches!(tunnels.open("edge", &administrator()).await, Err(TunnelError::NotConnected(_))));
        let served = serve(&tunnels, server_end);
        let agent = reversing(agent_end);
        assert_round_trip(open(&tunnels).await).await;
        agent.abort();
        served.await.unwrap();
        assert!(matches!(tunnels.open("edge", &administrator()).await, Err(TunnelError::NotConnected(_))));
    }

    #[tokio::test(start_paused = true)]
    async fn dead_agent_times_out_and_fails_its_streams() {
        let (server_end, _cut) = tokio::io::duplex(64 * 1024);
        let tunnels = Tunnels::default();
        let started = Instant::now();
        let served = serve(&tunnels, server_end);
        let mut stream = open(&tunnels).await;
        stream.write_all(b"ping").await.unwrap();
        assert!(stream.read_u8().await.is_err());
        served.await.unwrap();
        let silence = started.elapsed();
        assert!(silence >= keepalive::IDLE_TIMEOUT && silence <= Duration::from_secs(30), "{silence:?}");
        assert!(matches!(tunnels.open("edge", &administrator()).await, Err(TunnelError::NotConnected(_))));
    }

    #[tokio::test(start_paused = true)]
    async fn agent_times_out_a_dead_server() {
        let (_cut, agent_end) = tokio::io::duplex(64 * 1024);
        let ended = tokio::time::timeout(Duration::from_secs(30), reversing(agent_end)).await.unwrap().unwrap();
        assert!(ended.unwrap_err().to_string().contains("no data from the other end"));
    }

    #[tokio::test(start_paused = true)]
    async fn metered_tunnel_times_out_after_two_to_three_minutes() {
        let (server_end, _silent_agent) = tokio::io::duplex(64 * 1024);
        let (agent_end, _silent_server) = tokio::io::duplex(64 * 1024);
        let started = Instant::now();

        let server = async {
            Tunnels::default().serve_over("edge".into(), server_end, Uplink::Metered).await;
            started.elapsed()
        };
        let agent = async {
            accept(agent_end, Uplink::Metered, drop).await.unwrap_err();
            started.elapsed()
        };

        for silence in <[Duration; 2]>::from(tokio::join!(server, agent)) {
            assert!((115..=180).contains(&silence.as_secs()), "{silence:?}");
        }
    }

    #[tokio::test]
    async fn reconnect_closes_the_previous_tunnel() {
        let tunnels = Tunnels::default();
        let (former_end, _cut) = tokio::io::duplex(64 * 1024);
        let former = serve(&tunnels, former_end);
        let mut waiting = open(&tunnels).await;
        let (server_end, agent_end) = tokio::io::duplex(64 * 1024);
        let _served = serve(&tunnels, server_end);
        let _agent = reversing(agent_end);
        former.await.unwrap();
        assert!(waiting.read_u8().await.is_err());
        assert_round_trip(open(&tunnels).await).await;
    }

    #[tokio::test]
    async fn stream_over_the_limit_is_rejected_without_affecting_others() {
        async fn greeted(tunnels: &Tunnels) -> TunnelStream {
            let mut stream = open(tunnels).await;
            stream.write_all(b"x").await.unwrap();
            assert_eq!(stream.read_u8().await.unwrap(), b'h');
            stream
        }
        let (server_end, agent_end) = tokio::io::duplex(64 * 1024);
        let tunnels = Tunnels::default();
        let _served = serve(&tunnels, server_end);
        let _agent = tokio::spawn(accept(agent_end, Uplink::Unmetered, |mut stream| {
            tokio::spawn(async move {
                stream.write_all(b"hi").await.unwrap();
                // Keep the stream open until the server closes it.
                stream.read_to_end(&mut Vec::new()).await.unwrap();
            });
        }));
        let mut streams = Vec::new();
        while streams.len() < MAX_STREAMS {
            streams.push(greeted(&tunnels).await);
        }
        assert!(matches!(tunnels.open("edge", &administrator()).await, Err(TunnelError::Busy(_))));
        drop(streams.swap_remove(1));
        greeted(&tunnels).await;
        assert_eq!(streams[MAX_STREAMS / 2].read_u8().await.unwrap(), b'i');
    }

    /// A frame of yamux: type, flags, stream, length or value.
    fn frame(kind: u8, flags: u8, stream: u32, length: u32) -> [u8; 12] {
        let mut out = [0; 12];
        (out[1], out[3]) = (kind, flags);
        out[4..8].copy_from_slice(&stream.to_be_bytes());
        out[8..].copy_from_slice(&length.to_be_bytes());
        out
    }

    #[tokio::test(start_paused = true)]
    async fn agent_keeps_reading_while_writes_are_blocked() {
        let (mut server_end, agent_end) = tokio::io::duplex(1024);
        let (told, heard) = tokio::sync::oneshot::channel();
        let mut told = Some(told);
        let _agent = tokio::spawn(accept(agent_end, Uplink::Unmetered, move |stream| {
            let (mut input, mut output) = tokio::io::split(stream);
            tokio::spawn(async move { while output.write_all(&[0; 4096]).await.is_ok() {} });
            let told = told.take().unwrap();
            tokio::spawn(async move {
                let mut got = [0; 4];
                input.read_exact(&mut got).await.unwrap();
                told.send(got).unwrap();
            });
        }));
        // Open a stream with a large window, and never read from it.
        server_end.write_all(&frame(1, 1, 1, 1 << 20)).await.unwrap();
        // Paused time advances only when all tasks are idle, so the pipe is now full.
        tokio::time::sleep(Duration::from_secs(1)).await;
        server_end.write_all(&frame(2, 1, 0, 7)).await.unwrap();
        server_end.write_all(&frame(0, 0, 1, 4)).await.unwrap();
        server_end.write_all(b"data").await.unwrap();
        let got = tokio::time::timeout(Duration::from_secs(10), heard).await.expect("it reads no more");
        assert_eq!(got.unwrap(), *b"data");
    }
}
