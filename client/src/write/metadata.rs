//! Creates the fields and shard groups that the rows of a write need.
//!
//! Invariants:
//!
//! - Rows that need no new metadata are sent before any command is proposed. The exception is a
//!   *held* row, which has the same series and time as a row that waits for metadata. The two
//!   succeed or fail together, unless the waiting row's field is refused permanently.
//! - A row whose group is refused registers no field. So groups are created first, and the fields
//!   are chosen again after a refusal, or if another write has given one of them another type.
//! - Each command creates as many items as its limits allow, and the write proposes as many
//!   commands as it needs.
//! - A write waits for the client's earlier writes that have another type for one of its new
//!   fields.
//! - A write waits for another write's request for the same metadata, as long as that wait makes
//!   progress.
//! - Rows are routed again each time half of the missing metadata has arrived, so that the total
//!   work stays proportional to the number of rows.
//! - A row fails with the error for its own missing metadata, and a permanent error never hides a
//!   retryable error.

use std::{collections::VecDeque, mem, time::Duration};

use quorate_protocol::{
    change::{Change, MAX_NEW_GROUPS, NewField, Outcome},
    code::{Class, Code},
    id::{DatabaseId, PolicyId},
    map::{ClusterMap, Schema},
    message::Proposed,
    schema::FieldType,
    shell,
};
use tokio::time::{Instant, timeout_at};

use super::{
    WriteCoordinator,
    rows::{by_time, row_ids, selection},
};
use crate::{
    core::{
        cluster,
        metadata_requests::{MissingItem, OtherRequest},
    },
    error::{Error, Explanation, RowId},
    history::Step as Note,
    write::route::RowSelection,
};

/// The maximum bytes of new field names in one command. This is far below a node's limit, because
/// the command is replicated to every member, and other commands wait behind it.
const STEP_BYTES: usize = 64 << 10;

/// The minimum time that a metadata command must have had before its timeout is blamed on a missing
/// Raft leader.
const MIN_WAIT: Duration = Duration::from_millis(250);

/// Rows that cannot be sent yet, and their missing metadata.
pub(super) struct RowsAwaitingMetadata {
    pub(super) rows: RowSelection,
    /// The rows that wait only because another waiting or refused row has the same series and time.
    /// The list is in ascending order.
    held: Vec<RowId>,
    missing: MissingMetadata,
}

/// Fields and shard groups that the map lacks.
struct MissingMetadata {
    database: DatabaseId,
    policy: PolicyId,
    fields: VecDeque<NewField>,
    /// One timestamp within each missing group, ascending.
    times: VecDeque<i64>,
}

/// The fields and groups to request next.
#[derive(Default)]
struct MetadataToCreate {
    fields: Vec<NewField>,
    times: Vec<i64>,
}

/// Why a field or group was not created.
type CreationRefusal = (Code, Explanation);

/// The reasons why fields or groups were not created, if any.
#[derive(Debug, Default)]
struct NotCreated {
    fields: Option<CreationRefusal>,
    groups: Option<CreationRefusal>,
}

