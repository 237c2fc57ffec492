//! The command `quorate dev`, completions, man pages and the view of `status` on a terminal.
