//! Passing descriptors between the shim and its forked children.

use nix::sys::socket::{ControlMessage, MsgFlags, sendmsg};
use std::io::{self, IoSlice};
use std::os::fd::{AsFd, AsRawFd, FromRawFd, OwnedFd};

/// Sends one message on a sequenced-packet socket, with a descriptor if there is one.
pub(crate) fn send_message(socket: impl AsFd, payload: &[u8], fd: Option<&OwnedFd>) -> io::Result<()> {
    let raw: Vec<i32> = fd.iter().map(|fd| fd.as_raw_fd()).collect();
    let rights = [ControlMessage::ScmRights(&raw)];
    let control = if raw.is_empty() { &[][..] } else { &rights[..] };
    sendmsg::<()>(socket.as_fd().as_raw_fd(), &[IoSlice::new(payload)], control, MsgFlags::MSG_NOSIGNAL, None)?;
    Ok(())
}

/// Receives one message into `buffer`. A length of 0 means that the peer has closed. A message with several descriptors
/// is an error, and they are closed.
pub(crate) fn receive_message(socket: impl AsFd, buffer: &mut [u8]) -> io::Result<(usize, Option<OwnedFd>)> {
    // nix does not return the descriptors of truncated control data, although the kernel has installed them.
    let mut control = [0_u64; 4];
    let mut data = libc::iovec { iov_base: buffer.as_mut_ptr().cast(), iov_len: buffer.len() };
    // SAFETY: the structure has only numbers and pointers, for which zero is valid.
    let mut message: libc::msghdr = unsafe { std::mem::zeroed() };
    (message.msg_iov, message.msg_iovlen) = (&raw mut data, 1);
    (message.msg_control, message.msg_controllen) = (control.as_mut_ptr().cast(), size_of_val(&control) as _);
    // SAFETY: both buffers live through the call, and are valid for their stated lengths.
    let length = unsafe { libc::recvmsg(socket.as_fd().as_raw_fd(), &raw mut message, libc::MSG_CMSG_CLOEXEC) };
    let length = usize::try_from(length).map_err(|_| io::Error::last_os_error())?;
    let mut fds = Vec::new();
    // SAFETY: the kernel has written a valid header and `cmsg_len` bytes, or no control data. The descriptors are the
    // only control message, because no socket option requests another.
    unsafe {
        if let Some(header) = libc::CMSG_FIRSTHDR(&raw const message).as_ref()
            && (header.cmsg_level, header.cmsg_type) == (libc::SOL_SOCKET, libc::SCM_RIGHTS)
        {
            let first = control.as_ptr().cast::<libc::cmsghdr>().add(1).cast::<i32>();
            let count = (header.cmsg_len - size_of::<libc::cmsghdr>()) / size_of::<i32>();
            fds.extend((0..count).map(|index| adopt(first.add(index).read())));
        }
    }
    if fds.len() > 1 || message.msg_flags & libc::MSG_CTRUNC != 0 {
        return Err(io::Error::other("the message has too many file descriptors"));
    }
    Ok((length, fds.pop()))
}

/// Takes ownership of a descriptor that nix returned as a raw number.
pub(crate) fn adopt(fd: i32) -> OwnedFd {
    // SAFETY: callers pass what a system call has just returned to them, once.
    unsafe { OwnedFd::from_raw_fd(fd) }
}

/// Borrows a descriptor known by number only, across a fork or from a library's callback.
pub(crate) fn borrow<'a>(fd: i32) -> std::os::fd::BorrowedFd<'a> {
    // SAFETY: callers pass a descriptor that this process holds open until it ends or executes a program.
    unsafe { std::os::fd::BorrowedFd::borrow_raw(fd) }
}

/// Binds a socket in a directory whose path may exceed the length limit of socket addresses.
pub(crate) fn bind_in(dir: &std::path::Path, name: &str) -> io::Result<std::os::unix::net::UnixListener> {
    let dir = std::fs::File::open(dir)?;
    std::os::unix::net::UnixListener::bind(format!("/proc/self/fd/{}/{name}", dir.as_raw_fd()))
}

/// Connects to a socket in a directory whose path may exceed the length limit of socket addresses.
pub(crate) fn connect_in(dir: &std::path::Path, name: &str) -> io::Result<std::os::unix::net::UnixStream> {
    let dir = std::fs::File::open(dir)?;
    std::os::unix::net::UnixStream::connect(format!("/proc/self/fd/{}/{name}", dir.as_raw_fd()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::Read;
    use std::os::unix::net::UnixStream;
    use std::time::Duration;

    #[test]
    fn closes_the_descriptors_of_a_rejected_message() {
        for count in [2, 3, 5, 200] {
            let ((sender, receiver), (sent, mut peer)) = (UnixStream::pair().unwrap(), UnixStream::pair().unwrap());
            let fds = vec![sent.as_raw_fd(); count];
            let control = [ControlMessage::ScmRights(&fds)];
            sendmsg::<()>(sender.as_raw_fd(), &[IoSlice::new(b"x")], &control, MsgFlags::empty(), None).unwrap();
            drop(sent);
            assert!(receive_message(&receiver, &mut [0]).is_err());
            peer.set_read_timeout(Some(Duration::from_secs(60))).unwrap();
            assert_eq!(peer.read(&mut [0]).unwrap(), 0, "{count} descriptors");
        }
    }
}