impl WriteCoordinator<'_> {
    /// Announces the types that this batch wants for fields that the policy lacks, so that the
    /// client's later writes wait for it.
    pub(super) fn claim_fields(&mut self, schema: Schema<'_>, policy: PolicyId) {
        let mut fields = Vec::new();
        for measurement in self.batch.measurements() {
            let name = measurement.name();
            for column in measurement.columns().iter().filter(|column| !column.is_empty()) {
                if schema.field(name, column.name()).is_none() {
                    let field = MissingItem::Field(policy, name.clone(), column.name().clone());
                    fields.push((field, column.kind()));
                }
            }
        }
        let core = self.core;
        let ticket = self.ticket.as_ref().map(|ticket| ticket.number());
        self.claim = Some(core.field_claims.claim(ticket, self.version, fields));
    }

    /// Waits until the client's earlier writes have registered their conflicting field types, for
    /// at most half of the remaining time.
    async fn wait_for_earlier_claims(&self) {
        let Some(claim) = &self.claim else { return };
        let begun = Instant::now();
        if timeout_at(self.halfway_deadline(), claim.wait_for_conflicting_claims())
            .await
            .unwrap_or(true)
        {
            let took = begun.elapsed();
            self.recorder.add(|| Note::MetaAwaited { took });
            count("awaited", begun);
        }
    }

    /// Creates the metadata that these rows need, and sends or fails all of them. The loop ends
    /// because each further round has fewer rows.
    pub(super) async fn complete_all(&mut self, mut awaiting: RowsAwaitingMetadata) {
        self.wait_for_earlier_claims().await;
        while awaiting.count() > 0 {
            let rows = awaiting.count();
            let mut not_created = self.complete(&mut awaiting).await;
            if let Some((code, detail)) = not_created.groups.take() {
                let map = self.core.topology.map();
                let has_group = |time| !awaiting.missing.lacks_group(&map, time);
                let (others, groupless) = by_time(self.batch, &awaiting.rows, has_group);
                self.fail(row_ids(&groupless), code, detail);
                let database = awaiting.missing.database;
                let policy = awaiting.missing.policy;
                awaiting = self.send_known(&map, database, policy, Some(&others)).await;
                // A shard group could not be created, so the remaining fields have not been
                // requested yet. Discard any permanent refusal of earlier fields. Otherwise it
                // would also fail the rows that need only the remaining fields.
                not_created.fields.take_if(|(code, _)| code.class() == Class::Never);
            }
            if not_created.fields.is_some() || awaiting.count() >= rows {
                return self.give_up(awaiting, not_created.fields).await;
            }
        }
    }

    /// Creates the metadata that `awaiting` needs, and sends the rows that become ready. Returns
    /// the reasons why some of it was not created. Afterwards `awaiting` holds the unsent rows and
    /// the metadata that they still lack.
    async fn complete(&mut self, awaiting: &mut RowsAwaitingMetadata) -> NotCreated {
        let core = self.core;
        let database = awaiting.missing.database;
        let policy = awaiting.missing.policy;
        let mut step = MetadataToCreate::default();
        let mut not_created = NotCreated::default();
        let mut lacked = awaiting.missing.len();
        if self.outcomes.many_groups.is_none() {
            self.outcomes.many_groups = awaiting.missing.many_groups(&core.topology.map());
        }
        // The number of items that were missing when this write last waited for another write's
        // request.
        let mut heard = usize::MAX;
        let now = i64::try_from(self.latest_time).unwrap_or(i64::MAX);

        loop {
            let is_outdated = awaiting.missing.fill(&mut step, &core.topology.map(), now)
                && not_created.is_empty();
            let left = awaiting.missing.len() + step.len();
            if is_outdated || left * 2 <= lacked {
                lacked = left;
                let map = core.topology.map();
                let unsent = self.send_known(&map, database, policy, Some(&awaiting.rows)).await;
                if is_outdated && unsent.count() > 0 {
                    // Another write has registered a field with a different type, so start over
                    // with the fields that the remaining rows need now.
                    *awaiting = unsent;
                    step = MetadataToCreate::default();
                    lacked = awaiting.missing.len();
                    heard = usize::MAX;
                    continue;
                }
                if is_outdated || left == 0 {
                    *awaiting = unsent;
                    return not_created;
                }
                awaiting.rows = unsent.rows;
                awaiting.held = unsent.held;
            }

            let question = if left < heard {
                match core
                    .metadata_requests
                    .begin(awaiting.missing.names(&step, &core.topology.map()))
                {
                    Ok(question) => Some(question),
                    Err(asked) => {
                        heard = left;
                        self.wait_for_other_request(asked).await;
                        continue;
                    }
                }
            } else {
                None
            };

            let left_out = self.propose_step(&mut awaiting.missing, mem::take(&mut step)).await;
            drop(question);
            not_created.join(left_out);
        }
    }

    /// Fails the rows that still lack metadata. `fields` says why new fields were not registered,
    /// and becomes the error of the rows whose shard group exists.
    async fn give_up(
        &mut self,
        mut awaiting: RowsAwaitingMetadata,
        fields: Option<CreationRefusal>,
    ) {
        let map = self.core.topology.map();
        // Some valid rows were held back, because they have the same series and time as a row that
        // lacks a field. Send them only if that field was refused permanently. After any other
        // error, a spool would resend the failed row later with the same version, and the later of
        // the two rows might not win.
        if let Some((Code::LimitExceeded | Code::Invalid | Code::TooLarge, _)) = fields {
            self.release_held(&mut awaiting, &map).await;
        }
        let has_group = |time| !awaiting.missing.lacks_group(&map, time);
        let (others, groupless) = by_time(self.batch, &awaiting.rows, has_group);
        for (rows, refusal) in [(groupless, None), (others, fields)] {
            // If there is no refusal, the metadata was created and then dropped again.
            let (code, detail) = refusal.unwrap_or_else(|| {
                let detail = "the database or policy changed during the write";
                (Code::StaleMeta, detail.into())
            });
            self.fail(row_ids(&rows), code, detail);
        }
    }

    /// Sends the rows that were only waiting for other rows, after the fields of those other rows
    /// were refused permanently.
    async fn release_held(&mut self, awaiting: &mut RowsAwaitingMetadata, map: &ClusterMap) {
        let (held, mut left): (Vec<_>, Vec<_>) = row_ids(&awaiting.rows)
            .into_iter()
            .partition(|row| awaiting.held.binary_search(row).is_ok());
        let held = selection(self.batch, held.iter());
        let unsent = self
            .send_known(map, awaiting.missing.database, awaiting.missing.policy, Some(&held))
            .await;
        left.extend(row_ids(&unsent.rows));
        awaiting.rows = selection(self.batch, left.iter());
    }

    /// Waits for another write's request, for at most half of the remaining time.
    async fn wait_for_other_request(&self, asked: OtherRequest) {
        let begun = Instant::now();
        // After a timeout, this write sends its own request.
        let _ = timeout_at(self.halfway_deadline(), asked.over()).await;
        let took = begun.elapsed();
        self.recorder.add(|| Note::MetaAwaited { took });
        count("awaited", begun);
    }

    /// Proposes the commands that create the shard groups and fields in `step`, and returns why
    /// some were not created. If the command for groups fails, the write requests no further
    /// groups, and likewise for fields. If any group was not created, the write requests no further
    /// fields either.
    async fn propose_step(
        &self,
        missing: &mut MissingMetadata,
        step: MetadataToCreate,
    ) -> NotCreated {
        let MetadataToCreate { fields, times } = step;
        let counts = (fields.len(), times.len());
        self.recorder.add(|| Note::MetaAsked { fields: counts.0, groups: counts.1 });
        let begun = Instant::now();

        let mut not_created = NotCreated::default();
        if !times.is_empty() {
            let change = Change::CreateGroups { policy: missing.policy, times };
            match self.propose(change).await {
                Ok(Proposed { outcome: Outcome::Partly { code, detail }, .. }) => {
                    not_created.groups = Some((code, Explanation::from_node(&detail)));
                }
                Ok(_) => {}
                Err(error) => {
                    missing.times.clear();
                    not_created.groups = Some(self.why_no_groups(error, begun));
                }
            }
        }

        if let Some((code, detail)) = &not_created.groups {
            missing.fields.clear();
            // After a temporary failure, also fail the other rows that need new fields. The rows of
            // the missing groups may be retried, and the earliest row must decide a field's type,
            // so later rows must not register the field first. `NoNodes` is the exception, because
            // it can last long and does not prevent registering fields.
            if code.class() != Class::Never && *code != Code::NoNodes {
                not_created.fields = Some((*code, detail.clone()));
            }
        } else if !fields.is_empty()
            && let Err(refusal) = self
                .register(missing.database, missing.policy, fields, &mut not_created.fields)
                .await
        {
            missing.fields.clear();
            record_refusal(&mut not_created.fields, refusal);
        }

        let refused =
            not_created.fields.as_ref().or(not_created.groups.as_ref()).map(|(code, _)| *code);
        self.recorder.add(|| Note::MetaAnswered { refused });
        count(if refused.is_none() { "done" } else { "refused" }, begun);
        not_created
    }

    /// Returns the error to report for a command that was sent at `asked` and created no shard
    /// groups. A timeout normally suggests that Raft has no leader. But if earlier commands used up
    /// most of the write's time, the error says instead that the write needs too many groups.
    fn why_no_groups(&self, error: Error, asked: Instant) -> CreationRefusal {
        let had = self.requirements.deadline.saturating_duration_since(asked);
        let was_short = had < (asked - self.started).max(MIN_WAIT);
        let is_over = Instant::now() + MIN_WAIT >= self.requirements.deadline;
        if self.outcomes.many_groups.is_some() && error.retryable() && was_short && is_over {
            return (Code::DeadlineExceeded, "not all shard groups were created in time".into());
        }
        error.into_reason()
    }

    /// Registers fields. If a command is too large for the nodes, splits it in half and tries
    /// again.
    async fn register(
        &self,
        database: DatabaseId,
        policy: PolicyId,
        fields: Vec<NewField>,
        left_out: &mut Option<CreationRefusal>,
    ) -> Result<(), CreationRefusal> {
        let mut commands = vec![fields];
        while let Some(mut fields) = commands.pop() {
            let change = Change::register_fields(
                &self.core.topology.map(),
                database,
                policy,
                fields.clone(),
            );
            match self.propose(change).await {
                Ok(Proposed { outcome: Outcome::Partly { code, detail }, .. }) => {
                    record_refusal(left_out, (code, Explanation::from_node(&detail)));
                }
                Ok(_) => {}
                Err(error) if error.code() == Code::TooLarge && fields.len() > 1 => {
                    let half = fields.split_off(fields.len() / 2);
                    commands.extend([half, fields]);
                }
                Err(error) => return Err(error.into_reason()),
            }
        }
        Ok(())
    }

    pub(super) async fn propose(&self, change: Change) -> Result<Proposed, Error> {
        let deadline =
            self.requirements.deadline.min(Instant::now() + self.core.config.meta_timeout);
        cluster::propose(self.core, change, deadline).await
    }
}

