//! Loads a file of line protocol, piece by piece in constant memory, and reports the invalid lines.
//!
//! Usage: `bulk_load FILE`. Needs a database `metrics`, `QUORATE_CONNECT` and `QUORATE_CERTS` as in
//! `quickstart`. The file is cut at newlines, so its string values must not contain any.

#![allow(clippy::print_stdout)]

use std::{
    env,
    error::Error,
    fs::File,
    io::{BufRead, BufReader, Read},
};

use quorate_client::{
    Client, Level, WriteOptions,
    write::{LineOptions, LinesReceipt},
};

/// The approximate size of a piece, in bytes.
const PIECE_BYTES: u64 = 1 << 20;

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let path = env::args().nth(1).ok_or("usage: bulk_load FILE")?;
    let client = Client::from_env().await?;
    let loaded = run(&client, BufReader::new(File::open(path)?), PIECE_BYTES).await;
    client.close().await;
    let (written, rejected) = loaded?;
    println!("{written} points written, {rejected} lines rejected");
    Ok(())
}

/// Returns the numbers of written points and of rejected lines.
pub(crate) async fn run(
    client: &Client,
    mut file: impl BufRead,
    piece: u64,
) -> Result<(usize, usize), Box<dyn Error>> {
    let options = LineOptions::from(&WriteOptions::at(Level::Quorum));
    let mut written = 0;
    let mut rejected = 0;
    let mut lines_before = 0;
    let mut text = Vec::new();

    loop {
        text.clear();
        file.by_ref().take(piece).read_to_end(&mut text)?;
        // Read the rest of the last line.
        file.read_until(b'\n', &mut text)?;
        if text.is_empty() {
            return Ok((written, rejected));
        }

        let loaded = match client.write_lines("metrics", &text, &options).await {
            Ok(loaded) => loaded,
            // The failure is temporary, so the failed rows are sent once more.
            Err(error) if error.write.retryable() => {
                let batch = &error.batch;
                let failed = &error.write;
                let receipt = client.resend("metrics", batch, failed, &options.write).await?;
                written += failed.receipt.rows();
                LinesReceipt { receipt, lines: error.lines, rejected: error.rejected }
            }
            Err(error) => return Err(error.into()),
        };

        for bad in &loaded.rejected {
            println!("line {} column {}: {}", lines_before + bad.line, bad.column, bad.reason);
        }
        written += loaded.receipt.rows();
        rejected += loaded.rejected.len();
        lines_before += text.iter().filter(|byte| **byte == b'\n').count();
    }
}
