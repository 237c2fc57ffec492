//! Tracks the highest version that this node has accepted, and saves it together with the version
//! floor ([`crate::clock`]).
//!
//! A stored version is *disputed* if neither the clocks nor the floor allow it. Only a minority can
//! have accepted it.
//!
//! Invariants: a disputed version is not reported, because it would hide all valid versions, and it
//! does not count towards the floor after a restart either. Once the clocks are set back, every
//! version that was on time before counts as ahead.
//!
//! The *floor* is a high-water mark that keeps versions increasing after the clocks were set back.
//! A version is *ahead* if it is later than the clocks, so that other writers must be told of it;
//! see `highest_version.rs`. Any other version is *on time*.

use std::{
    sync::{
        Mutex, MutexGuard,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use quorate_memory::MutexExt;
use quorate_protocol::{code::Code, id::Version, message::Failure};

use super::{LocalReplicas, SAVE_INTERVAL, highest_version::VersionsAhead};
use crate::{
    context::NodeContext,
    data::{DataError, VersionRecord},
};

/// How far the floor may rise before it must be saved, in ns.
const UNSAVED_NS: u64 = SAVE_INTERVAL.as_nanos() as u64;

/// The highest versions that this node has seen.
pub(crate) struct VersionWatermarks {
    highest: AtomicU64,
    disputed: AtomicU64,
    ahead: VersionsAhead,
    /// The highest version that was not ahead when it arrived, and this node's wall clock at the
    /// last check.
    on_time: Mutex<(Version, u64)>,
    /// The content of the file. The lock is held while it is written.
    saved: tokio::sync::Mutex<VersionRecord>,
}

impl VersionWatermarks {
    /// Restores the state after a start. `found` is the highest version in the stores, and
    /// `credible` is the highest one that is known to be valid.
    pub(crate) fn resume(
        cx: &NodeContext,
        saved: VersionRecord,
        credible: Version,
        found: Version,
    ) -> Self {
        // A version that was disputed before the stop stays disputed.
        let is_disputed = credible < found && found <= saved.disputed;
        let highest = if is_disputed { credible } else { credible.max(found) };

        let time = cx.env.clock.wall_ns().max(saved.floor_ns);
        // A version this far ahead was left by an earlier release, or by a crash before the floor
        // was saved.
        let is_beyond = highest.0 > time.saturating_add(cx.config.max_clock_skew_ns());
        let reached = if is_beyond { saved.reached.max(highest) } else { saved.reached };

        // If the floor was following the versions when it was saved, a version from the minutes
        // after that shows how far the floor had risen.
        let shown_ns = highest.0.saturating_sub(cx.config.max_clock_skew_ns());
        let is_recent =
            (saved.floor_ns..=saved.floor_ns.saturating_add(UNSAVED_NS)).contains(&shown_ns);
        let floor_ns = if is_recent && is_covered(cx, saved) { shown_ns } else { saved.floor_ns };

        cx.clocks.floor.resume(floor_ns, reached);
        cx.judge_floor();
        Self {
            highest: AtomicU64::new(highest.0),
            disputed: AtomicU64::new(if is_disputed { found.0 } else { 0 }),
            ahead: VersionsAhead::new(highest),
            on_time: Mutex::default(),
            saved: tokio::sync::Mutex::new(saved),
        }
    }
}

/// Whether the floor alone allows the highest version. It does not if the node had no median of the
/// clocks, and relied on its own clock.
fn is_covered(cx: &NodeContext, record: VersionRecord) -> bool {
    record.version.0 <= record.floor_ns.saturating_add(cx.config.max_clock_skew_ns())
}

impl LocalReplicas {
    /// The highest version of a batch this node has accepted. Deletions count too, so that clients
    /// move past them.
    pub(crate) fn highest_version(&self) -> Version {
        let VersionWatermarks { highest, disputed, .. } = &self.versions;
        let deleted = self.cx.routing.current().deleted;
        if deleted.0 > highest.load(Ordering::Relaxed) {
            self.saw_version(deleted);
        }
        // Judge the disputed version again, because the clocks or the floor may allow it by now.
        let disputed = Version(disputed.load(Ordering::Relaxed));
        if disputed.0 > highest.load(Ordering::Relaxed) {
            self.saw_passed_on(disputed);
        }
        Version(highest.load(Ordering::Relaxed))
    }

    /// The highest disputed version, if there is one.
    pub(crate) fn disputed_version(&self) -> Option<Version> {
        let disputed = Version(self.versions.disputed.load(Ordering::Relaxed));
        (disputed > self.highest_version()).then_some(disputed)
    }

    /// Records a version that this node stores.
    pub(crate) fn saw_version(&self, version: Version) {
        let VersionWatermarks { highest, disputed, .. } = &self.versions;
        let kept = if self.cx.admit_version(version) { highest } else { disputed };
        kept.fetch_max(version.0, Ordering::Relaxed);
    }

    /// Like [`Self::saw_version`], for rows from hints and repairs. No client says whether their
    /// version is ahead, so the node's clock decides.
    pub(crate) fn saw_passed_on(&self, version: Version) {
        self.saw_version(version);
        if version.0 > self.cx.clocks.now() {
            self.saw_ahead(version, None);
        } else {
            self.saw_on_time(version);
        }
    }

    /// Records a version that later writes must exceed, unless it is too far ahead for clients to
    /// accept.
    pub(crate) fn saw_ahead(&self, version: Version, session: Option<u64>) {
        if version <= self.cx.highest_credible() {
            self.versions.ahead.add(version, session);
        }
    }

    /// Records a version that later writes will exceed anyway, unless the clocks are set back.
    pub(crate) fn saw_on_time(&self, version: Version) {
        let mut on_time = self.check_on_time();
        on_time.0 = on_time.0.max(version);
    }

    /// The version that the writes of a session must exceed.
    pub(crate) fn ahead_for(&self, session: u64) -> Version {
        drop(self.check_on_time());
        self.versions.ahead.for_session(session)
    }

    /// Detects that the clocks were set back, and then treats the highest on-time version as ahead.
    /// The median shows such a step only after the next reading, so this node's own clock is
    /// checked too.
    fn check_on_time(&self) -> MutexGuard<'_, (Version, u64)> {
        let mut on_time = self.versions.on_time.locked();
        let wall_ns = self.cx.env.clock.wall_ns();
        let (version, last_wall_ns) = &mut *on_time;
        let lead = Duration::from_nanos(version.0.saturating_sub(self.cx.clocks.now()));
        if wall_ns < *last_wall_ns || lead > self.cx.config.clock_tolerance() {
            self.saw_ahead(std::mem::take(version), None);
        }
        *last_wall_ns = wall_ns;
        on_time
    }

    /// Disputes the highest version if the other members do not confirm it.
    pub(crate) async fn review_versions(&self) {
        let cx = &self.cx;
        let VersionWatermarks { highest, disputed, ahead, .. } = &self.versions;
        cx.judge_floor();
        cx.learn_floor_for(self.highest_version()).await;
        let is_known = cx.clocks.earliest().is_some() && cx.clocks.floor.is_known();
        if !cx.admit_version(self.highest_version()) && is_known {
            // The current time replaces the valid versions that the disputed one has hidden.
            let now = cx.version_now();
            disputed.fetch_max(highest.swap(now.0, Ordering::Relaxed), Ordering::Relaxed);
            ahead.reset(now);
        }
    }

    /// Raises the floor to a version that an admin vouches for, durably.
    pub(crate) async fn raise_floor(&self, version: Version) -> Result<(), Failure> {
        self.cx.judge_floor();
        self.cx.clocks.floor.raise(version.0);
        if version > self.cx.highest_credible() {
            let detail = "the data was written under a clock that was ahead, and the cluster \
                          cannot accept that yet; help: see 'quorate status'";
            return Err(self.cx.failure(Code::ClockSkew, detail));
        }
        self.saw_passed_on(version);
        self.save_versions().await.map_err(|error| self.cx.failure(Code::Io, error.to_string()))
    }

    /// Allows a version from a backup, however far ahead it is. The floor is not raised for a
    /// version that the clocks will soon pass.
    pub(crate) async fn allow_restored(&self, version: Version) -> Result<(), Failure> {
        let is_leading = self.cx.floor_lead().is_some();
        let limit = if is_leading { self.cx.version_now() } else { self.cx.highest_credible() };
        if version > limit { self.raise_floor(version).await } else { Ok(()) }
    }

    /// The record to save, or `None` if `saved` is still sufficient. The saved floor only has to
    /// keep the versions credible, so an idle node writes nothing.
    fn unsaved_versions(&self, saved: VersionRecord) -> Option<VersionRecord> {
        let record = VersionRecord {
            version: self.highest_version(),
            disputed: self.disputed_version().unwrap_or_default(),
            floor_ns: self.cx.clocks.floor.now(),
            reached: self.cx.clocks.floor.reached(),
        };
        let essentials =
            |record: VersionRecord| (record.version, record.disputed, is_covered(&self.cx, record));
        (essentials(record) != essentials(saved)).then_some(record)
    }

    /// Whether the versions have changed in a way that a start could not recover from the journal.
    pub(crate) async fn has_urgent_versions(&self) -> bool {
        let saved = *self.versions.saved.lock().await;
        self.unsaved_versions(saved).is_some_and(|record| {
            record.disputed.max(saved.disputed) > Version(0)
                || is_covered(&self.cx, record) != is_covered(&self.cx, saved)
                || record.floor_ns >= saved.floor_ns.saturating_add(UNSAVED_NS)
        })
    }

    /// Saves the versions if they have changed.
    pub(crate) async fn save_versions(&self) -> Result<(), DataError> {
        let mut saved = self.versions.saved.lock().await;
        if let Some(record) = self.unsaved_versions(*saved) {
            self.data.run(move |data| data.save_versions(&record)).await?;
            *saved = record;
        }
        Ok(())
    }
}
