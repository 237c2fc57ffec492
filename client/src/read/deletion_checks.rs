//! Detects common mistakes that would make a deletion select other values than its author intended.
//!
//! Invariant: a check fails if it cannot read the data that it needs, so a suspicious deletion
//! never passes unchecked. A deletion that is not suspicious needs no read.

use std::collections::BTreeMap;

use bytes::Bytes;
use quorate_protocol::{
    boxed,
    code::Code,
    name::shell_word,
    pattern,
    select::{Condition, Listed},
    shell,
};

use super::Query;
use crate::{
    Client,
    admin::DeleteQuery,
    error::{Advice, Error, Explanation},
    lookup,
};

const DAY: i64 = 86_400_000_000_000;

/// The start of 1971, in ns.
const AFTER_1970: i64 = 365 * DAY;

impl DeleteQuery {
    /// Whether a time in ns lies in January 1970, or in the month before it. A year, an unquoted
    /// date, and a recent time in seconds, milliseconds or microseconds all end up there if they
    /// are read as nanoseconds.
    #[doc(hidden)]
    #[must_use]
    pub const fn is_near_epoch(time: i64) -> bool {
        -31 * DAY <= time && time <= 31 * DAY
    }

    /// Whether the query begins [near the epoch](Self::is_near_epoch) and selects a value
    /// after 1970. If so, and the user gave the start as a bare number other than zero, that number
    /// is probably in the wrong unit, such as seconds. The caller should then refuse the deletion.
    /// The result is false for a query that only cleans up 1970.
    ///
    /// # Errors
    /// As [`Client::preview_delete`].
    ///
    /// # Cancel safety
    /// Cancel safe. The call changes nothing.
    #[boxed]
    pub async fn reaches_from_epoch_beyond_1970(&self, client: &Client) -> Result<bool, Error> {
        if !Self::is_near_epoch(self.from) || self.to <= AFTER_1970 {
            return Ok(false);
        }
        Self { from: AFTER_1970, ..self.clone() }.selects_values(client).await
    }

