//! Runs a node with its gateway, or an InfluxDB, as a process, and speaks HTTP to it.
//!
//! Invariants: each server has a loopback address and a directory of its own. It ends when it is
//! dropped.

use std::{
    fs::{self, File},
    io::{Read, Write},
    net::{Ipv4Addr, TcpStream},
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
    sync::atomic::{AtomicU8, Ordering},
    thread::sleep,
    time::{Duration, Instant},
};

use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use tempfile::TempDir;

use crate::{Outcome, cases::Shape, ensure};

const QUIC: u16 = 26200;
const HTTP: u16 = 26201;
const INFLUX_RPC: u16 = 26202;
/// Folds, purges and dense passes follow a write at once, so that they count for the case that has
/// caused them. Few shards stay open, so that both sizes have to open theirs.
const NODE_SETTINGS: &str = "[shard]\nfold_age_ms = 200\ndense_idle_ms = 200\nverify_interval_s = 0\nmax_open_shards = 16\n";

/// The program under test, and the certificates that all its nodes use.
pub struct Program {
    path: PathBuf,
    home: TempDir,
}

impl Program {
    pub fn new(path: &Path) -> Outcome<Self> {
        let path = path.canonicalize().map_err(|why| format!("{}: {why}", path.display()))?;
        let program = Self { path, home: tempfile::tempdir()? };
        for words in ["ca --cluster growth", "node --name n1", "client --name admin --role admin"] {
            program.certify(words)?;
        }
        Ok(program)
    }

    /// Runs `quorate certs` with these words.
    pub fn certify(&self, words: &str) -> Outcome {
        succeed(self.command().arg("certs").args(words.split(' ')).args(["--dir", "pki"]))
    }

    fn command(&self) -> Command {
        let mut command = Command::new(&self.path);
        command.current_dir(&self.home).env("HOME", self.home.path()).stdin(Stdio::null());
        command.env_remove("XDG_STATE_HOME").env_remove("QUORATE_DIR");
        command
    }

    /// A command for the cluster of a node.
    pub fn client_of(&self, node: &Server) -> Command {
        let mut command = self.command();
        command.env("QUORATE_CONNECT", format!("{}:{QUIC}", node.address.0));
        command.env("QUORATE_CERTS", "pki/admin");
        command
    }

    /// Starts a cluster of one node.
    pub fn node(&self) -> Outcome<Server> {
        self.member("n1", NODE_SETTINGS, None)
    }

    /// Starts a node that joins the cluster of `first`, or else creates a cluster.
    pub fn member(&self, name: &str, settings: &str, first: Option<&Server>) -> Outcome<Server> {
        Server::start(|dir, ip| {
            fs::write(dir.join("settings"), settings)?;
            let mut command = self.command();
            command.args(["node", "--certs", &format!("pki/{name}")]);
            match first {
                Some(first) => command.arg(format!("--join={}:{QUIC}", first.address.0)),
                None => command.arg("--bootstrap"),
            };
            command.arg("--config").arg(dir.join("settings")).arg("--data").arg(dir.join("data"));
            // Clusters share their certificates, so each node keeps this file with its data.
            command.env("QUORATE__CLUSTER_FILE", dir.join("cluster.json"));
            command.arg(format!("--listen={ip}:{QUIC}")).arg(format!("--gateway={ip}:{HTTP}"));
            Ok(command)
        })
    }
}

/// Runs a command to its end, and fails with its message if it fails.
pub fn succeed(command: &mut Command) -> Outcome {
    let done = command.output()?;
    ensure(done.status.success(), &String::from_utf8_lossy(&done.stderr))
}

/// Starts an InfluxDB.
pub fn influxd() -> Outcome<Server> {
    Server::start(|dir, ip| {
        let at = dir.display();
        let settings = format!(
            "reporting-disabled = true\nbind-address = '{ip}:{INFLUX_RPC}'\n[meta]\ndir = '{at}/meta'\n\
             [data]\ndir = '{at}/data'\nwal-dir = '{at}/wal'\nmax-values-per-tag = 0\nquery-log-enabled = false\n\
             [monitor]\nstore-enabled = false\n[http]\nbind-address = '{ip}:{HTTP}'\nlog-enabled = false\n"
        );
        fs::write(dir.join("settings"), settings)?;
        let mut command = Command::new("influxd");
        command.args(["run", "-config"]).arg(dir.join("settings"));
        Ok(command)
    })
}

/// A child process that is killed when it is dropped.
pub struct Process(pub Child);

