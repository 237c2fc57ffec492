//! A client that was written from the tutorial of 0.1.12 keeps working.
//!
//! Invariant: the requests come from `released/tutorial-session.txt`, and never from today's
//! specification.

use quorate_protocol::frame::Frame;
use quorate_test_support::spec::unhex;
use quorate_tests::harness::{cluster::Cluster, limit::simulated};

use super::session::{decode, write_and_read};

/// A frame of the frozen session.
fn frame(name: &str) -> Frame {
    let lines = include_str!("../released/tutorial-session.txt").lines();
    let (_, hex) =
        lines.filter_map(|line| line.split_once(' ')).find(|(of, _)| *of == name).unwrap();
    decode(&unhex(hex))
}

#[test]
fn the_frozen_session_writes_and_reads_its_points() {
    simulated(async {
        let mut cluster = Cluster::simulated(1, 9_202).await;
        let node = write_and_read(&mut cluster, frame).await;
        assert_eq!(node.welcome().minor, 10);
        cluster.finish().await;
    });
}