    /// Whether the query selects any value now. Unlike [`Client::preview_delete`], this stops at
    /// the first one.
    ///
    /// # Errors
    /// As [`Client::preview_delete`].
    ///
    /// # Cancel safety
    /// Cancel safe. The call changes nothing.
    #[doc(hidden)]
    #[boxed]
    pub async fn selects_values(&self, client: &Client) -> Result<bool, Error> {
        for query in self.first_of_each_policy(client).await? {
            if client.query(query).await?.next().await.transpose()?.is_some() {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Checks that the keys in the condition are tags. A tag that a series lacks counts as the
    /// empty string. So a condition on a field's name, or on a mistyped key, would select all
    /// series or none.
    ///
    /// # Errors
    /// [`Code::Invalid`] if a key is a field, or if no series has the key and the query selects
    /// series only for that reason. Otherwise as [`Client::preview_delete`].
    ///
    /// # Cancel safety
    /// Cancel safe. The call changes nothing.
    #[boxed]
    pub async fn check_tag_keys(&self, client: &Client) -> Result<(), Error> {
        self.check_tag_keys_except(client, &[]).await
    }

    /// Like [`Self::check_tag_keys`], but trusts the spelling of the keys that the user has
    /// `confirmed`.
    ///
    /// # Errors
    /// As [`Self::check_tag_keys`].
    ///
    /// # Cancel safety
    /// Cancel safe. The call changes nothing.
    #[doc(hidden)]
    #[boxed]
    pub async fn check_tag_keys_except(
        &self,
        client: &Client,
        confirmed: &[Bytes],
    ) -> Result<(), Error> {
        let mut keys = BTreeMap::new();
        tested_keys(&self.condition, false, &mut keys);
        let map = client.current_map(client.core.config.connect_timeout).await?;
        let database = lookup::database(&map, &self.database)?;

        let advice = format!(
            "'quorate ql {}' lists the tags",
            shell::arguments(&[&self.database, "SHOW TAG KEYS"], "")
        );
        let refuse = |why: Explanation| {
            Err(Error::refused(Code::Invalid, why.advise([Advice::other(&advice)])))
        };

        let mut missing = Vec::new();
        for (key, selects_absent) in keys {
            let is_tag = async |measurement: Option<&Bytes>| {
                let all = Self { measurement: measurement.cloned(), ..Self::all(&self.database) };
                all.condition(!Condition::tag(key, "")).selects_series(client).await
            };

            let name = String::from_utf8_lossy(key);
            let own = self.measurement.as_ref();
            let measurements = database.measurements.iter();
            let measurements =
                measurements.filter(|measurement| own.is_none_or(|own| *own == measurement.name));
            for measurement in measurements.filter(|measurement| measurement.field(key).is_some()) {
                // The key is a field of this measurement, but the user may mean a tag of that name
                // in another measurement. That is allowed only if the condition cannot select this
                // measurement's series merely because they lack the tag.
                if !is_tag(if selects_absent { Some(&measurement.name) } else { own }).await? {
                    let measurement = String::from_utf8_lossy(&measurement.name);
                    return refuse(Explanation::with_remedy(
                        format!("{name:?} is a field of {measurement:?}, and not a tag"),
                        "to select by its value, give the command --measurement and --where",
                    ));
                }
            }

            if selects_absent && !confirmed.contains(key) && !is_tag(own).await? {
                missing.push(name);
            }
        }
        if missing.is_empty() || !self.selects_series(client).await? {
            return Ok(());
        }

        let keys: Vec<_> = missing.iter().map(|key| format!("{key:?}")).collect();
        let casts: Vec<_> =
            missing.iter().map(|key| shell_word(&format!("{key}::tag")).into_owned()).collect();
        refuse(Explanation::with_remedy(
            format!(
                "no series has the tag {}, so its condition holds for all of them",
                keys.join(" or ")
            ),
            format!(
                "if the spelling is right, confirm it by giving the command {} as the key",
                casts.join(" and ")
            ),
        ))
    }

    /// The tag keys whose test can select a series that lacks the tag, as `host != 'a'` does.
    #[doc(hidden)]
    #[must_use]
    pub fn keys_that_select_by_absence(&self) -> Vec<Bytes> {
        let mut keys = BTreeMap::new();
        tested_keys(&self.condition, false, &mut keys);
        keys.retain(|_, selects_absent| *selects_absent);
        keys.into_keys().cloned().collect()
    }

    /// Whether the index has a series that the query selects.
    async fn selects_series(&self, client: &Client) -> Result<bool, Error> {
        for query in self.first_of_each_policy(client).await? {
            if client.list(query, Listed::Series).await?.next().await.transpose()?.is_some() {
                return Ok(true);
            }
        }
        Ok(false)
    }

    async fn first_of_each_policy(&self, client: &Client) -> Result<Vec<Query>, Error> {
        let queries = super::preview::queries(&client.core, self).await?;
        Ok(queries.into_iter().map(|query| Query { limit: Some(1), ..query }).collect())
    }
}

/// Adds the tag keys that a condition tests to `keys`. A key maps to true if its test can select a
/// series that lacks the tag, as `host != 'a'` does.
fn tested_keys<'c>(
    condition: &'c Condition,
    is_negated: bool,
    keys: &mut BTreeMap<&'c Bytes, bool>,
) {
    let mut add = |key, holds: bool| *keys.entry(key).or_default() |= holds != is_negated;
    match condition {
        Condition::All(parts) | Condition::Any(parts) => {
            for part in parts {
                tested_keys(part, is_negated, keys);
            }
        }
        Condition::Not(inner) => tested_keys(inner, !is_negated, keys),
        Condition::TagIn { key, values } => add(key, values.iter().any(Bytes::is_empty)),
        Condition::TagMatches { key, pattern } => {
            add(key, pattern::compile(pattern).is_ok_and(|regex| regex.is_match(b"")));
        }
        // A series that lacks either tag may be selected, depending on the other tag.
        Condition::TagsEqual(one, other) => keys.extend([(one, true), (other, true)]),
        Condition::Field { .. } | Condition::FieldMatches { .. } | Condition::MeasurementIn(_) => {}
    }
}
