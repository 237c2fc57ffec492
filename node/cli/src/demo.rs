//! `quorate demo`: a three-node cluster loses a node but no data, in about a minute.
//!
//! Invariants: processes, certificates and metrics are real. The processes always end. The
//! temporary directory is removed unless something went wrong.

mod host;
mod report;
mod scenario;
mod screen;
mod stay;
mod writers;

use std::{
    fs, io,
    path::{Path, PathBuf},
    pin::{Pin, pin},
    time::Instant,
};

use clap::Args;
use quorate_certs::Role;
use quorate_cli_hot::demo::{fleet, ledger, verify};
use quorate_client::{Client, Env};

use super::{
    children::{ChildCluster, ChildClusterSpec},
    connect::unix_time,
    fail::Fail,
    output::Output,
    signals::stop_signal,
};
use fleet::Generator;
use report::DemoResults;
use scenario::{DEFAULT_SECONDS, DemoScenario, StoryPlan};
use screen::DemoScreen;

const ABOUT: &str = "\
Creates certificates, starts three nodes, and writes to them: live metrics of this host, and the
metrics of a generated fleet. Then it kills the leader, keeps writing, and starts the killed node
again. At the end it compares every acknowledged value with what each node has on its own disk.

With --stay, the cluster and its load then keep running behind the gateway's web page, until Ctrl-C.";

const EXAMPLES: &str = "\
Examples:
  quorate demo
  quorate demo --stay                       keeps running, and prints the address of a web page
  quorate demo --dir /tmp/quorate-demo      keeps the cluster, so that you can keep using it
  quorate demo --json | jq .points_missing";

/// Three nodes, one client that may do everything and two that may write.
const CLUSTER_SPEC: ChildClusterSpec<'_> = ChildClusterSpec {
    name: "demo",
    nodes: 3,
    clients: &[("admin", &[Role::Admin]), ("live", &[Role::Write]), ("fleet", &[Role::Write])],
};

/// Start three local nodes, kill one under load, and check every value
#[derive(Args, Debug)]
#[command(long_about = ABOUT, after_help = EXAMPLES)]
pub(crate) struct DemoArgs {
    /// Directory for certificates, data and logs; it is kept [default: a temporary directory]
    #[arg(long, value_name = "DIR")]
    dir: Option<PathBuf>,
    /// Seconds of writing
    #[arg(long, value_name = "N", default_value_t = DEFAULT_SECONDS,
          value_parser = clap::value_parser!(u64).range(5..=3600))]
    seconds: u64,
    /// After the report, keep the cluster and its load running behind a web page, until Ctrl-C
    #[arg(long)]
    stay: bool,
    /// Print one JSON object for scripts instead of the report; with --stay, a second one has the
    /// page
    #[arg(long)]
    json: bool,
}

pub(crate) async fn run(args: DemoArgs, env: Env) -> Result<(), Fail> {
    let stop = stop_signal(false)?;
    let dir = match &args.dir {
        Some(dir) => own_directory(dir)?,
        None => temporary_directory(&env)?,
    };
    let ended = run_demo(&args, &dir, &env, pin!(stop)).await;
    if let Err(fail @ Fail::Failed(_)) = ended {
        let dir = dir.display();
        return Err(
            fail.map_facts(|results| format!("{results}; data and the nodes' logs are in {dir}"))
        );
    }
    if args.dir.is_none() {
        remove(&dir);
    }
    let commands = ended?.ok_or_else(|| Fail::failed("interrupted"))?;
    let mut out = Output::new();
    if !args.json {
        out.bytes(next_steps(args.dir.as_deref(), &commands).as_bytes())?;
    }
    out.flush()
}

