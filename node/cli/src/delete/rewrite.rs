//! `quorate rewrite`: its arguments.
//!
//! Invariant: it selects the same values as `quorate delete` with the same options, and refuses the
//! same slips.

use std::{collections::BTreeMap, path::PathBuf};

use clap::{
    Args,
    builder::{PossibleValuesParser, TypedValueParser},
};
use quorate_client::{Env, read::FieldType};
use quorate_rewrite::{Change, Choices, OnConflict, Scale};

use super::{ExecutionFlags, SelectorFlags, mend};
use crate::fail::Fail;

const EXAMPLES: &str = "\
Examples:
  quorate rewrite home --measurement W --tag entity_id=old --set-tag entity_id=new --dry-run
  quorate rewrite home --measurement Wh --field value --to-measurement kWh --scale 0.001
  quorate rewrite home --measurement state --field value --as float

The command saves the values before it changes them, and prints how to undo it. After an interruption, the
same command continues. It needs the role admin. Programs that write past timestamps must be stopped first.

Results of continuous queries that matched their points before are computed again. Others stay, and are listed.

--json: counts, examples, records, notes, obstacles, queries, writing_queries, subscriptions, and the commands
to run next: rewrites and conversions. recomputed counts the results of each query, left_out names those that
stay, and notes_on_results others that may be wrong.
Without --dry-run also saved, undo, left and unwritten.";

/// Rename, move, scale or convert stored values
#[derive(Args, Debug)]
#[command(after_help = EXAMPLES)]
pub(crate) struct RewriteArgs {
    /// The database
    #[arg(value_name = "DB", required_unless_present = "undo")]
    database: Option<String>,
    #[command(flatten)]
    selectors: SelectorFlags,
    /// Undo the rewrite, deletion with --where or backfill with --overwrite whose old values are
    /// saved in this directory
    #[arg(long, value_name = "DIR", conflicts_with_all = [
        "database", "measurement", "field", "filter", "rp", "Scope", "Changes", "again", "save_in",
    ])]
    undo: Option<PathBuf>,
    #[command(flatten)]
    saving: mend::SavedRunFlags,
    #[command(flatten)]
    procedure: ExecutionFlags,
    #[command(flatten, next_help_heading = "Changes")]
    changes: Changes,
}

#[derive(Args, Debug)]
struct Changes {
    /// Move the values to this measurement
    #[arg(long, value_name = "M")]
    to_measurement: Option<String>,
    /// Give the field this name
    #[arg(long, value_name = "F")]
    to_field: Option<String>,
    /// Move the values from the policy of --rp to this one
    #[arg(long, value_name = "POLICY")]
    to_rp: Option<String>,
    /// Add a tag, or change its value; may repeat
    #[arg(long, value_name = "K=V", value_parser = parse_tag)]
    set_tag: Vec<(String, String)>,
    /// Remove a tag; may repeat
    #[arg(long, value_name = "K")]
    remove_tag: Vec<String>,
    /// Multiply the values by this factor, such as 0.001 or 1/3600
    #[arg(long, value_name = "X", allow_hyphen_values = true)]
    scale: Option<Scale>,
    /// Convert the values to float, integer, unsigned, boolean or string
    #[arg(long = "as", value_name = "TYPE", value_parser = parse_type)]
    kind: Option<FieldType>,
    /// What to do if the target already has a different value
    #[arg(long, value_name = "WAY", value_parser = PossibleValuesParser::new(["skip", "overwrite"])
        .map(|way| if way == "skip" { OnConflict::Skip } else { OnConflict::Overwrite }))]
    on_conflict: Option<OnConflict>,
    /// Round the values that their new type cannot hold exactly
    #[arg(long)]
    round: bool,
    /// Leave out the values that cannot be converted
    #[arg(long)]
    skip_invalid: bool,
    /// Leave out the values that are older than the retention of the target
    #[arg(long)]
    skip_expired: bool,
    /// Leave out the values that an earlier command has scaled
    #[arg(long, requires = "scale")]
    skip_scaled: bool,
    /// Confirm that no sender writes the old type any more, although the field has recent values
    #[arg(long, requires = "kind")]
    senders_stopped: bool,
}

fn parse_tag(text: &str) -> Result<(String, String), &'static str> {
    let pair = text.split_once('=').filter(|(key, value)| !key.is_empty() && !value.is_empty());
    pair.map(|(key, value)| (key.to_owned(), value.to_owned()))
        .ok_or("write KEY=VALUE; --remove-tag removes a tag")
}

fn parse_type(text: &str) -> Result<FieldType, &'static str> {
    let mut all = (0..=u8::MAX).filter_map(FieldType::from_u8);
    all.find(|field_type| field_type.name() == text)
        .ok_or("the types are float, integer, unsigned, boolean and string")
}

pub(crate) async fn rewrite(args: RewriteArgs, env: Env) -> Result<(), Fail> {
    let RewriteArgs { database, selectors, undo, saving, procedure, changes } = args;
    let Changes {
        scale,
        kind,
        on_conflict,
        round,
        skip_invalid,
        skip_expired,
        skip_scaled,
        senders_stopped,
        ..
    } = changes;

    let choices = Choices {
        on_conflict,
        round,
        skip_invalid,
        skip_expired,
        skip_scaled,
        senders_stopped,
        ..Choices::default()
    };

    let command = mend::RewriteConsole::new(&env, &procedure, &saving, choices);
    if let Some(directory) = undo {
        return command.undo(&directory).await;
    }

    let mut tags = BTreeMap::new();
    let set = changes.set_tag.into_iter().map(|(key, value)| (key, Some(value)));
    for (key, value) in set.chain(changes.remove_tag.into_iter().map(|key| (key, None))) {
        if tags.insert(key.clone(), value).is_some() {
            return Err(Fail::usage(format!("the tag {key:?} is set or removed twice")));
        }
    }

    let policy = changes.to_rp;
    let measurement = changes.to_measurement;
    let field = changes.to_field;
    let change = Change { policy, measurement, field, tags, scale, kind };
    command.run(&database.unwrap_or_default(), &selectors, Some(change)).await
}
