//! Finds out whether the rest of the machine sees a mount. See mount_namespaces(7).

use std::fs::{self, File};
use std::os::fd::AsRawFd;

/// Returns whether the mount with this root is known to stay within this process's mount namespace.
pub(crate) fn hides(root: &File) -> bool {
    let read =
        |path: &str| String::from_utf8_lossy(&fs::read(path).unwrap_or_default()).into_owned();
    let info = read(&format!("/proc/self/fdinfo/{}", root.as_raw_fd()));
    let id = info.lines().find_map(|line| line.strip_prefix("mnt_id:"));
    let (own, init) = (read("/proc/self/mountinfo"), read("/proc/1/mountinfo"));
    id.and_then(|id| is_hidden(id.trim(), &own, &init)) == Some(true)
}

/// Judges by the mount tables of this process and of process 1. The latter is empty if it cannot be read.
fn is_hidden(id: &str, own: &str, init: &str) -> Option<bool> {
    let find = |id| own.lines().find(|line| line.split(' ').next() == Some(id));
    let mut fields = find(id)?.split(' ').skip(1);
    let (parent, device) = (find(fields.next()?)?, fields.next()?);
    if init
        .lines()
        .any(|line| line.split(' ').nth(2) == Some(device))
    {
        return Some(false);
    }
    let parent_has = |tag| parent.split(' ').any(|field| field.starts_with(tag));
    // systemd makes a service's mounts slaves of the machine's, and then shares them again.
    Some(parent_has("master:") || !parent_has("shared:") && !init.is_empty())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mount_is_hidden_unless_it_propagates() {
        let (bare, volume) = (
            "1 0 8:1 / / rw shared:1 - ext4 sda rw",
            "7 5 0:9 / /app rw - fuse dq rw",
        );
        for (tags, init, expected) in [
            ("", volume, false),
            ("master:1 ", volume, false),
            ("shared:2 ", bare, false),
            ("", "", false),
            ("", bare, true),
            ("shared:2 master:1 ", bare, true),
            ("shared:2 master:1 ", "", true),
        ] {
            let own = format!("5 4 8:1 / / rw {tags}- ext4 sda rw\n{volume}");
            assert_eq!(is_hidden("7", &own, init), Some(expected), "{tags}, {init}");
        }
    }
}
