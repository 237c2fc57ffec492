//! Asks for confirmation at the terminal before something that cannot be undone.

use std::io::{IsTerminal, Write};

use crate::fail::Fail;

/// Goes on only if this word is typed.
pub(crate) fn confirm(word: &str) -> Result<(), Fail> {
    if !std::io::stdin().is_terminal() {
        return Err(Fail::failed("nothing was changed, because there is no terminal to ask on")
            .help("confirm with --yes"));
    }
    eprint!("{}", question(word));
    // Nobody would see the question.
    std::io::stderr().flush().map_err(Fail::output)?;
    let mut answer = String::new();
    std::io::stdin().read_line(&mut answer).map_err(Fail::failed)?;
    check_answer(&answer, word)
}

/// The question that asks for this word.
pub(crate) fn question(word: &str) -> String {
    format!("Type '{word}' to confirm: ")
}

/// Goes on only if the answer is this word.
pub(crate) fn check_answer(answer: &str, word: &str) -> Result<(), Fail> {
    if answer.trim() == word {
        return Ok(());
    }
    Err(Fail::failed(format!("nothing was changed, because the answer was not '{word}'")))
}
