//! Samples the resources that the client and the nodes use during the load.
//!
//! Invariants: a process counts from the moment when the watch begins to follow it until its end.
//! So a node that is killed and started again counts as two processes. Memory is the largest value
//! that was seen.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex},
    time::Duration,
};

use quorate_client::Client;
use quorate_memory::MutexExt;
use quorate_protocol::id::NodeId;
use tokio::time::Instant;
use tokio_util::sync::{CancellationToken, DropGuard};

use super::{cluster::BenchTarget, drive::STEP};
use crate::bench::process::{cpu_seconds, disk_bytes, rss_anon_mb};

/// Time between two samples.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(100);

/// Takes samples until it is dropped.
pub(super) struct ResourceSampler {
    state: Arc<Mutex<WatchState>>,
    client: Client,
    _stop: DropGuard,
}

#[derive(Default)]
struct WatchState {
    client_process: ProcessUsage,
    nodes: BTreeMap<NodeId, Vec<ProcessUsage>>,
    /// Bytes sent, by connection.
    sent_bytes: BTreeMap<u64, u64>,
    /// The part of those bytes that was sent before the load.
    sent_before_load: u64,
    client_before_load_mb: f64,
    timeline: ResourceTimeline,
}

/// The memory and disk in use at the beginning of each step of the timeline.
#[derive(Clone, Default)]
pub(super) struct ResourceTimeline {
    pub(super) client_rss_anon_mb: Vec<f64>,
    /// The memory of all nodes together.
    pub(super) nodes_rss_anon_mb: Vec<f64>,
    /// The data of all nodes together; empty unless this run has started the nodes.
    pub(super) disk_mb: Vec<f64>,
}

#[derive(Clone, Copy, Default)]
struct ProcessUsage {
    pid: u32,
    /// The processor time of the process at its first and at its latest sample.
    cpu: (f64, f64),
    rss_anon_mb: f64,
}

/// The resources that the load has used.
pub(super) struct ResourceUsage {
    pub(super) client_cpu_s: f64,
    /// The client's memory before the load, which is mostly the generated input.
    pub(super) client_rss_anon_before_mb: f64,
    pub(super) client_rss_anon_mb: f64,
    /// The processor time of each node, by id; empty unless this run has started the nodes.
    pub(super) node_cpu_s: Vec<f64>,
    pub(super) node_rss_anon_mb: Vec<f64>,
    /// Bytes of UDP payload that the client has sent.
    pub(super) sent_bytes: u64,
}

impl ProcessUsage {
    fn new(pid: u32) -> Self {
        let cpu = cpu_seconds(pid).unwrap_or(0.0);
        Self { pid, cpu: (cpu, cpu), rss_anon_mb: 0.0 }
    }

    /// Takes one sample. A process that has ended keeps its last values.
    fn sample(&mut self) {
        self.cpu.1 = cpu_seconds(self.pid).unwrap_or(self.cpu.1);
        self.rss_anon_mb = self.rss_anon_mb.max(rss_anon_mb(self.pid).unwrap_or(0.0));
    }

    fn cpu_s(&self) -> f64 {
        self.cpu.1 - self.cpu.0
    }
}

impl ResourceSampler {
    pub(super) fn start(target: &BenchTarget) -> Self {
        let client_process = ProcessUsage::new(std::process::id());
        let state = Arc::new(Mutex::new(WatchState { client_process, ..WatchState::default() }));
        let stop = CancellationToken::new();
        let sampler = Self {
            state: Arc::clone(&state),
            client: target.client.clone(),
            _stop: stop.clone().drop_guard(),
        };

        sampler.follow(target);
        sample(&state, &sampler.client);
        let mut first = state.locked();
        first.sent_before_load = first.sent_bytes.values().sum();
        first.client_before_load_mb = first.client_process.rss_anon_mb;
        drop(first);

        let client = target.client.clone();
        let directories = target.directories();
        let began = Instant::now();
        tokio::spawn(async move {
            while stop.run_until_cancelled(tokio::time::sleep(SAMPLE_INTERVAL)).await.is_some() {
                sample(&state, &client);
                let recorded_steps = state.locked().timeline.client_rss_anon_mb.len() as u128;
                if began.elapsed().as_nanos() / STEP.as_nanos() >= recorded_steps {
                    let disk =
                        directories.as_deref().map(|of| of.iter().map(|data| disk_bytes(data)));
                    state.locked().extend_timeline(disk.map(Iterator::sum));
                }
            }
        });

        sampler
    }

    /// Starts to follow the processes that are not followed yet.
    pub(super) fn follow(&self, target: &BenchTarget) {
        let mut state = self.state.locked();
        for (node, pid) in target.processes() {
            let processes = state.nodes.entry(node).or_default();
            if processes.iter().all(|process| process.pid != pid) {
                processes.push(ProcessUsage::new(pid));
            }
        }
    }

    /// The memory and disk in use over time.
    pub(super) fn timeline(&self) -> ResourceTimeline {
        self.state.locked().timeline.clone()
    }

    pub(super) fn so_far(&self) -> ResourceUsage {
        sample(&self.state, &self.client);
        let state = self.state.locked();
        let cpu = |runs: &Vec<ProcessUsage>| runs.iter().map(ProcessUsage::cpu_s).sum();
        let rss =
            |runs: &Vec<ProcessUsage>| runs.iter().map(|run| run.rss_anon_mb).fold(0.0, f64::max);
        ResourceUsage {
            client_cpu_s: state.client_process.cpu_s(),
            client_rss_anon_before_mb: state.client_before_load_mb,
            client_rss_anon_mb: state.client_process.rss_anon_mb,
            node_cpu_s: state.nodes.values().map(cpu).collect(),
            node_rss_anon_mb: state.nodes.values().map(rss).collect(),
            sent_bytes: state.sent_bytes.values().sum::<u64>() - state.sent_before_load,
        }
    }
}

impl WatchState {
    fn extend_timeline(&mut self, disk: Option<u64>) {
        let rss_mb = |process: &ProcessUsage| rss_anon_mb(process.pid).unwrap_or(0.0);
        self.timeline.client_rss_anon_mb.push(rss_mb(&self.client_process));
        self.timeline.nodes_rss_anon_mb.push(self.nodes.values().flatten().map(rss_mb).sum());
        self.timeline.disk_mb.extend(disk.map(|bytes| bytes as f64 / 1e6));
    }
}

fn sample(state: &Mutex<WatchState>, client: &Client) {
    let traffic = client.admin().traffic();
    let mut state = state.locked();
    state.client_process.sample();
    state.nodes.values_mut().flatten().for_each(ProcessUsage::sample);
    for connection in traffic {
        state.sent_bytes.insert(connection.connection, connection.sent_bytes);
    }
}
