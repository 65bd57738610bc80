//! Happy Eyeballs (RFC 8305): connects to the first address that responds, so that a broken IP family costs 250 ms
//! instead of a minute.

use std::net::SocketAddr;
use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesUnordered;

/// Delay before the next address is tried in parallel.
const STAGGER: Duration = Duration::from_millis(250);

/// Starts staggered attempts, alternating IP families, until one succeeds, and drops the others. Returns the last error
/// if all fail, and `None` if there are no addresses.
pub async fn connect_first<T, E, F>(
    addresses: impl IntoIterator<Item = SocketAddr>,
    connect: impl Fn(SocketAddr) -> F,
) -> Option<Result<T, E>>
where
    F: Future<Output = Result<T, E>>,
{
    let mut waiting = interleave_families(addresses).into_iter();
    let mut attempts = FuturesUnordered::new();
    let mut last = None;
    loop {
        if attempts.is_empty() {
            match waiting.next() {
                Some(address) => attempts.push(connect(address)),
                None => return last,
            }
        }
        tokio::select! {
            Some(outcome) = attempts.next() => match outcome {
                Ok(connected) => return Some(Ok(connected)),
                Err(error) => last = Some(Err(error)),
            },
            () = tokio::time::sleep(STAGGER), if waiting.len() > 0 => attempts.extend(waiting.next().map(&connect)),
        }
    }
}

/// Interleaves IPv6 and IPv4 addresses, keeping the order within each family.
fn interleave_families(addresses: impl IntoIterator<Item = SocketAddr>) -> Vec<SocketAddr> {
    let (six, four): (Vec<_>, Vec<_>) = addresses.into_iter().partition(SocketAddr::is_ipv6);
    let (mut six, mut four) = (six.into_iter(), four.into_iter());
    let mut all = Vec::new();
    loop {
        let before = all.len();
        all.extend(six.next());
        all.extend(four.next());
        if all.len() == before {
            return all;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn addresses(list: &[&str]) -> Vec<SocketAddr> {
        list.iter().map(|text| text.parse().unwrap()).collect()
    }

    #[test]
    fn interleaves_ip_families() {
        let mixed = addresses(&["10.0.0.1:1", "10.0.0.2:1", "[fd00::1]:1"]);
        assert_eq!(interleave_families(mixed), addresses(&["[fd00::1]:1", "10.0.0.1:1", "10.0.0.2:1"]));
    }

    #[tokio::test(start_paused = true)]
    async fn unreachable_address_does_not_delay_the_next() {
        let connect = |address: SocketAddr| async move {
            if address.is_ipv6() {
                std::future::pending::<()>().await;
            }
            if address.port() == 2 { Err("refused") } else { Ok(address) }
        };
        let began = tokio::time::Instant::now();
        let all = addresses(&["[fd00::1]:1", "10.0.0.1:2", "10.0.0.3:3"]);
        assert_eq!(connect_first(all.clone(), connect).await, Some(Ok(all[2])));
        assert!(began.elapsed() < Duration::from_secs(1), "{:?}", began.elapsed());
        assert_eq!(connect_first(addresses(&["10.0.0.1:2"]), connect).await, Some(Err("refused")));
        assert_eq!(connect_first(Vec::new(), connect).await, None);
    }
}
