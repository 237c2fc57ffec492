//! An application in which another crate brings ring. The client must work before the application
//! has chosen a provider, and after it has chosen ring.

use std::{error::Error, panic, time::SystemTime};

use quorate_client::{Batch, Client, Point, Query};

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    // Without this panic there is one provider only, and nothing is tested here.
    let usual = panic::take_hook();
    panic::set_hook(Box::new(|_| {}));
    assert!(panic::catch_unwind(other_crate).is_err(), "rustls has chosen by itself");
    panic::set_hook(usual);
    write_and_read("before").await?;

    let provider = rustls::crypto::ring::default_provider();
    provider.install_default().expect("nobody has chosen one yet");
    other_crate();
    write_and_read("after").await
}

/// What a crate does that leaves the choice to the application.
fn other_crate() {
    let _ = rustls::ClientConfig::builder();
}

async fn write_and_read(when: &str) -> Result<(), Box<dyn Error>> {
    let client = Client::from_env().await?;
    client.admin().create_database("ring").await?;
    let mut batch = Batch::new();
    let point = Point::builder("choice").tag("when", when).field("made", true);
    batch.push(&point.at_time(SystemTime::now())?);
    client.write("ring", &batch, client.options()).await?;
    let mut rows = client.query(Query::builder("ring").tag("when", when).build()?).await?;
    let (_, found) = rows.next().await.ok_or("nothing was written")??;
    assert_eq!(found.len(), 1);
    client.close().await;
    println!("{when} a provider is chosen: written and read");
    Ok(())
}
