//! Gives the program's user one uid on all hosts: the cluster stores the owners of files by number.

use std::ops::Range;

use super::host::Host;
use crate::{
    console::Failure,
    health::words::listed,
    quote::quoted,
    ssh::{checks::Problems, helper::Step, machine::Machine},
};

/// Neither `useradd` nor systemd hands these out, so they are free on a replacement too.
const UIDS: Range<u32> = 60_706..61_184;

pub(crate) fn name(text: &str) -> Result<String, String> {
    let is_plain = text.len() < 32
        && text
            .chars()
            .all(|c| c.is_ascii_alphanumeric() || "_-.".contains(c));
    let is_name = is_plain && text.starts_with(|c: char| c.is_ascii_alphabetic() || c == '_');
    is_name
        .then(|| text.into())
        .ok_or_else(|| "expected the name of a user, such as shop".into())
}

/// The program's user on all hosts.
pub(super) struct Account {
    pub(super) uid: u32,
    pub(super) home: String,
}

/// The name and the number of a user or a group.
async fn find(
    machine: &Machine,
    database: &str,
    key: impl ToString,
) -> Result<Option<(String, u32)>, Failure> {
    let entry = machine
        .output(&["getent", database, &key.to_string()])
        .await?
        .unwrap_or_default();
    let mut fields = entry.split(':');
    Ok(fields
        .next()
        .map(String::from)
        .zip(fields.nth(1).and_then(|it| it.parse().ok())))
}

/// Plans the user and its home for the hosts that lack them.
pub(super) async fn plan(
    hosts: &mut [Host],
    user: &str,
    problems: &mut Problems,
) -> Result<Account, Failure> {
    let mut known = Vec::new();
    for Host { machine, .. } in &*hosts {
        known.extend(
            find(machine, "passwd", user)
                .await?
                .map(|(_, uid)| (machine.name.clone(), uid)),
        );
    }
    let uid = match known.first() {
        Some((_, uid)) => *uid,
        None => free_uid(hosts, user).await?,
    };
    let number = &uid.to_string();
    let like = listed(known.iter().filter(|it| it.1 == uid).map(|it| &it.0)).unwrap_or_default();
    let home = choose_home(hosts, user, uid).await?;
    for Host { machine, steps, .. } in hosts {
        if let Some((_, own)) = known.iter().find(|it| it.0 == machine.name) {
            if *own != uid {
                problems.add(
                    &machine.name,
                    format!(
                        "the user {user} has uid {own} on this host, but {uid} on {like}; change \
                         it with `usermod --uid`, or choose a new --user"
                    ),
                );
            }
        } else if let Some((other, _)) = find(machine, "passwd", uid).await? {
            problems.add(
                &machine.name,
                format!(
                    "uid {uid} belongs to the user {other} on this host, but to {user} on \
                     {like}; change one user's uid with `usermod --uid`, or choose a new --user"
                ),
            );
        } else {
            // With --force, an existing group stays, and a gid that is taken is replaced by a free one.
            steps.push(Step::run(&["groupadd", "--force", "--gid", number, user]));
            steps.push(Step::run(&[
                "useradd",
                "--system",
                "--uid",
                number,
                "--gid",
                user,
                "--home-dir",
                &home,
                "--shell",
                "/usr/sbin/nologin",
                user,
            ]));
        }
        match owner(machine, &home).await? {
            Some(other) if other != uid => problems.add(
                &machine.name,
                format!(
                    "{home} belongs to another user; move it away, or run there: chown -R {uid} {}",
                    quoted(&home)
                ),
            ),
            Some(_) => {}
            None => steps.extend([
                Step::run(&["mkdir", "-p", "-m", "700", &home]),
                Step::run(&["chown", &format!("{user}:"), &home]),
            ]),
        }
    }
    Ok(Account { uid, home })
}

/// `None`: the path is missing.
async fn owner(machine: &Machine, path: &str) -> Result<Option<u32>, Failure> {
    let found = machine
        .output(&["stat", "-L", "--format=%u", "--", path])
        .await?;
    Ok(found.ok().and_then(|it| it.parse().ok()))
}

/// The home that the user owns on some host, or else one in `/home`. The unit sets `HOME`, so a user whose entry names none gets one too.
async fn choose_home(hosts: &[Host], user: &str, uid: u32) -> Result<String, Failure> {
    let mut homes = Vec::new();
    for Host { machine, .. } in hosts {
        let entry = machine
            .output(&["getent", "passwd", user])
            .await?
            .unwrap_or_default();
        if let Some(home) = entry.split(':').nth(5)
            && owner(machine, home).await? == Some(uid)
        {
            homes.push(home.to_owned());
        }
    }
    Ok(homes
        .into_iter()
        .min()
        .unwrap_or_else(|| format!("/home/{user}")))
}

/// The search begins at a number that follows from the name, so that it has the same result after the loss of all hosts.
async fn free_uid(hosts: &[Host], user: &str) -> Result<u32, Failure> {
    let first = UIDS.start + crc32c::crc32c(user.as_bytes()) % (UIDS.end - UIDS.start);
    for uid in (first..UIDS.end).chain(UIDS.start..first) {
        let mut is_free = true;
        for Host { machine, .. } in hosts {
            is_free &= find(machine, "passwd", uid).await?.is_none()
                && find(machine, "group", uid)
                    .await?
                    .is_none_or(|it| it.0 == user);
        }
        if is_free {
            return Ok(uid);
        }
    }
    Err(Failure::refused(format!(
        "cannot find a uid that is free on all hosts; create the user {user} yourself, with the \
         same uid on each host"
    )))
}
