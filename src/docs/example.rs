use std::{env, error::Error, fs, path::Path};

use dos_cluster::client::{Client, ClientOptions, Job};

/// Takes the address of a server, such as `127.0.0.1:7420` after `dos-cluster dev`, and a directory.
#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let usage = "usage: starts HOST:PORT DIRECTORY";
    let server = env::args().nth(1).ok_or(usage)?;
    let directory = env::args().nth(2).ok_or(usage)?;
    println!("start {}", count(&server, Path::new(&directory)).await?);
    Ok(())
}

pub(crate) async fn count(server: &str, directory: &Path) -> Result<u64, Box<dyn Error>> {
    let client = Client::new(ClientOptions::new([server]))?;
    let job = Job::new(&client, "starts".parse()?, ["w1".parse()?]);

    // The directory now has the files of the last checkpoint, and an earlier process is fenced.
    let worker = job.resume("w1".parse()?, directory).await?;
    let file = directory.join("count");
    let starts = match file.exists() {
        true => fs::read_to_string(&file)?.parse::<u64>()? + 1,
        false => 1,
    };
    fs::write(&file, starts.to_string())?;

    // After this, the file survives the loss of this machine together with a server.
    job.wait(worker.checkpoint().await?).await?;
    worker.finish().await?;
    Ok(starts)
}
