//! However a write is divided, it stores what applying its lines in order would store. A refused
//! line has no effect.
//!
//! Invariant: values are random, so the larger of two is often the earlier one. The cluster is at
//! its limit on series, and its limit on times lies inside a shard group, so nodes refuse parts
//! that have good rows too.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{Ipv4Addr, UdpSocket},
    sync::Arc,
    time::Duration,
};

use quorate_client::{
    Batch, Client, Level, WriteOptions, Writer,
    config::ClientConfig,
    error::{Code, WriteError},
    spool::Spool,
    write::{Receipt, Step, line},
    writer::WriterConfig,
};
use quorate_gateway::{Gateway, GatewayConfig};
use quorate_protocol::{
    id::NodeId,
    placement::group_bounds,
    schema::{FieldType, MAX_FIELDS},
};
use quorate_segment::{disk::MemoryDisk, executor::Executor};
use quorate_tests::harness::{
    cluster::{Cluster, Plan, host},
    dice::Dice,
    limit::simulated,
    net::Link,
    observe::{TIME_LIMIT, create_database, export, leader, wait_for, wait_healthy, wait_until},
};
use tokio::time::sleep;

use super::{
    distance::{gateway, one_node},
    encoded::{sample, snappy},
    http::{Answer, Request, ask},
};

const DAY: i64 = 86_400_000_000_000;
const WEEK: i64 = 7 * DAY;
/// The number of series that a shard group may have.
const SERIES: u64 = 4;

/// An integer that no float is equal to.
pub(super) const INEXACT: &str = "9007199254740993i";

pub(super) fn batch(lines: &str) -> Batch {
    let mut batch = Batch::new();
    let read = line::parse_into(&mut batch, lines.as_bytes(), line::Options::default());
    assert!(read.errors.is_empty(), "{:?}", read.errors);
    batch
}

pub(super) async fn post(gateway: &Gateway, lines: &str) -> Answer {
    ask(gateway.addr(), &Request::new("POST /write?db=metrics").body(lines).gzip()).await.unwrap()
}

/// Posts lines while another small request waits for the leader, which refuses a group in the
/// year 2200.
pub(super) async fn post_in_company(gateway: &Gateway, lines: &str) -> Answer {
    let other = post(gateway, "m,__name__=m,h=0 v=1 7258118400000000000");
    tokio::join!(biased; other, post(gateway, lines)).1
}

