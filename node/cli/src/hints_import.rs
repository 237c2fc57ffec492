//! `quorate hints import`: writes the hints of InfluxDB 0.11 into a database.
//!
//! Invariants: queues are read one after the other, each in its own order and one batch at a time,
//! so that the later of two values of a point wins. A damaged file loses only what comes after the
//! damage. Every block counts either as imported or as sent before.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    io::Read,
    path::{Path, PathBuf},
    time::Duration,
};

use clap::Args;
use indicatif::ProgressBar;
use quorate_client::{Client, Env, Level, admin::ClusterMap};
use quorate_loader::{BlockLoader, LoadOptions, Precision, Report};
use serde_json::{Value, json};

use super::{
    connect::ConnectFlags,
    fail::Fail,
    legacy::{
        self,
        files::{self, File, Found, Queue},
    },
    output::Output,
    table::{Table, bytes, count, grouped},
    time::parse_positive,
    write::{LoadConsole, WithFlag, describe, sentence, verdict},
};

/// Maximum size of a segment file. InfluxDB wrote none above 10 MiB.
const MAX_FILE: u64 = 1 << 30;

const EXAMPLES: &str = "\
Examples:
  quorate hints import --legacy /var/lib/influxdb/hh metrics --dry-run
  quorate hints import --legacy /var/lib/influxdb/hh metrics --node-map 2=n2,3=n3
  quorate hints import --legacy /var/lib/influxdb/hh/2 metrics --rejects bad.lp

Reads the hint queues of InfluxDB 0.11, hh/NODE/NUMBER, and does not change them. Stop InfluxDB first.
All points go into the one database, to the nodes that own them today; old node ids and shards appear
only in the report. You may import the same hints again. Hints of InfluxDB have no version, so import
them before you write newer values of the same points.";

/// Import the hint queues of InfluxDB 0.11
#[derive(Args, Debug)]
#[command(after_help = EXAMPLES)]
pub(crate) struct ImportHintsArgs {
    /// The directory 'hh', or the directory of one node in it
    #[arg(long, value_name = "DIR")]
    legacy: PathBuf,
    /// The database
    #[arg(value_name = "DB")]
    database: String,
    /// The retention policy [default: the database's default one]
    #[arg(long, value_name = "POLICY")]
    rp: Option<String>,
    /// Current names of old node ids, for the report
    #[arg(long, value_name = "ID=NAME,...", value_delimiter = ',', value_parser = parse_node)]
    node_map: Vec<(u64, String)>,
    /// Unit of the times; InfluxDB writes ns
    #[arg(long, value_name = "P", default_value = "ns")]
    precision: Precision,
    /// Durable copies to wait for: any, one, quorum or all
    #[arg(long, value_name = "L", default_value = "quorum")]
    consistency: Level,
    /// How long a batch may take to reach its consistency level
    #[arg(long, value_name = "D", default_value = "10s", value_parser = parse_positive)]
    timeout: u64,
    /// File for lines that were not written, with reasons
    #[arg(long, value_name = "FILE")]
    rejects: Option<PathBuf>,
    /// Also import hints that InfluxDB had already delivered
    #[arg(long)]
    all: bool,
    /// Only read the files and report what would be imported; needs no cluster
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    connect: ConnectFlags,
}

fn parse_node(text: &str) -> Result<(u64, String), String> {
    let pair = text.split_once('=').filter(|(_, name)| !name.is_empty());
    pair.and_then(|(id, name)| Some((id.parse().ok()?, name.to_owned())))
        .ok_or_else(|| format!("{text:?} is not ID=NAME"))
}

pub(crate) async fn run(args: ImportHintsArgs, env: Env) -> Result<(), Fail> {
    let found = files::find(&args.legacy).map_err(|error| cannot_read(&args.legacy, &error))?;
    if found.queues.is_empty() {
        return Err(Fail::failed(format!("{} has no hint segments", args.legacy.display()))
            .help("give the directory 'hh' of InfluxDB 0.11, or one in it"));
    }
    if args.dry_run {
        return import(&args, &found, None, &env).await;
    }
    let (client, map) = args.connect.open_for(&env, &args.database).await?;
    let ended = match check_names(&args.node_map, &map) {
        Ok(()) => import(&args, &found, Some(&client), &env).await,
        Err(unknown) => Err(unknown),
    };
    client.close().await;
    ended
}

