//! Grows each dimension tenfold, and prints by how much processor time and memory grow.
//!
//! `QUORATE=target/release/quorate cargo bench -p quorate-benches --bench growth -- [DIMENSION]...
//! [OPERATION]... [--runs N] [--quick]`
//!
//! [`cases`] has the dimensions and the operations. Each case runs once on a node that has just
//! started, and its result is checked. The cost is that of the node, its gateway and the command
//! together, with the compaction that the case causes. Noise only adds to a cost, so a case whose
//! ratio is too high runs again at both sizes, up to `--runs` times in all, and the lowest cost of
//! each size counts. The exit code is 1 if a case fails or a ratio stays above 15. With `--quick`,
//! the cases run once with very little data, which only shows that they work.
//!
//! With `steps` as its first word, the benchmark grows the dimensions by a tenth at a time instead:
//! see [`steps`]. `--quick` alone tries both forms.

mod cases;
mod cluster;
mod meter;
mod prometheus;
mod servers;
mod steps;
mod walks;

use std::{
    error::Error,
    fs::{self, File},
    path::{Path, PathBuf},
    process::{Command, ExitCode, Stdio},
    thread,
    time::Duration,
};

use rustix::process::{Pid, WaitId, WaitIdOptions, waitid};

use self::{
    cases::{Action, Case, DIMENSIONS, Dimension, Shape},
    meter::{Cost, Meter, watch},
    servers::{Process, Program, Server},
};

type Outcome<T = ()> = Result<T, Box<dyn Error + Send + Sync>>;

const OPERATIONS: [&str; 7] =
    ["select", "show", "deletion", "rewrite", "backup", "restore", "import"];
const HIGHEST_RATIO: f64 = 15.0;
/// A cost below these is mostly noise: the node's timers, and the steps in which its allocator
/// grows.
const NOISE: Cost = Cost { time: Duration::from_millis(2), bytes: 4 << 20 };
/// How long a node must be idle before its compaction counts as over, and before its start does.
const IDLE_AFTER_COMPACTION: Duration = Duration::from_millis(700);
const IDLE_AFTER_START: Duration = Duration::from_millis(60);

struct Bench {
    program: Program,
    operations: Vec<String>,
    runs: u32,
    is_quick: bool,
}

/// A node with the data of one size.
struct Trial<'b> {
    bench: &'b Bench,
    shape: Shape,
    node: Server,
}

impl<'b> Trial<'b> {
    fn new(bench: &'b Bench, shape: Shape) -> Outcome<Self> {
        let node = bench.program.node()?;
        node.address.fill(&shape)?;
        bench.settle(&mut Meter::from_now(node.process.pid())?, IDLE_AFTER_COMPACTION)?;
        Ok(Self { bench, shape, node })
    }

    /// The cost of a case. That of an import is followed by InfluxDB's.
    fn measure(&mut self, action: &Action) -> Outcome<Vec<Cost>> {
        let bench = self.bench;
        let shape = self.shape;
        let address = self.node.address;
        let backup = self.node.dir.path().join("backup");

        match action {
            Action::Read(text, rows) => self.read(text, shape.databases, *rows),
            Action::ReadOnce(text, rows) => self.read(text, 1, *rows),
            Action::Delete(text, gone) => {
                ensure(address.count(&shape, gone)? > 0, "there is nothing to delete")?;
                let (mut meter, _) = self.send(text, shape.databases)?;
                bench.settle(&mut meter, IDLE_AFTER_COMPACTION)?;
                ensure(address.count(&shape, gone)? == 0, "deleted rows are left")?;
                Ok(vec![meter.cost])
            }
            Action::RemoveHosts(command) => {
                let words: Vec<&str> = command.split(' ').collect();
                let mut meters = vec![bench.restart(&mut self.node)?];
                bench.run(&self.node, &words, &mut meters)?;
                bench.settle(&mut meters[0], IDLE_AFTER_COMPACTION)?;
                ensure(address.count(&shape, "host != ''")? == 0, "rows with the tag are left")?;
                ensure(address.count(&shape, "host = ''")? == shape.rows(), "rows are missing")?;
                Ok(vec![sum(&meters)])
            }
            Action::Backup => {
                let mut meters = vec![bench.restart(&mut self.node)?];
                bench.run(&self.node, &["backup", &backup.to_string_lossy()], &mut meters)?;
                Ok(vec![sum(&meters)])
            }
            Action::Restore => {
                if !backup.exists() {
                    self.measure(&Action::Backup)?;
                }
                self.load(&["restore", &backup.to_string_lossy()], None)
            }
            Action::Import => {
                let mut source = servers::influxd()?;
                source.address.fill(&shape)?;
                let url = source.address.url();
                let state = source.dir.path().join("state");
                let words = ["import", "influx", &url, "--state", &state.to_string_lossy()];
                self.load(&words, Some(bench.restart(&mut source)?))
            }
        }
    }

