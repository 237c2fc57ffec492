//! Integer points become scaled floats, beside a chain of queries whose results are integers.
//!
//! Invariant: after the printed commands, each result has the new unit, whatever a script has done
//! to the results itself.

use quorate_tests::harness::{limit::real, ql::put};

use super::{HOUR, Home, home_with, printed};

const CONVERT: &str = "--as float --senders-stopped";
const SCALE: &str = "--scale 0.001";

/// The hourly maxima and means, and the daily sum of the maxima.
const OLD_RESULTS: [&str; 2] = ["0 1500 1000.0\n3600 2000 2000.0\n7200 0 0.0", "0 3500"];
const NEW_RESULTS: [&str; 2] = ["0 1.5 1.0\n3600 2.0 2.0\n7200 0.0 0.0", "0 3.5"];

/// Of the maxima, only the first is no integer in the new unit.
async fn home_with_integers() -> Home {
    let lines =
        format!("power v=1500i 1\npower v=500i 2\npower v=2000i {HOUR}\npower v=0i {}", 2 * HOUR);
    let mut home = home_with(&lines).await;
    let select = "SELECT max(v) AS v, mean(v) AS w INTO long.hours FROM power GROUP BY time(1h)";
    home.downsample("hours", select, 0).await;
    home.daily("days", "sum(v) AS v", "long.hours", "").await;
    home
}

fn rewrite(measurement: &str, options: &[&str]) -> String {
    format!("quorate rewrite metrics --measurement {measurement} --field v {}", options.join(" "))
}

impl Home {
    async fn chain(&self) -> [String; 2] {
        [self.results("hours").await, self.results("days").await]
    }

    /// Runs a command, but none that it prints. Returns those.
    async fn run_alone(&mut self, line: &str) -> Vec<String> {
        let (has_run, commands) = self.user.enter(line).await;
        assert!(has_run, "{line}");
        commands
    }
}

#[test]
fn the_printed_conversions_give_a_chain_the_new_unit_and_their_undos_restore_it() {
    real(async {
        let mut home = home_with_integers().await;

        // The second round finds the saved results of runs that are undone.
        for _ in 0..2 {
            let seen = home.run(&rewrite("power", &[CONVERT, SCALE])).await;
            assert_eq!(home.chain().await, NEW_RESULTS);
            assert!(seen.contains("hours: 3 results computed again"), "{seen}");

            for measurement in ["hours", "days"] {
                let seen = home.run(&rewrite(measurement, &[SCALE])).await;
                assert!(seen.contains("will not be scaled"), "{seen}");
            }
            assert_eq!(home.chain().await, NEW_RESULTS);

            let undos = seen.lines().filter(|line| line.starts_with("  quorate rewrite --undo"));
            for undo in undos.rev() {
                home.run_alone(undo).await;
            }
            assert_eq!(home.chain().await, OLD_RESULTS);
        }
    });
}

#[test]
#[ignore = "slow"]
fn a_script_may_convert_and_scale_the_results_itself() {
    real(async {
        let mut home = home_with_integers().await;
        let both = |measurement| rewrite(measurement, &[CONVERT, SCALE]);
        let convert = |measurement| rewrite(measurement, &[CONVERT]);

        for script in [
            vec![both("power"), both("hours"), both("days")],
            vec![both("power"), both("days"), both("hours")],
            vec![both("power"), convert("hours"), both("days")],
            vec![both("power"), convert("days"), convert("hours")],
            vec![convert("hours"), convert("days"), both("power")],
        ] {
            let mut undos = Vec::new();
            for line in &script {
                undos.extend(home.run_alone(line).await.pop());
            }
            assert_eq!(home.chain().await, NEW_RESULTS, "{script:?}");

            for undo in undos.iter().rev() {
                home.run_alone(undo).await;
            }
            assert_eq!(home.chain().await, OLD_RESULTS, "{script:?}");

            // The next scaling would stop at results that were restored before their points.
            home.run_alone("rm -r quorate/mends").await;
        }
    });
}

#[test]
fn a_conversion_keeps_a_correction_by_hand_and_counts_a_late_point() {
    real(async {
        let mut home = home_with_integers().await;
        let commands = home.run_alone(&rewrite("power", &[CONVERT, SCALE])).await;
        put(&home.user.client, "raw", "power v=1.75 3").await.unwrap();
        put(&home.user.client, "long", &format!("hours v=3i {HOUR}")).await.unwrap();

        let seen = home.run(&commands[0]).await;
        let read = "SELECT v FROM long.hours";
        assert_eq!(home.ql(read).await, "0 1.75\n3600 3.0\n7200 0.0");

        home.run_alone(printed(&seen, "quorate rewrite --undo")).await;
        assert_eq!(home.ql(read).await, "0 1500\n3600 3\n7200 0");
    });
}
