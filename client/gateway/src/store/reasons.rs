//! Collects the reasons why points of a request were refused permanently, in the wording that
//! InfluxDB's clients expect.

use std::collections::HashMap;

use quorate_client::{
    Point,
    admin::ClusterMap,
    error::{Certainty, Code, Explanation},
    protocol::{map::Schema, point::key::SeriesName, schema::FieldType},
    write::TypeConflict,
};

use super::WriteDestination;
use crate::http::{
    advice::worded,
    causes::{RefusalCause, RefusalTallies},
};

/// The most reasons that a response lists. Further ones are only counted.
const MAX_REASONS: usize = 20;
/// The most pieces of advice in an answer.
const MAX_ADVICE: usize = 3;
/// The most bytes of a name that are quoted.
const MAX_QUOTED_BYTES: usize = 256;
/// The end of January 1970, in ns. An earlier time suggests that the sender meant seconds,
/// milliseconds or microseconds.
const WRONG_UNIT_BEFORE_NS: i64 = 31 * 86_400 * 1_000_000_000;
/// The most new fields of one request whose types are remembered.
const MAX_NEW_FIELDS: usize = 16_384;

const BEYOND_RETENTION: &str = "points beyond retention policy";
const UNIT_HINT: &str = "; all times lie in January 1970: did you forget precision=s?";
const DOUBT_HINT: &str = "; some of these points may be stored all the same, because a node may have taken them before they were refused";

/// Why a point was refused.
pub(crate) struct RejectionReason {
    /// The reason in InfluxDB's wording, if InfluxDB has one.
    text: String,
    /// The advice for the sender. A response puts it after all reasons, so that clients still find
    /// the phrases that they know.
    advice: Option<String>,
}

impl RejectionReason {
    /// The reason as the client has given it.
    pub(super) fn of_cluster(code: Code, Explanation { facts, advice, .. }: Explanation) -> Self {
        let text = if facts.is_empty() { code.to_string() } else { format!("{code}: {facts}") };
        Self { text, advice: worded(&advice) }
    }
}

impl From<String> for RejectionReason {
    fn from(text: String) -> Self {
        Self { text, advice: None }
    }
}

/// The policy that a request writes to, and the map in which it is looked up.
#[derive(Clone, Copy)]
pub(crate) struct TargetPolicy<'a> {
    pub(crate) map: &'a ClusterMap,
    pub(crate) to: &'a WriteDestination,
}

impl<'a> TargetPolicy<'a> {
    fn schema(self) -> Schema<'a> {
        self.map.schema_named(&self.to.database, self.to.policy.as_deref()).unwrap_or_default()
    }
}

/// A line of a request.
#[derive(Clone, Copy, Debug)]
pub(crate) struct NumberedLine<'a> {
    /// The line number, starting at 1.
    pub(crate) number: usize,
    pub(crate) text: &'a [u8],
}

/// Why the type of a field does not fit.
pub(crate) enum FieldTypeConflict {
    /// The policy has the field with another type.
    Stored(RejectionReason),
    /// An earlier line gives a new field another type. Only the sender may see the `answer`, which
    /// quotes the values.
    Lines { answer: String, report: String },
}

/// The types that the fields of a policy would have after the points of a request that were checked
/// so far.
pub(crate) struct ProvisionalFieldTypes<'a> {
    target: TargetPolicy<'a>,
    schema: Schema<'a>,
    /// The new fields, by measurement.
    new: HashMap<Vec<u8>, NewFields<'a>>,
    count: usize,
}

/// The type of each new field, and the first line that has the field.
type NewFields<'a> = HashMap<Vec<u8>, (FieldType, NumberedLine<'a>)>;

impl<'a> ProvisionalFieldTypes<'a> {
    pub(crate) fn new(target: TargetPolicy<'a>) -> Self {
        Self { target, schema: target.schema(), new: HashMap::new(), count: 0 }
    }

    /// Records the new fields of a line's point, or returns the point's type conflict.
    pub(crate) fn take(
        &mut self,
        point: &Point,
        line: NumberedLine<'a>,
    ) -> Option<FieldTypeConflict> {
        let measurement = SeriesName::parse(point.key()).measurement;
        let stored = stored_conflict(self.target, self.schema, &measurement, point)
            .map(FieldTypeConflict::Stored);
        if let Some(conflict) =
            stored.or_else(|| self.conflict_in_request(&measurement, point, line))
        {
            return Some(conflict);
        }
        for (field, value) in point.fields() {
            let is_known = self.schema.field(&measurement, field).is_some()
                || self.new.get(&measurement).is_some_and(|fields| fields.contains_key(&field[..]));
            if self.count < MAX_NEW_FIELDS && !is_known {
                let fields = self.new.entry(measurement.clone()).or_default();
                fields.insert(field.to_vec(), (value.field_type(), line));
                self.count += 1;
            }
        }
        None
    }