    fn read(&mut self, text: &str, databases: u64, rows: u64) -> Outcome<Vec<Cost>> {
        let (meter, answers) = self.send(text, databases)?;
        let counts = answers.iter().map(|answer| Ok(servers::rows(answer)?.len() as u64));
        let found = counts.sum::<Outcome<u64>>()?;
        let rows = rows * databases;
        ensure(found == rows, &format!("the answers have {found} rows instead of {rows}"))?;
        Ok(vec![meter.cost])
    }

    /// Sends statements to so many databases in turn. A request may have 100 statements, so they
    /// are spread over 50 requests or more.
    fn send(&mut self, text: &str, databases: u64) -> Outcome<(Meter, Vec<String>)> {
        let statements: Vec<_> = text.split(';').collect();
        let requests = statements.chunks(statements.len().div_ceil(50).min(100));
        let requests = &requests.map(|chunk| chunk.join(";")).collect::<Vec<_>>();
        let mut meters = [self.bench.restart(&mut self.node)?];
        let address = self.node.address;
        let answers = thread::scope(|scope| {
            let to = move |database| requests.iter().map(move |text| address.query(database, text));
            let each = move || (0..databases).flat_map(to).collect();
            let sending = scope.spawn::<_, Outcome<Vec<String>>>(each);
            if let Err(why) = watch(&mut meters, || sending.is_finished()) {
                self.node.process.0.kill()?;
                return Err(why);
            }
            sending.join().map_err(|_| "the sender has panicked")?
        })?;
        let [meter] = meters;
        Ok((meter, answers))
    }

    /// Runs a command that must bring all data into a new node.
    fn load(&self, words: &[&str], source: Option<Meter>) -> Outcome<Vec<Cost>> {
        let node = self.bench.program.node()?;
        let others = usize::from(source.is_some());
        let mut meters = Vec::from_iter(source);
        meters.push(Meter::from_now(node.process.pid())?);
        self.bench.run(&node, words, &mut meters)?;
        self.bench.settle(&mut meters[others], IDLE_AFTER_COMPACTION)?;
        let found = node.address.count(&self.shape, "host != ''")?;
        let rows = self.shape.databases * self.shape.rows();
        ensure(found == rows, &format!("{found} rows have arrived instead of {rows}"))?;
        let (others, ours) = meters.split_at(others);
        Ok([sum(ours)].into_iter().chain(others.iter().map(|meter| meter.cost)).collect())
    }
}

/// The lowest costs of a case at its two sizes, or why it has failed.
type Found = Outcome<[Vec<Cost>; 2]>;

impl Bench {
    fn settle(&self, meter: &mut Meter, quiet: Duration) -> Outcome {
        if self.is_quick { Ok(()) } else { meter.until_idle(quiet) }
    }

    /// Starts a server again, and begins to measure it.
    fn restart(&self, server: &mut Server) -> Outcome<Meter> {
        if !self.is_quick {
            server.restart()?;
        }
        self.settle(&mut Meter::from_now(server.process.pid())?, IDLE_AFTER_START)?;
        Meter::from_now(server.process.pid())
    }

    /// Runs a command to its end, and adds its meter to the others.
    fn run(&self, node: &Server, words: &[&str], meters: &mut Vec<Meter>) -> Outcome {
        let log = node.dir.path().join("command");
        let mut command = self.program.client_of(node);
        command.args(words).stdout(Stdio::null()).stderr(File::create(&log)?);
        let mut process = Process(command.spawn()?);
        meters.push(Meter::from_start(process.pid()));
        let pid = Pid::from_child(&process.0);
        let peek = WaitIdOptions::EXITED | WaitIdOptions::NOHANG | WaitIdOptions::NOWAIT;
        watch(meters, || !matches!(waitid(WaitId::Pid(pid), peek), Ok(None)))?;
        ensure(process.0.wait()?.success(), fs::read_to_string(log)?.trim())
    }

