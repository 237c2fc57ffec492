//! The script `run`, which starts the node of a host without systemd.
//!
//! Invariants: in a host's directory, the script runs the node of that directory. Anywhere else, it
//! runs that of the directory for which it was written. A rewrite keeps the program, the flags and
//! what the user has added.

use std::{
    ffi::OsString,
    iter,
    path::{Path, PathBuf},
    str::Chars,
};

use quorate_protocol::name::shell_word;

const FIND_DIR: &str = "dir=$(dirname \"$(readlink -f \"$0\")\")\n";
/// The start of the line that names the directory for which the script was written.
const FALLBACK: &str = "[ -e \"$dir/host.json\" ] || dir=";
/// The `=` tells the node that this is no script of 0.1.6 or earlier.
const FILE_FLAGS: &str = "--config \"$dir/node.toml\" --certs=\"$dir/certs\"";

pub(super) fn quoted(path: &Path) -> String {
    shell_word(&path.to_string_lossy()).into_owned()
}

/// The text of a new script.
pub(super) fn text(program: &Path, dir: &Path, flags: &[String]) -> String {
    let flags = flags.iter().map(|flag| shell_word(flag)).collect::<Vec<_>>().join(" ");
    let program = quoted(program);
    let dir = quoted(dir);
    format!(
        "#!/bin/sh\n# Runs the node in the foreground.\n{FIND_DIR}{FALLBACK}{dir}\nexec {program} node {FILE_FLAGS} {flags}\n"
    )
}

/// The directory for which a script was written.
pub(super) fn directory(script: &str) -> Option<PathBuf> {
    let dir = match script.split_once(FALLBACK) {
        Some((_, rest)) => words(rest).next()?,
        None => words(script.split_once(" --config ")?.1).next()?.parent()?.to_owned(),
    };
    let is_ours = script.contains(FALLBACK) || script.contains(&fixed_files(&dir));
    (is_ours && dir.is_absolute()).then_some(dir)
}

/// The script for another directory, in the present form. One that these commands have not written
/// stays as it is.
pub(super) fn moved(script: &str, to: &Path) -> String {
    let Some(from) = directory(script) else { return script.to_owned() };
    let fallback = |dir: &Path| format!("{FALLBACK}{}\n", quoted(dir));
    if script.contains(FALLBACK) {
        return script.replace(&fallback(&from), &fallback(to));
    }
    let is_comment = |line: &&str| line.starts_with('#');
    let comments = script.split_inclusive('\n').take_while(is_comment).map(str::len).sum();
    let (head, commands) = script.split_at(comments);
    format!("{head}{FIND_DIR}{}{}", fallback(to), commands.replace(&fixed_files(&from), FILE_FLAGS))
}

/// The flags with which 0.1.6 and earlier releases name the files.
fn fixed_files(dir: &Path) -> String {
    format!("--config {} --certs {}", quoted(&dir.join("node.toml")), quoted(&dir.join("certs")))
}

/// The directory and the further flags, if a script of 0.1.6 may have given these arguments.
pub(super) fn released_line(arguments: &[OsString]) -> Option<(&Path, &[OsString])> {
    let [_, first, config, second, certs, flags @ ..] = arguments else { return None };
    let dir = Path::new(config).parent().filter(|dir| dir.is_absolute())?;
    let are_its_files = dir.join("node.toml") == *config && dir.join("certs") == *certs;
    (first == "--config" && second == "--certs" && are_its_files).then_some((dir, flags))
}

/// The words of a shell's command, without their quotes. Some may be empty.
fn words(text: &str) -> impl Iterator<Item = PathBuf> {
    let mut characters = text.chars();
    iter::from_fn(move || (!characters.as_str().is_empty()).then(|| next_word(&mut characters)))
}

fn next_word(characters: &mut Chars<'_>) -> PathBuf {
    let mut word = String::new();
    let mut quote = None;
    while let Some(character) = characters.next() {
        match (quote, character) {
            (None, ' ' | '\t' | '\n' | ';' | '&' | '|' | '<' | '>' | '(' | ')') => break,
            (None, '\'' | '"') => quote = Some(character),
            (None, '\\') => word.extend(characters.next()),
            (Some(open), _) if open == character => quote = None,
            _ => word.push(character),
        }
    }
    word.into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_script_of_any_release_names_its_directory_and_follows_a_move() {
        let program = Path::new("/bin/quorate");
        let flags = ["--bootstrap".to_owned()];
        let dirs = ["/srv/q", "/srv/my q", "/srv/it's", "/srv/it's $5 \\ \"q\""].map(Path::new);
        for (from, to) in dirs.into_iter().zip(dirs.into_iter().rev()) {
            let released = format!(
                "#!/bin/sh\n# Runs the node in the foreground.\nexec /bin/quorate node {} --bootstrap\n",
                fixed_files(from)
            );
            for script in [released, text(program, from, &flags)] {
                assert_eq!(directory(&script).as_deref(), Some(from));
                assert_eq!(moved(&script, to), text(program, to, &flags));
                let edited = script.replace("exec", "ulimit -n 9000\nexec");
                assert!(moved(&edited, to).contains("\nulimit -n 9000\nexec"));
            }
        }
        let foreign = "#!/bin/sh\nexec quorate node --config /etc/q/node.toml --certs /etc/keys\n";
        assert_eq!((directory(foreign), &*moved(foreign, dirs[0])), (None, foreign));
    }
}
