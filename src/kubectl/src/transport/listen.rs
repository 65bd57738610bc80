//! The accept loop of `proxy` and `port-forward`. A failed accept does not end the command.

use std::io::{self, ErrorKind};
use std::time::Duration;

/// The delay after a failed accept, which avoids a busy loop when file descriptors are exhausted.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_secs(1);

/// Accepts the next connection, retrying after errors.
pub(crate) async fn next<T, F: Future<Output = io::Result<T>>>(accept: impl Fn() -> F) -> T {
    loop {
        match accept().await {
            Ok(accepted) => return accepted,
            // The client has already disconnected.
            Err(error) if error.kind() == ErrorKind::ConnectionAborted => {}
            Err(error) => {
                eprintln!("error: cannot accept a connection: {error}");
                tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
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
    async fn retries_after_a_failed_accept() {
        let failed = |code| Err(io::Error::from_raw_os_error(code));
        let waiting = RefCell::new(vec![Ok("served"), failed(libc::ECONNABORTED), failed(libc::EMFILE)]);
        let begun = tokio::time::Instant::now();
        assert_eq!(next(|| ready(waiting.borrow_mut().pop().unwrap())).await, "served");
        let rest = begun.elapsed();
        assert!(
            (ACCEPT_RETRY_DELAY..2 * ACCEPT_RETRY_DELAY).contains(&rest),
            "for who has hung up nobody waits: {rest:?}"
        );
    }
}
