mod readme_md_1 {
use quorate_client::{Batch, Client, Point};
use std::time::SystemTime;

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let client = Client::from_env().await?; // reads QUORATE_CONNECT and QUORATE_CERTS
    let mut batch = Batch::new();
    batch.push(&Point::builder("room").tag("floor", "2").field("temperature", 21.5).at_time(SystemTime::now())?);
    client.write("metrics", &batch, client.options()).await?; // returns when a quorum has synced it
    client.close().await;
    Ok(())
}
}

mod docs_operating_deleting_md_1 {
fn main() {
use quorate_client::{Client, Error, admin::DeleteQuery};

async fn forget_test_host(client: &Client) -> Result<(), Error> {
    let query = DeleteQuery::all("metrics").tag("host", "test1");
    for found in client.preview_delete(&query).await? {
        println!("{} values in {} series", found.values, found.series);
    }
    client.admin().delete(&query).await?;
    client.admin().drop_field("metrics", "air", "temperature").await?;
    Ok(())
}
}
}

mod docs_operating_usage_md_1 {
fn main() {
use quorate_client::{Client, Error};

async fn print_usage(client: &Client) -> Result<(), Error> {
    let usage = client.admin().database_usage("metrics").await?;
    for measurement in &usage.measurements {
        println!("{:?}: {} series, {} bytes", measurement.name, measurement.series.value, measurement.bytes);
    }
    Ok(())
}
}
}

mod docs_reference_client_metrics_md_1 {
fn main() {
use quorate_client::{Batch, Client, error::WriteError};

async fn write_and_explain(client: &Client, batch: &Batch) -> Result<(), WriteError> {
    let options = client.options().clone().with_history();
    let receipt = client.write("metrics", batch, &options).await?;
    if let Some(history) = &receipt.history {
        println!("{history}");
    }
    Ok(())
}
}
}

mod docs_using_client_blocking_md_1 {
use quorate_client::{Batch, Point, blocking::Client};
use std::time::SystemTime;

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let client = Client::from_env()?;
    client.create_database("metrics")?;
    let mut batch = Batch::new();
    batch.push(&Point::builder("job").field("seconds", 4.2).at_time(SystemTime::now())?);
    client.write("metrics", &batch, client.options())?;
    client.close();
    Ok(())
}
}

mod docs_using_client_errors_md_1 {
fn main() {
use quorate_client::{Batch, Client, Error, Query};
use std::time::Duration;

async fn write_and_look(client: &Client, batch: &Batch) -> Result<bool, Error> {
    let mut written = client.write("metrics", batch, client.options()).await;
    while let Err(error) = &written {
        if !error.retryable() {
            break;
        }
        tokio::time::sleep(Duration::from_secs(1)).await;
        written = client.resend("metrics", batch, error, client.options()).await;
    }
    written?;
    let mut series = client.series(Query::all("metrics")).await?;
    Ok(series.next().await.transpose()?.is_some())
}
}
}

mod docs_using_client_errors_md_2 {
fn main() {
use quorate_client::{Advice, Error};

fn report(error: &Error) {
    eprintln!("error: {error}");
    for advice in error.advice() {
        match advice {
            Advice::ReadOneReplica => eprintln!("  help: --stale accepts an answer that may lack points"),
            other => eprintln!("  help: {other}"),
        }
    }
}
}
}

mod docs_using_client_influxql_md_1 {
fn main() {
use quorate_client::{Client, Error, FromRow};
use quorate_influxql::InfluxQl;
use std::time::SystemTime;

#[derive(FromRow)]
struct Room {
    #[point(tag)]
    sensor: String,
    mean: Option<f64>, // `None` in an empty window
    #[point(time)]
    window: SystemTime,
}

async fn last_hour(client: &Client, floor: &str) -> Result<Vec<Room>, Error> {
    let text = "SELECT mean(temperature) FROM room WHERE floor = $floor AND time > now() - 1h GROUP BY time(5m), sensor";
    Ok(client.influxql("metrics", text).bind("floor", floor).fetch_all().await?)
}
}
}

