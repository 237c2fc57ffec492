//! Errors that know their remedy.
//!
//! Invariant: the message of such an error is its facts, followed by its remedy. A program that
//! lays the two out differently asks for each, and never splits the message.

/// Stands before each remedy in a message of one line.
pub const HELP_SEPARATOR: &str = "; help: ";

/// An error whose facts and remedy are available separately.
pub trait Advised {
    /// What has happened, on one line.
    fn facts(&self) -> String;

    /// What the user can do about it.
    fn remedy(&self) -> Option<String>;

    /// The facts and the remedy on one line.
    fn message(&self) -> String {
        match self.remedy() {
            Some(remedy) => format!("{}{HELP_SEPARATOR}{remedy}", self.facts()),
            None => self.facts(),
        }
    }
}