impl NotCreated {
    const fn is_empty(&self) -> bool {
        self.fields.is_none() && self.groups.is_none()
    }

    /// Merges the refusals of another request.
    fn join(&mut self, other: Self) {
        if let Some(refusal) = other.fields {
            record_refusal(&mut self.fields, refusal);
        }
        if let Some(refusal) = other.groups {
            record_refusal(&mut self.groups, refusal);
        }
    }
}

/// Stores a refusal in `told`, which keeps the single error with which all waiting rows will fail.
/// The first refusal is kept, except that a retryable refusal replaces a permanent one. A permanent
/// error would make the caller discard all those rows, although some may succeed on a retry.
fn record_refusal(told: &mut Option<CreationRefusal>, refusal: CreationRefusal) {
    let stays = |(code, _): &CreationRefusal| code.class() == Class::Never;
    if told.as_ref().is_none_or(|told| stays(told) && !stays(&refusal)) {
        *told = Some(refusal);
    }
}

impl RowsAwaitingMetadata {
    /// Pairs these rows with the fields and group times that they lack.
    pub(super) fn new(
        rows: RowSelection,
        held: Vec<RowId>,
        database: DatabaseId,
        policy: PolicyId,
        fields: Vec<NewField>,
        times: Vec<i64>,
    ) -> Self {
        let fields = fields.into();
        let times = times.into();
        Self { rows, held, missing: MissingMetadata { database, policy, fields, times } }
    }