    /// Finds a new field of the point to which an earlier line of the request has given an
    /// incompatible type.
    fn conflict_in_request(
        &self,
        measurement: &[u8],
        point: &Point,
        line: NumberedLine<'_>,
    ) -> Option<FieldTypeConflict> {
        let new = self.new.get(measurement)?;
        let (field, given, (known, first)) = point.fields().iter().find_map(|(field, value)| {
            let given = value.field_type();
            let earlier = *new.get(&field[..])?;
            value.as_ref().convert_to(earlier.0).is_none().then_some((field, given, earlier))
        })?;
        let what = format!(
            "the new field \"{}\" on measurement \"{}\"",
            quoted(field),
            quoted(measurement)
        );
        let known = known.name();
        let given = given.name();
        let [one, other] = [first, line]
            .map(|line| format!("line {} '{}'", line.number, quoted(line.text.trim_ascii())));
        Some(FieldTypeConflict::Lines {
            answer: format!(
                "field type conflict: {what} is type {known} in {one}, but type {given} in {other}; send one type in both"
            ),
            report: format!("two lines of a request give {what} the types {known} and {given}"),
        })
    }
}

/// Finds a field of the point that the policy has with another type, and describes the conflict in
/// InfluxDB's wording.
fn stored_conflict(
    target: TargetPolicy<'_>,
    schema: Schema<'_>,
    measurement: &[u8],
    point: &Point,
) -> Option<RejectionReason> {
    let TargetPolicy { map, to } = target;
    point.fields().iter().find_map(|(field, value)| {
        let known = schema.field(measurement, field)?.kind;
        let given = value.field_type();
        let is_converted = to.convert_integers && value.as_ref().convert_to(known).is_some();
        if known == given || is_converted {
            return None;
        }

        let text = format!(
            "field type conflict: input field \"{}\" on measurement \"{}\" is type {}, already exists as type {}",
            String::from_utf8_lossy(field),
            String::from_utf8_lossy(measurement),
            given.name(),
            known.name()
        );
        let policy = to.policy.as_deref();
        let conflict = TypeConflict::find(map, &to.database, policy, measurement, field, given);
        let advice = conflict.map(|conflict| conflict.advice_for_sender(to.convert_integers));
        Some(RejectionReason { text, advice })
    })
}

/// The points that were refused permanently, and the reasons.
#[derive(Debug, Default)]
pub(crate) struct RejectedPoints {
    pub(crate) points: usize,
    /// The distinct reasons, in order of appearance.
    reasons: Vec<String>,
    /// The number of further reasons that did not fit into `reasons`.
    unlisted_reasons: usize,
    /// The distinct advice for the first reasons, in order of appearance.
    advice: Vec<String>,
    /// The advice for the reason that `tallies` quotes for a cause, if that reason has any.
    tally_advice: Vec<(RefusalCause, String)>,
    /// The number of points that are older than their policy's retention, and whether all of them
    /// may have been sent in another unit.
    expired_points: usize,
    old_is_early: bool,
    /// The least certainty with which the cluster has refused points, if it has. The points that a
    /// deletion covers do not count.
    certainty: Option<Certainty>,
    /// The points by cause. These include lines that do not parse and native histograms, which
    /// answers count separately.
    pub(crate) tallies: RefusalTallies,
}

impl RejectedPoints {
    pub(crate) const fn is_empty(&self) -> bool {
        self.points == 0
    }

    /// Adds a reason. The caller counts the points.
    fn add_reason(&mut self, reason: String) {
        if self.reasons.contains(&reason) {
            return;
        }
        if self.reasons.len() < MAX_REASONS {
            self.reasons.push(reason);
        } else {
            self.unlisted_reasons += 1;
        }
    }

    fn add_advice(&mut self, advice: String) {
        if self.advice.len() < MAX_ADVICE && !self.advice.contains(&advice) {
            self.advice.push(advice);
        }
    }

