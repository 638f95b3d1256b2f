//! What systemd is told of a process that it started (`Type=notify`): when it is up, and what it does, for `systemctl status`.

use std::{
    ffi::OsStr,
    io,
    os::{
        linux::net::SocketAddrExt,
        unix::{
            ffi::OsStrExt,
            net::{SocketAddr, UnixDatagram},
        },
    },
};

use crate::node::Node;

/// Where it listens; unset where nobody does.
const VARIABLE: &str = "NOTIFY_SOCKET";

/// Says that the node is up; then, until it ends, what it does.
pub(super) fn follow(node: &Node) {
    let Some(socket) = std::env::var_os(VARIABLE) else {
        return;
    };
    tell(&socket, "READY=1");
    node.on_condition(move |condition| tell(&socket, &format!("STATUS={condition}")));
}

/// Says that the process is up, and what it does.
pub(super) fn ready(status: &str) {
    if let Some(socket) = std::env::var_os(VARIABLE) {
        tell(&socket, &format!("READY=1\nSTATUS={status}"));
    }
}

fn tell(socket: &OsStr, what: &str) {
    if let Err(error) = send(socket, what) {
        tracing::info!(%error, "cannot tell the service manager {what}");
    }
}

fn send(socket: &OsStr, what: &str) -> io::Result<()> {
    let address = match socket.as_bytes().strip_prefix(b"@") {
        Some(name) => SocketAddr::from_abstract_name(name)?,
        None => SocketAddr::from_pathname(socket)?,
    };
    UnixDatagram::unbound()?.send_to_addr(what.as_bytes(), &address)?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_socket_in_the_file_system_and_an_abstract_one_are_told() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("notify");
        let name = format!("@{}", path.display());
        let hidden = SocketAddr::from_abstract_name(&name.as_bytes()[1..]).unwrap();
        for (listener, socket) in [
            (UnixDatagram::bind(&path).unwrap(), path.as_os_str()),
            (UnixDatagram::bind_addr(&hidden).unwrap(), OsStr::new(&name)),
        ] {
            send(socket, "READY=1").unwrap();
            let mut heard = [0; 16];
            let length = listener.recv(&mut heard).unwrap();
            assert_eq!(&heard[..length], b"READY=1");
        }
    }
}
