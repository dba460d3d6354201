//! What Linux's `/proc` says about a process or a thread.
//!
//! The crate `procfs` does not fit: it fails to read the status of a thread whose name is not UTF-8, and the kernel cuts names
//! after 15 bytes, even within a character.

use std::fmt::Display;
use std::{fs, io};

/// A task's file `status`. Unlike `stat`, it can be read while the task waits for a FUSE mount within `execve`.
#[derive(Debug, Default)]
pub struct Status(String);

impl Status {
    /// Reads the status of a task, which is a process id, a thread id or `thread-self`.
    ///
    /// # Errors
    /// The task has ended, or `/proc` is not mounted.
    pub fn of(task: impl Display) -> io::Result<Status> {
        fs::read(format!("/proc/{task}/status"))
            .map(|text| Status(String::from_utf8_lossy_owned(text)))
    }

    /// Returns the value of a field, such as `PPid`.
    pub fn field(&self, name: &str) -> Option<&str> {
        let mut fields = self.0.lines().filter_map(|line| line.split_once(':'));
        fields.find_map(|(key, value)| (key == name).then_some(value.trim()))
    }

    /// Returns the id of the parent process.
    pub fn parent(&self) -> Option<u32> {
        self.field("PPid")?.parse().ok()
    }

    /// Returns the letter of the task's state: `T` if a signal has stopped it, and `t` if a debugger has.
    pub fn state(&self) -> Option<char> {
        self.field("State")?.chars().next()
    }
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use super::*;

    #[test]
    fn name_may_end_within_a_character_and_look_like_a_field() {
        nix::sys::prctl::set_name(c"a\nPPid:\t7 \xc3").unwrap();
        let status = Status::of("thread-self").unwrap();
        assert_eq!(status.parent(), Some(std::os::unix::process::parent_id()));
        assert_eq!(status.state(), Some('R'));
        assert_eq!(status.field("Pi"), None);
    }
}
