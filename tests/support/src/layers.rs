//! Checks that the top-level modules of a crate depend on each other in one direction only. A
//! crate has its order in its own `layers.rs`.
//!
//! Invariant: every module has a place in the order. Tests may import any module. Comments do not
//! count.

use std::{
    collections::BTreeSet,
    fs,
    path::{Path, PathBuf},
};

/// A source file without its comments and its tests.
pub struct Source {
    /// The path below `src`.
    pub path: PathBuf,
    pub module: String,
    pub code: String,
}

fn files_in(directory: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(directory).unwrap().map(|entry| entry.unwrap().path());
    entries.flat_map(|path| if path.is_dir() { files_in(&path) } else { vec![path] }).collect()
}

/// The source files of the crate in the directory `package`.
pub fn sources(package: &str) -> Vec<Source> {
    let root = Path::new(package).join("src");
    let source = |file: PathBuf| {
        let path = file.strip_prefix(&root).unwrap().to_owned();
        let stem = path.with_extension("");
        let module = stem.iter().next()?.to_str()?.to_owned();
        let is_test = stem.iter().any(|name| name == "tests");
        if is_test || path.extension()? != "rs" || module == "lib" || module == "layers" {
            return None;
        }
        let text = fs::read_to_string(&file).unwrap();
        let lines = text.lines().take_while(|line| *line != "mod tests {");
        let code: Vec<&str> = lines.filter(|line| !line.trim_start().starts_with("//")).collect();
        Some(Source { path, module, code: code.join("\n") })
    };
    files_in(&root).into_iter().filter_map(source).collect()
}

fn is_in_name(character: char) -> bool {
    character.is_alphanumeric() || character == '_'
}

/// The first name of every path that begins at the crate's root. `depth` is the number of `super`s
/// that lead there.
pub fn imports(code: &str, depth: usize) -> BTreeSet<&str> {
    let mut names = Vec::new();
    for root in ["crate::".to_owned(), "super::".repeat(depth)] {
        for rest in code.split(&root).skip(1) {
            let Some(list) = rest.strip_prefix('{') else {
                names.push(rest);
                continue;
            };
            names.push(list);
            let mut open = 1;
            for (at, character) in list.char_indices() {
                match character {
                    '{' => open += 1,
                    '}' if open == 1 => break,
                    '}' => open -= 1,
                    ',' if open == 1 => names.push(&list[at + 1..]),
                    _ => {}
                }
            }
        }
    }
    let first =
        names.into_iter().filter_map(|rest| rest.trim_start().split(|c| !is_in_name(c)).next());
    first.filter(|name| !name.is_empty()).collect()
}

/// Fails if a module of the crate in `package` imports one that stands before it in `order`.
/// `foreign` has the names at the crate's root that any module may import.
pub fn assert_order(package: &str, order: &[&str], foreign: &[&str]) {
    let sources = sources(package);
    let modules: BTreeSet<&str> = sources.iter().map(|source| &source.module[..]).collect();
    assert_eq!(modules, order.iter().copied().collect(), "every module needs a place in ORDER");
    let mut upwards = Vec::new();
    for Source { path, module, code } in &sources {
        let allowed = &order[order.iter().position(|name| name == module).unwrap()..];
        for name in imports(code, path.iter().count()) {
            if !allowed.contains(&name) && !foreign.contains(&name) {
                upwards.push(format!("{} imports {name}", path.display()));
            }
        }
    }
    assert!(upwards.is_empty(), "hand these modules what they need, or move it down: {upwards:#?}");
}

#[test]
fn imports_are_found_in_lists_in_paths_and_through_super() {
    let code = "use crate::{\n    a::{x, y},\n    b,\n};\nuse super::z;\nuse super::super::c::z;\nfn f(_: crate::d::T) {}";
    assert_eq!(imports(code, 2), BTreeSet::from(["a", "b", "c", "d"]));
}
