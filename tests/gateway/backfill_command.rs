//! `quorate cq backfill` says what it has left out, and `--overwrite` computes that after a
//! confirmation.
//!
//! Invariant: everything goes through the command, as a user does it.

use quorate_tests::harness::limit::real;

use super::process::{GatewayProcess, start_cluster};

/// Three hours, of which the first has a false reading.
const SET_UP: &str = "INSERT m v=1 0
INSERT m v=999 1
INSERT m v=2 3600000000000
INSERT m v=3 7200000000000
CREATE CONTINUOUS QUERY c ON metrics BEGIN SELECT mean(v) AS v INTO means FROM m GROUP BY time(1h) END";
const CHANGES: &str = "DELETE FROM m WHERE time = 1; DELETE FROM means WHERE time = 3600000000000
INSERT means v=7 7200000000000";
/// Two more queries, out of their order, whose results have the false reading.
const CHAIN: &str = "INSERT days v=500 0
INSERT weeks v=500 0
CREATE CONTINUOUS QUERY weekly ON metrics BEGIN SELECT max(v) AS v INTO weeks FROM days GROUP BY time(7d) END;
CREATE CONTINUOUS QUERY daily ON metrics BEGIN SELECT max(v) AS v INTO days FROM means GROUP BY time(1d) END";
const OTHER_TYPE: &str = "INSERT counts v=1.5 1
DROP CONTINUOUS QUERY c ON metrics;
CREATE CONTINUOUS QUERY c ON metrics BEGIN SELECT last(t) AS v INTO counts FROM texts GROUP BY time(1h) END
INSERT texts t=true 3600000000000";
const RANGE: [&str; 4] = ["--from", "1970-01-01", "--to", "1970-01-02"];

#[test]
#[ignore = "slow"]
fn a_backfill_names_what_it_leaves_out_and_overwrites_only_when_told() {
    real(async {
        let cluster = start_cluster(1).await;
        let _gateway = GatewayProcess::start(&cluster, &[]).await;
        let ql = async |text| {
            let ended = cluster.quorate(&["ql", "metrics", text, "--format", "csv", "--yes"]).await;
            assert_eq!(ended.code, Some(0), "{}", ended.stderr);
            ended.stdout
        };
        let means = async || {
            let rows = ql("SELECT v FROM means").await;
            rows.lines()
                .skip(1)
                .filter_map(|row| row.rsplit(',').next())
                .collect::<Vec<_>>()
                .join(" ")
        };
        let backfill = async |range: &[&str], flags: &[&str]| {
            let ended = cluster
                .quorate(&[&["cq", "backfill", "metrics", "c"], range, flags].concat())
                .await;
            (ended.code, ended.stdout + &ended.stderr)
        };
        ql(SET_UP).await;
        let (_, said) = backfill(&RANGE, &[]).await;
        assert!(said.contains("3 results added") && !said.contains("left out"), "{said}");
        ql(CHANGES).await;

        let (code, said) = backfill(&RANGE, &[]).await;
        for words in
            ["whose source has lost", "in time ranges in which results", "that would replace"]
        {
            assert!(said.contains(&format!("left out 1 result {words}")), "{said}");
        }
        assert!(code == Some(0) && said.contains("--overwrite"), "{said}");
        let (code, said) = backfill(&[], &["--overwrite", "--yes"]).await;
        assert!(code == Some(2) && said.contains("--from"), "{said}");
        let (code, said) = backfill(&RANGE, &["--overwrite"]).await;
        assert!(code == Some(1) && said.contains("replace 2 results and add 1"), "{said}");
        assert_eq!(means().await, "500 7");

        let listed = cluster.quorate(&["cq", "ls"]).await.stderr;
        assert!(listed.contains("did not overwrite a differing result"), "{listed}");

        ql(CHAIN).await;
        let save_in = format!("--save-in={}", cluster.root().display());
        let (code, said) = backfill(&RANGE, &["--overwrite", "--yes", &save_in]).await;
        assert_eq!((code, means().await.as_str()), (Some(0), "1 2 3"), "{said}");
        assert!(ql("SELECT v FROM weeks").await.trim_end().ends_with(",3"), "{said}");

        let (_, undo) = said.split_once("to undo this:\n  quorate ").expect(&said);
        let (undo, _) = undo.split_once(" --connect").expect(undo);
        let said = cluster.quorate(&undo.split(' ').collect::<Vec<_>>()).await.stderr;
        assert_eq!(means().await, "500 7", "{said}");
        assert!(ql("SELECT v FROM weeks").await.trim_end().ends_with(",500"), "{said}");

        let (_, said) = backfill(&RANGE, &["--overwrite", "--yes"]).await;
        assert!(ql("SELECT v FROM weeks").await.trim_end().ends_with(",3"), "{said}");

        // Equal values that somebody else has written become the query's own, so that late points
        // reach them.
        ql("SELECT v INTO means FROM means GROUP BY *").await;
        for count in [3, 0] {
            let (_, said) = backfill(&RANGE, &["--overwrite", "--yes"]).await;
            assert!(said.contains(&format!("replace {count} results and add 0")), "{said}");
        }

        // Refused results do not count as added. The advice converts stored results, and drops only
        // an empty field.
        ql(OTHER_TYPE).await;
        let (_, said) = backfill(&RANGE, &[]).await;
        let conversion = "'quorate rewrite --as boolean --senders-stopped --rp autogen --measurement counts --field v metrics'";
        assert!(said.contains(conversion) && !said.contains("drop-field"), "{said}");
        ql("DELETE FROM counts WHERE time = 1").await;
        let (code, said) = backfill(&RANGE, &[]).await;
        assert!(
            code == Some(1) && said.contains("0 results added") && said.contains("drop-field"),
            "{said}"
        );
        let dropped = cluster.quorate(&["drop-field", "metrics", "counts", "v", "--yes"]).await;
        assert_eq!(dropped.code, Some(0), "{}", dropped.stderr);
        let (code, said) = backfill(&RANGE, &[]).await;
        assert!(code == Some(0) && !said.contains("left out"), "{said}");
    });
}