    fn cases(&self, dimension: &Dimension, shape: &Shape) -> Vec<Case> {
        let mut cases = (dimension.cases)(shape);
        cases.retain(|case| self.operations.iter().any(|operation| operation == case.operation));
        cases
    }

    /// Measures the wanted cases at one size.
    fn trial(
        &self,
        dimension: &Dimension,
        size: u64,
        wanted: &[bool],
    ) -> Outcome<Vec<Outcome<Vec<Cost>>>> {
        let shape = (dimension.shape)(size);
        let mut trial = Trial::new(self, shape)?;
        let cases = self.cases(dimension, &shape).into_iter().zip(wanted);
        let measure = |(case, is_wanted): (Case, &bool)| {
            if !is_wanted {
                return Ok(Vec::new());
            }
            trial.measure(&case.action).map_err(|why| format!("at {size}: {why}").into())
        };
        Ok(cases.map(measure).collect())
    }

    /// Measures a dimension, prints its lines, and returns how many of them are wrong.
    fn grow(&self, dimension: &Dimension) -> Outcome<usize> {
        let name = dimension.name;
        let size = dimension.size;
        let cases = self.cases(dimension, &(dimension.shape)(size));
        let mut found: Vec<Found> = cases.iter().map(|_| Ok(Default::default())).collect();
        let mut wanted = vec![true; cases.len()];

        for _ in 0..self.runs {
            if !wanted.contains(&true) {
                break;
            }
            for (side, size) in [size, 10 * size].into_iter().enumerate() {
                for (found, costs) in found.iter_mut().zip(self.trial(dimension, size, &wanted)?) {
                    match (&mut *found, costs) {
                        (Ok(known), Ok(costs)) => keep_lowest(&mut known[side], costs),
                        (Ok(_), Err(why)) => *found = Err(why),
                        (Err(_), _) => {}
                    }
                }
            }

            // Only the cases whose ratio is still too high are measured again.
            let is_too_high = |[small, large]: &[Vec<Cost>; 2]| {
                small.iter().zip(large).any(|(small, large)| compare(*small, *large).1)
            };
            wanted = found.iter().map(|costs| costs.as_ref().is_ok_and(is_too_high)).collect();
        }

        println!("\n{name}, from {size} to {}", 10 * size);
        for (case, found) in cases.iter().zip(&found) {
            let title = format!("{} {}", case.operation, case.name);
            match found {
                Ok([small, large]) => {
                    let titles = [title.as_str(), "import, in InfluxDB"];
                    for (title, (small, large)) in titles.iter().zip(small.iter().zip(large)) {
                        println!("  {title:<28}{}", compare(*small, *large).0);
                    }
                }
                Err(why) => println!("  {title:<28}FAILED {why}"),
            }
        }

        Ok(found
            .iter()
            .zip(wanted)
            .filter(|(found, is_too_high)| found.is_err() || *is_too_high)
            .count())
    }

    /// Runs the cases of a dimension with very little data. Commands start further servers, so only
    /// one dimension runs them.
    fn try_out(&self, dimension: &Dimension) -> Outcome {
        let cases = self.cases(dimension, &(dimension.shape)(10));
        let is_command =
            |case: &Case| matches!(case.action, Action::Backup | Action::Restore | Action::Import);
        let wanted: Vec<_> =
            cases.iter().map(|case| dimension.name == "series" || !is_command(case)).collect();
        for (case, found) in cases.iter().zip(self.trial(dimension, 10, &wanted)?) {
            found.map_err(|why| {
                format!("{} {} {} {why}", dimension.name, case.operation, case.name)
            })?;
        }
        println!(
            "{}: {} cases work",
            dimension.name,
            wanted.iter().filter(|is_wanted| **is_wanted).count()
        );
        Ok(())
    }
}

fn ensure(holds: bool, otherwise: &str) -> Outcome {
    if holds { Ok(()) } else { Err(otherwise.into()) }
}

fn sum(meters: &[Meter]) -> Cost {
    let costs = meters.iter().map(|meter| meter.cost);
    Cost {
        time: costs.clone().map(|cost| cost.time).sum(),
        bytes: costs.map(|cost| cost.bytes).sum(),
    }
}

fn keep_lowest(known: &mut Vec<Cost>, costs: Vec<Cost>) {
    for (at, Cost { time, bytes }) in costs.into_iter().enumerate() {
        match known.get_mut(at) {
            Some(old) => *old = Cost { time: time.min(old.time), bytes: bytes.min(old.bytes) },
            None => known.push(Cost { time, bytes }),
        }
    }
}

