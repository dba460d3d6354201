//! Recognizes the drivers that need more protection than SQLite's errors give them.

use nix::libc;

/// Returns whether this process has PHP's PDO, whose `fetchAll` drops the error of the last `sqlite3_step`.
pub(super) fn has_pdo() -> bool {
    // SAFETY: the name is terminated, and the address is not used.
    !unsafe { libc::dlsym(libc::RTLD_DEFAULT, c"php_pdo_register_driver".as_ptr()) }.is_null()
}

/// Returns whether the process of a thread has JDBC, which never asks SQLite whether a transaction is still open.
pub fn has_jdbc(thread: u32) -> bool {
    let libraries = std::fs::read(format!("/proc/{thread}/maps"));
    String::from_utf8_lossy(&libraries.unwrap_or_default()).contains("libsqlitejdbc")
}
