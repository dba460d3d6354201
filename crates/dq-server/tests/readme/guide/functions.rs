use std::ffi::{c_char, c_int, c_void};

use dq_server::{Extension, NodeBuilder};
use rusqlite::functions::FunctionFlags;

/// SQLite's own `lower` only handles ASCII.
fn register(db: rusqlite::Connection) -> rusqlite::Result<()> {
    let flags = FunctionFlags::SQLITE_UTF8 | FunctionFlags::SQLITE_DETERMINISTIC;
    db.create_scalar_function("unicode_lower", 1, flags, |call| {
        Ok(call.get::<Option<String>>(0)?.map(|text| text.to_lowercase()))
    })
}

unsafe extern "C" fn init(db: *mut c_void, error: *mut *mut c_char, _: *const c_void) -> c_int {
    // SAFETY: the arguments come from the SQLite that dq and rusqlite share.
    unsafe { rusqlite::auto_extension::init_auto_extension(db.cast(), error, register) }
}

fn with_functions(builder: NodeBuilder) -> NodeBuilder {
    // SAFETY: `init` only registers functions, and can run on any thread.
    builder.extension(unsafe { Extension::new(init) })
}