    pub(super) fn lacks_fields(&self) -> bool {
        self.count() > 0 && !self.missing.fields.is_empty()
    }

    pub(super) fn count(&self) -> usize {
        self.rows.iter().map(Vec::len).sum()
    }
}

impl MissingMetadata {
    fn len(&self) -> usize {
        self.fields.len() + self.times.len()
    }

    /// Returns the explanation to add to a timeout, if the write needs more groups than one command
    /// can create.
    fn many_groups(&self, map: &ClusterMap) -> Option<Explanation> {
        let groups = Some(self.times.len()).filter(|groups| *groups > MAX_NEW_GROUPS)?;
        let database = map.database(self.database)?;
        let policy = database.policy(self.policy)?;
        let arguments = shell::arguments(&[&database.name, &policy.name], "--shard-duration D");
        let remedy = format!(
            "if the timestamps are correct, retry the write, or first increase the shard duration with \
             'quorate rp alter {arguments}'"
        );
        Some(Explanation::with_remedy(
            format!("the times of this write need {groups} new shard groups"),
            remedy,
        ))
    }

    /// The type that a map has for this field.
    fn kind_of(&self, map: &ClusterMap, new: &NewField) -> Option<FieldType> {
        let schema = map.schema(map.database(self.database)?, self.policy);
        schema.field(&new.measurement, &new.field).map(|known| known.kind)
    }

