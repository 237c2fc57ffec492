//! Looks up the tags that the measurements of a load already have. It also warns before the load
//! creates a field that has the name of a tag, or whose column may have been a tag in a query
//! result. Such a field would hide the tag in its rows.
//!
//! Invariants: a measurement is looked up at most once, and only if the input has a name that is
//! not among its fields. So a row means the same each time that it is parsed. A failed lookup stops
//! a load only if the meaning of a column depends on it, and the client has the right to read.

use std::{
    collections::{BTreeSet, HashMap},
    sync::{Arc, OnceLock, mpsc},
};

use quorate_client::{Client, Error, Level, Query, admin::Database};
use quorate_protocol::{
    code::Code,
    point::key::{SeriesName, escape_tag},
    schema::FieldType,
    select::Listed,
    shell,
};
use tokio::{runtime::Handle, sync::OnceCell};

use crate::{
    event::{Event, LoadObserver},
    options::LoadOptions,
    parse::{chunk::ChunkFormat, csv::TagLookup},
    read::ParsedBatch,
};

type TagKeySet = BTreeSet<Vec<u8>>;

/// The tag keys of a database, in all of its policies.
pub(crate) struct StoredTags {
    client: Client,
    database: Arc<Database>,
    /// The consistency level of the lookups. A load that needs no quorum to write does not wait for
    /// a quorum to read.
    level: Level,
    /// The tag keys of each measurement that existed when the load began. They are looked up at
    /// their first use.
    keys: HashMap<Vec<u8>, OnceCell<TagKeySet>>,
    /// Why a lookup has failed. No further measurement is tried, because each could take the whole
    /// timeout.
    lookup_failure: OnceLock<Error>,
    /// The first column that the parser took for a field after that failure.
    undecided_column: OnceLock<String>,
}

impl StoredTags {
    pub(crate) fn new(
        client: &Client,
        database: &Arc<Database>,
        options: &LoadOptions,
    ) -> Arc<Self> {
        let names = database.measurements.iter().map(|measurement| measurement.name.to_vec());
        Arc::new(Self {
            client: client.with_read_timeout(options.write.timeout),
            database: Arc::clone(database),
            level: match options.write.consistency {
                Level::Any | Level::One => Level::One,
                _ => Level::Quorum,
            },
            keys: names.map(|name| (name, OnceCell::new())).collect(),
            lookup_failure: OnceLock::new(),
            undecided_column: OnceLock::new(),
        })
    }

    /// The lookup for the parser. Its thread waits for the first answer about each measurement.
    pub(crate) fn for_parser(self: &Arc<Self>) -> TagLookup {
        let stored = Arc::clone(self);
        let runtime = Handle::current();
        TagLookup::new(move |measurement, key| {
            let Some(cell) = stored.keys.get(measurement.as_bytes()) else { return false };
            if !cell.initialized() {
                let (done, wait) = mpsc::channel::<()>();
                let stored = Arc::clone(&stored);
                let measurement = measurement.to_owned();
                runtime.spawn(async move {
                    stored.keys_of(measurement.as_bytes()).await;
                    drop(done);
                });
                // The channel closes when the task has ended, or when its runtime has.
                let _ = wait.recv();
            }

            let is_tag = cell.get().is_some_and(|keys| keys.contains(key.as_bytes()));
            if !is_tag && stored.lookup_failure.get().is_some() {
                stored.undecided_column.get_or_init(|| key.to_owned());
            }
            is_tag
        })
    }

    /// The tag keys of a measurement, as far as they can be read; none if the measurement is new.
    async fn keys_of(&self, measurement: &[u8]) -> Option<&TagKeySet> {
        Some(self.keys.get(measurement)?.get_or_init(|| self.look_up(measurement)).await)
    }

