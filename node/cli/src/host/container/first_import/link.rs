//! Starts the reader of InfluxDB's files, and exchanges lines of JSON with it over its standard
//! input.
//!
//! Only root can read the files of InfluxDB 1.8, and the node must not run as root. So root starts
//! the reader before it gives up its rights, and passes the socket on. A container without root
//! starts a reader of its own user when it needs one.
//!
//! Invariants: no request names a file, so the node's user cannot make root read or write another
//! one. The reader ends when the socket closes.

use std::{
    env,
    io::{self, ErrorKind},
    net::{Shutdown, SocketAddr},
    os::{
        fd::{AsFd, OwnedFd},
        unix::{net::UnixStream, process::CommandExt},
    },
    path::PathBuf,
    process::{Command, Stdio},
};

use quorate_import::Logins;
use quorate_influx_files::Inventory;
use rustix::process::{Pid, WaitOptions, waitpid};
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader, Lines};

use super::files::InfluxDirectories;
use crate::{
    fail::Fail,
    host::{HostDirectory, container::paused::PausedWork},
};

/// The variable by which root tells the process that follows it the id of the reader. Standard
/// input is then the socket.
const READER_PID: &str = "QUORATE_READER_PID";

#[derive(Deserialize, Serialize)]
pub(super) enum ReaderRequest {
    /// The answer is an [`InfluxFilesSurvey`].
    Survey,
    /// Compare the shards with the ledger. The answer is a [`ShardComparison`], or an error's text.
    Compare,
    /// Copy the files into the node at this address. The answers are [`ImportUpdate`]s.
    Import { node: SocketAddr, meantime: Option<MeantimeScope> },
}

/// What an import copies that follows the first one.
#[derive(Deserialize, Serialize)]
pub(super) struct MeantimeScope {
    pub(super) from_ns: i64,
    pub(super) replaced_users: Vec<String>,
    /// The users that InfluxDB had before.
    pub(super) imported_users: Vec<String>,
    /// The logins that were last imported or skipped.
    pub(super) logins: Logins,
}

/// How InfluxDB's shards differ from those in the ledger.
#[derive(Deserialize, Serialize)]
pub(super) struct ShardComparison {
    /// The digest of the files that were compared.
    pub(super) digest: u64,
    /// A time that no new point precedes, if there are new points.
    pub(super) first_new_ns: Option<i64>,
    /// The present shards, if there are new points or the ledger has no inventory.
    pub(super) inventory: Option<Inventory>,
}

/// The state of InfluxDB's files.
#[derive(Deserialize, Serialize)]
pub(super) enum InfluxFilesSurvey {
    /// No InfluxDB is known to use the files.
    Stopped(InfluxFileListing),
    Running,
    /// The reader's user may not read this path.
    Denied(String),
    /// The files are damaged or incomplete. The text has the remedy.
    Unusable(String),
}

/// What the names, sizes and times of the files say.
#[derive(Deserialize, Serialize)]
pub(super) struct InfluxFileListing {
    /// The size of the files that have values to import.
    pub(super) value_bytes: u64,
    pub(super) disk_bytes: u64,
    pub(super) digest: u64,
    /// A digest of the content of `meta.db`, whose size a new password does not change.
    pub(super) meta_digest: u64,
    pub(super) logins: Logins,
    /// The last write, in seconds since the Unix epoch.
    pub(super) modified_s: u64,
    pub(super) accounts: InfluxUserKinds,
    pub(super) paused: PausedWork,
}

/// The kinds of users that InfluxDB has.
#[derive(Clone, Copy, Deserialize, Serialize)]
pub(super) struct InfluxUserKinds {
    pub(super) has_user: bool,
    pub(super) has_admin: bool,
}

#[derive(Deserialize, Serialize)]
pub(super) enum ImportUpdate {
    Progress(String),
    Failed(String),
    Finished(FirstImportOutcome),
}

/// The result of an import that has copied all that it can.
#[derive(Deserialize, Serialize)]
pub(super) struct FirstImportOutcome {
    pub(super) files: InfluxFileListing,
    /// The values that Quorate has got.
    pub(super) values: u64,
    /// The values that were left out because they are past their retention.
    pub(super) expired: u64,
    /// Whether all other values were copied.
    pub(super) is_complete: bool,
    pub(super) report: String,
}

/// One end of the socket.
pub(super) struct JsonLineChannel(Lines<BufReader<tokio::net::UnixStream>>);

impl JsonLineChannel {
    fn new(socket: UnixStream) -> io::Result<Self> {
        socket.set_nonblocking(true)?;
        Ok(Self(BufReader::new(tokio::net::UnixStream::from_std(socket)?).lines()))
    }

    pub(super) fn of_stdin() -> io::Result<Self> {
        Self::new(stdin_socket()?)
    }

    pub(super) async fn send(&mut self, message: &impl Serialize) -> io::Result<()> {
        let line = serde_json::to_string(message)? + "\n";
        self.0.get_mut().write_all(line.as_bytes()).await
    }

    /// The next message. Cancelling the call loses none.
    pub(super) async fn receive<T: DeserializeOwned>(&mut self) -> io::Result<T> {
        let line = self.0.next_line().await?.ok_or(ErrorKind::UnexpectedEof)?;
        Ok(serde_json::from_str(&line)?)
    }
}

fn stdin_socket() -> io::Result<UnixStream> {
    Ok(io::stdin().as_fd().try_clone_to_owned()?.into())
}

