//! The calls that applications make while a node is sick, and the data that they need.
//!
//! Invariants: no call waits for another. A read counts only if its answer is complete. Each login
//! is the first of its user, so that no cache answers it.

use std::{fmt, time::Duration};

use futures_util::future::join_all;
use quorate_certs::Credentials;
use quorate_client::{Client, Env, write::LineOptions};
use quorate_gateway::{Gateway, GatewayConfig};
use quorate_protocol::{
    definition::{Edit, PasswordHash},
    id::NodeId,
};
use quorate_tests::harness::{
    cluster::Cluster,
    dice::Dice,
    load::EPOCH,
    observe::{TIME_LIMIT, create_database, export},
    ql::try_ql_in,
};
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;

use crate::{
    gateway::http::{Request, ask},
    random_faults::workload::WEEK,
};

/// The database that reads ask, the one that calls change, and the one of the steady load.
const PANELS: &str = "panels";
const LIVE: &str = "live";
const LOAD: &str = "load";
/// The shard groups of [`PANELS`].
const WEEKS: usize = 5;
/// The rows of a large read, each of 5 kB.
const LARGE_ROWS: usize = 20;
/// The hash of "pw" with one round, because the usual number would be most of the test's work.
const PASSWORD: PasswordHash = PasswordHash {
    rounds: 1,
    salt: [0; 16],
    key: [
        195, 14, 18, 90, 214, 22, 178, 245, 96, 115, 172, 167, 11, 240, 192, 0, 145, 119, 236, 165,
        226, 85, 50, 99, 161, 200, 222, 142, 28, 99, 214, 132,
    ],
    stamp: [1; 32],
};

#[derive(Clone, Copy, Debug)]
pub(super) enum Route {
    Library,
    /// HTTP to the gateway of a node that is well.
    Gateway,
    /// A client that connects, makes one call and closes, as a command does.
    NewClient,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    Write,
    NewField,
    NewGroup,
    Login,
    Deletion,
    List,
    SmallRead,
    SmallReadOfMany,
    LargeRead,
    LargeReadOfMany,
}

impl Kind {
    pub(super) const ALL: [Self; 10] = [
        Self::Write,
        Self::NewField,
        Self::NewGroup,
        Self::Login,
        Self::Deletion,
        Self::List,
        Self::SmallRead,
        Self::SmallReadOfMany,
        Self::LargeRead,
        Self::LargeReadOfMany,
    ];
}

#[derive(Debug)]
pub(super) struct Call {
    pub(super) number: usize,
    /// The time since the beginning of the fault.
    pub(super) at: Duration,
    pub(super) route: Route,
    pub(super) kind: Kind,
}

enum Action {
    Write(String),
    Login(String),
    /// A database, a statement, and the number of rows in its answer.
    Statement(&'static str, String, usize),
}

impl Call {
    fn action(&self) -> Action {
        let n = self.number;
        let read = |text: &str, rows| Action::Statement(PANELS, text.to_owned(), rows);
        match self.kind {
            Kind::Write => Action::Write(format!("m,call={n} v=1 {EPOCH}")),
            Kind::NewField => Action::Write(format!("m,call={n} v{n}=1 {EPOCH}")),
            Kind::NewGroup => Action::Write(format!("m,call={n} v=1 {}", weeks_ago(n + 1))),
            Kind::Login => Action::Login(format!("u{n}")),
            Kind::Deletion => {
                Action::Statement(LIVE, format!("DELETE FROM m WHERE call = '{n}'"), 0)
            }
            Kind::List => read("SHOW TAG VALUES FROM small WITH KEY = week", WEEKS),
            Kind::SmallRead => {
                read(&format!("SELECT v FROM small WHERE time = {}", weeks_ago(n / 10 % WEEKS)), 1)
            }
            Kind::SmallReadOfMany => read("SELECT mean(v) FROM small GROUP BY week", WEEKS),
            Kind::LargeRead => {
                read(&format!("SELECT v FROM large WHERE time = {EPOCH}"), LARGE_ROWS)
            }
            Kind::LargeReadOfMany => read("SELECT v FROM spread", LARGE_ROWS),
        }
    }
}

const fn weeks_ago(weeks: usize) -> i64 {
    EPOCH - weeks as i64 * WEEK
}

pub(super) struct Outcome {
    pub(super) result: Result<(), String>,
    pub(super) answered: Duration,
    /// This includes the closing of a new client.
    pub(super) ended: Duration,
}

impl fmt::Display for Outcome {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}", self.answered)?;
        if self.ended > self.answered {
            write!(f, ", closed after {:?}", self.ended)?;
        }
        self.result.as_ref().err().map_or(Ok(()), |why| write!(f, ", FAILED: {why}"))
    }
}

pub(super) struct Callers {
    library: Client,
    gateway: Gateway,
    /// The gateway's client, which also carries the steady load.
    sender: Client,
    /// What new clients connect with. The addresses include that of the sick node.
    visitors: (Vec<String>, Credentials, Vec<Env>),
}

