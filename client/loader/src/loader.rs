//! Runs one load of a file or stream: it opens the input, prepares the database, and sends batches
//! until every batch has its answer.
//!
//! Invariants: the next batches are read while earlier batches are in flight. After an interruption
//! the batches in flight still get their answers. Nothing new is sent, except the lines of a stream
//! that have piled up in an outage, which are then stored or reported.

use std::{fmt, sync::Arc, time::Duration};

use quorate_client::{Client, admin::Database};
use quorate_protocol::boxed;
use tokio::sync::Notify;

use crate::{
    create::PoliciesToCreate,
    error::Error,
    history,
    input::{OpenInput, Source},
    options::LoadOptions,
    parse::contexts::DestinationPolicy,
    read::{self, BlockQueue},
    rejects::RejectsWriter,
    report::Report,
    send::{InFlight, LoadSender},
    state::{LoadCheckpointer, OpenedLoadState},
    tags::{HiddenTags, StoredTags},
    types::MixedTypeMoves,
};

/// A load whose files are open. [`Self::load`] runs it.
///
/// Opening needs no cluster, so a program can report a wrong path or option before it connects.
pub struct Loader {
    options: LoadOptions,
    input: OpenInput,
    new_policies: Option<PoliciesToCreate>,
    sender: LoadSender,
    /// Whether the state file shows that earlier runs have loaded all of the input.
    finished: bool,
    interrupter: Interrupter,
}

/// A load that ended early, with what it had done by then.
#[derive(Debug, thiserror::Error)]
#[error("{cause}")]
#[non_exhaustive]
pub struct LoadError {
    /// Why the load ended.
    pub cause: Error,
    /// The results of the lines before [`Report::next_line`].
    pub report: Box<Report>,
}

/// Interrupts a load from another task or thread, for example on Ctrl-C.
#[derive(Clone, Debug)]
pub struct Interrupter(Arc<Notify>);

impl Interrupter {
    /// Makes the load stop sending, wait for the batches in flight, and end with
    /// [`Error::Interrupted`]. A second call ends it at once, with [`Error::Abandoned`].
    pub fn interrupt(&self) {
        self.0.notify_one();
    }
}

impl Loader {
    /// Checks the options, and opens the input, the state file and the rejects file.
    ///
    /// This call blocks. To resume a load, it reads all of the input that earlier runs have loaded.
    /// A stream is read from now on.
    ///
    /// # Errors
    /// If an option is invalid, a file cannot be opened, or the state file is in use or belongs to
    /// another load.
    pub fn open(source: Source, options: &LoadOptions) -> Result<Self, Error> {
        let mut input = OpenInput::for_load(source, options)?;
        let new_policies =
            options.reading.create.then(|| PoliciesToCreate::read(&mut input, options));
        let new_policies = new_policies.transpose()?;
        let parsing = options.parser_options();
        let (checkpointer, rejects, finished) = match &options.state {
            None => (None, RejectsWriter::open(options)?, false),
            Some(path) => {
                let OpenedLoadState { checkpointer, rejects, finished } =
                    LoadCheckpointer::open(path, options, parsing, &mut input)?;
                (Some(checkpointer), rejects, finished)
            }
        };

        // Lines that arrive while the program connects must not end up in a single read.
        if input.size.is_none() {
            input.read_ahead = Some(BlockQueue::start(&mut input)?);
        }

        let stream = input.read_ahead.as_ref().map(BlockQueue::control);
        let mut sender = LoadSender::new(options, parsing, rejects, InFlight::adaptive(), stream);
        if let Some(checkpointer) = checkpointer {
            sender.resume(checkpointer);
        }
        let interrupter = Interrupter(Arc::default());
        Ok(Self { options: options.clone(), input, new_policies, sender, finished, interrupter })
    }

    /// The size of the input in bytes, before decompression; none unless it is a regular file.
    #[must_use]
    pub const fn size(&self) -> Option<u64> {
        self.input.size
    }

    /// The bytes of [`Self::size`] that were read to reach the checkpoint of the state file.
    #[must_use]
    pub fn position(&self) -> u64 {
        if self.input.read_ahead.is_some() { 0 } else { self.input.raw_bytes.bytes() }
    }

    /// The report of the earlier runs, if the state file shows that they have loaded all of the
    /// input.
    #[must_use]
    pub fn finished(&self) -> Option<Report> {
        self.finished.then(|| self.sender.report(self.input.reading.guesses_times()))
    }

    /// A handle that interrupts [`Self::load`].
    #[must_use]
    pub fn interrupter(&self) -> Interrupter {
        self.interrupter.clone()
    }

