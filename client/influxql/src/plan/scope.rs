//! Name resolution: finds the sources that `FROM` refers to, and what each name of a statement
//! means in them.
//!
//! Invariant: a name is a field if any source has such a field, and may otherwise be a tag. The
//! schema lists all fields, so the cluster is asked for tag keys only to expand a wildcard, or if
//! the meaning of a statement depends on whether a tag exists.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Range,
    sync::Arc,
};

use bytes::Bytes;
use quorate_client::Query;
use quorate_protocol::{map::Measurement, schema::FieldType};

use super::{
    absent,
    allowance::{NAME_BYTES, PlanningAllowance},
    condition::WhereConjunct,
    expand::WildcardExpansion,
    grouping::span,
    kinds::{OwnTypes, Retyped, Retyping},
    refuse,
    resolve::SelectPlan,
    shared_names,
    time::intersect,
};
use crate::{
    annotations::{SAMPLE_BITS, has_own_bits_field},
    ast::{self, Cast},
    error::Error,
    source,
};

/// The memory of a query that has only the names of its database and policy.
const QUERY_BYTES: usize = size_of::<Query>() + 2 * NAME_BYTES;

/// If a measurement has more fields than this, they are not listed in the scope, but looked up when
/// the statement names them.
const FEW_FIELDS: usize = 64;
/// The maximum number of measurements whose fields are looked up in that way. The fields of further
/// measurements are listed.
const MAX_UNLISTED: usize = 32;

/// The kind of thing that a name refers to. Where sources differ, the role that sorts first wins.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) enum NameRole {
    Field(FieldType),
    Tag,
    /// A tag, or nothing at all.
    Unknown,
}

impl NameRole {
    pub(super) const fn kind(self) -> Option<FieldType> {
        match self {
            Self::Field(kind) => Some(kind),
            Self::Tag => Some(FieldType::String),
            Self::Unknown => None,
        }
    }
}

/// A name together with its meaning.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct ResolvedVariable {
    pub(super) name: String,
    pub(super) role: NameRole,
    /// Whether a row that lacks this field has its series' tag of the same name instead.
    pub(super) falls_back_to_tag: bool,
}

/// One source.
#[derive(Debug)]
pub(super) enum RowOrigin {
    /// Measurements of one policy, ordered by name. The query names the database, the policy and
    /// the level.
    Stored(Box<Query>, Arc<[Arc<Measurement>]>),
    Subquery(Box<SelectPlan>),
}

/// All sources of one `SELECT`.
#[derive(Debug, Default)]
pub(super) struct SelectScope {
    pub(super) origins: Vec<RowOrigin>,
    /// The measurements that rows can come from.
    pub(super) measurements: BTreeSet<Bytes>,
    /// The fields of measurements, and the columns of subqueries. The map includes every name that
    /// a wildcard expands to.
    pub(super) columns: Arc<BTreeMap<String, NameRole>>,
    /// The measurements whose fields are not all in `columns`.
    unlisted: Vec<Arc<Measurement>>,
    /// In the scope of one measurement, the names that do not have their type of `columns` there.
    pub(super) retyped: BTreeMap<String, Retyped>,
    /// The rule by which those names were chosen.
    pub(super) types: OwnTypes,
    /// The tags that subqueries group by, and the tag keys of measurements if they were asked for.
    pub(super) tags: BTreeSet<String>,
    /// The time range for which tag keys were looked up, and all keys that the statement then knew.
    pub(super) listed_tags: Option<(Range<i64>, Arc<BTreeSet<String>>)>,
    /// A time range that contains all rows; `None` if there are no rows at all.
    pub(super) extent: Option<Range<i64>>,
    /// How far outside the requested times the subqueries may have rows, in ns.
    pub(super) overhang: i64,
}