impl Process {
    pub fn pid(&self) -> i32 {
        self.0.id().cast_signed()
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

pub struct Server {
    pub process: Process,
    pub address: Address,
    command: Command,
    pub dir: TempDir,
}

impl Server {
    fn start(command: impl FnOnce(&Path, Ipv4Addr) -> Outcome<Command>) -> Outcome<Self> {
        static STARTED: AtomicU8 = AtomicU8::new(1);
        let [.., high, low] = std::process::id().to_be_bytes();
        let ip = Ipv4Addr::new(127, high % 250 + 1, low, STARTED.fetch_add(1, Ordering::Relaxed));
        let dir = tempfile::tempdir()?;
        let mut command = command(dir.path(), ip)?;
        let log = File::create(dir.path().join("log"))?;
        let process = Process(command.stdout(log.try_clone()?).stderr(log).spawn()?);
        let mut server = Self { process, address: Address(ip), command, dir };
        server.await_answer()?;
        Ok(server)
    }

    /// Starts the server again, so that it has no caches, and no memory that an earlier case has
    /// freed.
    pub fn restart(&mut self) -> Outcome {
        if self.process.0.try_wait()?.is_none() {
            kill_process(Pid::from_child(&self.process.0), Signal::TERM)?;
            self.process.0.wait()?;
        }
        self.process = Process(self.command.spawn()?);
        self.await_answer()
    }

    fn await_answer(&mut self) -> Outcome {
        let began = Instant::now();
        while let Err(why) = self.address.query(0, "SHOW DATABASES") {
            if self.process.0.try_wait()?.is_some() || began.elapsed() > Duration::from_secs(120) {
                let log = fs::read_to_string(self.dir.path().join("log"))?;
                return Err(format!("the server does not answer: {why}\n{log}").into());
            }
            sleep(Duration::from_millis(20));
        }
        Ok(())
    }
}

/// Where a server answers. Its databases are called `d0`, `d1` and so on.
#[derive(Clone, Copy)]
pub struct Address(Ipv4Addr);

impl Address {
    pub fn url(self) -> String {
        format!("http://{}:{HTTP}", self.0)
    }

    /// Sends a request, such as `GET /metrics`. HTTP/1.0 gets an answer without chunks, which ends
    /// with the connection.
    pub fn send(self, request: &str, kind: &str, body: &[u8]) -> Outcome<Vec<u8>> {
        let mut stream = TcpStream::connect((self.0, HTTP))?;
        let head =
            format!("Host: {}\r\nContent-Type: {kind}\r\nContent-Length: {}", self.0, body.len());
        stream.write_all(
            &[format!("{request} HTTP/1.0\r\n{head}\r\n\r\n").as_bytes(), body].concat(),
        )?;
        let mut head = Vec::new();
        stream.read_to_end(&mut head)?;
        let end = head
            .windows(4)
            .position(|bytes| bytes == b"\r\n\r\n")
            .ok_or("the answer has no end")?;
        let body = head.split_off(end + 4);
        match str::from_utf8(&head)?.split(' ').nth(1).unwrap_or_default() {
            "200" | "204" => Ok(body),
            status => {
                Err(format!("{status} {:.300}", String::from_utf8_lossy(&body).trim()).into())
            }
        }
    }

    pub fn post(self, path: &str, kind: &str, body: &str) -> Outcome<String> {
        Ok(String::from_utf8(self.send(&format!("POST {path}"), kind, body.as_bytes())?)?)
    }

    pub fn query(self, database: u64, text: &str) -> Outcome<String> {
        let text = text.replace('+', "%2B").replace(';', "%3B").replace(' ', "+");
        let path = format!("/query?db=d{database}&epoch=s");
        let answer = self.post(&path, "application/x-www-form-urlencoded", &format!("q={text}"))?;
        match answer.find("\"error\"") {
            Some(at) => Err(format!("{:.300}", answer[at..].trim()).into()),
            None => Ok(answer),
        }
    }

    /// The rows of all databases that meet a condition.
    pub fn count(self, shape: &Shape, condition: &str) -> Outcome<u64> {
        let text = format!("SELECT count(f0) FROM /./ WHERE {condition}");
        let mut count = 0;
        for database in 0..shape.databases {
            let counts = rows(&self.query(database, &text)?)?;
            count += counts.iter().filter_map(|row| row[1].as_u64()).sum::<u64>();
        }
        Ok(count)
    }

    pub fn fill(self, shape: &Shape) -> Outcome {
        for database in 0..shape.databases {
            self.query(database, &format!("CREATE DATABASE d{database} WITH SHARD DURATION 1d"))?;
            let path = format!("/write?db=d{database}&precision=s");
            let mut lines = shape.lines();
            // A write of many new shards would take longer than its timeout.
            let batch = shape.rows().div_ceil(40).max(100).try_into()?;
            while let body = lines.by_ref().take(batch).collect::<String>()
                && !body.is_empty()
            {
                self.post(&path, "text/plain", &body)?;
            }
            shape.earlier_deletions().try_for_each(|text| self.query(database, &text).map(drop))?;
        }
        Ok(())
    }
}

/// The rows of all results of an answer.
pub fn rows(answer: &str) -> Outcome<Vec<Value>> {
    let items = |mut value: Value, key: &str| match value[key].take() {
        Value::Array(items) => items,
        _ => Vec::new(),
    };
    let results = items(serde_json::from_str(answer)?, "results").into_iter();
    Ok(results
        .flat_map(|result| items(result, "series"))
        .flat_map(|series| items(series, "values"))
        .collect())
}