/// A running reader, which is a child of this process.
struct ReaderProcess {
    pid: Pid,
    socket: UnixStream,
}

/// The reader of a host's volume. It starts at the first request, unless root has left one.
pub(in crate::host::container) struct InfluxReaderHandle {
    dir: PathBuf,
    directories: InfluxDirectories,
    /// The user and group of a reader that is still to start, if they are not those of this
    /// process.
    owner: Option<(u32, u32)>,
    process: Option<ReaderProcess>,
}

impl InfluxReaderHandle {
    /// The reader that root has left, or else one of this user.
    pub(in crate::host::container) fn new(
        host: &HostDirectory,
        directories: &InfluxDirectories,
    ) -> Result<Self, Fail> {
        let pid = env::var(READER_PID).ok().and_then(|pid| Pid::from_raw(pid.parse().ok()?));
        let process = match pid {
            Some(pid) => {
                Some(ReaderProcess { pid, socket: stdin_socket().map_err(reader_failure)? })
            }
            None => None,
        };
        Ok(Self { dir: host.dir.clone(), directories: directories.clone(), owner: None, process })
    }

    /// A reader that runs as this user and group.
    pub(super) fn of_user(
        host: &HostDirectory,
        directories: &InfluxDirectories,
        uid: u32,
        gid: u32,
    ) -> Self {
        Self {
            dir: host.dir.clone(),
            directories: directories.clone(),
            owner: Some((uid, gid)),
            process: None,
        }
    }

    /// Starts the reader now, for the program that replaces this process.
    pub(in crate::host::container) fn pass_on(self, next: &mut Command) -> Result<(), Fail> {
        let ReaderProcess { pid, socket } = self.spawn().map_err(reader_failure)?;
        next.env(READER_PID, pid.as_raw_nonzero().to_string()).stdin(OwnedFd::from(socket));
        Ok(())
    }

    /// Keeps what [`Self::pass_on`] has given to this process from the program that replaces it.
    pub(in crate::host::container) fn withhold_from(next: &mut Command) {
        if env::var_os(READER_PID).is_some() {
            next.env_remove(READER_PID).stdin(Stdio::null());
        }
    }

    fn spawn(&self) -> io::Result<ReaderProcess> {
        let (socket, theirs) = UnixStream::pair()?;
        let mut command = Command::new(env::current_exe()?);
        command.args(["container", "--reader", "--dir"]).arg(&self.dir);
        self.directories.pass_to(&mut command);
        if let Some((uid, gid)) = self.owner {
            command.uid(uid).gid(gid);
        }

        let child = command.stdin(OwnedFd::from(theirs)).spawn()?;
        Ok(ReaderProcess { pid: Pid::from_child(&child), socket })
    }

    async fn ask(&mut self, request: &ReaderRequest) -> io::Result<JsonLineChannel> {
        let process = match self.process.take() {
            Some(process) => process,
            None => self.spawn()?,
        };
        let process = self.process.insert(process);

        let mut channel = JsonLineChannel::new(process.socket.try_clone()?)?;
        channel.send(request).await?;
        Ok(channel)
    }

    pub(super) async fn survey(&mut self) -> Result<InfluxFilesSurvey, Fail> {
        let mut channel = self.ask(&ReaderRequest::Survey).await.map_err(reader_failure)?;
        channel.receive().await.map_err(reader_failure)
    }

    pub(super) async fn compare(&mut self) -> Result<ShardComparison, Fail> {
        let mut channel = self.ask(&ReaderRequest::Compare).await.map_err(reader_failure)?;
        let answer: Result<_, String> = channel.receive().await.map_err(reader_failure)?;
        answer.map_err(Fail::failed)
    }

    /// Copies the files into the node at this address, and calls `show` with each new text of the
    /// progress.
    pub(super) async fn import(
        &mut self,
        node: SocketAddr,
        meantime: Option<MeantimeScope>,
        show: impl Fn(String),
    ) -> Result<FirstImportOutcome, Fail> {
        let request = ReaderRequest::Import { node, meantime };
        let mut channel = self.ask(&request).await.map_err(reader_failure)?;
        loop {
            match channel.receive().await.map_err(reader_failure)? {
                ImportUpdate::Progress(text) => show(text),
                ImportUpdate::Failed(why) => return Err(Fail::failed(why)),
                ImportUpdate::Finished(outcome) => return Ok(outcome),
            }
        }
    }

    /// Ends the reader and waits for it, because the node would leave it as a zombie.
    pub(super) fn close(self) {
        let Some(ReaderProcess { pid, socket }) = self.process else { return };

        // Both calls fail only if the reader is gone already.
        let _ = socket.shutdown(Shutdown::Both);
        let _ = waitpid(Some(pid), WaitOptions::empty());
    }
}

/// The text of a failure, for a message between the two processes or within another one.
pub(super) fn text_of(fail: Fail) -> String {
    match fail {
        Fail::Failed(why) | Fail::Usage(why) => why.to_string(),
        Fail::Told | Fail::Closed => "see above".to_owned(),
    }
}

fn reader_failure(error: io::Error) -> Fail {
    match error.kind() {
        ErrorKind::UnexpectedEof | ErrorKind::ConnectionReset | ErrorKind::BrokenPipe => {
            Fail::failed("the process that reads InfluxDB's files has ended")
                .help("if the log gives no cause, give the container more memory")
        }
        _ => Fail::failed(format!("cannot use the process that reads InfluxDB's files: {error}")),
    }
}
