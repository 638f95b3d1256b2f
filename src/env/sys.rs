//! The system calls that neither rustix nor nix wraps. This is the only unsafe code of the product.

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
    checked(result).map(|()| info)
}

/// Limits the bytes a second that a socket sends.
#[cfg(feature = "cli")]
pub(super) fn limit_sending(socket: RawFd, rate: Option<u32>) -> io::Result<()> {
    set_option(
        socket,
        (libc::SOL_SOCKET, libc::SO_MAX_PACING_RATE),
        rate.unwrap_or(u32::MAX),
    )
}

/// Limits the window that a socket offers its peer.
#[cfg(feature = "cli")]
pub(super) fn limit_receiving(socket: RawFd, bytes: Option<u32>) -> io::Result<()> {
    set_option(
        socket,
        (libc::IPPROTO_TCP, libc::TCP_WINDOW_CLAMP),
        bytes.unwrap_or(1 << 30),
    )
}

#[cfg(feature = "cli")]
fn set_option(socket: RawFd, (level, name): (i32, i32), value: u32) -> io::Result<()> {
    // SAFETY: the kernel reads the four bytes of a live variable. Both options only change a socket's speed.
    checked(unsafe { libc::setsockopt(socket, level, name, (&raw const value).cast(), 4) })
}

fn checked(result: impl Into<i64>) -> io::Result<()> {
    (result.into() == 0)
        .then_some(())
        .ok_or_else(io::Error::last_os_error)
}

/// Sends SIGSTOP to one thread of a process.
#[cfg(feature = "cli")]
pub(crate) fn stop_thread(process: i32, thread: i32) -> io::Result<()> {
    // SAFETY: the call takes only numbers, and SIGSTOP runs no handler.
    let result = unsafe { libc::syscall(libc::SYS_tgkill, process, thread, libc::SIGSTOP) };
    checked(result)
}