    fn lacks_group(&self, map: &ClusterMap, time: i64) -> bool {
        let policy = map.database(self.database).and_then(|known| known.policy(self.policy));
        policy.is_none_or(|policy| policy.group_at(time).is_none())
    }

    /// Updates `step`, the fields and groups to request next. Removes those that the map now has,
    /// and adds more, up to the limits of one command. Returns whether the map has one of the
    /// fields with a different type than this write wants.
    fn fill(&mut self, step: &mut MetadataToCreate, map: &ClusterMap, now: i64) -> bool {
        step.times.retain(|time| self.lacks_group(map, *time));
        while step.times.len() < MAX_NEW_GROUPS
            && let Some(time) = self.times.pop_front()
        {
            if self.lacks_group(map, time) {
                step.times.push(time);
            }
        }

        // Choose no fields yet if a shard group with a future time has still to be requested. The
        // cluster may refuse that group, and its rows must then not register any field.
        if self.times.back().is_some_and(|last| *last > now) {
            return false;
        }

        let mut asked = mem::take(&mut step.fields).into_iter();
        let mut bytes = 0;
        let mut differs = false;
        while let Some(new) = asked.next().or_else(|| self.fields.pop_front()) {
            if let Some(kind) = self.kind_of(map, &new) {
                differs |= kind != new.kind;
                continue;
            }
            bytes += new.measurement.len() + new.field.len();
            if bytes > STEP_BYTES && !step.fields.is_empty() {
                // The command is full, so put this field back into the queue. It did come from the
                // queue, because the fields that were already in `step` fitted before and are added
                // first.
                self.fields.push_front(new);
                break;
            }
            step.fields.push(new);
        }

        differs
    }

    /// Returns the items of a step as keys that identify identical requests from other writes.
    fn names(&self, step: &MetadataToCreate, map: &ClusterMap) -> Vec<MissingItem> {
        let field = |new: &NewField| {
            MissingItem::Field(self.policy, new.measurement.clone(), new.field.clone())
        };
        let policy = map.database(self.database).and_then(|known| known.policy(self.policy));
        let start = |time: &i64| policy.map_or(*time, |policy| policy.new_group_at(*time).0);
        let groups = step.times.iter().map(|time| MissingItem::Group(self.policy, start(time)));
        step.fields.iter().map(field).chain(groups).collect()
    }
}

impl MetadataToCreate {
    fn len(&self) -> usize {
        self.fields.len() + self.times.len()
    }
}

fn count(outcome: &'static str, begun: Instant) {
    metrics::counter!("quorate_client_meta_waits_total", "outcome" => outcome).increment(1);
    metrics::histogram!("quorate_client_meta_wait_seconds").record(begun.elapsed());
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_fault_that_stays_hides_one_that_may_pass() {
        let told = |codes: &[Code]| {
            let mut told = None;
            for code in codes.iter() {
                record_refusal(&mut told, (*code, code.to_string().into()));
            }
            told.map(|(code, _)| code)
        };
        let limit = Code::LimitExceeded;
        let future = Code::FutureTime;
        assert_eq!(told(&[limit, Code::NoLeader, future, Code::Busy]), Some(Code::NoLeader));
        assert_eq!(told(&[limit, future]), Some(limit));

        let reason = |code: Code| Some((code, Explanation::default()));
        let mut not_created = NotCreated { fields: reason(limit), groups: None };
        not_created.join(NotCreated { fields: None, groups: reason(Code::NoLeader) });
        // Each row gets the error for its own missing metadata.
        assert_eq!(
            (not_created.fields, not_created.groups),
            (reason(limit), reason(Code::NoLeader))
        );
    }
}