    /// Adds refused points. `reason` is called only if its text may be reported.
    pub(crate) fn refuse<R: Into<RejectionReason>>(
        &mut self,
        cause: RefusalCause,
        points: usize,
        reason: impl FnOnce() -> R,
    ) {
        self.points += points;
        if self.reasons.len() < MAX_REASONS || !self.tallies.has(cause) {
            let RejectionReason { text, advice } = reason().into();
            if let Some(advice) = advice.as_ref().filter(|_| !self.tallies.has(cause)) {
                self.tally_advice.push((cause, advice.clone()));
            }
            self.tallies.add(cause, points, || text.clone());
            self.add_reason(text);
            if let Some(advice) = advice {
                self.add_advice(advice);
            }
        } else {
            self.tallies.add(cause, points, String::new);
            self.unlisted_reasons += 1;
        }
    }

    /// Records the certainty with which the cluster has refused points. Points that a deletion
    /// covers are ignored, because they never become visible.
    pub(crate) fn note_certainty(&mut self, code: Code, certainty: Certainty) {
        if code != Code::Deleted {
            self.certainty = self.certainty.max(Some(certainty));
        }
    }

    /// Records that an earlier attempt may have stored the points which the cluster has refused.
    pub(crate) fn note_earlier_doubt(&mut self) {
        self.certainty = self.certainty.and(Some(Certainty::Indefinite));
    }

    /// Whether a node may have stored some of the points, although they were refused in the end.
    pub(crate) fn may_be_stored(&self) -> bool {
        self.certainty == Some(Certainty::Indefinite)
    }

    /// Adds a point that is older than its policy's retention.
    fn add_old(&mut self, time: i64) {
        self.old_is_early =
            time.abs() < WRONG_UNIT_BEFORE_NS && (self.expired_points == 0 || self.old_is_early);
        self.points += 1;
        self.expired_points += 1;
        self.tallies.add(RefusalCause::Expired, 1, || BEYOND_RETENTION.to_owned());
    }

    /// Adds the points that the client has dropped because they are older than their policy's
    /// retention.
    pub(crate) fn add_dropped(&mut self, dropped: Option<quorate_client::write::Dropped>) {
        let Some(dropped) = dropped else { return };
        self.add_old(dropped.min_time);
        self.old_is_early &= dropped.max_time.abs() < WRONG_UNIT_BEFORE_NS;
        let others = dropped.points.saturating_sub(1);
        self.points += others;
        self.tallies.add(RefusalCause::Expired, others, String::new);
    }

    /// Adds the refused points of another batch of the request.
    pub(crate) fn join(&mut self, other: Self) {
        if other.expired_points > 0 {
            self.old_is_early =
                other.old_is_early && (self.expired_points == 0 || self.old_is_early);
        }
        self.points += other.points;
        self.expired_points += other.expired_points;
        self.unlisted_reasons += other.unlisted_reasons;
        self.certainty = self.certainty.max(other.certainty);
        for reason in other.reasons {
            self.add_reason(reason);
        }
        for advice in other.advice {
            self.add_advice(advice);
        }
        for (cause, advice) in other.tally_advice {
            if !self.tallies.has(cause) {
                self.tally_advice.push((cause, advice));
            }
        }
        for tally in other.tallies.0 {
            self.tallies.add(tally.cause, tally.points, || tally.why);
        }
    }

    /// The tallies with their hints, for an operator.
    pub(crate) fn losses(&self) -> RefusalTallies {
        let mut losses = self.tallies.clone();
        for tally in &mut losses.0 {
            if tally.cause == RefusalCause::Expired && self.old_is_early {
                tally.why.push_str(UNIT_HINT);
            }
            let advised = self.tally_advice.iter().find(|(cause, _)| *cause == tally.cause);
            if let Some((_, advice)) = advised {
                tally.why += &format!("; {advice}");
            }
        }
        losses
    }

    /// All reasons, a line each.
    pub(crate) fn reasons(&self) -> String {
        let mut lines = self.reasons.clone();
        if self.unlisted_reasons > 0 {
            lines.push(format!("and {} more", self.unlisted_reasons));
        }
        if self.expired_points > 0 {
            lines.push(BEYOND_RETENTION.to_owned());
        }
        lines.join("\n")
    }

    /// The hints that follow the reasons. They are kept separate, because clients recognise the
    /// reasons by InfluxDB's wording.
    pub(crate) fn hint(&self) -> String {
        let mut hint = String::new();
        if self.expired_points > 0 && self.old_is_early {
            hint.push_str(UNIT_HINT);
        }
        for advice in &self.advice {
            hint += &format!("; {advice}");
        }
        if self.may_be_stored() {
            hint.push_str(DOUBT_HINT);
        }
        hint
    }
}

