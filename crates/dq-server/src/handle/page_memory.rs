//! The memory limit for database pages: either configured, or a share of the memory available to the process.

use std::fmt;
use std::path::Path;

use dq_os::memory::allowed;

/// The default limit, as a divisor of the available memory. The rest is left for requests and responses, SQLite, the
/// log, other processes and the page cache.
const SHARE: u64 = 2;

/// The memory limit for SQLite's temporary files, as a divisor of the available memory and as an absolute cap. Larger
/// files spill to disk.
const TEMP_SHARE: u64 = 8;
const TEMP_BYTES_MAX: u64 = 64 << 20;

/// The smallest limit that can be configured.
const BYTES_MIN: u64 = 1 << 20;

/// Why a configured limit is rejected. Sizes are in bytes.
#[derive(Debug, PartialEq, Eq)]
enum LimitError {
    /// It is below [`BYTES_MIN`].
    TooLow,
    /// It exceeds the memory that is available to the process.
    TooHigh { configured: u64, available: u64 },
}

impl fmt::Display for LimitError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("--memory (NodeBuilder::memory) ")?;
        match self {
            LimitError::TooLow => write!(f, "must be at least {} MiB", BYTES_MIN >> 20),
            LimitError::TooHigh {
                configured,
                available,
            } => write!(
                f,
                "is {} MiB, more than the {} MiB that this process may use: lower it",
                configured >> 20,
                available >> 20
            ),
        }
    }
}

/// Parses a size with a unit, such as `512M` or `4G`. Units are powers of 1024, and `MiB` and `MB` mean the same as
/// `M`.
///
/// # Errors
/// A message for the user if the text is not a valid size.
pub fn parse(text: &str) -> Result<u64, String> {
    // A bare number would be taken for bytes, which is rarely what was meant.
    let has_unit = text.ends_with(|c: char| c.is_ascii_alphabetic());
    match parse_size::Config::new().with_binary().parse_size(text) {
        Ok(bytes) if has_unit => Ok(bytes),
        Err(parse_size::Error::PosOverflow) => Err("the size is too large".to_owned()),
        _ => Err("expected a size with a unit, such as 512M or 4G".to_owned()),
    }
}

/// Limits this process's page memory to `configured` bytes, or by default to half of the available memory. Further pages
/// spill to a file in `directory`. See [`dq_vfs::limit_page_memory`].
///
/// # Errors
/// The limit is too low or too high. The message says which.
pub fn limit(configured: Option<u64>, directory: &Path) -> Result<(), String> {
    let bytes = limit_on(Path::new("/"), configured).map_err(|error| error.to_string())?;
    dq_vfs::limit_page_memory(bytes, directory);
    Ok(())
}

/// Returns the limit in bytes that applies unless one is configured.
pub fn default_limit() -> u64 {
    limit_on(Path::new("/"), None).map_or(u64::MAX, |bytes| bytes as u64)
}

/// Like [`parse`], but also accepts `never`, which exceeds every size.
///
/// # Errors
/// A message for the user.
pub fn parse_threshold(text: &str) -> Result<u64, String> {
    match text {
        "never" => Ok(u64::MAX),
        size => parse(size).map_err(|why| format!("{why}, or never")),
    }
}

/// Returns how many bytes of memory SQLite's temporary files may use in this process.
pub(crate) fn for_temporary_files() -> u64 {
    temp_limit_on(Path::new("/"))
}

fn temp_limit_on(root: &Path) -> u64 {
    allowed(root).map_or(TEMP_BYTES_MAX, |allowed| {
        (allowed / TEMP_SHARE).min(TEMP_BYTES_MAX)
    })
}

/// Returns the limit in bytes. It is unlimited if none was configured and the machine's memory size is unknown.
fn limit_on(root: &Path, configured: Option<u64>) -> Result<usize, LimitError> {
    let bytes = match (configured, allowed(root)) {
        (Some(bytes), _) if bytes < BYTES_MIN => return Err(LimitError::TooLow),
        (Some(configured), Some(available)) if configured > available => {
            return Err(LimitError::TooHigh {
                configured,
                available,
            });
        }
        (Some(bytes), _) => bytes,
        (None, Some(allowed)) => (allowed / SHARE).max(BYTES_MIN),
        (None, None) => u64::MAX,
    };
    Ok(usize::try_from(bytes).unwrap_or(usize::MAX))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn size_requires_a_unit() {
        for (text, bytes) in [
            ("512M", 512 << 20),
            ("4G", 4 << 30),
            ("1.5G", 3 << 29),
            ("1 MiB", 1 << 20),
            ("64kb", 64 << 10),
        ] {
            assert_eq!(parse(text), Ok(bytes), "{text}");
        }
        for text in [
            "",
            "512",
            "M",
            "-1M",
            "1,5G",
            "4X",
            "4GG",
            "99999999999999999999M",
            "99999999T",
        ] {
            assert!(parse(text).is_err(), "{text}");
        }
    }

    #[test]
    fn size_of_this_machine_is_known() {
        assert!(allowed(Path::new("/")) > Some(BYTES_MIN));
    }

    #[cfg(target_os = "linux")]
    #[test]
    fn page_memory_is_half_of_lowest_limit() {
        let root = tempfile::tempdir().unwrap();
        let write = |path: &str, text: &str| {
            let path = root.path().join(path);
            std::fs::create_dir_all(path.parent().unwrap()).unwrap();
            std::fs::write(path, text).unwrap();
        };
        let limit = |configured| limit_on(root.path(), configured);
        // Without any files, as under `ProcSubset=pid`, the kernel tells the machine's size.
        let machine = allowed(root.path()).expect("it is known") as usize;
        assert_eq!(limit(None), Ok(machine / 2));
        assert!(limit(Some(1 << 60)).is_err());
        write(
            "proc/meminfo",
            "MemTotal:       1048576 kB\nMemFree: 1 kB\n",
        );
        assert_eq!(limit(None), Ok(512 << 20));
        assert_eq!(temp_limit_on(root.path()), 64 << 20);

        write("proc/self/cgroup", "0::/a/b\n");
        write("sys/fs/cgroup/a/b/memory.max", "max\n");
        assert_eq!(limit(None), Ok(512 << 20));
        write("sys/fs/cgroup/a/memory.max", "314572800\n");
        assert_eq!(limit(None), Ok(150 << 20));
        assert_eq!(limit(Some(300 << 20)), Ok(300 << 20));
        assert_eq!(
            limit(Some(301 << 20)).unwrap_err().to_string(),
            "--memory (NodeBuilder::memory) is 301 MiB, more than the 300 MiB that this process may use: lower it"
        );
        assert_eq!(
            limit(Some(1)).unwrap_err().to_string(),
            "--memory (NodeBuilder::memory) must be at least 1 MiB"
        );
        write("sys/fs/cgroup/a/b/memory.high", "209715200\n");
        assert_eq!(limit(None), Ok(100 << 20));

        // cgroup v1, in a container that cannot see its own path.
        write(
            "proc/self/cgroup",
            "7:cpu:/x\n4:cpuset,memory:/docker/0123\n0::/\n",
        );
        write("sys/fs/cgroup/memory/memory.limit_in_bytes", "104857600\n");
        assert_eq!(limit(None), Ok(50 << 20));
        assert_eq!(temp_limit_on(root.path()), 100 << 17);
    }
}