/// A total of two hosts for each of two sites, and a query that builds on those. Every result has
/// been corrected by hand.
const SITES: &str = "INSERT m,site=a,host=1 v=1 0
INSERT m,site=a,host=2 v=2 0
INSERT m,site=b,host=3 v=4 0
INSERT n,site=a,host=1 v=8 0
CREATE RETENTION POLICY long ON metrics DURATION INF REPLICATION 1;
CREATE CONTINUOUS QUERY c ON metrics BEGIN SELECT sum(v) AS v INTO long.:MEASUREMENT FROM m, n GROUP BY time(1h), site END;
CREATE CONTINUOUS QUERY sites ON metrics BEGIN SELECT max(v) AS v INTO by_site FROM long.m GROUP BY time(1d), * END;
CREATE CONTINUOUS QUERY others ON metrics BEGIN SELECT max(v) AS v INTO of_n FROM long.n GROUP BY time(1d) END;
SELECT sum(v) * 0 AS v INTO long.:MEASUREMENT FROM m, n GROUP BY site;
SELECT v INTO by_site FROM long.m GROUP BY *";

#[test]
fn selectors_limit_the_results_that_are_overwritten_and_not_the_points_that_are_read() {
    real(async {
        let cluster = start_cluster(1).await;
        let set_up = cluster.quorate(&["ql", "metrics", SITES, "--yes"]).await;
        assert_eq!(set_up.code, Some(0), "{}", set_up.stderr);
        let backfill = async |flags: &str| {
            let words = ["cq", "backfill", "metrics", "c"].into_iter().chain(RANGE);
            cluster.quorate(&words.chain(flags.split(' ')).collect::<Vec<_>>()).await.stderr
        };
        for (flags, words) in [
            ("--yes --tag site=a", "left out 2 results that would replace"),
            ("--field x", "writes no field"),
            ("--overwrite --yes --tag host=1", "does not group by"),
            ("--overwrite --yes --measurement x", "writes no measurement"),
        ] {
            let said = backfill(flags).await;
            assert!(said.contains(words), "{said}");
        }
        let said = backfill("--overwrite --yes --measurement m --tag site=a").await;
        let results = cluster.quorate(&["export", "metrics", "--rp", "long"]).await.stdout;
        assert_eq!(results, "m,site=a v=3 0\nm,site=b v=0 0\nn,site=a v=0 0\n", "{said}");
        let sites =
            cluster.quorate(&["query", "metrics", "by_site", "--format", "lp"]).await.stdout;
        assert_eq!(sites, "by_site,site=a v=3 0\nby_site,site=b v=0 0\n", "{said}");
        assert!(said.contains("sites: 1 result would be") && !said.contains("others"), "{said}");
    });
}
