//! System calls without a safe wrapper.

mod glibc;

/// The driver's libraries start the setuid program nvidia-modprobe if a device node is missing.
pub(crate) fn deny_new_privileges() {
    // SAFETY: this option takes no pointers.
    unsafe { libc::prctl(libc::PR_SET_NO_NEW_PRIVS, 1_usize, 0_usize, 0_usize, 0_usize) };
}

/// Exits without running the libraries' exit handlers, which can hang on a faulty GPU.
pub(crate) fn exit(status: i32) -> ! {
    // SAFETY: `_exit` has no preconditions.
    unsafe { libc::_exit(status) }
}
