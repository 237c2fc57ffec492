//! Checks that each public async call, future and stream of the client and of InfluxQL says whether
//! it is safe to cancel.

use std::{fs, path::Path};

/// Whether the item at the start of `rest`, which is a part of `file`, can be awaited or polled.
fn is_async(rest: &str, file: &str) -> bool {
    let head = rest.split(['{', ';']).next().unwrap();
    if let Some(named) = head.strip_prefix("pub struct ") {
        let name = named.split(|character: char| !character.is_alphanumeric()).next().unwrap();
        return ["Stream", "Future"]
            .iter()
            .any(|trait_name| file.contains(&format!("{trait_name} for {name}")));
    }
    let returns = |what: &str| head.starts_with("pub fn ") && head.contains(what);
    head.starts_with("pub async fn ")
        || returns("-> impl Future")
        || returns("-> impl Stream")
        || (head.starts_with("pub type ") && head.contains("BoxStream"))
}

/// Whether the code ends inside an `impl` block that is hidden as a whole.
fn is_in_hidden_block(code: &str) -> bool {
    code.rsplit_once("#[doc(hidden)]\nimpl").is_some_and(|(_, block)| !block.contains("\n}\n"))
}

/// The first lines of the items that lack the statement.
fn silent_items(file: &str) -> Vec<&str> {
    let is_silent = |at: &usize| {
        let above = file[..*at].trim_end().lines().rev().map(str::trim);
        let mut above = above.take_while(|line| line.starts_with("///") || line.starts_with("#["));
        is_async(&file[*at..], file)
            && !is_in_hidden_block(&file[..*at])
            && !above.any(|line| line == "/// # Cancel safety" || line == "#[doc(hidden)]")
    };
    let items = file.match_indices("pub ").map(|(at, _)| at).filter(is_silent);
    items.map(|at| file[at..].lines().next().unwrap()).collect()
}

fn search(path: &Path, found: &mut Vec<String>) {
    for entry in fs::read_dir(path).into_iter().flatten() {
        search(&entry.unwrap().path(), found);
    }
    if path.extension().is_some_and(|extension| extension == "rs") {
        let file = fs::read_to_string(path).unwrap();
        found.extend(silent_items(&file).iter().map(|item| format!("{}: {item}", path.display())));
    }
}

#[test]
fn every_public_async_call_and_stream_says_whether_it_is_cancel_safe() {
    let call = "pub async fn call() {}";
    let sample = format!(
        "/// Text.\n{call}\n/// # Cancel safety\n/// Yes.\n#[boxed]\n{call}\npub struct A;\nimpl Stream for A {{}}"
    );
    assert_eq!(silent_items(&sample), [call, "pub struct A;"]);

    let client = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../client");
    let mut found = Vec::new();
    for sources in ["src", "influxql/src"].map(|directory| client.join(directory)) {
        assert!(sources.is_dir(), "{}", sources.display());
        search(&sources, &mut found);
    }
    assert!(found.is_empty(), "give these items a section \"# Cancel safety\": {found:#?}");
}
