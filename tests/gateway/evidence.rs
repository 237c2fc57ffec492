//! What an operator can find out afterwards: the log names every change and its author, and the
//! alerts get their metrics.
//!
//! Invariant: the processes run with their default log filter.

use std::{ffi::OsString, net::SocketAddr, process::Command, time::UNIX_EPOCH};

use quorate_client::admin::token_hash;
use quorate_protocol::id::NodeId;
use quorate_tests::harness::{
    limit::real,
    observe::{TIME_LIMIT, wait_for},
    process::Processes,
};

use super::{
    http::{Request, ask},
    process::{BINARY, GatewayProcess, start_cluster},
    queries::query,
};

const ONE: NodeId = NodeId(1);

fn changes(log: &str) -> Vec<String> {
    log.lines().filter(|line| line.contains("quorate::audit")).map(str::to_owned).collect()
}

fn changes_of_nodes(cluster: &Processes) -> Vec<String> {
    cluster.ids().into_iter().flat_map(|node| changes(&cluster.log(node))).collect()
}

#[test]
fn every_change_by_a_certificate_has_one_line() {
    real(async {
        let mut cluster = start_cluster(2).await;

        let joined = changes_of_nodes(&cluster);
        let joined: Vec<_> = joined.iter().filter(|line| line.contains("add node n2")).collect();
        assert!(matches!(joined[..], [line] if line.contains(r#"certificate="n2""#)), "{joined:?}");

        let mut secret = String::new();
        // The commands go to both nodes in turn, so that the follower forwards half of them.
        let commands = [
            ("db create payroll", "create database payroll"),
            ("rp create payroll week --retention 7d", "policy payroll.week (retention 604800s"),
            ("rp alter payroll week --retention 8d", "alter policy payroll.week"),
            ("rp drop payroll week --yes", "drop policy payroll.week"),
            ("grant app payroll --role read", "grant client app read on payroll"),
            ("revoke app payroll", "from client app"),
            ("token create tel --database payroll", "create token tel with write on payroll"),
            ("token grant tel --all-databases --role read", "tel read on all databases"),
            ("token revoke tel", "revoke token tel"),
            ("token open", "open gateways"),
            (
                "ql metrics DELETE~FROM~cpu~WHERE~time<now()",
                "delete from database metrics: measurement cpu",
            ),
            ("node-ctl zone n2 west", "zone of node n2 to west"),
            ("db drop payroll", "drop database payroll"),
        ];

        let write = cluster.root().join("points");
        std::fs::write(&write, "cpu v=1").unwrap();
        assert_eq!(
            cluster.quorate(&["write", "metrics", write.to_str().unwrap()]).await.code,
            Some(0)
        );

        for ((command, action), node) in commands.into_iter().zip([ONE, NodeId(2)].iter().cycle()) {
            let words = command.split(' ').map(|word| word.replace('~', " ").into());
            let mut words: Vec<OsString> = words.collect();
            words.extend(["--connect".into(), cluster.addr(*node).into()]);
            words.extend(["--certs".into(), cluster.pki().join("operator").into()]);
            let ended = cluster.run(&words).await;
            assert_eq!(ended.code, Some(0), "{command}: {}", ended.stderr);
            if command.starts_with("token create") {
                secret = ended.stdout.trim().to_owned();
            }

            let mut lines = changes_of_nodes(&cluster);
            lines.retain(|line| line.contains(action));
            let author = r#"certificate="operator" address="127.0.0.1:"#;
            assert!(
                matches!(&lines[..], [line] if line.contains(author) && line.contains("done")),
                "{command}: {:#?}",
                changes_of_nodes(&cluster)
            );
        }

        // What is refused has changed nothing, and a secret in the place of a name stays out of the
        // log.
        let before = changes_of_nodes(&cluster);
        for refused in [["token", "revoke", &secret], ["db", "drop", "payroll"]] {
            assert_eq!(cluster.quorate(&refused).await.code, Some(1));
        }
        assert_eq!(changes_of_nodes(&cluster), before);

        let hash = token_hash(&secret);
        let hex: String = hash.iter().map(|byte| format!("{byte:02x}")).collect();
        for hidden in [&secret, &hex, &format!("{hash:?}")] {
            assert!(!before.concat().contains(hidden), "{before:#?}");
        }
        cluster.kill_all(&cluster.ids()).await;
    });
}

#[test]
fn every_change_through_a_gateway_has_one_line_with_the_token() {
    real(async {
        let cluster = start_cluster(1).await;
        let made = cluster.quorate(&["token", "create", "intern", "--role", "admin"]).await;
        let secret = made.stdout.trim();
        let gateway = GatewayProcess::start(&cluster, &["--create-databases"]).await;
        let ask = async |request: Request| {
            let request = request.header("Authorization", &format!("Token {secret}"));
            ask(gateway.addr(), &request).await.unwrap().status
        };

        let hostile = "a\u{1b}[2J\u{202e}";
        let write = Request::new("POST /write?db=new").body("m v=1");
        assert_eq!(ask(write).await, 204);
        let write = Request::new("POST /write?db=metrics").body(format!("{hostile} v=1"));
        assert_eq!(ask(write).await, 204);
        for text in [
            "CREATE DATABASE metrics; SHOW MEASUREMENTS; CREATE USER u WITH PASSWORD 'hunter2'",
            &format!(r#"DELETE FROM "{hostile}" WHERE k = 'x\ny'; DROP DATABASE new"#),
            "ALTER RETENTION POLICY none ON metrics DEFAULT",
        ] {
            assert_eq!(ask(query("POST", text, "")).await, 200, "{text}");
        }

        let expected = [
            ("create database new for a write", "done"),
            ("CREATE USER u WITH PASSWORD [REDACTED]", "done"),
            (r#"in database metrics: DELETE FROM \"a\u{1b}[2J\u{202e}\""#, "done"),
            ("DROP DATABASE new", "done"),
            ("ALTER RETENTION POLICY none ON metrics DEFAULT", "failed"),
        ];
        let lines = changes(&gateway.log());
        assert_eq!(lines.len(), expected.len(), "{lines:#?}");
        for (line, (action, outcome)) in lines.iter().zip(expected) {
            let parts = [action, r#"token="intern" address="127.0.0."#, outcome];
            assert!(parts.iter().all(|part| line.contains(part)), "{line}");
        }

        let logs = gateway.log() + &cluster.log(ONE);
        for hidden in [secret, "hunter2", "\u{1b}", "\u{202e}"] {
            assert!(!logs.contains(hidden), "{hidden:?} is in {logs}");
        }
    });
}

async fn metric(server: SocketAddr, name: &str) -> Option<f64> {
    let page = ask(server, &Request::new("GET /metrics")).await.ok()?.text();
    page.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' ')?.parse().ok())
}

#[test]
fn lines_that_do_not_parse_count_as_refused_points() {
    real(async {
        let cluster = start_cluster(1).await;
        let mut gateway = GatewayProcess::start(&cluster, &[]).await;
        let mixed = "room t=21 1\nroom t=NaN 2\nroom t= 3";
        let many = "room\n".repeat(100);
        let refused = async |reason: &str| {
            let name = format!(r#"quorate_gateway_refused_points_total{{reason="{reason}"}}"#);
            metric(gateway.addr(), &name).await
        };
        for (target, body, status, total) in [
            ("/write?db=metrics", "# a comment\n\nroom t=20 0", 204, None),
            ("/write?db=metrics", mixed, 400, Some(2.0)),
            ("/api/v2/write?bucket=metrics", &many, 400, Some(102.0)),
            ("/api/v3/write_lp?db=metrics&accept_partial=false", mixed, 400, Some(104.0)),
        ] {
            let write = Request::new(&format!("POST {target}")).body(body);
            assert_eq!(ask(gateway.addr(), &write).await.unwrap().status, status, "{target}");
            assert_eq!(refused("malformed").await, total);
        }
        // The good line is lost with the bad ones.
        assert_eq!(refused("all_or_nothing").await, Some(1.0));

        // The first refusal is logged at once, and the others together within a minute or at the
        // stop.
        gateway.terminate().await;
        let log = gateway.log();
        let lines: Vec<_> =
            log.lines().filter(|line| line.contains(r#"reason="malformed""#)).collect();
        let count =
            |line: &&str| line.split_once("refused=")?.1.split(' ').next()?.parse::<u32>().ok();
        assert_eq!(lines.iter().filter_map(count).sum::<u32>(), 104, "{log}");
        let parts = [r#"database="metrics""#, r#"sender="127."#, "begins with 'room'"];
        assert!(lines.len() == 2 && parts.iter().all(|part| lines[0].contains(part)), "{log}");
    });
}

#[test]
fn the_start_time_is_known_under_the_proc_of_the_systemd_unit() {
    let script = r#"mount -t proc -o subset=pid proc /proc && exec "$@""#;
    let wrapper = ["unshare", "--mount", "--kill-child", "sh", "-c", script, "sh"];
    let probe = Command::new(wrapper[0])
        .args(&wrapper[1..])
        .args(["test", "!", "-e", "/proc/stat"])
        .output();
    if !probe.is_ok_and(|probe| probe.status.success()) {
        return eprintln!("SKIPPED: mounting /proc with subset=pid needs root and Linux 5.8");
    }
    real(async {
        let mut cluster = Processes::start_with(BINARY, 1, r#"http = "127.0.0.1:0""#).await;
        cluster.kill(ONE).await;
        let now = || UNIX_EPOCH.elapsed().unwrap().as_secs_f64();
        let before = now();
        cluster.restart_under(ONE, &wrapper.map(OsString::from)).await;
        let started = wait_for("the start time", TIME_LIMIT, async || {
            metric(cluster.http(ONE), "process_start_time_seconds").await.ok_or("absent".to_owned())
        });
        let started = started.await;
        assert!((before - 2.0..now() + 2.0).contains(&started), "{started}, not {before}");
    });
}
