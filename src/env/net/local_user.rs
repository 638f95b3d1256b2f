//! Admits only some users of this machine to a port on loopback that has no TLS. The kernel knows who owns the other end.

use std::{
    io,
    net::{IpAddr, SocketAddr},
};

use nix::unistd::{Group, Uid, User, getegid, geteuid};
use rustix::net::{AddressFamily, RecvFlags, SendFlags, SocketFlags, SocketType, netlink};

use super::Connection;
use crate::{env::task, quote::quoted};

// From <linux/netlink.h>, <linux/sock_diag.h> and <linux/inet_diag.h>.
const REQUEST_BYTES: u32 = 72;
const NLM_F_REQUEST: u16 = 1;
const NLMSG_ERROR: u16 = 2;
const SOCK_DIAG_BY_FAMILY: u16 = 20;
const TCP_LISTEN: u8 = 10;
/// Offsets in the answer: a header, and then an error code or a `struct inet_diag_msg`.
const TYPE_AT: usize = 4;
const ERROR_AT: usize = 16;
const STATE_AT: usize = 17;
const UID_AT: usize = 80;
const INODE_AT: usize = 84;

/// The owner of the other end of a connection.
#[derive(Debug)]
pub(crate) struct LocalUser(io::Result<Uid>);

impl LocalUser {
    /// Does not block.
    pub(crate) fn of(connection: &Connection) -> Self {
        let ends = connection
            .peer_addr()
            .and_then(|peer| Ok((peer, connection.local_addr()?)));
        Self(ends.and_then(|(peer, own)| owner(peer, own)))
    }

    pub(crate) fn is_root_or_own(&self) -> bool {
        self.0
            .as_ref()
            .is_ok_and(|it| it.is_root() || *it == geteuid())
    }

    /// Why this user may not use the port: it is neither root, nor this process's user, nor a member of its group.
    pub(crate) async fn refusal(self) -> Option<String> {
        if self.is_root_or_own() {
            return None;
        }
        match self.0 {
            // The user database may be on another machine.
            Ok(uid) => task::blocking(move || refusal_by_group(uid)).await,
            Err(error) => Some(format!(
                "this port has no TLS, and the user who has connected cannot be identified ({error}): \
                 use certificates, or restart the listening process with --insecure to admit everybody"
            )),
        }
    }
}

fn refusal_by_group(uid: Uid) -> Option<String> {
    let (user, group) = (User::from_uid(uid).ok().flatten(), getegid());
    if let Some(user) = &user
        && let Ok(name) = std::ffi::CString::new(user.name.as_str())
        && nix::unistd::getgrouplist(&name, user.gid).is_ok_and(|all| all.contains(&group))
    {
        return None;
    }

    let group = Group::from_gid(group)
        .ok()
        .flatten()
        .filter(|it| it.gid.as_raw() != 0);
    let join = user.as_ref().zip(group).map(|(user, group)| {
        format!(
            "run `sudo usermod -aG {} {}`, or ",
            quoted(&group.name),
            quoted(&user.name)
        )
    });
    Some(format!(
        "this port has no TLS, so it admits only root and the user and group of its process (uid {}), but not user {}: \
         use sudo, or {}restart that process with --insecure to admit everybody",
        geteuid(),
        user.map_or_else(|| uid.to_string(), |it| it.name),
        join.unwrap_or_default()
    ))
}

/// The owner of the open socket that is bound to `from` and connected to `to`.
fn owner(from: SocketAddr, to: SocketAddr) -> io::Result<Uid> {
    let (from_ip, to_ip) = (from.ip().to_canonical(), to.ip().to_canonical());
    let family = if from_ip.is_ipv4() {
        AddressFamily::INET
    } else {
        AddressFamily::INET6
    };
    let padded = |ip| match ip {
        IpAddr::V4(ip) => [&ip.octets()[..], &[0; 12]].concat(),
        IpAddr::V6(ip) => ip.octets().to_vec(),
    };
    let request: [&[u8]; 12] = [
        &REQUEST_BYTES.to_ne_bytes(),
        &SOCK_DIAG_BY_FAMILY.to_ne_bytes(),
        &NLM_F_REQUEST.to_ne_bytes(),
        &[0; 8],                                      // sequence number and sender
        &[family.as_raw().to_le_bytes()[0], 6, 0, 0], // TCP, without extensions
        &[0xff; 4],                                   // any state
        &from.port().to_be_bytes(),
        &to.port().to_be_bytes(),
        &padded(from_ip),
        &padded(to_ip),
        &[0; 4],    // any interface
        &[0xff; 8], // no cookie
    ];

    let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
    let kernel = rustix::net::socket_with(
        AddressFamily::NETLINK,
        SocketType::DGRAM,
        flags,
        Some(netlink::SOCK_DIAG),
    )?;
    rustix::net::send(&kernel, &request.concat(), SendFlags::empty())?;
    let mut answer = [0; 128];
    rustix::net::recv(&kernel, &mut answer, RecvFlags::empty())?;

    let word = |at: usize| std::array::from_fn::<u8, 4, _>(|nth| answer[at + nth]);
    if answer[TYPE_AT..].starts_with(&NLMSG_ERROR.to_ne_bytes()) {
        return Err(io::Error::from_raw_os_error(-i32::from_ne_bytes(word(
            ERROR_AT,
        ))));
    }
    // IMPORTANT: the kernel reports a closed socket as root's, and a listener in place of a socket that is gone.
    if word(INODE_AT) == [0; 4] || answer[STATE_AT] == TCP_LISTEN {
        return Err(io::Error::other("it has closed its socket"));
    }
    Ok(Uid::from_raw(u32::from_ne_bytes(word(UID_AT))))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::env::net;

    #[tokio::test]
    async fn only_an_open_socket_has_an_owner() {
        let listener = net::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let client = net::connect(&address.to_string()).await.unwrap();
        let accepted = listener.accept().await;
        assert_eq!(LocalUser::of(&accepted).0.unwrap(), geteuid());

        drop(client);
        assert!(LocalUser::of(&accepted).refusal().await.is_some());
        assert!(owner(address, "127.0.0.1:1".parse().unwrap()).is_err());
    }
}
