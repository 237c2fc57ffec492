//! Whether a gateway is open, after every sequence of up to three starts.

use serde_json::json;

use super::*;
use crate::host::container::configuration::file;

#[derive(Clone, Copy, Debug, PartialEq)]
enum File {
    Absent,
    Unreadable,
    NoKey,
    Says(bool),
}

#[derive(Clone, Copy, Debug)]
struct Start {
    file: File,
    variable: Option<bool>,
    adopts: bool,
}

/// The version that makes the first start of a volume.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Version {
    V0_1_9,
    V0_1_10,
    Present,
}

impl Start {
    fn all(adoptions: &[bool]) -> Vec<Self> {
        let files =
            [File::Absent, File::Unreadable, File::NoKey, File::Says(true), File::Says(false)];
        let mut starts = Vec::new();
        for file in files {
            for variable in [None, Some(true), Some(false)] {
                starts.extend(adoptions.iter().map(|&adopts| Self { file, variable, adopts }));
            }
        }
        starts
    }

    fn variables(self) -> SettingsLayer {
        let mut layer = SettingsLayer::default();
        if let Some(value) = self.variable {
            layer.set_variable(AUTHENTICATION, &value.to_string());
        }
        layer
    }

    fn read_file(self) -> Result<Option<SettingsLayer>, String> {
        match self.file {
            File::Absent => Ok(None),
            File::Unreadable => Err("cannot read it".to_owned()),
            File::NoKey => file::parse("[http]\nbind-address = ':9086'").map(Some),
            File::Says(value) => file::parse(&format!("[http]\nauth-enabled = {value}")).map(Some),
        }
    }

    /// Whether the gateway is open, and the history that the next start finds.
    fn run(self, version: Version, history: &VolumeHistory, joins: bool) -> (bool, VolumeHistory) {
        let as_released = |is_open: bool| VolumeHistory::Ignored { has_required_logins: !is_open };
        let stored = |text: Vec<u8>| VolumeHistory::Followed(LastStart::parse(&text).unwrap());

        if version == Version::V0_1_9 {
            let is_open = self.variable == Some(false);
            return (is_open, as_released(is_open));
        }
        if version == Version::V0_1_10 {
            let is_open = self.variable.map_or(self.file == File::Says(false), |is_on| !is_on);
            let file = self.read_file().unwrap().unwrap_or_default();
            let saved = json!({
                "variables": self.variables(), "file": file, "has_required_logins": !is_open,
            });
            return (is_open, stored(saved.to_string().into_bytes()));
        }

        // A new node learns only later that it joins.
        let is_new = matches!(history, VolumeHistory::New);
        let mut sources = SettingSources::new(
            self.variables(),
            Path::new("influxdb.conf"),
            self.read_file(),
            history,
            joins && !is_new,
            self.adopts,
        )
        .unwrap();
        if joins && is_new {
            sources.join();
        }

        let is_open = sources.are_open();
        match sources.closing_memory(is_open).or(sources.memory) {
            Some(memory) => (is_open, stored(serde_json::to_vec(&memory).unwrap())),
            None => (is_open, as_released(is_open)),
        }
    }
}

/// The starts of one volume so far, each with whether its gateway was open.
#[derive(Debug)]
struct Volume {
    version: Version,
    joins: bool,
    starts: Vec<(Start, bool)>,
}

impl Volume {
    /// The rules of the manual, for the last start.
    fn should_be_open(&self) -> bool {
        let ((last, _), earlier) = self.starts.split_last().unwrap();
        if let Some(is_on) = last.variable {
            return !is_on;
        }

        // A volume of 0.1.9 ignores the file, and remembers only its last start, until it adopts.
        let adoption = self
            .starts
            .iter()
            .position(|(start, _)| start.adopts && start.file != File::Unreadable);
        let followed_from = match (self.version, adoption) {
            (Version::V0_1_9, Some(adoption)) => adoption,
            (Version::V0_1_9, None) => return false,
            _ => 0,
        };

        let mut files = self.starts[followed_from..].iter().rev().map(|(start, _)| start.file);
        let last_read = files.find(|file| matches!(file, File::NoKey | File::Says(_)));
        let was_always_open =
            earlier[followed_from.saturating_sub(1)..].iter().all(|(_, is_open)| *is_open);
        let was_opened_by_file = self.version == Version::V0_1_10
            && self.starts[0].0.file == File::Says(false)
            && earlier.iter().skip(1).all(|(start, _)| start.variable.is_none());

        last_read == Some(File::Says(false))
            && was_always_open
            && (!self.joins || was_opened_by_file)
    }

    /// Tries each next start, and returns the number of sequences.
    fn explore(&mut self, history: &VolumeHistory) -> usize {
        let is_first = self.starts.is_empty();
        let version = if is_first { self.version } else { Version::Present };
        let may_adopt = self.version == Version::V0_1_9 && !is_first;
        let mut sequences = 0;

        for start in Start::all(if may_adopt { &[false, true] } else { &[false] }) {
            // Such a first start exits.
            if is_first && start.file == File::Unreadable && version != Version::V0_1_9 {
                continue;
            }

            let (is_open, next) = start.run(version, history, self.joins);
            let was_closed = self.starts.last().is_some_and(|(_, is_open)| !is_open);
            self.starts.push((start, is_open));
            assert_eq!(is_open, self.should_be_open(), "{self:?}");
            assert!(!(was_closed && is_open) || start.variable == Some(false), "{self:?}");

            sequences += 1;
            if self.starts.len() < 3 {
                sequences += self.explore(&next);
            }
            self.starts.pop();
        }
        sequences
    }
}

#[test]
fn no_sequence_of_starts_opens_a_gateway_by_accident() {
    let mut sequences = 0;
    for version in [Version::V0_1_9, Version::V0_1_10, Version::Present] {
        for joins in [false, true] {
            let mut volume = Volume { version, joins, starts: Vec::new() };
            sequences += volume.explore(&VolumeHistory::New);
        }
    }
    assert_eq!(sequences, 39_498);
}

#[test]
fn an_invalid_value_that_a_removed_variable_has_hidden_keeps_the_passwords() {
    let file = file::parse("[http]\nauth-enabled = 'maybe'").unwrap();
    let history = VolumeHistory::Followed(LastStart::new(&SettingsLayer::default(), &file, false));

    let unusable = Err("cannot use it".to_owned());
    let path = Path::new("influxdb.conf");
    let sources =
        SettingSources::new(SettingsLayer::default(), path, unusable, &history, false, false);
    assert!(!sources.unwrap().are_open());
}
