//! The commands that leave a connection in command mode: `l`, `s`, `d` and `g`.

use bytes::Bytes;
use tokio::io::AsyncWriteExt;

use super::{
    connection::{Answered, Connection, Ended},
    names, store,
};
use crate::{
    client::{ClientError, Floor},
    codec::legacy::{self, Listed, Number, Reply},
    domain::Offset,
};

/// The size that the original reports for a directory.
const DIRECTORY_BYTES: u64 = 4096;
/// The error text when the cluster did not carry out a request in time.
const NO_ANSWER: &str = "the cluster does not answer";

/// A reply after which the protocol closes the connection.
#[derive(Debug)]
pub(super) struct Refusal {
    pub(super) reply: Reply,
    /// Whether the cluster did not answer.
    pub(super) is_unanswered: bool,
}

impl From<Reply> for Refusal {
    fn from(reply: Reply) -> Self {
        Self {
            reply,
            is_unanswered: false,
        }
    }
}

/// A refusal by the cluster keeps its own text; any other error only says that there was no answer, because its text would name nodes.
impl From<&ClientError> for Refusal {
    fn from(error: &ClientError) -> Self {
        match error.rejected() {
            _ if error.is_denied() => Reply::Error(error.to_string()).into(),
            Some(rejected) => Reply::Error(rejected.to_string()).into(),
            None => Self {
                reply: Reply::Error(NO_ANSWER.into()),
                is_unanswered: true,
            },
        }
    }
}

/// Handles `l`: lists the files of the directory, or at the root the workers. Closes the connection if the directory's name is
/// invalid.
pub(super) async fn list(connection: &mut Connection) -> Result<(), Ended> {
    let context = connection.context.clone();
    let dir = names::worker(&context.job, &connection.dir);
    let dir = dir.map_err(|fault| Ended::Refused(fault.to_string()))?;
    let listed = connection.held(async {
        let Some(worker) = dir else {
            let workers = store::workers(&context.client, &context.job).await?;
            let listed = workers.into_iter().map(|name| Listed {
                name: name.into(),
                size: DIRECTORY_BYTES,
                appending: false,
            });
            return Ok::<_, ClientError>(listed.collect());
        };
        let journals = store::journals(&context.client, &worker).await?;
        let listed = journals.into_iter().map(|(name, seen)| Listed {
            name: name.into(),
            size: seen.tail,
            appending: seen.appending,
        });
        Ok(listed.collect())
    });
    let listed: Vec<Listed> = Box::pin(listed).await??;
    for file in listed.iter().filter(|file| file.appending) {
        let awaited = connection.awaited.entry(file.name.clone());
        awaited.or_insert(file.size);
    }
    connection
        .reply(&Reply::Data(legacy::listing(listed)))
        .await
}

/// Handles `s`: returns the length of a file, all of which is durable. Creates a missing file.
pub(super) async fn sync(connection: &mut Connection, name: &Bytes) -> Result<(), Ended> {
    let journal = match connection.journal(name) {
        Ok(journal) => journal,
        Err(fault) => return Err(connection.refuse(Reply::Error(fault.to_string())).await),
    };
    if let Err(refusal) = connection.admit(&journal.owner).await? {
        return Err(connection.refuse(refusal).await);
    }
    let context = connection.context.clone();
    let synced = store::length_or_create(&context.client, &journal);
    match connection.held(synced).await? {
        Ok(tail) => connection.reply(&Reply::Synced(tail)).await,
        Err(error) => {
            tracing::debug!(%journal, %error, "legacy sync failed");
            Err(connection.refuse(&error).await)
        }
    }
}

/// Handles `d`: deletes a file. There is only one reply for all possible errors.
pub(super) async fn delete(connection: &mut Connection, name: &Bytes) -> Result<Answered, Ended> {
    let Ok(journal) = connection.journal(name) else {
        connection.reply(&Reply::DeleteFailed).await?;
        return Ok(Answered::Refused);
    };
    if let Err(refusal) = connection.admit(&journal.owner).await? {
        connection.reply(&Reply::DeleteFailed).await?;
        return Ok(match refusal.is_unanswered {
            true => Answered::Unanswered,
            false => Answered::Refused,
        });
    }
    let client = connection.context.client.clone();
    let deleted = store::delete(&client, &journal);
    let Err(error) = connection.held(deleted).await? else {
        connection.reply(&Reply::Ok).await?;
        return Ok(Answered::Done);
    };
    tracing::debug!(%journal, %error, "legacy delete failed");
    connection.reply(&Reply::DeleteFailed).await?;
    Ok(match error.rejected() {
        Some(_) => Answered::Refused,
        None => Answered::Unanswered,
    })
}

/// Handles `g`: sends one frame with the requested part of a file, as far as it exists. Closes the connection on any error.
pub(super) async fn get(
    connection: &mut Connection,
    name: &Bytes,
    offset: &Number,
    size: &Number,
) -> Result<(), Ended> {
    let journal = connection.journal(name);
    let journal = journal.map_err(|fault| Ended::Refused(fault.to_string()))?;
    let client = connection.context.client.clone();
    let length = connection.held(store::length(&client, &journal)).await?;
    let Some((tail, log_index)) = length? else {
        return Err(Ended::Refused(format!("there is no journal {journal}")));
    };
    let (from, bytes) = range(tail, offset, size);
    let Some(header) = legacy::data_header(bytes) else {
        return Err(Ended::Refused(format!(
            "{bytes} bytes of journal {journal} do not fit in one reply"
        )));
    };
    if bytes == 0 {
        connection.socket.write_all(&header).await?;
        return Ok(());
    }
    let to = Offset(from + bytes);
    let read = client.read(&journal, Offset(from), Some(to), Floor::LogIndex(log_index));
    let mut read = connection.held(read).await??;
    connection.socket.write_all(&header).await?;
    while let Some((_, data)) = connection.held(read.next()).await?? {
        connection.socket.write_all(&data).await?;
    }
    Ok(())
}

/// The first offset and the number of bytes to send, of a file of `tail` bytes.
fn range(tail: u64, offset: &Number, size: &Number) -> (u64, u64) {
    let from = offset.clamped().min(tail);
    let rest = tail - from;
    let bytes = match size.offset() {
        Some(0) => rest,
        _ => size.clamped().min(rest),
    };
    (from, bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_range_is_what_there_is_of_what_was_asked_for() {
        let number = |text: &str| Number::parse(text.as_bytes()).unwrap();
        for (offset, size, wanted) in [
            ("0", "0", (0, 70)),
            ("20", "0", (20, 50)),
            ("-5", "10", (0, 10)),
            ("69", "10", (69, 1)),
            ("70", "0", (70, 0)),
            ("999999999999999999999999", "1", (70, 0)),
            ("0", "-1", (0, 0)),
            ("0", "99999999999999999999999", (0, 70)),
        ] {
            assert_eq!(
                range(70, &number(offset), &number(size)),
                wanted,
                "{offset} {size}"
            );
        }
    }
}
