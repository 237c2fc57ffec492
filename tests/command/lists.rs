//! Lists of metadata are confirmed with a majority, unless their level is one.

use futures_util::future::join_all;
use quorate_protocol::id::NodeId;
use quorate_tests::harness::{limit::real, process::Processes};

const BINARY: &str = env!("CARGO_BIN_EXE_quorate-under-test");

const LISTS: [&[&str]; 11] = [
    &["db", "ls"],
    &["rp", "ls", "home"],
    &["token", "ls"],
    &["grants"],
    &["cq", "ls"],
    &["ql", "SHOW DATABASES"],
    &["ql", "SHOW RETENTION POLICIES ON home"],
    &["ql", "SHOW USERS"],
    &["ql", "SHOW GRANTS FOR meter"],
    &["ql", "SHOW CONTINUOUS QUERIES"],
    &["ql", "SHOW SUBSCRIPTIONS"],
];

#[test]
#[ignore = "slow"]
fn without_a_majority_a_list_fails_and_names_the_flag_with_which_it_works() {
    real(async {
        let mut cluster = Processes::start(BINARY, 3).await;
        for words in [
            &["status", "--wait", "healthy", "--members", "3"][..],
            &[
                "ql",
                "CREATE DATABASE home; CREATE USER meter WITH PASSWORD 'secret' WITH ALL PRIVILEGES",
            ],
            &["status", "--wait", "healthy"],
        ] {
            let ended = cluster.quorate(words).await;
            assert_eq!(ended.code, Some(0), "{}", ended.stderr);
        }
        cluster.kill(NodeId(2)).await;
        cluster.kill(NodeId(3)).await;

        let cluster = &cluster;
        join_all(LISTS.map(|list| async move {
            let refused = cluster.quorate(list).await;
            assert_eq!(refused.code, Some(1), "{list:?}");
            assert!(refused.stderr.contains("--consistency one"), "{list:?}: {}", refused.stderr);

            let listed = cluster.quorate(&[list, &["--consistency", "one"]].concat()).await;
            assert_eq!(listed.code, Some(0), "{list:?}: {}", listed.stderr);
        }))
        .await;
        assert_eq!(cluster.quorate(&["node-ctl", "ls"]).await.code, Some(0));
    });
}
