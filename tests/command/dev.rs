//! The command `quorate dev`, completions, man pages and the view of `status` on a terminal.
//!
//! Invariant: every process has a temporary home directory and nothing else from the environment
//! but `PATH`, and every gateway listens on a free port. The tests therefore never meet a
//! `quorate dev` that the developer runs.

use std::{
    fs::{self, Permissions},
    net::{TcpListener, UdpSocket},
    os::unix::fs::PermissionsExt,
    path::PathBuf,
    process::Stdio,
    time::Duration,
};

use quorate_tests::harness::{
    limit::{real, real_within},
    observe::wait_for,
    process::{Ended, isolated},
};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use tempfile::TempDir;
use tokio::{
    io::{AsyncBufReadExt, BufReader},
    process::{Child, Command},
    time::sleep,
};

const BINARY: &str = env!("CARGO_BIN_EXE_quorate-under-test");
const WAIT_TIMEOUT: Duration = Duration::from_secs(30);

/// A user with an empty home directory, and with the command on the `PATH`.
struct User {
    home: TempDir,
}

/// A running `quorate dev`, and the text that it printed when it was ready.
struct Dev {
    child: Child,
    banner: String,
}

impl User {
    fn new() -> Self {
        let home = TempDir::with_prefix("quorate-test-").unwrap();
        fs::create_dir(home.path().join("bin")).unwrap();
        std::os::unix::fs::symlink(BINARY, home.path().join("bin/quorate")).unwrap();
        Self { home }
    }

    fn path(&self, name: &str) -> PathBuf {
        self.home.path().join(name)
    }

    fn default_dir(&self) -> PathBuf {
        self.path(".local/share/quorate/dev")
    }

    fn shell(&self, line: &str) -> Command {
        let path = format!("{}:{}", self.path("bin").display(), std::env::var("PATH").unwrap());
        let mut command = isolated("sh");
        command.args(["-c", line]).env_clear().env("PATH", path).env("HOME", self.home.path());
        command.current_dir(self.home.path()).stdin(Stdio::null());
        command
    }

    /// Runs a line of shell, and checks its exit code.
    async fn run(&self, line: &str, code: i32) -> Ended {
        let output = self.shell(line).output().await.unwrap();
        let [stdout, stderr] =
            [output.stdout, output.stderr].map(|bytes| String::from_utf8(bytes).unwrap());
        let ended = Ended { code: output.status.code(), stdout, stderr };
        assert_eq!(ended.code, Some(code), "{line}: {ended:?}");
        ended
    }

    /// Checks that a line fails with this exit code, and that its error has all of these parts.
    async fn fails(&self, line: &str, code: i32, parts: &[&str]) {
        let ended = self.run(line, code).await;
        assert!(parts.iter().all(|part| ended.stderr.contains(part)), "{line}: {ended:?}");
    }

    fn spawn_dev(&self, flags: &str) -> Child {
        let line = format!("exec quorate dev --listen 127.0.0.1:0 {flags} 2>>dev.err");
        self.shell(&line).stdout(Stdio::piped()).spawn().unwrap()
    }

    /// Starts `quorate dev` and waits until it is ready.
    async fn dev(&self, flags: &str) -> Dev {
        let mut child = self.spawn_dev(flags);
        let mut lines = BufReader::new(child.stdout.take().unwrap()).lines();
        let mut banner = String::new();
        while !banner.contains("Ctrl-C") && !banner.starts_with('{') {
            let line = lines.next_line().await.unwrap();
            banner += &(line.unwrap_or_else(|| panic!("{}", self.dev_errors())) + "\n");
        }
        Dev { child, banner }
    }

