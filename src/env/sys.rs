//! The system calls that neither rustix nor nix wraps. This is the only unsafe code of the product.

#![expect(unsafe_code, reason = "no library has safe wrappers for these calls")]

use std::{
    io,
    os::fd::{AsRawFd, RawFd},
};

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

/// Writes the changed pages in a range of a file to its disk, and waits for that. Makes nothing durable.
#[cfg(feature = "cli")]
pub(crate) fn write_back(file: &std::fs::File, from: u64, bytes: u64) -> io::Result<()> {
    let flags = libc::SYNC_FILE_RANGE_WRITE | libc::SYNC_FILE_RANGE_WAIT_AFTER;
    let (from, bytes) = (from.cast_signed(), bytes.cast_signed());
    // SAFETY: the call takes only numbers, and the descriptor is open.
    checked(unsafe { libc::sync_file_range(file.as_raw_fd(), from, bytes, flags) })
}

/// Sends SIGSTOP to one thread of a process.
#[cfg(feature = "cli")]
pub(crate) fn stop_thread(process: i32, thread: i32) -> io::Result<()> {
    // SAFETY: the call takes only numbers, and SIGSTOP runs no handler.
    let result = unsafe { libc::syscall(libc::SYS_tgkill, process, thread, libc::SIGSTOP) };
    checked(result)
}

/// Whether no process has a file open for writing, or mapped for it. False if that is unknown, for
/// example because the file is another user's.
pub(super) fn has_no_writer(file: &std::fs::File) -> bool {
    gets_lease(file, libc::F_RDLCK)
}

/// Whether a file has no other descriptor or mapping in any process. False if that is unknown.
pub(crate) fn has_no_other_user(file: &std::fs::File) -> bool {
    gets_lease(file, libc::F_WRLCK)
}

/// Takes a lease, and gives it back at once.
fn gets_lease(file: &std::fs::File, kind: i32) -> bool {
    const F_SETSIG: i32 = 10;

    // SAFETY: these commands take only numbers, and the descriptor is open.
    let set = |command, value: i32| unsafe { libc::fcntl(file.as_raw_fd(), command, value) } == 0;

    // An open during the lease causes a signal: SIGIO would end the process, whereas SIGURG is ignored.
    set(F_SETSIG, libc::SIGURG)
        && set(libc::F_SETLEASE, kind)
        && set(libc::F_SETLEASE, libc::F_UNLCK)
}

/// Gives this thread its own table of file descriptors. From then on it must use none that another
/// thread has opened, and hand none over.
pub(super) fn use_own_descriptors() -> io::Result<()> {
    // SAFETY: both calls take only numbers, and close no descriptor of another thread.
    let emptied = unsafe {
        libc::syscall(
            libc::SYS_close_range,
            3,
            u32::MAX,
            libc::CLOSE_RANGE_UNSHARE,
        )
    };
    // Before Linux 5.9, the table can only be copied.
    checked(emptied).or_else(|_| checked(unsafe { libc::unshare(libc::CLONE_FILES) }))
}
