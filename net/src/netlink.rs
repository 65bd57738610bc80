//! Netlink clients. [`route`] manages links, addresses, routes and neighbors with the `rtnetlink` crate. [`nftables`],
//! [`conntrack`] and [`wireguard`] encode their own messages.
//!
//! A connection belongs to the network namespace of the thread that opened it; [`crate::netns::Netns`] opens
//! connections in a given namespace.

pub(crate) mod attributes;
pub(crate) mod conntrack;
pub(crate) mod expression;
pub(crate) mod nftables;
pub(crate) mod route;
mod socket;
pub(crate) mod wireguard;

use std::io;

use nix::errno::Errno;

pub(crate) use self::conntrack::Conntrack;
pub(crate) use self::nftables::Nftables;
pub(crate) use self::route::RouteSocket;
pub(crate) use self::wireguard::Wireguard;

pub(crate) type Result<T> = std::result::Result<T, Error>;

/// An error from the kernel, or an I/O error on the socket.
#[derive(Debug, thiserror::Error)]
#[error("{cause}{detail}")]
pub struct Error {
    cause: io::Error,
    /// The kernel's extended ACK message with a leading colon, or empty.
    detail: String,
}

impl Error {
    /// Builds the error from the code and remaining payload of a netlink error message.
    fn from_kernel(code: i32, rest: &[u8]) -> Self {
        const REQUEST: usize = 16;
        const MESSAGE: u16 = 1;
        let words = attributes::find(rest.get(REQUEST..).unwrap_or_default(), MESSAGE).map(attributes::text);
        let detail = words.map(|words| format!(": {words}")).unwrap_or_default();
        Self { cause: io::Error::from_raw_os_error(code.saturating_neg()), detail }
    }

    fn is(&self, errno: Errno) -> bool {
        self.cause.raw_os_error() == Some(errno as i32)
    }

    pub(crate) fn is_not_found(&self) -> bool {
        self.is(Errno::ENOENT) || self.is(Errno::ENODEV)
    }

    pub(crate) fn is_invalid(&self) -> bool {
        self.is(Errno::EINVAL)
    }

    pub(crate) fn is_already_exists(&self) -> bool {
        self.is(Errno::EEXIST)
    }

    /// Whether the kernel lacks the requested feature.
    pub(crate) fn is_not_supported(&self) -> bool {
        self.is(Errno::EOPNOTSUPP)
    }

    pub(crate) fn is_unknown_family(&self) -> bool {
        self.is(Errno::EAFNOSUPPORT)
    }
}

impl From<io::Error> for Error {
    fn from(cause: io::Error) -> Self {
        Self { cause, detail: String::new() }
    }
}

impl From<Errno> for Error {
    fn from(errno: Errno) -> Self {
        io::Error::from(errno).into()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn error_includes_extended_ack_message() {
        let mut rest = vec![0; 16];
        rest.extend([12, 0, 1, 0]);
        rest.extend(b"Too bad\0");
        let error = Error::from_kernel(-17, &rest);
        assert_eq!(error.to_string(), "File exists (os error 17): Too bad");
        assert!(error.is_already_exists() && !error.is_not_found());
        assert_eq!(Error::from_kernel(-2, &[]).to_string(), "No such file or directory (os error 2)");
    }
}