mod docs_using_client_influxql_md_2 {
fn main() {
use quorate_client::Client;
use quorate_influxql::{Engine, Limits};

fn for_exports(client: Client) -> Engine {
    Engine::new(client, Limits { timeout_ms: u64::MAX, ..Limits::default() })
}
}
}

mod docs_using_client_reading_md_1 {
fn main() {
use quorate_client::{Client, Query, read::Row};
use std::time::{Duration, SystemTime};

async fn print_usage(client: &Client) -> Result<(), Box<dyn std::error::Error>> {
    let query = Query::builder("metrics")
        .measurement("cpu")
        .tag_in("host", ["a", "b"])
        .tag_matches("region", "^eu")
        .field("usage")
        .between(SystemTime::now() - Duration::from_secs(3_600)..)
        .limit(1_000)
        .build()?;
    let mut rows = client.query_as::<Row>(query).await?;
    while let Some(row) = rows.next().await {
        let row = row?;
        println!("{:?}: {}", row.tag("host"), row.get::<f64>("usage")?);
    }
    Ok(())
}
}
}

mod docs_using_client_reading_md_2 {
fn main() {
use quorate_client::{Query, error::QueryError, read::{Comparison, Condition}};

fn latest_spikes() -> Result<Query, QueryError> {
    let busy = Condition::field("usage", Comparison::Greater, 90.0);
    let condition = busy.and(!Condition::tag("region", "eu"));
    Query::builder("metrics").condition(condition).newest_first().limit_per_series(3).build()
}
}
}

mod docs_using_client_reading_md_3 {
fn main() {
use quorate_client::{Client, Query, read::Row};

async fn latest_readings(client: &Client, customer: &str) -> Result<(), Box<dyn std::error::Error>> {
    let query = Query::builder("fleet").measurement("meter").tag("customer", customer);
    let mut rows = client.query_as::<Row>(query.newest_first().limit_per_series(1).build()?).await?;
    while let Some(row) = rows.next().await {
        let row = row?;
        println!("{:?} at {}: {}", row.tag("device"), row.time(), row.get::<f64>("wh")?);
    }
    Ok(())
}
}
}

mod docs_using_client_reading_md_4 {
fn main() {
use futures_util::TryStreamExt;
use quorate_client::{Client, Error, Query, read::Row};

/// The next page, newest first. `cursor` is the time of the last row of the page before.
async fn page(client: &Client, device: &str, cursor: Option<i64>) -> Result<Vec<Row>, Error> {
    let query = Query::builder("fleet").measurement("meter").tag("device", device);
    let query = query.range(..cursor.unwrap_or(i64::MAX)).newest_first().limit(1_000).build()?;
    client.query_as(query).await?.try_collect().await
}
}
}

mod docs_using_client_reading_md_5 {
fn main() {
use quorate_client::{Client, Error, subscribe::Event};

async fn follow(client: &Client) -> Result<(), Error> {
    let mut events = client.subscribe("metrics", None).await?; // `None` is the default policy
    while let Some(event) = events.next().await {
        match event? {
            Event::Batch(batch) => println!("{} series", batch.series()?.count()),
            Event::Gap(_) => println!("query again: {:?}", events.take_missing_times()),
            _ => {}
        }
    }
    Ok(())
}
}
}

mod docs_using_client_recorder_md_1 {
use quorate_client::{Client, recorder::Recorder};
use std::time::Duration;

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let recorder = Recorder::builder().tag("host", "web1").install()?;
    let client = Client::from_env().await?;
    client.admin().create_database("app").await?;
    let writer = client.writer("app", client.writer_config());
    recorder.report_every(Duration::from_secs(10), &writer);

    metrics::counter!("orders", "shop" => "eu").increment(1);

    client.close().await; // writes a last report
    Ok(())
}
}

