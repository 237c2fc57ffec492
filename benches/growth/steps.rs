//! Grows each dimension by a tenth at a time, and finds the steps at which the processor time more than doubles.
//!
//! `QUORATE=target/release/quorate cargo bench -p quorate-benches --bench growth -- steps [WALK]... [--nodes 1|3]
//! [--memory 256MiB|default] [--case TEXT] [--runs N] [--every-step] [--quick]`
//!
//! [`crate::walks`] has the walks and their cases. Each walk runs on one node and on three, with both sizes of memory, and
//! prints the steepest step of each case. `--case` keeps the cases whose names contain a text. The exit code is 1 if a case
//! fails or a step is too steep. With `--quick`, one cluster takes the first step of each walk, which only shows that it works.
//!
//! Invariant: noise only adds to a cost, so the lowest cost of a size counts, and a step is too steep only if it was so in
//! each of `--runs` runs.

use std::time::Duration;

use crate::{
    Outcome,
    cluster::{Cluster, Setup, Spent},
    ensure,
    walks::{Case, Data, WALKS, Walk},
};

const HIGHEST_RATIO: f64 = 2.0;
/// A lower cost counts as this one, because the timers of three nodes can add as much.
const NOISE: Duration = Duration::from_millis(3);
/// A size that is not too steep runs again until its runs have cost this much. Noise matters little to longer runs.
const ENOUGH: Duration = Duration::from_millis(20);
/// A case that costs more has failed, and takes no further step.
const LIMIT: Duration = Duration::from_secs(5);

struct Options {
    walks: Vec<&'static Walk>,
    setups: Vec<Setup>,
    case: String,
    runs: u32,
    prints_every_step: bool,
    is_quick: bool,
}

/// The costs of a case at the sizes so far, and why it has stopped, if it has.
struct Trail {
    case: &'static Case,
    costs: Vec<(u64, Spent)>,
    failure: Option<String>,
}

fn ratio(before: &Spent, after: &Spent) -> f64 {
    after.time.max(NOISE).div_duration_f64(before.time.max(NOISE))
}

impl Trail {
    fn step(&mut self, size: u64, runs: u32, measure: impl Fn() -> Outcome<Spent>) -> Outcome {
        let is_steep = |cost: &Spent| {
            self.costs.last().is_some_and(|(_, before)| ratio(before, cost) > HIGHEST_RATIO)
        };
        let mut lowest = measure()?;
        let mut total = lowest.time;
        for _ in 1..runs {
            if total > LIMIT || total > ENOUGH && !is_steep(&lowest) {
                break;
            }
            let cost = measure()?;
            total += cost.time;
            lowest = std::cmp::min_by_key(lowest, cost, |it| it.time);
        }
        let is_affordable = lowest.time <= LIMIT;
        self.costs.push((size, lowest));
        ensure(is_affordable, &format!("it costs more than {LIMIT:?}"))
    }

    /// Prints the steepest step and all that are too steep, and returns whether the case has passed.
    fn print(&self, every_step: bool) -> bool {
        let steps = self.costs.iter().zip(self.costs.iter().skip(1));
        let highest = steps.clone().map(|(a, b)| ratio(&a.1, &b.1)).fold(0.0, f64::max);
        let (name, mut has_shown_highest) = (self.case.name, false);
        for ((from, before), (to, after)) in steps {
            let ratio = ratio(before, after);
            let mark = if ratio > HIGHEST_RATIO { "  TOO HIGH" } else { "" };
            if every_step || !mark.is_empty() || ratio >= highest && !has_shown_highest {
                println!("  {name:<30}{ratio:>5.1}  {from}: {before} -> {to}: {after}{mark}");
            }
            has_shown_highest |= ratio >= highest;
        }
        if let Some(why) = &self.failure {
            println!("  {name:<30}FAILED {why}");
        }
        self.failure.is_none() && highest <= HIGHEST_RATIO
    }
}

