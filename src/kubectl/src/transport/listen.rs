//! Connections at ports of this machine, for `proxy` and `port-forward`: one that fails ends neither.

use std::io::{self, ErrorKind};
use std::time::Duration;

/// Where the process has no descriptors left, say, the next try fails as fast as the last one.
const PAUSE: Duration = Duration::from_secs(1);

/// The next connection that is there to be served.
pub(crate) async fn next<T, F: Future<Output = io::Result<T>>>(accept: impl Fn() -> F) -> T {
    loop {
        match accept().await {
            Ok(accepted) => return accepted,
            // Whoever called has hung up already.
            Err(error) if error.kind() == ErrorKind::ConnectionAborted => {}
            Err(error) => {
                eprintln!("error: accept a connection: {error}");
                tokio::time::sleep(PAUSE).await;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::cell::RefCell;
    use std::future::ready;

    #[tokio::test(start_paused = true)]
    async fn a_failed_connection_is_followed_by_the_next() {
        let failed = |code| Err(io::Error::from_raw_os_error(code));
        let waiting = RefCell::new(vec![Ok("served"), failed(libc::ECONNABORTED), failed(libc::EMFILE)]);
        let begun = tokio::time::Instant::now();
        assert_eq!(next(|| ready(waiting.borrow_mut().pop().unwrap())).await, "served");
        let rest = begun.elapsed();
        assert!((PAUSE..2 * PAUSE).contains(&rest), "for who has hung up nobody waits: {rest:?}");
    }
}