    async fn look_up(&self, measurement: &[u8]) -> TagKeySet {
        let mut keys = TagKeySet::new();
        if self.lookup_failure.get().is_none() {
            for policy in &self.database.policies {
                let query = Query {
                    policy: Some(policy.name.clone()),
                    measurement: Some(measurement.to_vec().into()),
                    level: self.level,
                    ..Query::all(&self.database.name)
                };
                if let Err(error) = self.list(query, &mut keys).await {
                    self.lookup_failure.get_or_init(|| error);
                }
            }
        }
        keys
    }

    async fn list(&self, query: Query, keys: &mut TagKeySet) -> Result<(), Error> {
        let mut names = self.client.list(query, Listed::TagKeys).await?;
        while let Some(name) = names.next().await.transpose()? {
            keys.extend(SeriesName::parse(&name).tags.into_iter().map(|(key, _)| key));
        }
        Ok(())
    }
}

/// Warns of new fields that have the name of a tag, because InfluxQL then resolves that name to the
/// field. After a deletion or in a new database, no series reveals the tags. So new fields from a
/// query result get a warning too.
pub(crate) struct HiddenTags {
    stored: Arc<StoredTags>,
    policy: Option<String>,
    observer: LoadObserver,
    warned: BTreeSet<String>,
}

impl HiddenTags {
    pub(crate) fn new(stored: Arc<StoredTags>, options: &LoadOptions) -> Self {
        Self {
            stored,
            policy: options.write.retention_policy.clone(),
            observer: options.observer.clone(),
            warned: BTreeSet::new(),
        }
    }

    /// Checks a batch that is about to be sent.
    pub(crate) async fn check(&mut self, parsed: &ParsedBatch) -> Result<(), crate::Error> {
        self.check_lookups()?;
        self.warn_of_new_fields(parsed).await;
        Ok(())
    }

    /// Refuses a column that became a field only because the stored tags could not be read.
    fn check_lookups(&mut self) -> Result<(), crate::Error> {
        let stored = Arc::clone(&self.stored);
        let Some(failure) = stored.lookup_failure.get() else { return Ok(()) };
        let Some(column) = stored.undecided_column.get() else { return Ok(()) };

        // A job that may only write never sees the tags, so each of its loads means the same.
        if failure.code() == Code::Unauthorised {
            self.warn(format!(
                "warning: the tags of the database cannot be read ({failure}), so new columns \
                 become fields unless --tags names them"
            ));
            return Ok(());
        }
        Err(crate::Error::Options(format!(
            "the column {column:?} may be a tag, but the tags of the database cannot be read: \
             {failure}. Load again later, or declare the column with --tags or --columns"
        )))
    }

    async fn warn_of_new_fields(&mut self, parsed: &ParsedBatch) {
        let stored = Arc::clone(&self.stored);
        let map = stored.client.map();
        let Some(database) = map.database(stored.database.id) else { return };
        let named = parsed.policy.as_deref().or(self.policy.as_deref());
        let Some(policy) = database.policy_named(named) else { return };
        let schema = map.schema(database, policy.id);
        for measurement in parsed.batch.measurements() {
            let name = measurement.name();
            let mut unclear = Vec::new();
            for column in measurement.columns() {
                let field: &[u8] = column.name();
                if column.is_empty() || schema.field(name, field).is_some() {
                    continue;
                }
                let is_stored = stored.keys_of(name).await.is_some_and(|keys| keys.contains(field));
                let mut escaped = Vec::new();
                escape_tag(&mut escaped, field);
                if is_stored || measurement.has_tag(&escaped) {
                    self.warn(describe(&database.name, &policy.name, name, field));
                } else if may_be_tag(parsed, field, column.kind()) {
                    unclear.push((field, column.kind()));
                }
            }

            if !unclear.is_empty() {
                let options = declarations(given_tags(parsed), &unclear);
                let fields: Vec<&[u8]> = unclear.iter().map(|(field, _)| *field).collect();
                self.warn(describe_unclear(&database.name, &policy.name, name, &fields, &options));
            }
        }
    }

    fn warn(&mut self, text: String) {
        if !self.warned.contains(&text) {
            self.observer.emit(Event::Warning(&text));
            self.warned.insert(text);
        }
    }
}