impl Options {
    fn parse(words: &[String]) -> Outcome<Self> {
        let setups =
            [1, 3].map(|nodes| ["256MiB", "default"].map(|memory| Setup { nodes, memory }));
        let mut options = Self {
            walks: Vec::new(),
            setups: setups.concat(),
            case: String::new(),
            runs: 4,
            prints_every_step: false,
            is_quick: false,
        };
        let mut words = words.iter();
        while let Some(word) = words.next() {
            let mut value = || words.next().ok_or_else(|| format!("{word} needs a value"));
            match word.as_str() {
                "--quick" => (options.is_quick, options.runs) = (true, 1),
                "--every-step" => options.prints_every_step = true,
                "--runs" => options.runs = value()?.parse()?,
                "--case" => options.case.clone_from(value()?),
                "--nodes" => {
                    let nodes: u64 = value()?.parse()?;
                    options.setups.retain(|it| it.nodes == nodes);
                }
                "--memory" => {
                    let memory = value()?;
                    options.setups.retain(|it| it.memory == memory);
                }
                name => options.walks.push(WALKS.iter().find(|it| it.name == name).ok_or_else(
                    || format!("{name} is no walk ({})", WALKS.map(|it| it.name).join(", ")),
                )?),
            }
        }
        if options.walks.is_empty() {
            options.walks.extend(&WALKS);
        }
        options.walks.retain(|walk| walk.cases.iter().any(|it| it.name.contains(&options.case)));
        ensure(!options.walks.is_empty(), "no case has such a name")?;
        ensure(!options.setups.is_empty(), "--nodes is 1 or 3, and --memory is 256MiB or default")?;
        Ok(options)
    }

    /// Loads the data of a walk into a new database, and measures its cases at each of the sizes.
    fn walk(
        &self,
        walk: &Walk,
        sizes: &[u64],
        cluster: &Cluster,
        database: u64,
    ) -> Outcome<Vec<Trail>> {
        cluster.create(database)?;
        if let Data::Stored(writes) = walk.data {
            cluster.load(database, writes(sizes))?;
            if !self.is_quick {
                cluster.settle()?;
            }
        }
        let cases = walk.cases.iter().filter(|it| it.name.contains(&self.case));
        let mut trails =
            Vec::from_iter(cases.map(|case| Trail { case, costs: Vec::new(), failure: None }));
        let mut reached = 0;
        for &size in sizes {
            if let Data::Fresh(writes) = walk.data {
                cluster.load(database, writes(reached..size))?;
            }
            reached = size;
            for trail in trails.iter_mut().filter(|it| it.failure.is_none()) {
                let request = (trail.case.request)(size)?;
                let done = trail.step(size, self.runs, || cluster.measure(database, &request));
                trail.failure = done.err().map(|why| format!("at {size}: {why}"));
            }
        }
        Ok(trails)
    }

    /// Takes the first step of each walk, in one cluster, because starting it takes most of the time.
    fn try_out(&self) -> Outcome {
        let cluster = Cluster::start(self.setups[self.setups.len() - 1], true)?;
        for (database, walk) in (0..).zip(&self.walks) {
            let trails = self.walk(walk, &walk.sizes()[..2], &cluster, database)?;
            for Trail { case, failure, .. } in &trails {
                if let Some(why) = failure {
                    return Err(format!("steps {}, {} {why}", walk.name, case.name).into());
                }
            }
            println!("steps {}: {} cases work", walk.name, trails.len());
        }
        Ok(())
    }
}

pub fn run(words: &[String]) -> Outcome {
    let options = Options::parse(words)?;
    if options.is_quick {
        return options.try_out();
    }
    let mut wrong = 0;
    for walk in &options.walks {
        for &setup in &options.setups {
            let (Walk { name, from, to, .. }, Setup { nodes, memory }) = (walk, setup);
            println!("\n{name} from {from} to {to}, --nodes {nodes} --memory {memory}");
            let cluster = Cluster::start(setup, matches!(walk.data, Data::Fresh(_)))?;
            let trails = options.walk(walk, &walk.sizes(), &cluster, 0)?;
            wrong += trails.iter().filter(|it| !it.print(options.prints_every_step)).count();
        }
    }
    ensure(wrong == 0, &format!("{wrong} cases have failed, or have a step above {HIGHEST_RATIO}"))
}
