//! The advice for a value that has another type than its field. The client, the gateway and
//! continuous queries all give it.
//!
//! Invariants: the advice first says to correct the writer. It names a command that deletes values
//! only for a field of results that has none left. A command names its policy first, so that a
//! truncated message never shows a command for all policies.

use quorate_protocol::{
    map::{ClusterMap, Database, Field, Policy, Schema},
    schema::FieldType,
    shell,
};

/// A field, and another type that was written to it.
#[derive(Clone, Copy, Debug)]
pub struct TypeConflict<'a> {
    pub(super) database: &'a Database,
    pub(super) policy: &'a Policy,
    pub(super) schema: Schema<'a>,
    pub(super) measurement: &'a [u8],
    pub(super) field: &'a Field,
    pub(super) written_type: FieldType,
}

const SHARED_TYPES_REASON: &str =
    "the retention policies of this database share their field types until all nodes are upgraded";

impl<'a> TypeConflict<'a> {
    /// The conflict of a value of the type `given` with its field, if it has one. `None` is the
    /// default policy.
    #[must_use]
    pub fn find(
        map: &'a ClusterMap,
        database: &str,
        policy: Option<&str>,
        measurement: &'a [u8],
        field: &[u8],
        given: FieldType,
    ) -> Option<Self> {
        let database = map.database_named(database)?;
        let policy = database.policy_named(policy)?;
        let schema = map.schema(database, policy.id);
        let field = schema.field(measurement, field).filter(|field| field.kind != given)?;
        Some(Self { database, policy, schema, measurement, field, written_type: given })
    }

    /// Names the field and both types.
    #[must_use]
    pub fn describe(&self) -> String {
        let field = String::from_utf8_lossy(&self.field.name);
        let measurement = String::from_utf8_lossy(self.measurement);
        let stored = self.field.kind.name();
        format!("field {field:?} of {measurement:?} is {stored}, not {}", self.written_type.name())
    }

    /// What to do about a sender's value. `converts_integers` says whether the field accepts the
    /// integers that it can hold.
    #[must_use]
    pub fn advice_for_sender(&self, converts_integers: bool) -> String {
        use FieldType::{Boolean, Float, Integer, String as Text, Unsigned};

        let stored = self.field.kind;
        let correct = format!("correct the sender, so that it writes the type {}", stored.name());
        match (stored, self.written_type) {
            (Float | Integer | Unsigned, Integer | Unsigned) if converts_integers => {
                "correct the sender, because the field's type cannot hold this integer exactly"
                    .to_owned()
            }
            (Integer, Unsigned) => {
                format!(
                    "{correct}: with the suffix i in line protocol, and as an i64 or with #[point(signed)] in Rust"
                )
            }
            (Unsigned, Integer) => {
                format!("{correct}: with the suffix u in line protocol, and as a u64 in Rust")
            }
            _ if self.is_shared() => format!("{correct}; {SHARED_TYPES_REASON}"),
            (Integer | Unsigned, Float)
            | (Text | Boolean, Float | Integer | Unsigned)
            | (Text, Boolean) => {
                format!(
                    "{correct}; if {} is the right type, '{}' converts the stored values",
                    self.written_type.name(),
                    self.rewrite_command("")
                )
            }
            // A conversion would turn all good numbers into the type of one stray value.
            _ => format!("{correct}, or leaves this value out"),
        }
    }

    /// What to do about the result of a continuous query. `has_values` says whether the field has
    /// any stored result.
    #[must_use]
    pub fn advice_for_query(&self, has_values: bool) -> String {
        if self.is_shared() {
            return format!("give the column another name with AS; {SHARED_TYPES_REASON}");
        }

        // The query is the only sender of its results, and none of them is lost, because it repeats
        // its failed runs.
        let remedy = if has_values {
            format!("convert its results with '{}'", self.rewrite_command(" --senders-stopped"))
        } else {
            format!("free the type of this empty field with '{}'", self.drop_command())
        };
        format!("correct the query, or {remedy}")
    }

    /// Whether the policy has no field list of its own yet, so that the field may belong to another
    /// policy.
    fn is_shared(&self) -> bool {
        let own = self.schema.measurement(self.measurement);
        let shared = self.database.schema().measurement(self.measurement);
        self.database.policies.len() > 1
            && own.zip(shared).is_some_and(|(own, shared)| std::ptr::eq(own, shared))
    }

    fn rewrite_command(&self, flags: &str) -> String {
        format!(
            "quorate rewrite --as {}{flags} {} {} {} {}",
            self.written_type.name(),
            shell::option("--rp", name_or_placeholder(self.policy.name.as_bytes(), "POLICY")),
            shell::option("--measurement", name_or_placeholder(self.measurement, "MEASUREMENT")),
            shell::option("--field", name_or_placeholder(&self.field.name, "FIELD")),
            shell::operand(name_or_placeholder(self.database.name.as_bytes(), "DB"))
        )
    }

    fn drop_command(&self) -> String {
        let policy =
            shell::option("--rp", name_or_placeholder(self.policy.name.as_bytes(), "POLICY"));
        let names = [
            name_or_placeholder(self.database.name.as_bytes(), "DB"),
            name_or_placeholder(self.measurement, "MEASUREMENT"),
            name_or_placeholder(&self.field.name, "FIELD"),
        ];
        format!("quorate drop-field {policy} {}", shell::arguments(&names, ""))
    }
}

/// People paste the advice into a shell, also from logs and JSON. So a name with special characters
/// becomes a placeholder.
fn name_or_placeholder<'a>(name: &'a [u8], placeholder: &'a str) -> &'a str {
    let is_safe = |byte: &u8| byte.is_ascii_alphanumeric() || b"._-".contains(byte);
    str::from_utf8(name).ok().filter(|_| name.iter().all(is_safe)).unwrap_or(placeholder)
}