/// Batches of 341 points.
fn small_batches() -> GatewayConfig {
    GatewayConfig { buffer_bytes: 4 << 20, timeout_ms: 60_000, ..GatewayConfig::default() }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Way {
    Write,
    /// The leader is cut off during the first attempt.
    Resend,
    /// The first attempt fails after its version was raised in one shard, and held back in another.
    Raised,
    /// The refused rows are sent again, after a drop has freed the type of some.
    Again,
    Writer,
    /// The files in `refused/` are checked too.
    Spool,
    /// A request that may share a part, because another one is under way.
    Shared,
    /// The same request without company.
    Lone,
    /// A request of several batches.
    Large,
    Listener,
}

/// The lines of one round.
#[derive(Default)]
struct Lines {
    text: String,
    /// Those that must be refused.
    refused: String,
    /// For [`Way::Raised`], a write that begins before the text, and one that begins after it.
    earlier: String,
    later: String,
}

struct Scene {
    cluster: Cluster,
    client: Client,
    addr: Ipv4Addr,
    /// The start of the group that has all its series. Its end is too far in the future.
    start: i64,
    /// The fields that each series and time must have.
    model: BTreeMap<(u64, i64), BTreeMap<String, String>>,
    /// The fields beginning with `t` that must be registered. Lines disagree on their types.
    types: BTreeMap<String, FieldType>,
}

impl Scene {
    async fn new(seed: u64, nodes: u32, max_part_rows: usize) -> Self {
        let plan = Plan::of(nodes.into()).configured(|_, config| {
            config.shard.max_series_per_database = SERIES;
            config.future_limit_s = 14 * 86_400;
        });
        let mut cluster = Cluster::simulated_with(plan, seed).await;

        let limit = cluster.client_env().clock.wall_ns() as i64 + 2 * WEEK;
        let start = group_bounds(limit, WEEK.unsigned_abs()).0;
        let client =
            cluster.client_with(ClientConfig { max_part_rows, ..Default::default() }).await;
        cluster.wait_healthy(&client, &cluster.ids()).await;
        create_database(&client, "metrics", nodes).await;

        let lines: String =
            (0..SERIES).map(|n| format!("m,__name__=m,h={n} v=0 {start}\n")).collect();
        client.write("metrics", &batch(&lines), &WriteOptions::at(Level::All)).await.unwrap();
        for node in cluster.ids() {
            cluster.node(node).fold().await;
        }

        let model =
            (0..SERIES).map(|n| ((n, start), [("v".to_owned(), "0".to_owned())].into())).collect();
        Self {
            addr: cluster.last_client_host(),
            cluster,
            client,
            start,
            model,
            types: BTreeMap::new(),
        }
    }

    /// Returns a line that sets `w0`, and applies it to the model.
    fn set(&mut self, series: u64, time: i64, value: u64) -> String {
        self.model.entry((series, time)).or_default().insert("w0".to_owned(), value.to_string());
        format!("m,__name__=m,h={series} w0={value} {time}\n")
    }

    /// Draws the lines of a round, and applies the good ones to the model.
    fn draw(&mut self, dice: &Dice, way: Way, round: i64) -> Lines {
        let mut lines = Lines::default();
        let start = self.start;
        for series in 0..SERIES {
            if way == Way::Raised {
                lines.earlier += &self.set(series, start, 1_000);
            } else if way == Way::Again {
                let line = format!("m,__name__=m,h={series} w0=1000,gone=true {start}\n");
                lines.refused += &line;
                lines.text += &line;
                lines.text += &self.set(series, start, 0);
            }
        }
        let count = if way == Way::Large { 750 } else { 64 };
        for _ in 0..count {
            let (line, is_good) = self.draw_line(dice, way, round, count / 16);
            lines.text += &line;
            if !is_good {
                lines.refused += &line;
            }
        }
        if way == Way::Raised {
            lines.later = self.set(0, round * WEEK, 0);
        }
        lines
    }

    /// Draws one of so many `choices` of times and of fields. Returns the line, and whether it is
    /// good.
    fn draw_line(&mut self, dice: &Dice, way: Way, round: i64, choices: u64) -> (String, bool) {
        let value = || dice.below(1_000).to_string();
        let mut series = dice.below(SERIES);
        let mut extra = "";
        let mut time = self.start + dice.below(choices) as i64;
        let mut fields = BTreeMap::from([(format!("w{}", dice.below(2)), value())]);
        if dice.below(3) == 0 {
            fields.insert(format!("new{round}_{}", dice.below(3)), value());
        }

        let is_mixed = || dice.below(2) == 0;
        let kind = if way == Way::Raised { 2 + dice.below(22) } else { dice.below(24) };
        match kind {
            0 => series += SERIES,
            1 => time = self.start + WEEK - 1,
            // These lines get no group.
            2 => time = self.start + 9 * WEEK,
            3..6 => {
                series = 0;
                time = self.start;
                extra = if is_mixed() { ",v=9007199254740993i,t=1" } else { ",v=true,t=1" };
            }
            // These lines need a new group.
            6..10 => {
                series = 0;
                time = round * WEEK;
            }
            _ => {}
        }

        // Only a node can refuse the first two kinds, and their fields are registered by then.
        let contested = if kind < 2 { 0 } else { dice.below(5).saturating_sub(2) };
        // The points of a writer are writes of their own, so any of the good ones may fix a type.
        let may_differ = kind < 6 || !matches!(way, Way::Writer | Way::Spool);
        let mut types = BTreeMap::new();
        for _ in 0..contested {
            let name = format!("t{round}_{}", dice.below(choices));
            let (of, text) = if may_differ && is_mixed() {
                let is_exact = dice.below(2) == 0;
                (FieldType::Integer, if is_exact { value() + "i" } else { INEXACT.to_owned() })
            } else {
                (FieldType::Float, value())
            };
            fields.insert(name.clone(), text);
            types.insert(name, of);
        }

        let tags = dice
            .one(&[format!("__name__=m,h={series}"), format!("h={series},__name__=m")])
            .unwrap();
        let line = format!("m,{tags} {}{extra} {time}\n", field_set(&fields));

        // Only the gateway converts integers.
        if matches!(way, Way::Shared | Way::Lone | Way::Large | Way::Listener) {
            for (name, text) in &mut fields {
                if self.types.get(name) == Some(&FieldType::Float) && text != INEXACT {
                    *text = text.trim_end_matches('i').to_owned();
                    types.remove(name);
                }
            }
        }

        let is_good = kind >= 6
            && types.iter().all(|(name, of)| self.types.get(name).is_none_or(|known| known == of));
        if is_good {
            self.types.extend(types);
            self.model.entry((series, time)).or_default().extend(fields);
        }
        (line, is_good)
    }

    /// Writes lines, and returns how many are refused, if the sender learns that.
    async fn send(&self, way: Way, lines: &Lines, ahead: &Client) -> Option<usize> {
        let client = &self.client;
        let rows = batch(&lines.text);
        match way {
            Way::Write | Way::Raised => {}
            Way::Resend => self.cluster.isolate(leader(client, &self.cluster.ids()).await),
            Way::Again => {
                let line = batch(&format!("m,__name__=m,h=0 gone=0 {}", self.start));
                client.write("metrics", &line, client.options()).await.unwrap();
            }
            Way::Writer => {
                let config = WriterConfig { max_rows: 9, ..client.writer_config() };
                return Some(push(&client.writer("metrics", config), &rows).await);
            }
            Way::Spool => return Some(self.spool(&rows, &lines.refused).await),
            Way::Shared | Way::Lone | Way::Large => {
                let gateway = gateway(client, small_batches()).await;
                let answer = match way {
                    Way::Shared => post_in_company(&gateway, &lines.text).await,
                    _ => post(&gateway, &lines.text).await,
                };
                return Some(if answer.status == 204 { 0 } else { dropped(&answer) });
            }
            Way::Listener => {
                self.listen(&lines.text).await;
                return None;
            }
        }

        let short = WriteOptions { timeout: Duration::from_millis(300), ..WriteOptions::default() };
        let mut result = if way == Way::Raised {
            self.write_between(lines, &rows, ahead).await
        } else {
            client.write("metrics", &rows, &short).await
        };

        self.cluster.net().heal_all();
        wait_healthy(client, &self.cluster.ids()).await;
        while let Some(error) = result.as_ref().err().filter(|error| error.retryable()) {
            result = client.resend("metrics", &rows, error, client.options()).await;
        }

        if way == Way::Again {
            client.admin().drop_field("metrics", "m", "gone").await.unwrap();
            result = client.resend("metrics", &rows, &result.unwrap_err(), client.options()).await;
        }
        Some(result.err().map_or(0, |error| error.rows().count()))
    }

    /// Writes rows that wait in vain for one node. Meanwhile a later write ends in one of their
    /// shards, and then a report raises them and an earlier write in the other.
    async fn write_between(
        &self,
        lines: &Lines,
        rows: &Batch,
        ahead: &Client,
    ) -> Result<Receipt, WriteError> {
        let client = &self.client;
        let earlier = batch(&lines.earlier);
        let later = batch(&lines.later);
        let all = WriteOptions::at(Level::All);
        let patient = WriteOptions { retry_for: TIME_LIMIT, ..all.clone() };
        let hasty = WriteOptions { timeout: Duration::from_millis(200), ..all };
        client.write("metrics", &later, &patient).await.unwrap();
        self.cluster.net().partition(host(NodeId(3)), self.addr);
        let fails = async {
            let result = client.write("metrics", rows, &hasty).await;
            self.cluster.net().heal_all();
            result
        };
        let overtakes = async {
            client.write("metrics", &later, client.options()).await.unwrap();
            self.write_ahead(ahead).await;
            client.write("metrics", &later, client.options()).await.unwrap();
        };
        let (first, result, ()) =
            tokio::join!(client.write("metrics", &earlier, &patient), fails, overtakes);
        first.unwrap();
        result
    }

    /// The client hears of this version while it writes, and must raise its own.
    async fn write_ahead(&self, ahead: &Client) {
        let line = batch(&format!("m,__name__=m,h=0 v=0 {}", self.start));
        ahead.write("metrics", &line, ahead.options()).await.unwrap();
    }

    async fn spool(&self, rows: &Batch, refused: &str) -> usize {
        let disk = MemoryDisk::new();
        let spool = Spool::at("/spool").files(Arc::new(disk.clone()), Executor::Inline);
        let writer = self.client.spooled_writer("metrics", spool).unwrap();
        for node in self.cluster.ids() {
            self.cluster.net().partition(host(node), self.addr);
        }
        push(&writer, rows).await;
        self.cluster.net().heal_all();
        wait_until("an empty spool", async || writer.spool().points == 0).await;
        wait_healthy(&self.client, &self.cluster.ids()).await;
        let mut files = disk.paths();
        files.retain(|path| path.extension().is_some_and(|extension| extension == "lp"));
        files.sort();
        let saved: Vec<_> = files.iter().flat_map(|path| disk.content(path).unwrap()).collect();
        let saved = String::from_utf8(saved).unwrap();
        assert_eq!(values_by_point(&saved), values_by_point(refused), "{saved}");
        writer.spool().refused as usize
    }

    async fn listen(&self, text: &str) {
        let udp = UdpSocket::bind("127.0.0.74:0").unwrap().local_addr().unwrap();
        let udp_database = Some("metrics".to_owned());
        let config = GatewayConfig { udp: Some(udp.into()), udp_database, ..small_batches() };
        let gateway = gateway(&self.client, config).await;
        UdpSocket::bind("127.0.0.1:0").unwrap().send_to(text.as_bytes(), udp).unwrap();
        wait_for("the lines of the datagram", TIME_LIMIT, async || self.compare().await).await;
        gateway.stop().await;
    }

    async fn compare(&self) -> Result<(), String> {
        let map = self.client.map();
        let fields = map.schema_named("metrics", None).unwrap().fields();
        let types: BTreeMap<String, FieldType> = fields
            .map(|(_, field)| (String::from_utf8_lossy(&field.name).into_owned(), field.kind))
            .filter(|(name, _)| name.starts_with('t'))
            .collect();
        if types != self.types {
            return Err(format!("the fields {types:?} instead of {:?}", self.types));
        }
        let stored = export(&self.client, "metrics", None).await.unwrap();
        let stored: BTreeSet<String> = stored.lines().map(str::to_owned).collect();
        let mut wanted = BTreeSet::new();
        for ((series, time), fields) in &self.model {
            wanted.insert(format!("m,__name__=m,h={series} {} {time}", field_set(fields)));
        }
        // A hint for an owner that is down is not judged by its times.
        let is_judged = |line: &&String| !line.ends_with(&format!(" {}", self.start + WEEK - 1));
        match (stored.difference(&wanted).find(is_judged), wanted.difference(&stored).next()) {
            (None, None) => Ok(()),
            (found, lacking) => Err(format!("{found:?} instead of {lacking:?}")),
        }
    }
}

/// The values of `w0` and `w1` that the lines of each series and time have, in their order.
fn values_by_point(lines: &str) -> BTreeMap<(&str, &str), Vec<&str>> {
    let mut values = BTreeMap::<_, Vec<_>>::new();
    for line in lines.lines().filter(|line| !line.starts_with('#')) {
        let [series, value] = ["h=", "w"]
            .map(|start| line.split([' ', ',']).find(|word| word.starts_with(start)).unwrap());
        values.entry((series, line.rsplit_once(' ').unwrap().1)).or_default().push(value);
    }
    values
}

fn field_set(fields: &BTreeMap<String, String>) -> String {
    fields.iter().map(|(name, value)| format!("{name}={value}")).collect::<Vec<_>>().join(",")
}

/// The number of points that an answer refuses for good.
fn dropped(answer: &Answer) -> usize {
    let error = answer.error();
    assert_eq!(answer.status, 400, "{error}");
    error.rsplit_once("dropped=").unwrap().1.split(';').next().unwrap().parse().unwrap()
}

/// Pushes all rows before it waits for any. Returns how many have failed.
async fn push(writer: &Writer, rows: &Batch) -> usize {
    let pending: Vec<_> = rows.points().map(|point| writer.try_push(&point).unwrap()).collect();
    let mut failed = 0;
    for point in pending {
        failed += usize::from(point.await.is_err());
    }
    failed
}

#[test]
#[ignore = "slow"]
fn a_divided_write_equals_its_lines_in_order() {
    use Way::{Again, Large, Listener, Lone, Raised, Resend, Shared, Spool, Write, Writer};
    let seeds = if std::env::var_os("QUORATE_SOAK").is_some() { 40 } else { 2 };
    for (seed, nodes) in (7400..7400 + seeds).zip([1, 3].into_iter().cycle()) {
        simulated(async move {
            let dice = Dice::new(seed);
            let mut scene = Scene::new(seed, nodes, dice.one(&[20, 1_000]).unwrap()).await;
            let ahead = scene.cluster.client_ahead(30_000).await;
            // One node of three can be late without a loss of the quorum.
            let raised = if nodes == 3 { Raised } else { Write };
            let ways = [Write, Writer, Shared, Large, Listener, raised, Resend, Spool, Again, Lone];
            for (round, way) in (1..).zip(ways) {
                if dice.below(2) == 0 {
                    scene.write_ahead(&ahead).await;
                }
                let lines = scene.draw(&dice, way, round);
                let bad = lines.refused.lines().count();
                let refused = scene.send(way, &lines, &ahead).await;
                assert_eq!(scene.compare().await, Ok(()), "seed {seed}, {way:?}");
                assert_eq!(refused.unwrap_or(bad), bad, "seed {seed}, {way:?}");
            }
            scene.cluster.finish().await;
        });
    }
}

#[test]
fn a_small_request_gets_the_same_report_alone_and_in_company() {
    simulated(async {
        let (cluster, client) = one_node(7460).await;
        let gateway = gateway(&client, GatewayConfig::default()).await;
        assert_eq!(post(&gateway, "m,__name__=m,h=0 v=1,a=1,b=1 1").await.status, 204);
        let lines = &format!(
            "m b={INEXACT} 2\nm v=2 7258118500000000000\nm v=2 3\nm a={INEXACT} 4\nm b=-{INEXACT} 5"
        );
        let alone = post(&gateway, lines).await;
        let shared = post_in_company(&gateway, lines).await;
        assert_eq!((dropped(&alone), alone.error()), (4, shared.error()));
        cluster.finish().await;
    });
}

#[test]
fn named_rows_take_one_pass() {
    simulated(async move {
        let scene = Scene::new(7450, 1, 10_000).await;
        let lines = |n| {
            let near = scene.start + n;
            let far = scene.start + WEEK - n;
            format!(
                "m,__name__=m,h=0 v=1 {near}\nm,new={n} v=1 {near}\nm,__name__=m,h=0 v=1 {far}\n"
            )
        };
        let text: String = (1..=300).map(lines).collect();

        let latency = Duration::from_millis(200);
        scene.cluster.net().set_link(Link { latency, ..Link::default() });
        let config = GatewayConfig { timeout_ms: 2_000, ..GatewayConfig::default() };
        let answer = post(&gateway(&scene.client, config).await, &text).await;

        assert_eq!(dropped(&answer), 600);
        let stored = export(&scene.client, "metrics", None).await.unwrap();
        assert_eq!(stored.matches(" v=1 ").count(), 300);

        let options = WriteOptions::default().with_history();
        let error = scene.client.write("metrics", &batch(&text), &options).await.unwrap_err();
        let steps = error.history().unwrap().entries();
        let parts = steps.iter().filter(|event| matches!(event.step, Step::Started { .. }));
        assert_eq!(parts.count(), 2, "{steps:#?}");
        scene.cluster.finish().await;
    });
}

/// One owner refuses new series and another one future times, so two rows have a quorum each, but
/// none together.
#[test]
fn a_row_that_only_a_minority_refuses_is_stored() {
    simulated(async {
        let plan = Plan::of(3).configured(|node, config| match node {
            NodeId(1) => config.shard.max_series_per_database = 0,
            NodeId(2) => config.future_limit_s = 0,
            _ => {}
        });
        let mut cluster = Cluster::simulated_with(plan, 7451).await;
        let now = cluster.client_env().clock.wall_ns() as i64;
        let client = cluster.client().await;
        create_database(&client, "metrics", 3).await;
        let past = now - DAY / 1_000;
        let future = now + DAY / 24;
        let first = batch(&format!("known v=0 {past}"));
        client.write("metrics", &first, client.options()).await.unwrap();
        let all = WriteOptions::at(Level::All);
        wait_until("a repair", async || client.write("metrics", &first, &all).await.is_ok()).await;
        let rows = batch(&format!("known v=1 {future}\nnew v=1 {past}\nother v=1 {future}"));
        let error = client.write("metrics", &rows, client.options()).await.unwrap_err();
        assert_eq!(error.rows().map(|row| row.measurement).collect::<Vec<_>>(), [2], "{error:?}");
        cluster.finish().await;
    });
}

#[test]
fn a_field_that_is_refused_or_dropped_lets_no_earlier_line_win() {
    simulated(async {
        let (cluster, client) = one_node(7452).await;
        let options = client.options();
        let wide: String = (1..MAX_FIELDS).map(|n| format!(",f{n}=0")).collect();
        let first = batch(&format!("full t=0{wide} 0\nm t=0,gone=0 0"));
        let version = client.write("metrics", &first, options).await.unwrap().version;

        let rows = batch("full t=850 1\nfull t=21 1\nfull t=99,more=1 1");
        let error = client.write("metrics", &rows, options).await.unwrap_err();
        assert_eq!((error.code(), error.rows().count()), (Code::LimitExceeded, 1));

        client.admin().drop_field("metrics", "m", "gone").await.unwrap();
        sleep(Duration::from_secs(1)).await;
        let rows = batch("m t=850,gone=1 1\nm t=21 1");
        let old = WriteOptions { version: Some(version), ..options.clone() };
        let error = client.write("metrics", &rows, &old).await.unwrap_err();
        client.resend("metrics", &rows, &error, options).await.unwrap_err();

        let stored = export(&client, "metrics", None).await.unwrap();
        let stored: Vec<_> = stored.lines().filter(|line| line.ends_with(" 1")).collect();
        assert_eq!(stored, ["full t=21 1", "m t=21 1"]);
        cluster.finish().await;
    });
}

/// The gateway writes such a request twice, because its last batch fails. The batch before it is
/// stored both times.
#[test]
fn the_later_sample_of_a_remote_write_wins_beside_a_refused_one() {
    simulated(async {
        let mut scene = Scene::new(7453, 1, 10_000).await;
        let gateway = gateway(&scene.client, small_batches()).await;
        let ahead = scene.cluster.client_ahead(30_000).await;
        for (millis, is_raised) in (scene.start / 1_000_000 + 1..).zip([false, true]) {
            if is_raised {
                scene.write_ahead(&ahead).await;
            }
            let of = |series, value: f64| {
                let labels = [("__name__", "m"), ("h", series)];
                sample(&labels, value.to_bits(), millis as u64)
            };
            let body = [of("0", 850.0).repeat(1_500), of("0", 21.0), of("new", 1.0)].concat();
            let request = Request::new("POST /api/v1/prom/write?db=metrics").body(snappy(&body));
            let answer = ask(gateway.addr(), &request).await.unwrap();
            assert!(answer.text().contains("1501 samples are stored"), "{}", answer.text());
            let stored = export(&scene.client, "metrics", None).await.unwrap();
            assert!(stored.contains(&format!("=21 {millis}000000")), "{is_raised}: {stored}");
        }
        scene.cluster.finish().await;
    });
}
