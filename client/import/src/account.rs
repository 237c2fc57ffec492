//! Completes the account of an import of files. The reader of the files names each file and shard
//! that it does not read, and this module decides what that means under the import's options.
//!
//! Invariants: a file or shard is left out unless the metadata proves that it was dropped, its
//! times are past their retention, or an option of the user excludes it. Only the verdict from the
//! account claims success.

use quorate_influx_files::{Policy, PolicyName, Reason, Unread};

use crate::{
    files::SourceFiles, options::ImportOptions, plan::ImportPlan, report::Account, span::TimeSpan,
    tasks::ImportContext,
};

/// Each class names at most this many entries, and counts the rest.
const MAX_NAMED_ENTRIES: usize = 100;

/// Classifies all that the import does not copy from these files. `damage` has the places that the
/// survey could not read.
pub(crate) fn classify_uncopied(
    context: &ImportContext,
    files: &SourceFiles,
    plan: &ImportPlan,
    damage: Vec<String>,
) -> Account {
    let options = &context.options;
    let mut account = Account { not_selected: restrictions(files, options), ..Account::default() };
    let mut has_remains = false;

    for entry in files.source.unread() {
        let times = options.span.clip(*entry.times.start(), *entry.times.end());
        let is_wanted = times.is_some()
            && entry.owner.as_ref().is_none_or(|owner| options.selects(&owner.database));
        let is_acceptable = entry.reason == Reason::Remains || entry.lacks_only_wal;

        let class = match entry.reason {
            Reason::Dropped if is_wanted => &mut account.dropped,
            Reason::Dropped => continue,
            _ if !is_wanted => &mut account.not_selected,
            Reason::OtherRun => &mut account.not_selected,
            Reason::Missing if is_expired(context, plan, &entry) => {
                account.dropped.push(format!("this is past its retention: {entry}"));
                continue;
            }
            _ if is_acceptable && options.accepts_remains => &mut account.accepted,
            Reason::Remains | Reason::Missing => {
                has_remains |= is_acceptable;
                &mut account.left_out
            }
        };
        class.push(entry.to_string());
    }

    let Account { dropped, not_selected, accepted, left_out, .. } = &mut account;
    for class in [dropped, not_selected, accepted, left_out] {
        if class.len() > MAX_NAMED_ENTRIES {
            let unnamed = class.split_off(MAX_NAMED_ENTRIES).len();
            class.push(format!(
                "further files and shards with the same problem are not listed ({unnamed})"
            ));
        }
    }

    account.left_out.extend(damage);
    account.has_remains = has_remains;
    account
}

/// Describes each option that excludes a part of the files.
fn restrictions(files: &SourceFiles, options: &ImportOptions) -> Vec<String> {
    let mut restrictions = Vec::new();

    let by_default = ImportOptions::default();
    for database in &files.meta().databases {
        let name = &database.name;
        let has_shards = |policy: &Policy| !files.source.shard_sets(name, &policy.name).is_empty();
        if by_default.selects(name)
            && !options.selects(name)
            && database.policies.iter().any(has_shards)
        {
            restrictions.push(format!("the database {name:?}"));
        }
    }
    restrictions.extend(options.excluded.iter().map(|name| format!("the measurement {name:?}")));

    if options.span.first > TimeSpan::ALL.first {
        restrictions.push("the times before --from".to_owned());
    }
    if options.span.last < TimeSpan::ALL.last {
        restrictions.push("the times from --to on".to_owned());
    }
    restrictions
}

/// Whether the cluster would keep none of the values that a shard may have had.
fn is_expired(context: &ImportContext, plan: &ImportPlan, entry: &Unread) -> bool {
    let Some(PolicyName { database, policy }) = &entry.owner else { return false };
    let Some(schema) = plan.schemas.iter().find(|schema| schema.source == *database) else {
        return false;
    };

    let planned = schema.policies.iter().find(|planned| planned.source == *policy);
    planned.is_some_and(|planned| {
        *entry.times.end() < context.earliest_retained_time(planned.retention)
    })
}
