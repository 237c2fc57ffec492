//! Reads collectd's `types.db`, which names the values that packets identify only by position.
//!
//! Invariant: as in collectd and InfluxDB, a line that defines no type is skipped, and a later type
//! replaces an earlier one.

use std::{collections::HashMap, fs, io, path::Path};

/// The names of the values of each type.
#[derive(Default)]
pub(super) struct CollectdTypesDb(HashMap<String, Vec<String>>);

impl CollectdTypesDb {
    /// Reads a file, or all files below a directory in the order of their names.
    pub(super) fn load(path: &Path) -> Result<Self, String> {
        let mut types = Self::default();
        let problem = match types.add_files(path) {
            Ok(()) if !types.0.is_empty() => return Ok(types),
            Ok(()) => "has no types".to_owned(),
            Err(error) => format!("cannot be read: {error}"),
        };
        Err(format!("{} {problem}; copy types.db from a machine with collectd", path.display()))
    }

    fn add_files(&mut self, path: &Path) -> io::Result<()> {
        if !path.is_dir() {
            self.add(&String::from_utf8_lossy(&fs::read(path)?));
            return Ok(());
        }
        let entries = fs::read_dir(path)?.map(|entry| entry.map(|entry| entry.path()));
        let mut paths = entries.collect::<io::Result<Vec<_>>>()?;
        paths.sort_unstable();
        for path in paths {
            // Packages leave dangling links behind, and the other files may still have every type
            // that is sent.
            if path.is_symlink() && !path.exists() {
                tracing::warn!(path = %path.display(), "collectd_typesdb contains a broken symbolic link, which is skipped");
            } else {
                self.add_files(&path)?;
            }
        }
        Ok(())
    }

    /// Adds lines such as `if_octets  rx:DERIVE:0:U, tx:DERIVE:0:U`.
    pub(super) fn add(&mut self, text: &str) {
        self.0.extend(text.lines().filter_map(|line| {
            let mut words = line.split_whitespace().take_while(|word| !word.starts_with('#'));
            let kind = words.next()?;
            let names = words.map(|source| {
                let (name, rest) = source.split_once(':')?;
                (rest.split(':').count() == 3).then(|| name.to_owned())
            });
            let names = names.collect::<Option<Vec<_>>>().filter(|names| !names.is_empty())?;
            Some((kind.to_owned(), names))
        }));
    }

    pub(super) fn names(&self, kind: &str) -> Option<&[String]> {
        self.0.get(kind).map(Vec::as_slice)
    }
}
