//! `quorate shard digest`: compares the copies of a shard by digests.
//!
//! Invariant: all owners compute their digests from the values up to the same version. If the
//! digests differ, the command asks a few more times, so that it does not report a write in
//! progress.

use std::{collections::BTreeMap, time::Duration};

use clap::Args;
use quorate_client::{
    Client, Env, Error,
    admin::{BucketDigest, DigestRange},
};
use quorate_protocol::{
    id::{NodeId, PolicyId, ShardId, Version},
    map::ClusterMap,
    message::Lacking,
    shell,
};
use quorate_status::STATUS_TIMEOUT;
use serde_json::{Value, json};
use tokio::{task::JoinSet, time::sleep};

use super::selection::{SelectedShard, name_of, wanted};
use crate::{
    connect::ConnectFlags,
    fail::Fail,
    output::Output,
    table::{Table, count},
    time::{Time, format_time, parse_positive, parse_time},
};

/// Timeout for one owner to compute the digests of one shard.
const DIGEST_TIMEOUT: Duration = Duration::from_mins(10);
/// Number of retries while owners differ, and the pause before each retry.
const RETRIES: u32 = 3;
const RETRY_DELAY: Duration = Duration::from_millis(700);
/// Digits of a digest in tables.
const DIGEST_DIGITS: usize = 8;

const ABOUT: &str = "\
A digest is a number computed from all values that a node holds in a range of time. Replicas with the
same values have the same digest, however the values arrived and are stored. Every replica answers for
the values written until --up-to, so that writes in progress make no difference. If replicas differ, the
command asks them again for two seconds before it reports them.

The replicas read every value, so the command also fails for a copy with a damaged block. It does not use
the digests that finished shards store for the comparisons that nodes make by themselves.

  quorate shard digest metrics                       one line per shard
  quorate shard digest metrics --bucket 1h --from now-1d
  quorate shard digest 7 --bucket 10m --json

Exit code 1: replicas differ, or one did not answer. The error says whether hints are pending, which
make the replicas equal by themselves, or 'quorate repair' is needed.";

/// Compare the copies of shards by digests
#[derive(Args, Debug)]
#[command(after_help = ABOUT)]
pub(crate) struct DigestArgs {
    /// A database, or the id of a shard
    #[arg(value_name = "DB|SHARD")]
    target: String,
    /// Length of the time ranges to compare [default: the whole shard]
    #[arg(long, value_name = "D", value_parser = parse_positive)]
    bucket: Option<u64>,
    /// Start of the time range, included: ns, a date, RFC 3339 or now-1h
    #[arg(long, value_name = "T", value_parser = parse_time, allow_hyphen_values = true)]
    from: Option<Time>,
    /// End of the time range, excluded
    #[arg(long, value_name = "T", value_parser = parse_time, allow_hyphen_values = true)]
    to: Option<Time>,
    /// Ignore values that were written after this time [default: now]
    #[arg(long, value_name = "T", value_parser = parse_time, allow_hyphen_values = true)]
    up_to: Option<Time>,
    /// The retention policy [default: the database's default one]
    #[arg(long, value_name = "POLICY")]
    rp: Option<String>,
    #[command(flatten)]
    connect: ConnectFlags,
}

/// The digests or the error of each owner.
type DigestsByReplica = BTreeMap<NodeId, Result<Vec<BucketDigest>, Error>>;

pub(super) async fn run(args: DigestArgs, env: Env) -> Result<(), Fail> {
    let now = env.clock.wall_ns();
    let range = DigestRange {
        from: args.from.map_or(i64::MIN, |time| time.resolve(now)),
        to: args.to.map_or(i64::MAX, |time| time.resolve(now)),
        bucket: args.bucket.unwrap_or(0),
        up_to: Version(args.up_to.map_or(now, |time| time.resolve(now).max(0).cast_unsigned())),
    };
    args.connect.with(&env, async |client| compare(client, &args, range).await).await
}