/// The columns of a line, and whether a ratio is too high. A cost below the noise counts as the
/// noise, and `~` marks that.
fn compare(small: Cost, large: Cost) -> (String, bool) {
    let figures =
        |cost: Cost| [cost.time.as_secs_f64() * 1e3, cost.bytes as f64 / f64::from(1 << 20)];
    let mut text = String::new();
    let mut is_too_high = false;
    for (at, unit) in ["ms", "MiB"].into_iter().enumerate() {
        let [small, large, noise] = [small, large, NOISE].map(|cost| figures(cost)[at]);
        let ratio = large.max(noise) / small.max(noise);
        let shown = format!("{}{ratio:.1}", if small < noise { "~" } else { "" });
        text += &format!("{small:>9.1}{large:>9.1} {unit}{shown:>7}");
        is_too_high |= ratio > HIGHEST_RATIO;
    }
    (text + if is_too_high { "  TOO HIGH" } else { "" }, is_too_high)
}

/// The program under test, with new certificates.
fn program() -> Outcome<Program> {
    // Cargo runs a benchmark in its package, and a relative path is meant from the workspace.
    let path =
        std::env::var_os("QUORATE").map_or_else(|| "target/release/quorate".into(), PathBuf::from);
    Program::new(&Path::new(env!("CARGO_MANIFEST_DIR")).join("..").join(path)).map_err(|why| {
        format!("{why}; run 'cargo build --release -p quorate', or set QUORATE to the program")
            .into()
    })
}

fn run() -> Outcome {
    let words: Vec<_> = std::env::args().skip(1).filter(|word| word != "--bench").collect();
    match &words[..] {
        [first, rest @ ..] if first == "steps" => steps::run(rest),
        [only] if only == "--quick" => tenfold(&words).and_then(|()| steps::run(&words)),
        _ => tenfold(&words),
    }
}

fn tenfold(words: &[String]) -> Outcome {
    let mut dimensions = vec![];
    let mut operations = vec![];
    let mut runs = 3;
    let mut is_quick = false;

    let mut words = words.iter().cloned();
    while let Some(word) = words.next() {
        match (word.as_str(), DIMENSIONS.iter().find(|dimension| dimension.name == word)) {
            (_, Some(dimension)) => dimensions.push(dimension),
            ("--quick", _) => is_quick = true,
            ("--runs", _) => runs = words.next().ok_or("--runs needs a number")?.parse()?,
            (name, _) if OPERATIONS.contains(&name) => operations.push(word),
            _ => {
                let known =
                    [DIMENSIONS.map(|dimension| dimension.name).join(", "), OPERATIONS.join(", ")];
                return Err(format!(
                    "{word} is no dimension ({}) and no operation ({})",
                    known[0], known[1]
                )
                .into());
            }
        }
    }

    if dimensions.is_empty() {
        dimensions.extend(&DIMENSIONS);
    }
    if operations.is_empty() {
        operations.extend(OPERATIONS.map(str::to_owned));
    }

    if operations.iter().any(|operation| operation == "import")
        && Command::new("influxd").arg("version").output().is_err()
    {
        return Err("the import needs influxd 1.x in the PATH; install it, or name the other operations: select show deletion rewrite backup restore".into());
    }

    let bench = &Bench { program: program()?, operations, runs: u32::max(runs, 1), is_quick };
    dimensions.retain(|dimension| !bench.cases(dimension, &(dimension.shape)(10)).is_empty());
    if is_quick {
        return thread::scope(|scope| {
            let all: Vec<_> = dimensions
                .iter()
                .map(|dimension| scope.spawn(|| bench.try_out(dimension)))
                .collect();
            all.into_iter()
                .try_for_each(|thread| thread.join().map_err(|_| "a dimension has panicked")?)
        });
    }

    println!("{:30}{:>21}{:>7}{:>22}{:>7}", "", "processor time", "ratio", "added memory", "ratio");
    let wrong = dimensions.iter().map(|dimension| bench.grow(dimension)).sum::<Outcome<usize>>()?;
    ensure(wrong == 0, &format!("{wrong} cases have failed, or have a ratio above {HIGHEST_RATIO}"))
}

fn main() -> ExitCode {
    run().map_or_else(
        |why| {
            eprintln!("{why}");
            ExitCode::FAILURE
        },
        |()| ExitCode::SUCCESS,
    )
}