    /// Starts `quorate demo --stay` in the directory `tmp`, and waits for its page. The demo gives
    /// up on a machine that is too slow for its length, and a longer one is more patient.
    async fn demo(&self) -> Dev {
        for seconds in [5, 15, 45] {
            self.run("rm -rf tmp && mkdir tmp", 0).await;
            let flags = format!("--seconds {seconds} --stay --json");
            let line = format!("TMPDIR=$HOME/tmp exec quorate demo {flags} 2>dev.err");
            let mut child = self.shell(&line).stdout(Stdio::piped()).spawn().unwrap();
            let mut lines = BufReader::new(child.stdout.take().unwrap()).lines();
            let _report = lines.next_line().await.unwrap();
            if let Some(banner) = lines.next_line().await.unwrap() {
                return Dev { child, banner };
            }
            child.wait().await.unwrap();
            if !self.dev_errors().contains("points were acknowledged in") {
                break;
            }
        }
        panic!("{}", self.dev_errors())
    }

    fn dev_errors(&self) -> String {
        fs::read_to_string(self.path("dev.err")).unwrap()
    }

    /// Runs the three commands of a banner as they are printed.
    async fn follow(&self, dev: &Dev) -> [Ended; 3] {
        let lines = dev.banner.lines().skip_while(|line| !line.ends_with(':')).skip(1);
        let lines: Vec<&str> = lines.take(3).collect();
        let ended =
            [self.run(lines[0], 0).await, self.run(lines[1], 0).await, self.run(lines[2], 0).await];
        assert!(ended[1].stdout.contains("21.5"), "{ended:?}");
        assert!(ended[2].stdout.starts_with("cluster 'dev', leader n"), "{ended:?}");
        ended
    }

    /// Checks that the point which `follow` wrote is there.
    async fn finds_the_point(&self, flags: &str) {
        let ended = self.run(&format!("quorate query metrics room {flags}"), 0).await;
        assert!(ended.stdout.contains("21.5"), "{ended:?}");
    }
}

impl Dev {
    fn json(&self) -> Value {
        serde_json::from_str(&self.banner).unwrap()
    }

    /// Presses Ctrl-C, and expects a clean end.
    async fn interrupt(mut self) {
        signal(self.child.id().unwrap().into(), Signal::INT);
        assert!(self.child.wait().await.unwrap().success());
    }
}

fn signal(pid: u64, signal: Signal) {
    kill_process(Pid::from_raw(pid.try_into().unwrap()).unwrap(), signal).unwrap();
}

/// The first command that `quorate dev` prints needs curl.
fn lacks_curl() -> bool {
    let is_missing = std::process::Command::new("curl").arg("--version").output().is_err();
    if is_missing {
        println!("SKIPPED: curl is not installed");
    }
    is_missing
}

#[test]
fn the_printed_commands_work_and_the_data_survives_a_kill() {
    if lacks_curl() {
        return;
    }
    real(async {
        let user = User::new();
        let mut dev = user.dev("").await;
        assert!(dev.banner.contains("\n  quorate status\n"), "{}", dev.banner);
        let page = dev.banner.lines().find_map(|line| line.strip_prefix("  web page")).unwrap();
        let page = user.run(&format!("curl --fail {page}"), 0).await;
        assert!(page.stdout.contains("<title>Quorate</title>"), "{page:?}");
        let [write, query, _] = user.follow(&dev).await;
        assert!(write.stdout.starts_with("HTTP/1.1 204"), "{write:?}");
        let note = format!(
            "note: using the cluster of 'quorate dev' in {}\n",
            user.default_dir().display()
        );
        assert_eq!(query.stderr, note);
        assert_eq!(fs::metadata(user.default_dir()).unwrap().permissions().mode() & 0o777, 0o700);
        user.run("echo 'm v=1' | quorate write created_by_write", 0).await;

        let process = format!("(process {})", dev.child.id().unwrap());
        user.fails("quorate dev --listen 127.0.0.1:0", 1, &["already running", &process]).await;
        // Half of another cluster's name never falls back to this cluster.
        user.fails("QUORATE_CERTS=elsewhere quorate db ls", 2, &["--connect"]).await;
        user.fails("XDG_DATA_HOME=$HOME/other quorate db ls", 2, &["start 'quorate dev'"]).await;
        // After this, the gateway refuses a plain curl, so the next start must print another
        // command.
        user.run("quorate token create reader --database metrics --role read", 0).await;

        dev.child.kill().await.unwrap();
        user.fails("quorate db ls", 2, &["start 'quorate dev'", "--connect"]).await;
        let (dev, _) = tokio::join!(user.dev(""), user.run("quorate status --wait healthy", 0));
        user.finds_the_point("").await;
        assert!(!dev.banner.contains("curl"), "{}", dev.banner);
        user.follow(&dev).await;
        dev.interrupt().await;
    });
}

