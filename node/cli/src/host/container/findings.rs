//! The one message of a container that cannot start.
//!
//! Invariant: it names all obstacles, with all the lines that the service lacks, so one edit is
//! enough.

/// What keeps the container from starting, and the additions to the service that remove it.
#[derive(Clone, Default)]
pub(super) struct StartupObstacles {
    pub(super) obstacles: Vec<String>,
    pub(super) needs_root: bool,
    pub(super) capabilities: Vec<&'static str>,
    /// Variables, as `NAME=VALUE`.
    pub(super) variables: Vec<String>,
    /// A mount, as `VOLUME:PATH`.
    pub(super) mount: Option<String>,
}

impl StartupObstacles {
    /// Lists the obstacles and the additions between two sentences.
    pub(super) fn message(&self, head: &str, tail: &str) -> String {
        let mut text = format!("{head}:\n");
        for obstacle in &self.obstacles {
            text += &format!("  * {obstacle}\n");
        }

        let (lines, flags) = self.additions();
        if !lines.is_empty() {
            text += "Add these lines to the service in its Compose file:\n\n";
            for line in lines {
                text += &format!("    {line}\n");
            }
            text += &format!("\nWith 'docker run', add '{}'. ", flags.join(" "));
        }

        text + tail
    }

    /// The additions as lines of a Compose file, and as flags of `docker run`.
    fn additions(&self) -> (Vec<String>, Vec<String>) {
        let mut lines = Vec::new();
        let mut flags = Vec::new();
        if self.needs_root {
            lines.push("user: root".to_owned());
            flags.push("--user 0".to_owned());
        }

        let capabilities: Vec<_> = self.capabilities.iter().map(ToString::to_string).collect();
        for (key, flag, values) in [
            ("cap_add", "--cap-add", &capabilities[..]),
            ("environment", "-e", &self.variables[..]),
            ("volumes", "-v", self.mount.as_slice()),
        ] {
            if !values.is_empty() {
                lines.push(format!("{key}:"));
            }
            for value in values {
                lines.push(format!("  - {value}"));
                flags.push(format!("{flag} {value}"));
            }
        }
        (lines, flags)
    }
}