async fn compare(client: &Client, args: &DigestArgs, mut range: DigestRange) -> Result<(), Fail> {
    if args.up_to.is_none() {
        client.read_version_floor().await;
        range.up_to = client.version_at(range.up_to.0);
    }

    let map = client.map();
    let policy = policy(&map, args)?;
    let shards = wanted(&map, Some(&args.target), policy, range.from, range.to)?;

    let mut report = DigestReporter::new(&map, &shards, args.connect.json);
    let mut unequal = Vec::new();
    for shard in &shards {
        let mut answers = fetch_digests(client, shard, range).await;
        for _ in 0..RETRIES {
            if digests_agree(&answers) {
                break;
            }
            sleep(RETRY_DELAY).await;
            answers = fetch_digests(client, shard, range).await;
        }
        report.add(shard, &answers)?;
        if !digests_agree(&answers) {
            unequal.push(shard);
        }
    }

    match report.finish()? {
        0 => Ok(()),
        buckets => {
            let buckets = count(buckets, "bucket", "buckets");
            let advice = advice(client, &unequal, args).await;
            Err(Fail::failed(format!("replicas differ in {buckets}")).help(advice))
        }
    }
}

/// Advises how to make these shards equal. Waiting helps only if hints for their owners are
/// pending.
async fn advice(client: &Client, unequal: &[&SelectedShard], args: &DigestArgs) -> String {
    let members = client.admin().cluster_status(STATUS_TIMEOUT).await.map(|report| report.members);
    let reports = members.into_iter().flatten().filter_map(|(_, said)| said.ok());
    let is_awaited = |lacking: Lacking| {
        // Hints whose shard has not been looked up are listed under shard 0.
        let is_for = |shard: &&SelectedShard| {
            [shard.id, ShardId(0)].contains(&lacking.shard) && shard.owners.contains(&lacking.owner)
        };
        lacking.hints > 0 && unequal.iter().any(is_for)
    };
    if reports.flat_map(|report| report.lacking).any(is_awaited) {
        return "hints are pending: 'quorate status --wait drained' waits for them, and 'quorate \
             hints ls' shows them"
            .to_owned();
    }
    format!("'quorate repair {}' makes the replicas equal", shell::operand(&args.target))
}

/// The selected policy of a database: the one that `--rp` names, or the default. None if the target
/// is a shard.
fn policy(map: &ClusterMap, args: &DigestArgs) -> Result<Option<PolicyId>, Fail> {
    let Some(database) = map.database_named(&args.target) else { return Ok(None) };
    match database.policy_named(args.rp.as_deref()) {
        Some(policy) => Ok(Some(policy.id)),
        None => Err(Fail::failed(format!(
            "database {:?} has no policy {:?}",
            args.target,
            args.rp.as_deref().unwrap_or_default()
        ))
        .help(format!("'quorate rp ls {}' lists the policies", shell::operand(&args.target)))),
    }
}

/// Asks all owners at the same time.
async fn fetch_digests(
    client: &Client,
    shard: &SelectedShard,
    range: DigestRange,
) -> DigestsByReplica {
    let mut asked = JoinSet::new();
    for owner in shard.owners.iter().copied() {
        let client = client.clone();
        let id = shard.id;
        asked.spawn(async move { (owner, read(&client, id, owner, range).await) });
    }
    asked.join_all().await.into_iter().collect()
}

/// Has an owner compute its digests from its values. An owner may answer a request for a single
/// bucket from stored digests, which do not show damage. So this asks for the longest buckets there
/// are, and adds them up.
async fn read(
    client: &Client,
    shard: ShardId,
    owner: NodeId,
    range: DigestRange,
) -> Result<Vec<BucketDigest>, Error> {
    if range.bucket > 0 {
        return client.admin().shard_digest(shard, owner, range, DIGEST_TIMEOUT).await;
    }
    let range = DigestRange { bucket: u64::MAX, ..range };
    let buckets = client.admin().shard_digest(shard, owner, range, DIGEST_TIMEOUT).await?;
    let sum = buckets.into_iter().reduce(|a, b| BucketDigest {
        values: a.values.saturating_add(b.values),
        digest: a.digest.wrapping_add(b.digest),
        ..a
    });
    Ok(sum.map(|sum| BucketDigest { start: i64::MIN, ..sum }).into_iter().collect())
}

/// Whether all owners that answered have the same digests.
fn digests_agree(answers: &DigestsByReplica) -> bool {
    let mut good = answers.values().flatten();
    let first = good.next();
    good.all(|other| Some(other) == first)
}

/// Collects the results and prints them.
struct DigestReporter<'a> {
    map: &'a ClusterMap,
    /// All owners of all shards.
    nodes: Vec<NodeId>,
    json: bool,
    out: Output,
    table: Table,
    differing: usize,
    errors: BTreeMap<NodeId, String>,
}