#[test]
#[ignore = "slow"]
fn a_cluster_grows_and_survives_taken_ports_and_lost_nodes() {
    if lacks_curl() {
        return;
    }
    real(async {
        let user = User::new();
        let dir = r#"--dir "it's mine""#;
        let dev = user.dev(dir).await;
        user.follow(&dev).await;
        assert!(!user.default_dir().exists());
        dev.interrupt().await;

        let dev = user.dev(&format!("{dir} --nodes 3 --json")).await;
        let flags = |dev: &Dev| {
            format!("--connect {} --certs {}", dev.json()["connect"], dev.json()["certs"])
        };
        user.finds_the_point(&flags(&dev)).await;
        let nodes = dev.json()["nodes"].as_array().unwrap().clone();
        assert_eq!(nodes.len(), 3, "{}", user.dev_errors());
        let write =
            format!("echo 'm v=7' | quorate write copied --consistency all {}", flags(&dev));
        user.run(&write, 0).await;
        signal(nodes[2]["pid"].as_u64().unwrap(), Signal::KILL);
        wait_for("a warning", WAIT_TIMEOUT, async || {
            let errors = user.dev_errors();
            if errors.contains("warning: node n3 has ended") { Ok(()) } else { Err(errors) }
        })
        .await;
        dev.interrupt().await;
        let shrink = format!("quorate dev --listen 127.0.0.1:0 {dir} --nodes 1");
        user.fails(&shrink, 2, &["has 3 nodes"]).await;

        // The founder loses its data, and another program takes the port of n2.
        fs::remove_dir_all(user.path("it's mine/n1")).unwrap();
        let _taken = UdpSocket::bind(nodes[1]["addr"].as_str().unwrap());
        let dev = user.dev(&format!("{dir} --json")).await;
        assert!(user.dev_errors().contains("is in use, so n2 uses"), "{}", user.dev_errors());
        assert_eq!(dev.json()["nodes"].as_array().unwrap().len(), 3, "{}", user.dev_errors());
        let read =
            user.run(&format!("quorate query copied m --format lp {}", flags(&dev)), 0).await;
        assert!(read.stdout.starts_with("m v=7"), "{read:?}");
        dev.interrupt().await;
    });
}

#[test]
fn a_single_node_begins_afresh_if_its_directory_is_deleted_but_not_if_it_is_empty() {
    real(async {
        let user = User::new();
        user.dev("--dir own").await.interrupt().await;
        user.run("mv own/n1 disk && mkdir own/n1", 0).await;
        user.fails("quorate dev --listen 127.0.0.1:0 --dir own", 1, &["cluster.json"]).await;

        user.run("rmdir own/n1", 0).await;
        user.dev("--dir own").await.interrupt().await;
    });
}