/// A name for use in a reason, truncated if it is long.
pub(crate) fn quoted(name: &[u8]) -> String {
    let mut quoted =
        String::from_utf8_lossy(&name[..name.len().min(MAX_QUOTED_BYTES)]).into_owned();
    if name.len() > MAX_QUOTED_BYTES {
        quoted.push_str("...");
    }
    quoted
}

/// Builds a reason that identifies the refused point, which the node's own error does not. Returns
/// `None` if there is no such reason.
pub(super) fn of(code: Code, point: &Point, target: TargetPolicy<'_>) -> Option<RejectionReason> {
    if code != Code::TypeConflict {
        return reason_with_series(code, point).map(RejectionReason::from);
    }
    let measurement = SeriesName::parse(point.key()).measurement;
    stored_conflict(target, target.schema(), &measurement, point)
}

/// A reason that names the series of its point.
fn reason_with_series(code: Code, point: &Point) -> Option<String> {
    let series = || quoted(point.key());
    match code {
        Code::SeriesLimit => Some(format!("{code} (max_series_per_database): '{}'", series())),
        Code::Deleted => Some(format!(
            "{code}: '{}' at {} ns was written before a deletion that covers it; write the point again to keep it",
            series(),
            point.time()
        )),
        Code::FutureTime => {
            let time = point.time();
            Some(format!("{code}: '{}' at {time} ns; check the precision of the times", series()))
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reasons_are_told_once_and_not_without_end() {
        let mut rejected = RejectedPoints::default();
        for number in 0..50 {
            rejected.add_reason(format!("reason {}", number % 30));
        }
        let text = rejected.reasons();
        assert_eq!(text.lines().count(), MAX_REASONS + 1);
        assert!(text.ends_with("reason 19\nand 10 more"), "{text}");
    }

    #[test]
    fn many_reasons_of_one_cause_hide_no_other_cause() {
        let mut all = RejectedPoints::default();
        let mut batch = RejectedPoints::default();
        for number in 0..50 {
            batch.refuse(RefusalCause::Limit, 2, || format!("series {number}"));
        }
        batch.refuse(RefusalCause::Deleted, 1, || "deleted".to_owned());
        all.refuse(RefusalCause::Limit, 1, || "first".to_owned());
        all.join(batch);
        let losses = all.losses();
        let found: Vec<_> =
            losses.0.iter().map(|tally| (tally.points, tally.why.as_str())).collect();
        assert_eq!(found, [(101, "first"), (1, "deleted")]);
    }

    #[test]
    fn a_loss_has_the_advice_of_the_reason_that_it_quotes() {
        let advised =
            || RejectionReason { text: "second".to_owned(), advice: Some("convert".to_owned()) };
        let mut batch = RejectedPoints::default();
        batch.refuse(RefusalCause::TypeConflict, 1, advised);
        assert_eq!(batch.losses().0[0].why, "second; convert");

        let mut all = RejectedPoints::default();
        all.refuse(RefusalCause::TypeConflict, 1, || "first".to_owned());
        all.join(batch);
        assert_eq!(all.losses().0[0].why, "first");
        assert_eq!(all.hint(), "; convert");
    }

    #[test]
    fn points_that_the_cluster_refuses_are_named() {
        let point = Point::builder("cpu").tag("host", "h5").field("n", 1.0).at(7).unwrap();
        for (code, reason) in [
            (
                Code::SeriesLimit,
                "series limit of the database reached (max_series_per_database): 'cpu,host=h5'",
            ),
            (
                Code::FutureTime,
                "time too far in the future: 'cpu,host=h5' at 7 ns; check the precision of the times",
            ),
        ] {
            assert_eq!(reason_with_series(code, &point).as_deref(), Some(reason));
        }
        assert_eq!(reason_with_series(Code::LimitExceeded, &point), None);
    }

    #[test]
    fn only_times_that_all_lie_near_1970_hint_at_a_wrong_unit() {
        let second = 1_790_000_000;
        let mut rejected = RejectedPoints::default();
        rejected.add_old(second);
        assert!(rejected.hint().contains("precision=s"));
        rejected.add_old(second * 1_000_000_000);
        assert_eq!(rejected.hint(), "");
        rejected.add_old(second);
        assert_eq!(rejected.hint(), "");
        assert_eq!(
            (rejected.points, rejected.reasons().as_str()),
            (3, "points beyond retention policy")
        );
    }
}