/// Starts the nodes, runs the scenario, reports on it, and stops the nodes. Returns the commands
/// that start the nodes again, or none if the user interrupts the scenario.
async fn run_demo(
    args: &DemoArgs,
    dir: &Path,
    env: &Env,
    mut stop: Pin<&mut impl Future<Output = ()>>,
) -> Result<Option<Vec<String>>, Fail> {
    let began = Instant::now();
    let mut screen = DemoScreen::new();
    let mut cluster = tokio::select! {
        biased;
        started = ChildCluster::start(dir, &CLUSTER_SPEC, unix_time(env)) => started?,
        () = &mut stop => return Ok(None),
    };

    let addresses: Vec<String> =
        cluster.members.iter().map(|node| format!("{} {}", node.name, node.addr)).collect();
    screen.say(&format!("started {}", addresses.join(", ")));
    let commands = cluster.members.iter().map(|member| cluster.command(member)).collect();

    let mut scenario = DemoScenario {
        cluster: &mut cluster,
        screen: &mut screen,
        env: env.clone(),
        plan: StoryPlan { seconds: args.seconds },
    };
    let told = tokio::select! {
        biased;
        told = scenario.run() => Some(told),
        () = &mut stop => None,
    };
    screen.clear();

    let finish = async {
        let Some((results, ledger)) = told.transpose()? else { return Ok(None) };
        report(&results, began.elapsed().as_secs_f64(), args.json)?;
        if args.stay {
            let generator = Generator::resume(ledger.fleet.fleet, ledger.fleet.ticks());
            drop(ledger);
            stay::run(&mut cluster, generator, env, args.json, stop).await?;
        }
        Ok::<_, Fail>(Some(commands))
    };

    let ended = finish.await;
    let stopped = cluster.stop().await;
    ended?.map(|commands| stopped.map(|()| commands)).transpose()
}

/// Prints the facts. Fails if they show that something was lost.
fn report(results: &DemoResults, seconds: f64, json: bool) -> Result<(), Fail> {
    let mut out = Output::new();
    if json {
        out.json(&results.describe(seconds))?;
    } else {
        out.bytes(results.text(seconds).as_bytes())?;
    }
    out.flush()?;
    let complaints = results.complaints();
    if complaints.is_empty() {
        return Ok(());
    }
    Err(Fail::failed(format!("the demo failed: {}", complaints.join("; "))))
}

/// Connects as one of the clients of [`CLUSTER_SPEC`].
async fn connect(cluster: &ChildCluster, name: &str, env: &Env) -> Result<Client, Fail> {
    let credentials = cluster.credentials(name, unix_time(env))?;
    let client = Client::builder().seeds(cluster.seeds()).credentials(credentials);
    Ok(client.env(env.clone()).connect().await?)
}

/// Prepares the directory of `--dir`. It must be new or empty, so that the demo does not mix its
/// files with others.
fn own_directory(dir: &Path) -> Result<PathBuf, Fail> {
    let failed = |error: io::Error| {
        Fail::failed(format!("cannot use {}: {error}", dir.display())).help("choose another --dir")
    };
    fs::create_dir_all(dir).map_err(failed)?;
    if fs::read_dir(dir).map_err(failed)?.next().is_some() {
        return Err(Fail::usage(format!("{} is not empty", dir.display()))
            .help("choose a new or empty directory"));
    }
    // The path is made absolute, because it appears in the command lines that the demo prints.
    dir.canonicalize().map_err(failed)
}

fn temporary_directory(env: &Env) -> Result<PathBuf, Fail> {
    let name = format!("quorate-demo-{:016x}", env.entropy.next_u64());
    let dir = std::env::temp_dir().join(name);
    fs::create_dir(&dir).map_err(|error| {
        Fail::failed(format!("cannot make {}: {error}", dir.display())).help("choose a --dir")
    })?;
    Ok(dir)
}

fn remove(dir: &Path) {
    if let Err(error) = fs::remove_dir_all(dir) {
        super::tell(&format!("quorate: cannot remove {}: {error}", dir.display()));
    }
}

/// The commands that the user may try next.
fn next_steps(dir: Option<&Path>, commands: &[String]) -> String {
    let Some(dir) = dir else {
        return "\nTry next:\n  \
                quorate dev                  starts a node and a gateway for your own data\n  \
                quorate demo --dir DIR       runs the demo again, and keeps its cluster\n  \
                quorate init --help          shows how to set up a cluster of your own\n  \
                quorate write --help         shows how to load line protocol or CSV\n"
            .to_owned();
    };
    let addr = |command: &String| {
        let mut words = command.split(' ').skip_while(|word| *word != "--listen").skip(1);
        words.next().unwrap_or_default().to_owned()
    };
    let seeds: Vec<String> = commands.iter().map(addr).collect();
    let starts: String = commands.iter().map(|command| format!("  {command} &\n")).collect();
    format!(
        "\nTry next, with the same cluster:\n{starts}  \
         export QUORATE_CONNECT={} QUORATE_CERTS={}/pki/admin\n  \
         quorate status --wait healthy\n  \
         quorate query demo host_load --every 10s --agg mean\n  \
         quorate query demo cpu --tag hostname=host_7 --field usage_user --limit 10\n  \
         for n in n1 n2 n3; do quorate export demo --node $n | sha256sum; done\n",
        seeds.join(","),
        dir.display(),
    )
}