/// Follows the manual's page "From one node to three hosts", with free ports of this machine as the
/// hosts.
#[test]
fn one_node_grows_into_three_hosts_with_its_data() {
    real(async {
        let user = User::new();
        let dev = user.dev("").await;
        user.run("echo 'room temperature=21.5' | quorate write metrics", 0).await;
        dev.interrupt().await;
        user.run("mv ~/.local/share/quorate/dev ~/cluster", 0).await;

        let mut nodes = Vec::new();
        let mut first = None::<String>;
        for name in ["n1", "n2", "n3"] {
            let join = first.as_ref().map(|first| format!("--join {first}")).unwrap_or_default();
            if first.is_some() {
                user.run(&format!("quorate certs node --dir cluster/pki --name {name}"), 0).await;
            }
            let line = format!(
                "exec quorate node --data cluster/{name} --certs cluster/pki/{name} \
                 --listen 127.0.0.1:0 {join} 2>>dev.err"
            );
            let mut node = user.shell(&line).stdout(Stdio::piped()).spawn().unwrap();
            let ready = BufReader::new(node.stdout.take().unwrap()).lines().next_line().await;
            let ready = ready.unwrap().unwrap_or_else(|| panic!("{}", user.dev_errors()));
            let ready: Value = serde_json::from_str(&ready).unwrap();
            first.get_or_insert_with(|| ready["addr"].as_str().unwrap().to_owned());
            nodes.push(node);
        }

        let flags = format!("--connect {} --certs cluster/pki/admin", first.unwrap());
        user.run(&format!("quorate status --wait healthy --members 3 {flags}"), 0).await;
        user.run(&format!("quorate node-ctl moves --watch {flags}"), 0).await;
        for name in ["n1", "n2", "n3"] {
            let own = user.run(&format!("quorate export metrics --node {name} {flags}"), 0).await;
            assert!(own.stdout.contains("21.5"), "{name}: {own:?}");
        }

        for mut node in nodes {
            node.kill().await.unwrap();
        }
    });
}

#[test]
fn a_first_start_that_was_killed_continues() {
    if lacks_curl() {
        return;
    }
    real(async {
        let user = User::new();
        for file in ["pki/ca.key", "n1/identity.json", "n2/identity.json"] {
            let mut child = user.spawn_dev("--nodes 3");
            while !user.default_dir().join(file).exists() {
                assert!(child.try_wait().unwrap().is_none(), "{}", user.dev_errors());
                sleep(Duration::from_millis(2)).await;
            }
            child.kill().await.unwrap();
        }
        let dev = user.dev("").await;
        user.run("quorate status --wait healthy --members 3", 0).await;
        user.follow(&dev).await;
        dev.interrupt().await;
    });
}

/// The demo chooses free ports itself. It writes and compares half a million points, which takes
/// long on a busy machine.
#[test]
#[ignore = "slow"]
fn the_demo_stays_behind_its_page_and_cleans_up() {
    if lacks_curl() {
        return;
    }
    real_within(Duration::from_secs(480), async {
        let user = User::new();
        let mut demo = user.demo().await;
        assert!(user.dev_errors().contains("compared 100 % of"), "{}", user.dev_errors());
        let page = demo.json()["page"].as_str().unwrap().split('#').next().unwrap().to_owned();
        let html = user.run(&format!("curl --fail {page}"), 0).await;
        assert!(html.stdout.contains("<title>Quorate</title>"), "{html:?}");

        // The load goes on without a node, and that node does not keep the demo from cleaning up.
        signal(demo.json()["pids"][0].as_u64().unwrap(), Signal::KILL);
        let curl = format!("curl {page}api/cluster");
        wait_for("hints for the killed node", WAIT_TIMEOUT, async || {
            let status: Value = serde_json::from_str(&user.run(&curl, 0).await.stdout).unwrap();
            if status["hints"]["pending"].as_u64() > Some(0) {
                Ok(())
            } else {
                Err(status.to_string())
            }
        })
        .await;
        signal(demo.child.id().unwrap().into(), Signal::INT);
        assert!(demo.child.wait().await.unwrap().success(), "{}", user.dev_errors());
        assert_eq!(fs::read_dir(user.path("tmp")).unwrap().count(), 0);
    });
}