impl SelectScope {
    /// Returns the scope of a shared plan for one of its measurements, in that measurement's own
    /// types. `origins` are the same sources, with the subqueries planned for that measurement.
    pub(super) fn of_measurement(
        retyping: Retyping<'_>,
        origins: Vec<RowOrigin>,
        allowance: &PlanningAllowance,
    ) -> Result<Self, Error> {
        let Retyping { shared, measurement, types } = retyping;
        let shared = &shared.scope;
        allowance.hold(QUERY_BYTES * origins.len())?;
        allowance.hold_names(&shared.tags)?;

        let mut scope = Self {
            origins,
            measurements: shared.measurements.get(measurement).into_iter().cloned().collect(),
            columns: Arc::clone(&shared.columns),
            unlisted: shared.unlisted.clone(),
            retyped: BTreeMap::new(),
            types,
            tags: shared.tags.clone(),
            listed_tags: shared.listed_tags.clone(),
            extent: shared.extent.clone(),
            overhang: shared.overhang,
        };
        scope.retyped = scope.retyped_names(measurement, types);
        allowance.hold_names(scope.retyped.keys())?;
        Ok(scope)
    }

    /// Adds the measurements of one source. With `lists_all`, a wildcard or a regular expression
    /// needs all of their fields.
    pub(super) fn add_stored(
        &mut self,
        from: &ast::Measurement,
        lists_all: bool,
        expansion: &mut WildcardExpansion<'_>,
    ) -> Result<(), Error> {
        let setting = expansion.setting;
        let allowance = expansion.allowance;
        let database =
            source::database(setting.map, from.database.as_deref().or(setting.database))?;
        let policy = source::policy(database, from.policy.as_deref().or(setting.policy))?;
        let all = setting.map.schema(database, policy.id).measurements;
        let name = Some(policy.name.clone());
        let query = Query { policy: name, level: setting.level, ..Query::all(&database.name) };

        let measurements = expansion.measurements(&query, all, &from.name)?;
        // Charge the names twice, because the answer keeps a second set of them.
        allowance.hold(QUERY_BYTES + 2 * NAME_BYTES * measurements.len())?;
        let no_fields = BTreeSet::new();
        let is_copied = expansion.copies_fields();

        for measurement in &measurements {
            self.measurements.insert(measurement.name.clone());
            // `listed` limits which fields of a wide measurement are copied into `columns`: those
            // that wildcards expand to, or none without wildcards. `None` copies all.
            let is_wide = measurement.fields.len() > FEW_FIELDS;
            let mut listed = None;
            if is_wide && self.unlisted.len() < MAX_UNLISTED {
                listed = if lists_all {
                    expansion.fields(&query, measurement)?
                } else {
                    Some(&no_fields)
                };
            }

            if listed.is_some() {
                allowance.spend(FEW_FIELDS)?;
                self.unlisted.push(Arc::clone(measurement));
            }

            let fields: Vec<_> = match listed {
                Some(names) => names.iter().filter_map(|name| measurement.field(name)).collect(),
                None => measurement.fields.iter().collect(),
            };
            allowance.spend(fields.len())?;
            for field in fields {
                if is_copied {
                    check_copied_name("field", &field.name)?;
                }

                let name = String::from_utf8_lossy(&field.name);
                let role = NameRole::Field(field.kind);
                if let Some(known) = Arc::make_mut(&mut self.columns).get_mut(&*name) {
                    *known = role.min(*known);
                } else {
                    allowance.hold(NAME_BYTES + name.len())?;
                    self.add_column(name.into_owned(), role);
                }
            }
        }

        let ends = policy.groups.first().zip(policy.groups.last());
        self.widen(ends.map(|(first, last)| first.start..last.end));
        self.origins.push(RowOrigin::Stored(Box::new(query), measurements.into()));
        Ok(())
    }

    /// Adds a subquery, of which the statement reads these times.
    pub(super) fn add_subquery(&mut self, plan: SelectPlan, times: &Range<i64>) {
        self.measurements.extend(plan.scope.measurements.iter().cloned());
        for (name, role) in plan.names.iter().zip(&plan.outputs.roles) {
            self.add_column(name.clone(), *role);
        }
        self.tags.extend(plan.tags.iter().cloned());
        let times = intersect(times, &plan.times);
        let is_filled = plan.windows.is_some() && plan.makes_empty_windows();
        let covered =
            |extent| if is_filled { span(&times, extent) } else { intersect(&times, extent) };
        self.widen(plan.scope.extent.as_ref().map(covered));
        self.overhang = self.overhang.max(plan.overhang());
        self.origins.push(RowOrigin::Subquery(Box::new(plan)));
    }