/// Imports the queues and prints the report. Without a client, nothing is sent.
async fn import(
    args: &ImportHintsArgs,
    found: &Found,
    client: Option<&Client>,
    env: &Env,
) -> Result<(), Fail> {
    let console = LoadConsole::new(args.rejects.as_deref(), None);
    let options = LoadOptions::new(&args.database)
        .with(args.rp.as_ref(), LoadOptions::retention_policy)
        .precision(args.precision)
        .consistency(args.consistency)
        .timeout(Duration::from_nanos(args.timeout))
        .with(args.rejects.as_ref(), LoadOptions::rejects)
        .env(env.clone());
    let loader = BlockLoader::open(client, &console.follow(options))?;

    let size = found.queues.iter().flat_map(|queue| &queue.files).map(|file| file.bytes).sum();
    let mut importer = LegacyHintImporter {
        args,
        loader,
        console: &console,
        bar: console.start_bar(Some(size), 0),
        queues: Vec::new(),
        shards: BTreeMap::new(),
        unread: 0,
    };

    let ended = importer.import_queues(found).await;
    importer.bar.finish_and_clear();
    let report = importer.loader.report();
    importer.print(&report)?;
    ended?;

    if importer.unread > 0 {
        let places = count(importer.unread, "place", "places");
        return Err(Fail::failed(format!("{places} in {} not read", args.legacy.display())));
    }
    verdict(&report.tally, args.rejects.as_deref())
}

fn cannot_read(path: &Path, error: &std::io::Error) -> Fail {
    Fail::failed(format!("cannot read {}: {error}", path.display()))
}

/// Refuses a name that no node has, because a typing mistake is more likely than a removed node.
fn check_names(names: &[(u64, String)], map: &ClusterMap) -> Result<(), Fail> {
    match names.iter().find(|(_, name)| !map.nodes.iter().any(|node| node.name == *name)) {
        Some((id, name)) => {
            Err(Fail::usage(format!("--node-map {id}={name}: there is no node {name:?}"))
                .help("'quorate status' lists the nodes"))
        }
        None => Ok(()),
    }
}

/// What was found in one node's queue.
#[derive(Debug, Default)]
struct LegacyQueueCounts {
    segments: usize,
    blocks: usize,
    /// Blocks that InfluxDB had already delivered, and that were skipped.
    sent: usize,
    bytes: u64,
    shards: BTreeSet<u64>,
    unread: usize,
}

struct LegacyHintImporter<'a> {
    args: &'a ImportHintsArgs,
    loader: BlockLoader,
    console: &'a LoadConsole,
    bar: &'a ProgressBar,
    queues: Vec<(Option<u64>, LegacyQueueCounts)>,
    /// The number of imported blocks for each of InfluxDB's shards.
    shards: BTreeMap<u64, usize>,
    /// The number of files, or ends of files, that could not be imported.
    unread: usize,
}