/// Whether a field of the batch comes from a column that may have been a tag. Once `--tags` names
/// some columns, only text is still in doubt.
fn may_be_tag(parsed: &ParsedBatch, field: &[u8], kind: FieldType) -> bool {
    if kind != FieldType::String && !given_tags(parsed).is_empty() {
        return false;
    }

    let mut forms = parsed.chunks.iter().map(|chunk| &chunk.format);
    forms.any(|format| matches!(format, ChunkFormat::Rows(rows) if rows.may_be_tag(field)))
}

/// The columns that `--tags` names already.
fn given_tags(parsed: &ParsedBatch) -> &[String] {
    let given = parsed.chunks.iter().find_map(|chunk| match &chunk.format {
        ChunkFormat::Rows(rows) => Some(rows.given_tags()),
        _ => None,
    });
    given.unwrap_or_default()
}

/// The options that declare some columns, either as tags or all as fields.
struct ColumnDeclarations {
    as_tags: String,
    as_fields: String,
}

/// Builds the options that declare `columns`. The `--tags` option includes the `given` tags, so
/// that it can replace the user's option.
///
/// A column of text is more likely a tag than a column of numbers, so `--tags` names only the
/// former. Without any text, it has a placeholder.
fn declarations(given: &[String], columns: &[(&[u8], FieldType)]) -> ColumnDeclarations {
    let has_text = columns.iter().any(|(_, kind)| *kind == FieldType::String);
    let mut tags: Vec<&str> = given.iter().map(String::as_str).collect();
    let mut fields = Vec::new();
    for (column, kind) in columns {
        // A comma-separated list cannot hold a name with a comma.
        let name = shell::pasteable(column).filter(|name| !name.contains(',')).unwrap_or("COLUMN");
        if *kind == FieldType::String {
            tags.push(name);
        }
        fields.push(format!("{name}={}", kind.name()));
    }
    if !has_text {
        tags.push("COLUMN");
    }

    ColumnDeclarations {
        as_tags: shell::option("--tags", &tags.join(",")),
        as_fields: shell::option("--columns", &fields.join(",")),
    }
}

/// Builds the warning about a new field that has the name of a tag.
fn describe(database: &str, policy: &str, measurement: &[u8], field: &[u8]) -> String {
    format!(
        "warning: this load creates the field {:?} in {:?}, which has a tag of that name. In the \
         rows that have the field, queries get it instead of the tag, until \
         'quorate drop-field {}' deletes the field with its values",
        String::from_utf8_lossy(field),
        String::from_utf8_lossy(measurement),
        field_arguments(database, policy, measurement, field)
    )
}

/// Builds the warning about new fields whose columns may have been tags.
fn describe_unclear(
    database: &str,
    policy: &str,
    measurement: &[u8],
    fields: &[&[u8]],
    options: &ColumnDeclarations,
) -> String {
    let ColumnDeclarations { as_tags, as_fields } = options;
    let names: Vec<String> =
        fields.iter().map(|field| format!("{:?}", String::from_utf8_lossy(field))).collect();
    let (plural, field) = match fields {
        [only] => ("", *only),
        _ => ("s", &b"FIELD"[..]),
    };
    format!(
        "warning: this load creates the field{plural} {} in {:?}, but a query result does not mark \
         which columns were tags. Name all tag columns, including numeric ones, as in '{as_tags}'. \
         A field hides the tag of its name in its rows until 'quorate drop-field {}' deletes the \
         field with its values. If all are fields, '{as_fields}' says so",
        names.join(", "),
        String::from_utf8_lossy(measurement),
        field_arguments(database, policy, measurement, field)
    )
}

/// The arguments of a command that name a field.
fn field_arguments(database: &str, policy: &str, measurement: &[u8], field: &[u8]) -> String {
    let names = [
        database,
        shell::pasteable(measurement).unwrap_or("MEASUREMENT"),
        shell::pasteable(field).unwrap_or("FIELD"),
    ];
    shell::arguments(&names, &shell::option("--rp", policy))
}