    /// Writes the input through `client`, which stays open. A finished load sends nothing and
    /// returns its report again.
    ///
    /// Success does not mean that every line was written: see
    /// [`Tally::is_complete`](crate::Tally::is_complete). The state file and the rejects file are
    /// written on the calling task. If the future is dropped, the load can resume from its state
    /// file as after a crash.
    ///
    /// # Errors
    /// If the database does not exist, or the load ends before its input does. The error includes
    /// the report so far.
    #[boxed]
    pub async fn load(self, client: &Client) -> Result<Report, LoadError> {
        if let Some(report) = self.finished() {
            return Ok(report);
        }

        let Self { options, mut input, new_policies, mut sender, interrupter, .. } = self;
        let guesses_times = input.reading.guesses_times();
        let ended = async {
            if let Some(new_policies) = new_policies {
                new_policies.run(client, &options).await?;
            }
            let database = find_database(client, &options.database, options.write.timeout).await?;

            // The columns of CSV take their types from the fields of the target policy.
            let map = client.map();
            let policy = options.write.retention_policy.as_deref();
            let fields =
                map.schema_named(&options.database, policy).unwrap_or_else(|| database.schema());
            let typed = Database {
                measurements: fields.measurements.to_vec(),
                ..Database::clone(&database)
            };
            let typed = Arc::new(typed);

            let tags = StoredTags::new(client, &database, &options);
            let configure = |input: &mut OpenInput| {
                input.selector.set_tags(tags.for_parser());
                input.selector.set_database(Some(&typed));
                input.selector.set_destination(destination(&options, &database));
            };
            configure(&mut input);
            sender.start(Some(client));

            // A regular file may be read twice more before the load: to find the fields with
            // several types, and to choose the lengths of new shard groups.
            let survey_input = input.for_survey()?;
            let history_input = input.reopen();
            let parsing = sender.parser_options;
            let prepared = async {
                let mut moves = MixedTypeMoves::default();
                if let Some(mut survey_input) = survey_input {
                    configure(&mut survey_input);
                    // An older map could lack the type that a sender has given a field.
                    let map = client.current_map(options.write.timeout).await;
                    let map = map.map_err(|error| Error::Client(Box::new(error)))?;
                    moves =
                        MixedTypeMoves::find(survey_input, &options, parsing, Some(&map)).await?;
                }
                if let Some(mut history_input) = history_input {
                    configure(&mut history_input);
                    history::create_groups(client, &database, policy, history_input, parsing).await;
                }
                Ok::<_, Error>(moves)
            };

            let moves = tokio::select! {
                moves = prepared => moves?,
                () = interrupter.0.notified() => {
                    return Err(Error::Interrupted { line: sender.next_line() });
                }
            };

            run(&mut sender, input, &moves, HiddenTags::new(tags, &options), &interrupter.0).await
        };

        let ended = ended.await.and(sender.rejects.finish());
        let report = sender.report(guesses_times);
        match ended {
            Ok(()) => Ok(report),
            Err(cause) => Err(LoadError { cause, report: Box::new(report) }),
        }
    }
}

impl fmt::Debug for Loader {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Loader")
            .field("input", &self.input.name)
            .field("options", &self.options)
            .finish_non_exhaustive()
    }
}

/// Looks up the database, whose field types decide how CSV is read. The database counts as missing
/// only after the cluster map has been refreshed.
async fn find_database(
    client: &Client,
    name: &str,
    timeout: Duration,
) -> Result<Arc<Database>, Error> {
    let find = || client.map().databases.iter().find(|database| database.name == name).cloned();
    if let Some(database) = find() {
        return Ok(database);
    }
    client.current_map(timeout).await.map_err(|error| Error::Client(Box::new(error)))?;
    find().ok_or_else(|| Error::DatabaseNotFound(name.to_owned()))
}

/// The policy that receives the points of an export.
fn destination(options: &LoadOptions, database: &Database) -> DestinationPolicy {
    match (&options.write.retention_policy, database.policy_named(None)) {
        (None, _) if options.reading.create => DestinationPolicy::Own,
        (None, Some(default)) => DestinationPolicy::Default(default.name.clone()),
        _ => DestinationPolicy::Named,
    }
}

/// Sends the input until it ends or the load is interrupted, and waits for the answers.
async fn run(
    sender: &mut LoadSender,
    input: OpenInput,
    moves: &MixedTypeMoves,
    mut hidden_tags: HiddenTags,
    interrupts: &Notify,
) -> Result<(), Error> {
    let mut batches = read::start(input, sender.batch_size.clone(), sender.parser_options)?;
    let retry = sender.retry.clone();
    let has_state = sender.has_state();

    let mut read_error = None;
    let send_all = async {
        while let Some(next) = batches.recv().await {
            match next.and_then(|mut parsed| moves.apply(&mut parsed).map(|()| parsed)) {
                Ok(parsed) => {
                    hidden_tags.check(&parsed).await?;
                    sender.send(parsed).await?;
                }
                Err(error) => {
                    read_error = Some(error);
                    break;
                }
            }
        }
        Ok(())
    };

    let interruption = async {
        interrupts.notified().await;
        retry.stop.cancel();

        // Only this load has the lines that a stream has brought during an outage. It goes on to
        // the last of them, so that each is stored, or counted and kept in the rejects file.
        let Some(stream) = retry.outage.waiting_stream().filter(|_| !has_state) else {
            return Ok(());
        };
        stream.cut_off();
        interrupts.notified().await;
        Err(Error::Abandoned)
    };

    tokio::select! {
        biased;
        ended = interruption => ended?,
        sent = send_all => sent?,
    }

    // An interruption also ends the retries of the last batches, whose lines are then reported.
    if !retry.stop.is_cancelled() {
        tokio::select! {
            drained = sender.drain() => drained?,
            () = interrupts.notified() => retry.stop.cancel(),
        }
    }

    // The batches in flight get their answers within the timeout. A user who cannot wait interrupts
    // again.
    tokio::select! {
        drained = sender.drain() => drained?,
        () = interrupts.notified() => return Err(Error::Abandoned),
    }

    match read_error {
        _ if retry.stop.is_cancelled() => Err(Error::Interrupted { line: sender.next_line() }),
        Some(error) => Err(error),
        None => sender.mark_finished(),
    }
}