impl LegacyHintImporter<'_> {
    async fn import_queues(&mut self, found: &Found) -> Result<(), Fail> {
        for path in &found.strangers {
            self.tell_unread(path, "not a hint segment, ignored");
        }
        for queue in &found.queues {
            self.import_queue(queue).await?;
        }
        Ok(self.loader.finish().await?)
    }

    /// Reports and counts a file, or the end of a file, that is not imported.
    fn tell_unread(&mut self, path: &Path, reason: impl std::fmt::Display) {
        self.unread += 1;
        if let Some((_, counts)) = self.queues.last_mut() {
            counts.unread += 1;
        }
        self.console.print_line(&format!("{}: {reason}", path.display()));
    }

    async fn import_queue(&mut self, queue: &Queue) -> Result<(), Fail> {
        self.queues.push((queue.node, LegacyQueueCounts::default()));
        for file in &queue.files {
            let name = match queue.node {
                Some(node) => format!("{node}/{}", file.number),
                None => file.number.to_string(),
            };
            match read(file) {
                Ok(bytes) => self.import_segment(file, &name, &bytes).await?,
                Err(error) => self.tell_unread(&file.path, error),
            }
            self.bar.inc(file.bytes);
        }
        Ok(())
    }

    async fn import_segment(&mut self, file: &File, name: &str, bytes: &[u8]) -> Result<(), Fail> {
        let segment = legacy::parse(bytes);
        if let Some(broken) = segment.broken {
            self.tell_unread(&file.path, format!("{broken}; everything before that is imported"));
        }
        let sent = if self.args.all { 0 } else { segment.sent };
        if let Some((_, counts)) = self.queues.last_mut() {
            counts.segments += 1;
            counts.blocks += segment.blocks.len();
            counts.sent += sent;
            counts.bytes += bytes.len() as u64;
            counts.shards.extend(segment.blocks.iter().map(|block| block.shard));
        }
        let unsent = segment.blocks.get(sent..).unwrap_or_default();
        Ok(legacy::load(unsent, name, &mut self.loader, &mut self.shards).await?)
    }

    fn name(&self, node: Option<u64>) -> Option<&str> {
        let named = self.args.node_map.iter().find(|(id, _)| Some(*id) == node);
        named.map(|(_, name)| name.as_str())
    }

    fn print(&self, report: &Report) -> Result<(), Fail> {
        let mut out = Output::new();
        if self.args.connect.json {
            out.json(&self.describe(report))?;
            return out.flush();
        }
        let header =
            ["node", "is now", ">segments", ">blocks", ">sent", ">shards", ">size", ">unread"];
        let mut table = Table::new(&header);
        for (node, counts) in &self.queues {
            table.row([
                node.map_or_else(|| "?".to_owned(), |node| node.to_string()),
                self.name(*node).unwrap_or_default().to_owned(),
                grouped(counts.segments as u64),
                grouped(counts.blocks as u64),
                grouped(counts.sent as u64),
                grouped(counts.shards.len() as u64),
                bytes(counts.bytes),
                grouped(counts.unread as u64),
            ]);
        }
        out.table(&table)?;
        let what = if self.args.dry_run { "dry run: " } else { "" };
        out.line(&format!("{what}{}", sentence(&report.tally, report.seconds)))?;
        out.flush()
    }

    /// The object for `--json`: the counts of `write`, and the queues and shards that the points
    /// came from.
    fn describe(&self, report: &Report) -> Value {
        let node = |(node, counts): &(Option<u64>, LegacyQueueCounts)| {
            json!({
                "node": node,
                "node_name": self.name(*node),
                "segments": counts.segments,
                "blocks": counts.blocks,
                "sent": counts.sent,
                "shards": counts.shards.len(),
                "bytes": counts.bytes,
                "unread": counts.unread,
            })
        };
        let nodes: Vec<Value> = self.queues.iter().map(node).collect();

        let shard = |(shard, blocks): (&u64, &usize)| json!({ "shard": shard, "blocks": blocks });
        let shards: Vec<Value> = self.shards.iter().map(shard).collect();
        let sum = |figure: fn(&LegacyQueueCounts) -> usize| -> usize {
            self.queues.iter().map(|(_, counts)| figure(counts)).sum()
        };

        let mut object = describe(&report.tally, report.seconds);
        let more = json!({
            "dry_run": self.args.dry_run,
            "segments": sum(|counts| counts.segments),
            "blocks": sum(|counts| counts.blocks),
            "sent": sum(|counts| counts.sent),
            "unread": self.unread,
            "nodes": nodes,
            "shards": shards,
        });
        if let (Some(object), Some(more)) = (object.as_object_mut(), more.as_object()) {
            object.extend(more.clone());
        }
        object
    }
}

/// Reads a whole file.
fn read(file: &File) -> Result<Vec<u8>, String> {
    if file.bytes > MAX_FILE {
        return Err(format!(
            "the file has {}, which is too large for a segment",
            bytes(file.bytes)
        ));
    }
    let open = fs::File::open(&file.path).map_err(|error| error.to_string())?;
    let mut content = Vec::new();
    open.take(MAX_FILE).read_to_end(&mut content).map_err(|error| error.to_string())?;
    Ok(content)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn old_nodes_are_named() {
        assert_eq!(parse_node("2=n2"), Ok((2, "n2".to_owned())));
        for bad in ["2", "2=", "n2=2", "=n2", ""] {
            assert!(parse_node(bad).is_err(), "{bad}");
        }
    }
}