mod docs_using_client_testing_md_1 {
use quorate_client::{Client, Point};
use std::time::SystemTime;

#[cfg(any(target_os = "linux", target_os = "macos"))]
#[tokio::test]
async fn orders_are_stored_while_a_node_is_down() -> Result<(), Box<dyn std::error::Error>> {
    let cluster = quorate_node::testing::start(3).await?;
    let builder = Client::builder().seeds(cluster.seeds()).credentials(cluster.credentials());
    let client = builder.connect().await?;
    client.admin().create_database("shop").await?;

    cluster.stop(2).await?;
    let order = Point::builder("order").field("total", 19.5).at_time(SystemTime::now())?;
    client.writer("shop", client.writer_config()).write(&order).await?;
    cluster.start(2).await?;
    Ok(())
}
}

mod docs_using_client_types_md_1 {
fn main() {
use quorate_client::{Batch, ToPoint};
use std::time::{Duration, SystemTime};

#[derive(ToPoint)]
#[point(measurement = "http")]
struct HttpRequest {
    #[point(tag)]
    method: String,
    #[point(tag, rename = "route")]
    path: Option<String>,
    #[point(signed)]
    status: u16,
    took: Duration,
    #[point(time)]
    begun: SystemTime,
}

fn add(batch: &mut Batch, request: &HttpRequest) -> Result<(), Box<dyn std::error::Error>> {
    batch.push(&request.to_point()?);
    Ok(())
}
}
}

mod docs_using_client_types_md_2 {
use quorate_client::{Batch, write::Layout};

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let cpu = Layout::builder("cpu").float("usage").integer("procs").build()?;
    let host = cpu.series(&[("host", "a"), ("region", "eu")])?;

    let mut batch = Batch::new();
    let mut rows = batch.fill(&cpu);
    rows.push(&host, 1_000, (12.5, 311_i64))?; // one row
    rows.push_series(&host, &[2_000, 3_000], &[&[13.0, 12.0], &[312_i64, 309]])?; // whole columns
    Ok(())
}
}

mod docs_using_client_writers_md_1 {
fn main() {
use quorate_client::{Client, ToPoint};

#[derive(ToPoint)]
struct Request {
    #[point(tag)]
    route: String,
    seconds: f64,
}

async fn record(client: &Client) -> Result<(), Box<dyn std::error::Error>> {
    let writer = client.writer("metrics", client.writer_config());
    writer.write(&Request { route: "/cart".into(), seconds: 0.012 }).await?;
    writer.finish().await?;
    Ok(())
}
}
}

mod docs_using_client_writers_md_2 {
fn main() {
use quorate_client::{Client, Point, admin::PolicyOptions, spool::Spool};

async fn record_safely(client: &Client, point: &Point) -> Result<(), Box<dyn std::error::Error>> {
    let spool = Spool::at("/var/lib/app/spool").create_database(PolicyOptions::default());
    let writer = client.spooled_writer("metrics", spool.writer(client.writer_config()))?;
    writer.write(point).await?; // `Written` to the cluster, or `Spooled` on the local disk
    writer.close().await; // sends what it can for 5 s, and leaves the rest for the next start
    Ok(())
}
}
}

mod docs_using_client_writing_md_1 {
fn main() {
use quorate_client::{Batch, Client, Level, Point, WriteOptions};
use std::time::{Duration, SystemTime};

async fn report(client: &Client) -> Result<(), Box<dyn std::error::Error>> {
    let mut batch = Batch::new();
    for (host, usage) in [("a", 12.5), ("b", 80.0)] {
        let point = Point::builder("cpu").tag("host", host).field("usage", usage);
        batch.push(&point.at_time(SystemTime::now())?);
    }
    let options = WriteOptions::at(Level::Quorum).retry_for(Duration::from_secs(120));
    let receipt = client.write("metrics", &batch, &options).await?;
    println!("{receipt}");
    Ok(())
}
}
}

mod docs_using_client_md_1 {
use quorate_client::{Batch, Client, Point};
use std::time::SystemTime;

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let client = Client::from_env().await?;
    client.admin().create_database("metrics").await?;