impl Callers {
    pub(super) async fn prepare(
        cluster: &mut Cluster,
        client: &Client,
        sick: NodeId,
        calls: &[Call],
    ) -> Self {
        let ids = cluster.ids();
        for (database, copies) in [(PANELS, 3), (LIVE, 3), (LOAD, ids.len() as u32)] {
            create_database(client, database, copies).await;
        }

        let dice = Dice::new(0);
        let mut lines = String::new();
        for row in 0..LARGE_ROWS {
            let week = row % WEEKS;
            let text = dice.letters(5_000);
            let then = weeks_ago(week);
            lines += &format!("small,week={week} v=1 {then}\n");
            lines += &format!("large,row={row} v=\"{text}\" {EPOCH}\n");
            lines += &format!("spread,row={row} v=\"{text}\" {then}\n");
        }
        write(client, PANELS, lines).await.unwrap();

        let of = |kind| calls.iter().filter(move |call| call.kind == kind).map(|call| call.number);
        let doomed = of(Kind::Deletion).map(|n| format!("m,call={n} v=1 {EPOCH}\n"));
        write(client, LIVE, doomed.collect()).await.unwrap();
        write(client, LOAD, format!("m v=\"\" {EPOCH}")).await.unwrap();

        let users = of(Kind::Login).map(|n| format!("u{n}")).chain(["app".to_owned()]);
        let create = |name| Edit::CreateUser { name, password: Some(PASSWORD), admin: true };
        for created in join_all(users.map(|name| client.admin().define(create(name)))).await {
            created.unwrap();
        }

        assert!(client.settle(TIME_LIMIT).await);
        join_all(ids.iter().map(|id| cluster.node(*id).fold())).await;

        let sender = cluster.gateway(ids.into_iter().rfind(|id| *id != sick).unwrap());
        let here = "127.0.0.1:0".parse().unwrap();
        let gateway = Gateway::start(sender.clone(), here, GatewayConfig::default()).await.unwrap();
        let envs = calls.iter().map(|_| cluster.client_env()).collect();
        let visitors = (cluster.seeds(), cluster.client_credentials("visitor"), envs);

        // The nodes have only just started, and refuse reads until they have heard each other.
        sleep(Duration::from_secs(3)).await;
        Self { library: client.clone(), gateway, sender, visitors }
    }

    /// Writes so many bytes to all nodes twice a second. Each write must succeed, even as the fault
    /// begins.
    pub(super) async fn load(&self, bytes: usize, over: &CancellationToken) {
        let text = Dice::new(1).letters(bytes);
        let mut time = EPOCH;
        while !over.is_cancelled() {
            time -= 1;
            write(&self.sender, LOAD, format!("m v=\"{text}\" {time}")).await.unwrap();
            sleep(Duration::from_millis(500)).await;
        }
    }

    pub(super) async fn make(&self, call: &Call) -> Outcome {
        tracing::info!("{call:?} begins");
        let begun = Instant::now();
        let mut visitor = None;
        let result = match call.route {
            Route::Library => directly(&self.library, call.action()).await,
            Route::Gateway => self.over_http(call.action()).await,
            Route::NewClient => {
                let (seeds, credentials, envs) = &self.visitors;
                let client =
                    Client::builder().seeds(seeds.clone()).credentials(credentials.clone());
                match client.env(envs[call.number].clone()).connect().await {
                    Ok(client) => directly(visitor.insert(client), call.action()).await,
                    Err(error) => Err(error.to_string()),
                }
            }
        };
        let answered = begun.elapsed();
        if let Some(client) = visitor {
            client.close().await;
        }
        let outcome = Outcome { result, answered, ended: begun.elapsed() };
        tracing::info!("{call:?} took {outcome}");
        outcome
    }

    async fn over_http(&self, action: Action) -> Result<(), String> {
        let post = |path, database, user: &str| {
            Request::new(&format!("POST /{path}?db={database}&u={user}&p=pw"))
        };
        let (request, rows) = match action {
            Action::Write(line) => (post("write", LIVE, "app").body(line), 0),
            Action::Login(user) => (post("write", LIVE, &user), 0),
            Action::Statement(database, text, rows) => {
                let form = format!("q={}", text.replace('=', "%3D").replace(' ', "+"));
                let request = post("query", database, "app").body(form);
                (request.header("Content-Type", "application/x-www-form-urlencoded"), rows)
            }
        };
        let answer = ask(self.gateway.addr(), &request).await.map_err(|error| error.to_string())?;
        let result = &answer.json()["results"][0];
        if answer.status >= 300 || !result["error"].is_null() {
            return Err(format!("{} {:.300}", answer.status, answer.text().trim()));
        }
        let series = result["series"].as_array().into_iter().flatten();
        is_complete(series.map(|series| series["values"].as_array().unwrap().len()).sum(), rows)
    }

    /// Checks that every acknowledged write and deletion holds.
    pub(super) async fn check(&self, client: &Client, calls: &[Call], outcomes: &[Outcome]) {
        let stored = export(client, LIVE, None).await.unwrap();
        for (call, _) in calls.iter().zip(outcomes).filter(|(_, outcome)| outcome.result.is_ok()) {
            match call.action() {
                Action::Write(line) => assert!(stored.contains(&line), "{call:?} is lost"),
                _ => assert!(!stored.contains(&format!("call={} ", call.number)), "{call:?}"),
            }
        }
    }
}

async fn directly(client: &Client, action: Action) -> Result<(), String> {
    match action {
        Action::Write(line) => write(client, LIVE, line).await,
        Action::Login(user) => {
            let stamp = client.admin().check_password(&user, "pw", Duration::from_secs(10)).await;
            is_complete(stamp.map_err(|error| error.to_string())?.iter().len(), 1)
        }
        Action::Statement(database, text, rows) => {
            is_complete(try_ql_in(client, database, &text).await?.lines().count(), rows)
        }
    }
}

async fn write(client: &Client, database: &str, lines: String) -> Result<(), String> {
    let written = client.write_lines(database, lines, &LineOptions::default()).await;
    written.map(drop).map_err(|error| error.to_string())
}

fn is_complete(rows: usize, expected: usize) -> Result<(), String> {
    if rows == expected { Ok(()) } else { Err(format!("{rows} rows instead of {expected}")) }
}
