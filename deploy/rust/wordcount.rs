//! Counts words with two workers: `dos-wordcount w1|w2 TEXT DIRECTORY`.

use std::{collections::BTreeMap, env, fs, path::Path};

use anyhow::{Context, Result, bail};
use dos_cluster::{
    client::{Client, ClientError, ClientOptions, Consumer, Job, JobError, JobWorker},
    domain::{JournalName, Offset},
};

const WORKERS: [&str; 2] = ["w1", "w2"];
const BATCH: usize = 100;

type Counts = BTreeMap<String, u64>;

/// The worker that is responsible for a word.
fn owner(word: &str) -> usize {
    word.bytes().map(usize::from).sum::<usize>() % WORKERS.len()
}

async fn count(job: &Job, worker: &JobWorker, own: usize, words: &[&str]) -> Result<Counts> {
    let (mut counts, mut received) = match worker.files().read("state")? {
        Some(saved) => serde_json::from_slice(&saved)?,
        None => (Counts::new(), 0),
    };
    let name: JournalName = "outbox".parse()?;
    let mut outbox = worker.open_journal(name.clone()).await?;
    let inbox = format!("words/{}/outbox", WORKERS[1 - own]).parse()?;
    let consumer = Consumer::new(job.client());

    // The last batch only receives.
    for n in usize::try_from(worker.last_checkpoint().number)?..words.len() / BATCH + 2 {
        let mut line = Vec::new(); // the peer's words from the previous batch
        if n > 0 {
            let from = Offset(received);
            line = consumer.read_confirmed(&inbox, from, usize::MAX).await?;
            received += line.len() as u64;
        }
        worker.release(&name, outbox.end())?; // the peer reads those bytes for this checkpoint

        let batch = words
            .iter()
            .skip(n * BATCH)
            .take(BATCH)
            .skip(own)
            .step_by(2);
        let (kept, others): (Vec<&str>, Vec<&str>) = batch.partition(|it| owner(it) == own);
        for word in str::from_utf8(&line)?.split_whitespace().chain(kept) {
            *counts.entry(word.into()).or_default() += 1;
        }
        outbox.append((others.join(" ") + "\n").into()).await?;
        let state = serde_json::to_vec(&(&counts, received))?;
        worker.files().replace("state", &state)?;
        job.wait(worker.checkpoint().await?).await?; // durable for both workers
    }
    Ok(counts)
}

#[tokio::main]
async fn main() -> Result<()> {
    let [_, name, text, directory] = &Vec::from_iter(env::args())[..] else {
        bail!("usage: dos-wordcount w1|w2 TEXT DIRECTORY");
    };
    let own = WORKERS.iter().position(|it| it == name);
    let own = own.context("the worker must be w1 or w2")?;
    let text = fs::read_to_string(text)?;
    let words = Vec::from_iter(text.split_whitespace());

    let endpoints = env::var("DOS_CLUSTER_ENDPOINTS").unwrap_or("127.0.0.1".into());
    let client = Client::new(ClientOptions::new(endpoints.split(',')))?;
    let workers = [WORKERS[0].parse()?, WORKERS[1].parse()?];
    let job = Job::new(&client, "words".parse()?, workers);
    loop {
        let worker = job.resume(name.parse()?, Path::new(directory)).await?;
        let error = match count(&job, &worker, own, &words).await {
            Ok(counts) => {
                println!("{}", serde_json::to_string(&counts)?);
                return Ok(worker.finish().await?);
            }
            Err(error) => match error.downcast::<ClientError>() {
                Ok(of_stream) => worker.explain(of_stream).await,
                Err(other) => other.downcast::<JobError>()?,
            },
        };
        // After `RolledBack`, the other worker has restarted.
        if !matches!(error, JobError::RolledBack(_)) {
            return Err(error.into());
        }
    }
}
