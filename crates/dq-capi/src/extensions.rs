//! The functions in `dqlite.h` that C dqlite does not have. They use the prefix `dqx_` so that they cannot collide with
//! future additions to C dqlite.

use std::ffi::{c_int, c_ulonglong, c_void};
use std::panic::catch_unwind;

use dq_vfs::{Extension, ExtensionInit};

use crate::code::{ERROR, MISUSE, OK};
use crate::exports::{DqliteNode, call, functions};
use crate::node::NodeObject;
use crate::trace::{self, LogFn};

functions! {
    DqliteNode => NodeObject;

    /// Sets the weight that DESCRIBE reports until a client changes it. Call before starting the node.
    fn dqx_node_set_weight(weight: c_ulonglong) = |object| object.set_weight(weight);

    /// Sets the entry point of an SQLite extension for the node's connections, or NULL for none. Call before starting
    /// the node.
    fn dqx_node_set_extension_init(init: Option<ExtensionInit>) = |object| {
        // SAFETY: the header requires an entry point that any thread may call.
        object.set_extension(init.map(|init| unsafe { Extension::new(init) }))
    };
}

/// Sends log messages at or above `level` to a callback, or removes the callback.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn dqx_set_log_func(
    function: Option<LogFn>,
    arg: *mut c_void,
    level: c_int,
) -> c_int {
    match catch_unwind(|| trace::set_function(function, arg, level)) {
        Ok(true) => OK,
        Ok(false) => MISUSE,
        Err(_) => ERROR,
    }
}
