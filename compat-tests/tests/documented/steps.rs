//! Tests as lists of commands, so that it is known what an ignored test runs, without running it.

use std::process::{Command, Stdio};
use std::time::Instant;

use dq_blackbox::program::Run;

/// A command that has to succeed.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Step {
    command: &'static str,
    is_documented: bool,
    values: &'static [(&'static str, &'static str)],
    before: &'static str,
    after: &'static str,
    output: &'static str,
    /// Set if the command may fetch packages.
    pub(crate) is_online: bool,
}

/// Returns a step with a command of the manual.
pub(crate) const fn documented(command: &'static str) -> Step {
    Step {
        is_documented: true,
        ..aside(command)
    }
}

/// Returns a step with a command of the test's own.
pub(crate) const fn aside(command: &'static str) -> Step {
    Step {
        command,
        is_documented: false,
        values: &[],
        before: "",
        after: "",
        output: "",
        is_online: false,
    }
}

impl Step {
    /// Replaces what stands for the reader's own values, and numbers that make the command long.
    pub(crate) const fn with(self, values: &'static [(&'static str, &'static str)]) -> Step {
        Step { values, ..self }
    }

    pub(crate) const fn before(self, before: &'static str) -> Step {
        Step { before, ..self }
    }

    pub(crate) const fn after(self, after: &'static str) -> Step {
        Step { after, ..self }
    }

    /// Sets a text that the output has to contain.
    pub(crate) const fn prints(self, output: &'static str) -> Step {
        Step { output, ..self }
    }

    pub(crate) const fn online(self) -> Step {
        Step {
            is_online: true,
            ..self
        }
    }

    /// Returns the command as the manual has it.
    pub(crate) fn documented(&self) -> Option<&'static str> {
        self.is_documented.then_some(self.command)
    }

    /// Runs the command in `shell`, which takes it as its last argument.
    pub(crate) fn run(&self, shell: &mut Command) {
        let mut text = self.command.to_owned();
        for (name, value) in self.values {
            assert!(text.contains(name), "{name} in {text}");
            text = text.replace(name, value);
        }
        let text = format!("{} {text} {}", self.before, self.after);
        let began = Instant::now();
        let (code, printed) = as_typed(shell).arg(&text).ends();
        let wanted = self.output;
        let is_right = code == Some(0) && printed.contains(wanted);
        assert!(
            is_right,
            "{text}: {code:?}, expected {wanted:?}:\n{printed}"
        );
        println!("{:4} s  {}", began.elapsed().as_secs(), text.trim());
    }
}

/// Removes the variables that cargo and the scripts set for tests: with them, crates would be compiled again.
fn as_typed(shell: &mut Command) -> &mut Command {
    const SET: &str = "CARGO_PKG_ CARGO_MANIFEST_ LD_LIBRARY_PATH LIBSQLITE3_ SQLITE_ PROPTEST_ DQ_SERVER DQ_BINARY DQ_BUILT";
    for (name, _) in std::env::vars_os() {
        if SET
            .split(' ')
            .any(|set| name.to_string_lossy().starts_with(set))
        {
            shell.env_remove(name);
        }
    }
    shell.stdin(Stdio::null())
}