#[test]
fn a_start_that_cannot_work_says_what_to_type() {
    real(async {
        let user = User::new();
        let taken = TcpListener::bind("127.0.0.1:0").unwrap();
        let line = format!("quorate dev --listen {}", taken.local_addr().unwrap());
        user.fails(&line, 1, &["in use", "--listen"]).await;
        assert!(!user.default_dir().join("pki").exists());
        user.fails("quorate dev --listen 0.0.0.0:0", 2, &["--open"]).await;

        let dev = "quorate dev --listen 127.0.0.1:0";
        user.fails(&format!("{dev} --dir bin"), 2, &["did not create", "\"quorate\""]).await;
        assert_eq!(fs::read_dir(user.path("bin")).unwrap().count(), 1);
        user.fails(&format!("unset HOME; XDG_DATA_HOME=here {dev}"), 2, &["--dir"]).await;
        assert!(!user.path("here").exists());

        fs::set_permissions(user.default_dir(), Permissions::from_mode(0o755)).unwrap();
        user.fails(dev, 2, &["chmod 700"]).await;
        user.fails("quorate db ls", 2, &["chmod 700"]).await;
    });
}

#[test]
fn a_terminal_gets_one_screen_in_colour_unless_no_color_is_set() {
    real(async {
        let user = User::new();
        let dev = user.dev("").await;
        user.run("for n in 1 2 3 4 5 6; do echo 'm v=1' | quorate write db$n; done", 0).await;
        // `script` runs a command on a pseudo-terminal.
        let on_terminal = async |line: &str, code| {
            let line = format!("TERM=xterm script -qec 'stty rows 18 cols 80; {line}' /dev/null");
            user.run(&line, code).await.stdout
        };
        let coloured = on_terminal("quorate status", 0).await;
        assert!(coloured.contains("\x1b[") && coloured.contains("status --all"), "{coloured}");
        assert!(coloured.lines().count() < 18, "{coloured}");
        let all = on_terminal("NO_COLOR=1 quorate status --all", 0).await;
        assert!(!all.contains('\x1b') && all.contains("\ndb6 "), "{all}");
        let error = on_terminal("quorate schema missing", 1).await;
        assert!(error.contains("\x1b[31mquorate:\x1b[0m"), "{error:?}");
        let piped = on_terminal("NO_COLOR=1 quorate status | cat", 0).await;
        assert!(piped.contains("leader n1: ") && piped.contains("\ndb6 "), "{piped}");
        dev.interrupt().await;
    });
}

#[test]
fn completions_and_man_pages_cover_the_commands() {
    real(async {
        let user = User::new();
        for shell in ["zsh", "fish", "elvish", "powershell"] {
            let script = user.run(&format!("quorate completions {shell}"), 0).await.stdout;
            assert!(script.contains("node-ctl") && script.contains("shard-duration"), "{shell}");
        }
        let complete = "source <(quorate completions bash); COMP_WORDS=(quorate dev --no); \
                        COMP_CWORD=2; _quorate quorate --no dev; echo ${COMPREPLY[@]}";
        assert_eq!(user.run(&format!("bash -c '{complete}'"), 0).await.stdout, "--nodes\n");
        let complete = "source <(quorate completions bash); COMP_WORDS=(quorate db li); \
                        COMP_CWORD=2; _quorate quorate li db; echo ${COMPREPLY[@]}";
        assert_eq!(user.run(&format!("bash -c '{complete}'"), 0).await.stdout, "list\n");

        user.run("QUORATE_CERTS=private quorate man --dir pages", 0).await;
        let page = |name: &str| fs::read_to_string(user.path("pages").join(name));
        assert!(page("quorate.1").unwrap().contains("quorate\\-dev(1)"));
        assert!(page("quorate.1").unwrap().contains("quorate\\-version(1)"));
        assert!(page("quorate-dev.1").unwrap().contains(".nf\nExamples:\n"));
        let create = page("quorate-db-create.1").unwrap();
        assert!(create.contains("replication") && !create.contains("private"), "{create}");
        assert!(page("quorate-bench-peer.1").is_err(), "hidden commands have no page");
    });
}