    /// Adds the tag keys that the measurements have at the times that are read.
    pub(super) fn add_tag_keys(
        &mut self,
        expansion: &mut WildcardExpansion<'_>,
    ) -> Result<(), Error> {
        let times = expansion.reach;
        let allowance = expansion.allowance;
        for origin in self.origins.iter().filter(|_| !times.is_empty()) {
            let RowOrigin::Stored(query, measurements) = origin else { continue };
            if measurements.is_empty() {
                continue;
            }
            let is_copied = expansion.copies_tags();
            let keys = expansion.tag_keys(query, measurements)?;
            allowance.spend(keys.len())?;
            if is_copied {
                keys.iter().try_for_each(|key| check_copied_name("tag", key))?;
            }

            for key in keys.iter().map(|key| String::from_utf8_lossy(key)) {
                if !self.tags.contains(&*key) {
                    allowance.hold(NAME_BYTES + key.len())?;
                    self.tags.insert(key.into_owned());
                }
            }
        }
        allowance.hold_names(&self.tags)?;
        self.listed_tags = Some((times.clone(), Arc::new(self.tags.clone())));
        Ok(())
    }

    /// Whether a measurement, also one of a subquery, has this tag at the times that are read.
    pub(super) fn has_tag(
        &self,
        name: &str,
        expansion: &mut WildcardExpansion<'_>,
    ) -> Result<bool, Error> {
        self.has_tag_keys(&|keys| keys.contains(name.as_bytes()), expansion)
    }

    /// Whether the tag keys that some source has at the times that are read pass a test.
    pub(super) fn has_tag_keys(
        &self,
        test: &dyn Fn(&BTreeSet<Bytes>) -> bool,
        expansion: &mut WildcardExpansion<'_>,
    ) -> Result<bool, Error> {
        let mut is_found = false;
        for origin in &self.origins {
            expansion.allowance.spend(1)?;
            is_found |= match origin {
                RowOrigin::Subquery(plan) => plan.scope.has_tag_keys(test, expansion)?,
                RowOrigin::Stored(query, measurements) => {
                    expansion.allowance.spend(measurements.len())?;
                    !measurements.is_empty()
                        && !expansion.reach.is_empty()
                        && test(expansion.tag_keys(query, measurements)?)
                }
            };
        }
        Ok(is_found)
    }

    /// Whether a measurement, also one of a subquery, may have the bits of samples in
    /// [`SAMPLE_BITS`].
    pub(super) fn may_have_sample_bits(&self) -> bool {
        self.origins.iter().any(|origin| match origin {
            RowOrigin::Subquery(plan) => plan.scope.may_have_sample_bits(),
            RowOrigin::Stored(_, measurements) => measurements.iter().any(|measurement| {
                measurement.field(SAMPLE_BITS.as_bytes()).is_some()
                    && !has_own_bits_field(measurement)
            }),
        })
    }

    /// Whether a name is both a field and a tag. For a field, this needs a lookup.
    pub(super) fn is_shared(
        &self,
        name: &str,
        expansion: &mut WildcardExpansion<'_>,
    ) -> Result<bool, Error> {
        Ok(self.is_field(name) && self.has_tag(name, expansion)?)
    }

    pub(super) fn is_field(&self, name: &str) -> bool {
        matches!(self.column(name), Some(NameRole::Field(_)))
    }

    pub(super) fn has_only_subqueries(&self) -> bool {
        self.origins.iter().all(|origin| matches!(origin, RowOrigin::Subquery(_)))
    }

    /// Whether a subquery can have rows of this measurement.
    pub(super) fn has_subquery(&self, name: &Bytes) -> bool {
        let reads = |origin: &RowOrigin| matches!(origin, RowOrigin::Subquery(plan) if plan.measurements().contains(name));
        self.origins.iter().any(reads)
    }