    let mut batch = Batch::new();
    batch.push(&Point::builder("cpu").tag("host", "a").field("usage", 12.5).at_time(SystemTime::now())?);
    client.write("metrics", &batch, client.options()).await?;

    client.close().await;
    Ok(())
}
}

mod docs_using_client_md_2 {
fn main() {
use quorate_client::{Client, Error};

async fn connect() -> Result<Client, Error> {
    Client::builder()
        .seeds(["n1.example.org:7100", "n2.example.org:7100"]) // one that answers is enough
        .certificates("pki/app")
        .connect()
        .await
}
}
}

mod docs_using_client_md_3 {
fn main() {
use quorate_client::{Client, Error, admin::PolicyOptions};
use std::time::Duration;

async fn prepare(client: &Client) -> Result<(), Error> {
    let policy = PolicyOptions::default().retention(Duration::from_secs(30 * 86_400));
    client.admin().create_database_with("metrics", &policy).await
}
}
}

mod docs_using_client_md_4 {
fn main() {
let provider = quorate_client::rustls::crypto::aws_lc_rs::default_provider();
provider.install_default().expect("no provider is installed yet");
}
}

mod certs_readme_md_1 {
use std::path::Path;

use quorate_certs::{Authority, Config, Credentials, Existing, Role, Roles, UnixTime};

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let dir = Path::new("pki");
    let now = UnixTime::now();

    // Writes pki/ca.crt and pki/ca.key. Later runs call `Authority::open` instead.
    let authority = Authority::create(dir, "production", Config::default(), now, Existing::Refuse)?;

    // Each holder gets a directory with its key, its certificate and the CA's certificate.
    let node = authority.issue_node(dir, "n1", &[], now, Existing::Refuse)?;
    println!("start the node with --certs {}", node.display());

    let roles = Roles::from([Role::Read, Role::Write]);
    let app = authority.issue_client(dir, "app", roles, now, Existing::Refuse)?;

    // The client's builder takes these with `credentials`.
    let credentials = Credentials::load(&app, now)?;
    println!("{} can connect", credentials.identity());
    Ok(())
}
}

mod client_readme_md_1 {
use quorate_client::{Batch, Client, Point};
use std::time::SystemTime;

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let client = Client::from_env().await?; // reads QUORATE_CONNECT and QUORATE_CERTS
    client.admin().create_database("metrics").await?;

    let mut batch = Batch::new();
    batch.push(&Point::builder("cpu").tag("host", "a").field("usage", 12.5).at_time(SystemTime::now())?);
    client.write("metrics", &batch, client.options()).await?; // synced on a quorum

    client.close().await;
    Ok(())
}
}

mod client_src_lib_rs_1 {
fn main() {
use std::time::SystemTime;

use quorate_client::{Batch, Client, FromRow, Query, ToPoint};

#[derive(ToPoint, FromRow)]
struct Cpu {
    #[point(tag)]
    host: String,
    usage: f64,
    #[point(time)]
    at: SystemTime,
}

async fn example() -> Result<(), Box<dyn std::error::Error>> {
let client = Client::builder()
    .seed("n1.example:7100")
    .certificates("/etc/quorate/certs") // made by `quorate certs client`
    .connect()
    .await?;
client.admin().create_database("metrics").await?;

let mut batch = Batch::new();
batch.push(&Cpu { host: "web1".into(), usage: 12.5, at: SystemTime::now() }.to_point()?);
client.write("metrics", &batch, client.options()).await?; // durable on a quorum

let mut rows = client.query_as::<Cpu>(Query::all("metrics")).await?;
while let Some(cpu) = rows.next().await {
    let cpu = cpu?;
    println!("{}: {}", cpu.host, cpu.usage);
}
client.close().await;
Ok(())
}
}
}

