//! The two system calls that neither rustix nor nix wraps. This is the only unsafe code of the product.

#![expect(unsafe_code, reason = "no library has safe wrappers for these calls")]

use std::{io, os::fd::RawFd};

/// The beginning of a socket's `struct tcp_info`. What the kernel does not have stays zero.
pub(super) fn tcp_info<const BYTES: usize>(socket: RawFd) -> io::Result<[u8; BYTES]> {
    let (mut info, mut length) = (
        [0_u8; BYTES],
        libc::socklen_t::try_from(BYTES).map_err(io::Error::other)?,
    );
    // SAFETY: both pointers are to live variables, and the kernel writes at most `length` bytes. The call changes
    // nothing, so it does no harm to a descriptor that is closed or somebody else's.
    let result = unsafe {
        libc::getsockopt(
            socket,
            libc::IPPROTO_TCP,
            libc::TCP_INFO,
            info.as_mut_ptr().cast(),
            &raw mut length,
        )
    };
    if result == 0 {
        Ok(info)
    } else {
        Err(io::Error::last_os_error())
    }
}

/// Sends SIGSTOP to one thread of a process.
#[cfg(feature = "cli")]
pub(crate) fn stop_thread(process: i32, thread: i32) -> io::Result<()> {
    // SAFETY: the call takes only numbers, and SIGSTOP runs no handler.
    let result = unsafe { libc::syscall(libc::SYS_tgkill, process, thread, libc::SIGSTOP) };
    if result == 0 {
        Ok(())
    } else {
        Err(io::Error::last_os_error())
    }
}
