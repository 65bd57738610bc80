//! Formats errors with their causes, for logs, events and command output.

pub use crate::compat::in_error_chain::*;
use std::error::Error;

use kube::core::Status;

/// Formats an error and its sources. An API error contributes only its message, because `kube` would repeat it along
/// with the whole `Status`.
pub fn format_error(error: &dyn Error) -> String {
    let mut text = String::new();
    let (mut message, mut source) = (error.to_string(), error.source());
    loop {
        if let Some(status) = source.and_then(api_status) {
            return text + &status.message;
        }
        let Some(inner) = source else { return text + &message };
        // For connection errors, `kube` already includes the source's text.
        if message != format!("ServiceError: {inner}") {
            text += &message;
            text += ": ";
        }
        (message, source) = (inner.to_string(), inner.source());
    }
}

fn api_status<'a>(source: &'a (dyn Error + 'static)) -> Option<&'a Status> {
    source.downcast_ref::<Box<Status>>().map(|status| &**status).or_else(|| source.downcast_ref::<Status>())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Debug, thiserror::Error)]
    #[error("failed to fetch token")]
    struct NoToken(#[source] kube::Error);

    #[derive(Debug, thiserror::Error)]
    #[error("the disk")]
    struct Disk(#[source] std::io::Error);

    #[test]
    fn api_error_is_formatted_once_as_its_message() {
        let refusal = || kube::Error::Api(Status::failure("serviceaccounts \"a\" not found", "NotFound").boxed());
        assert_eq!(format_error(&refusal()), "serviceaccounts \"a\" not found");
        assert_eq!(format_error(&NoToken(refusal())), "failed to fetch token: serviceaccounts \"a\" not found");
    }

    #[test]
    fn other_errors_include_all_sources() {
        let disk = || Disk(std::io::Error::other("is full"));
        assert_eq!(format_error(&disk()), "the disk: is full");
        assert_eq!(format_error(&kube::Error::Service(Box::new(disk()))), "the disk: is full");
    }
}