mod client_backup_src_lib_rs_1 {
fn main() {
use quorate_backup::{BackupOptions, Restore, RestoreOptions};
use quorate_client::Client;

async fn example(old: Client, new: Client) -> Result<(), quorate_backup::Error> {
let dir = std::path::Path::new("/backup/quorate");
let snapshot = quorate_backup::backup(&old, dir, &BackupOptions::default()).await?;
println!("snapshot {} has {} values", snapshot.number, snapshot.values);

let restore = Restore::prepare(&new, dir, RestoreOptions::default()).await?;
for policy in restore.expiring() {
    println!("retention will delete {} values of {}", policy.values, policy.database);
}
restore.run().await?;
Ok(())
}
}
}

mod client_gateway_src_lib_rs_1 {
fn main() {
use quorate_client::Client;
use quorate_gateway::{Gateway, GatewayConfig};

async fn example() -> Result<(), Box<dyn std::error::Error>> {
let client = Client::builder().seed("n1.example:7100").certificates("/etc/quorate/certs").connect().await?;
let gateway = Gateway::start(client, "127.0.0.1:8086".parse()?, GatewayConfig::default()).await?;
println!("listening on {}", gateway.addr());
tokio::signal::ctrl_c().await?;
gateway.close().await; // finishes the requests in progress, and closes the client
Ok(())
}
}
}

mod client_import_src_lib_rs_1 {
fn main() {
use quorate_import::{Import, ImportOptions, Influx};

async fn example(client: quorate_client::Client) -> Result<(), quorate_import::Error> {
let influx = Influx::new("http://localhost:8086", None)?;
let options = ImportOptions::default().database("telegraf").state("telegraf.state");
let report = Import::plan(influx, &client, options).await?.run().await?;
let total = report.total();
println!("{} values copied, {} missing", total.copied, total.missing);
Ok(())
}
}
}

mod client_influxql_src_lib_rs_1 {
fn main() {
use std::time::SystemTime;

use quorate_client::{Client, Error, FromRow};
use quorate_influxql::InfluxQl;

#[derive(FromRow)]
struct Room {
    #[point(tag)]
    sensor: String,
    mean: Option<f64>, // `None` in an empty window
    #[point(time)]
    window: SystemTime,
}

async fn example(client: Client) -> Result<(), Error> {
let text = "SELECT mean(temperature) FROM room WHERE floor = $floor AND time > now() - 1h GROUP BY time(5m), sensor";
let rooms: Vec<Room> = client.influxql("metrics", text).bind("floor", "2").fetch_all().await?;
Ok(())
}
}
}

mod client_influxql_src_lib_rs_2 {
fn main() {
use futures_util::TryStreamExt;
use quorate_influxql::{Bound, Context, Engine, Limits, parse};

async fn example(client: quorate_client::Client) -> Result<(), Box<dyn std::error::Error>> {
let engine = Engine::new(client, Limits::default());
let context = Context { database: Some("metrics".into()), ..Context::default() };
let text = "SELECT mean(usage) FROM cpu WHERE host = $host AND time > now() - 1h GROUP BY time(1m)";
for statement in parse(text, &Bound::default().bind("host", "web1"))? {
    let mut answer = engine.run(&statement, &context);
    while let Some(chunk) = answer.try_next().await? {
        println!("{:?}: {} rows", chunk.series.name, chunk.len());
    }
}
Ok(())
}
}
}

mod client_loader_src_lib_rs_1 {
fn main() {
use quorate_client::Client;
use quorate_loader::{CsvOptions, Event, LoadOptions, Loader, Source};

async fn example(client: Client) -> Result<(), Box<dyn std::error::Error>> {
let options = LoadOptions::new("metrics")
    .csv(CsvOptions::new().measurement("room").tags(["floor"]))
    .state("rooms.state") // a second run resumes where the first one ended
    .on_event(|event| {
        if let Event::Rejected(line) = event {
            eprintln!("{line}");
        }
    });
let report = Loader::open(Source::file("rooms.csv.gz"), &options)?.load(&client).await?;
println!("{} points written, {} lines rejected", report.tally.points, report.tally.rejected);
Ok(())
}
}
}
