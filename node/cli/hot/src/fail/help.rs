//! Shows the advice of an error about an outage on `help:` lines, below its facts.
//!
//! Invariants: the first help is to look at the status, and the least likely cause comes last. Text
//! that is not known to be such advice stays where it is.

/// The plain advice to look at the status, and its wording as a line of help.
const SEE_STATUS: &str = "see 'quorate status'";
const STATUS_HELP: &str = "'quorate status' shows the state of the nodes";
/// The beginnings of the clauses that are advice, in the order in which they are shown.
const ADVICE: [&str; 4] =
    [SEE_STATUS, "--consistency one ", "a lower --consistency ", "behind a NAT, "];

/// The text of an error, with a line for each piece of advice. An error that only points to the
/// status stays on one line.
pub fn with_help_lines(text: &str) -> String {
    let (mut shown, mut advice) = separate(text);
    if advice.iter().all(|clause| clause.starts_with(SEE_STATUS)) {
        return text.to_owned();
    }
    if !advice[0].starts_with(SEE_STATUS) {
        advice.insert(0, SEE_STATUS);
    }

    for clause in advice {
        shown.push_str("\n  help: ");
        shown.push_str(if clause == SEE_STATUS { STATUS_HELP } else { clause });
    }
    shown
}

/// The text of an error without its advice, for a warning that may be repeated.
pub fn without_help(text: &str) -> String {
    separate(text).0
}

/// Splits a text into its facts, and the first clause of each kind of advice.
fn separate(text: &str) -> (String, Vec<&str>) {
    // A text of several lines has a layout of its own.
    if text.contains('\n') {
        return (text.to_owned(), Vec::new());
    }

    let mut clauses = text.split("; ");
    let mut facts = clauses.next().unwrap_or_default().to_owned();
    let mut advice = [None; ADVICE.len()];
    for clause in clauses {
        let Some(kind) = ADVICE.iter().position(|start| clause.starts_with(start)) else {
            facts.push_str("; ");
            facts.push_str(clause);
            continue;
        };

        // The advice may be the end of a reason in parentheses.
        let is_enclosed = facts.matches('(').count() > facts.matches(')').count();
        let end = clause.find(')').filter(|_| is_enclosed).unwrap_or(clause.len());
        let (help, rest) = clause.split_at(end);
        facts.push_str(rest);

        // A clause such as "see 'quorate status' and try again" says more than the plain one.
        if advice[kind].is_none_or(|earlier| earlier == SEE_STATUS) {
            advice[kind] = Some(help);
        }
    }
    (facts, advice.into_iter().flatten().collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_status_comes_first_and_a_translation_last() {
        let text = "cannot read (no answer from n2; behind a NAT, use --translate); see 'quorate \
                    status'; --consistency one reads less; an INTO has run";
        let expected = [
            "cannot read (no answer from n2); an INTO has run",
            "  help: 'quorate status' shows the state of the nodes",
            "  help: --consistency one reads less",
            "  help: behind a NAT, use --translate",
        ];
        assert_eq!(with_help_lines(text), expected.join("\n"));
        assert_eq!(without_help(text), expected[0]);

        let alone = with_help_lines("no answer from n2; behind a NAT, use --translate");
        assert_eq!(alone.lines().nth(1), Some(expected[1]));
    }

    #[test]
    fn other_texts_stay() {
        for text in [
            "",
            "a; b (c; d)",
            "--consistency one is no level",
            "a; see 'quorate status'",
            "a; behind a NAT, b\nc",
        ] {
            assert_eq!(with_help_lines(text), text);
        }
    }
}