impl<'a> DigestReporter<'a> {
    fn new(map: &'a ClusterMap, shards: &[SelectedShard], json: bool) -> Self {
        let mut nodes: Vec<NodeId> =
            shards.iter().flat_map(|shard| shard.owners.iter().copied()).collect();
        nodes.sort_unstable();
        nodes.dedup();
        let names = nodes.iter().map(|node| name_of(map, *node));
        let header: Vec<String> = [">shard", "from", ">values"]
            .map(str::to_owned)
            .into_iter()
            .chain(names)
            .chain([String::new()])
            .collect();
        let table = Table::new(&header);
        let out = Output::new();
        Self { map, nodes, json, out, table, differing: 0, errors: BTreeMap::new() }
    }

    fn add(&mut self, shard: &SelectedShard, answers: &DigestsByReplica) -> Result<(), Fail> {
        for (node, answer) in answers {
            if let Err(error) = answer {
                self.errors.entry(*node).or_insert_with(|| format!("{error:#}"));
            }
        }

        let mut starts: Vec<i64> =
            answers.values().flatten().flatten().map(|bucket| bucket.start).collect();
        starts.sort_unstable();
        starts.dedup();

        for start in starts {
            let at = |node: &NodeId| {
                let buckets = answers.get(node)?.as_ref().ok()?;
                let found = buckets.binary_search_by_key(&start, |bucket| bucket.start).ok();
                // An owner without values in this bucket counts as having an empty digest.
                let nothing = BucketDigest { start, values: 0, digest: 0 };
                Some(found.and_then(|at| buckets.get(at)).copied().unwrap_or(nothing))
            };
            let found: Vec<(NodeId, Option<BucketDigest>)> =
                shard.owners.iter().map(|node| (*node, at(node))).collect();

            let mut held = found.iter().filter_map(|(_, bucket)| *bucket);
            let first = held.next();
            let equal = held.all(|other| Some(other) == first);
            self.differing += usize::from(!equal);

            let from = start.max(shard.start);
            if self.json {
                self.line(shard.id, from, &found, equal)?;
            } else {
                self.row(shard.id, from, &found, equal);
            }
        }
        Ok(())
    }

    fn line(
        &mut self,
        shard: ShardId,
        from: i64,
        found: &[(NodeId, Option<BucketDigest>)],
        equal: bool,
    ) -> Result<(), Fail> {
        let nodes: Vec<Value> = found
            .iter()
            .map(|(node, bucket)| {
                json!({
                    "node": node,
                    "name": name_of(self.map, *node),
                    "values": bucket.map(|bucket| bucket.values),
                    "digest": bucket.map(|bucket| format!("{:032x}", bucket.digest)),
                })
            })
            .collect();
        self.out.json(&json!({ "shard": shard, "from": from, "equal": equal, "owners": nodes }))
    }

    fn row(
        &mut self,
        shard: ShardId,
        from: i64,
        found: &[(NodeId, Option<BucketDigest>)],
        equal: bool,
    ) {
        let most = found.iter().filter_map(|(_, bucket)| Some((*bucket)?.values)).max();
        let mut cells =
            vec![shard.to_string(), format_time(from), most.unwrap_or_default().to_string()];
        for node in &self.nodes {
            let cell = match found.iter().find(|(owner, _)| owner == node) {
                None => String::new(),
                Some((_, None)) => "?".to_owned(),
                Some((_, Some(bucket))) if bucket.values == 0 => "-".to_owned(),
                Some((_, Some(bucket))) => {
                    format!("{:032x}", bucket.digest)[..DIGEST_DIGITS].to_owned()
                }
            };
            cells.push(cell);
        }
        cells.push(if equal { String::new() } else { "differ".to_owned() });
        self.table.row(cells);
    }

    /// Prints the table. Returns the number of buckets in which owners differ.
    fn finish(mut self) -> Result<usize, Fail> {
        if !self.json {
            self.out.table(&self.table)?;
        }
        self.out.flush()?;
        if let Some((node, why)) = self.errors.first_key_value() {
            return Err(Fail::failed(format!(
                "{} could not be asked: {why}",
                name_of(self.map, *node)
            ))
            .help("'quorate status' shows the state of the nodes"));
        }
        Ok(self.differing)
    }
}