    /// The role of a field or of a subquery's column, if there is one with this name.
    pub(super) fn column(&self, name: &str) -> Option<NameRole> {
        if let Some(retyped) = self.retyped.get(name) {
            return Some(NameRole::Field(retyped.own));
        }

        let stored =
            self.unlisted.iter().filter_map(|measurement| measurement.field(name.as_bytes()));
        let roles = stored.map(|field| NameRole::Field(field.kind));
        roles.chain(self.columns.get(name).copied()).min()
    }

    /// Returns what a name refers to. A cast such as `::tag` or `::float` overrides the schema.
    pub(super) fn role(&self, name: &str, cast: Option<Cast>) -> NameRole {
        let column = self.column(name);
        match cast {
            None => column.unwrap_or(if self.tags.contains(name) {
                NameRole::Tag
            } else {
                NameRole::Unknown
            }),
            Some(Cast::Tag) => NameRole::Tag,
            Some(Cast::Field) => column.unwrap_or(NameRole::Field(FieldType::Float)),
            Some(Cast::Float) => NameRole::Field(FieldType::Float),
            Some(Cast::Integer) => NameRole::Field(FieldType::Integer),
            Some(Cast::Unsigned) => NameRole::Field(FieldType::Unsigned),
            Some(Cast::String) => NameRole::Field(FieldType::String),
            Some(Cast::Boolean) => NameRole::Field(FieldType::Boolean),
        }
    }

    /// Resolves a name whose values are computed with, and so must have one type.
    pub(super) fn variable(&self, name: &str, cast: Option<Cast>) -> ResolvedVariable {
        let role = self.role(name, cast);
        let falls_back_to_tag = cast.is_none() && role == NameRole::Field(FieldType::String);
        ResolvedVariable { name: name.to_owned(), role, falls_back_to_tag }
    }

    /// Resolves a name whose values are only passed on. A tag's value can then stand in for a field
    /// of any type.
    pub(super) fn shown_variable(&self, name: &str, cast: Option<Cast>) -> ResolvedVariable {
        let falls_back_to_tag = cast.is_none() && self.is_field(name);
        ResolvedVariable { falls_back_to_tag, ..self.variable(name, cast) }
    }

    /// Returns a condition in which shared names and absent fields are spelled out.
    pub(super) fn resolved(
        &self,
        conjunct: &Arc<WhereConjunct>,
        expansion: &mut WildcardExpansion<'_>,
    ) -> Result<Arc<WhereConjunct>, Error> {
        let conjunct = self.fit_condition(conjunct, expansion.allowance)?;
        let conjunct = shared_names::resolved(&conjunct, self, expansion)?;
        absent::resolved(conjunct, self, expansion.allowance)
    }

    /// Widens the extent for calls that move rows later by these offsets, in ns.
    pub(super) fn add_offsets(&mut self, offsets: impl Iterator<Item = i64>) {
        let Some(Range { start, end }) = self.extent.clone() else { return };
        for offset in offsets {
            self.widen(Some(start.saturating_add(offset)..end.saturating_add(offset)));
        }
    }

    fn add_column(&mut self, name: String, role: NameRole) {
        let known = Arc::make_mut(&mut self.columns).entry(name).or_insert(role);
        *known = role.min(*known);
    }

    /// Extends `extent` to cover `more`.
    fn widen(&mut self, more: Option<Range<i64>>) {
        let all = self.extent.take().into_iter().chain(more.filter(|more| !more.is_empty()));
        self.extent = all.reduce(|one, other| one.start.min(other.start)..one.end.max(other.end));
    }
}

/// Refuses a name that a wildcard cannot stand for, because a copy would silently lack it.
fn check_copied_name(what: &str, name: &[u8]) -> Result<(), Error> {
    if str::from_utf8(name).is_err() {
        refuse!(
            "INTO cannot copy the {what} \"{}\", because its name is not UTF-8. Copy its \
             measurement with 'quorate export' and 'quorate write', or name the other fields and \
             tags instead of *",
            name.escape_ascii()
        );
    }
    Ok(())
}

/// Finds a measurement among those that are ordered by name.
pub(super) fn find<'m>(
    measurements: &'m [Arc<Measurement>],
    name: &[u8],
) -> Option<&'m Arc<Measurement>> {
    measurements.get(measurements.binary_search_by(|known| known.name[..].cmp(name)).ok()?)
}
