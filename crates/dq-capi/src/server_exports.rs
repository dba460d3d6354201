//! The `dqlite_server_*` functions. They return 0 or an error code. This part of the API has no `errmsg`, so failures
//! are logged.

use std::ffi::{c_char, c_int, c_uint, c_ulonglong, c_void};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::ptr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use dq_os::fork::Owner;

use crate::code::{ERROR, MISUSE, OK, Result, misuse};
use crate::dial::ConnectFn;
use crate::exports::{functions, path, text};
use crate::lock::CheckedMutex;
use crate::owner;
use crate::raft_trace::{Callback, TraceFn, Tracer};
use crate::server::ServerObject;

/// The object behind `struct dqlite_server`.
#[derive(Debug)]
pub struct DqliteServer {
    object: CheckedMutex<ServerObject>,
    id: Arc<AtomicU64>,
    tracer: Arc<Tracer>,
    owner: Owner,
}

/// Creates a server without starting it.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn dqlite_server_create(
    dir: *const c_char,
    out: *mut *mut DqliteServer,
) -> c_int {
    if out.is_null() {
        return MISUSE;
    }
    // SAFETY: a C string.
    let dir = unsafe { path(dir) };
    let (server, code) = match dir {
        Ok(dir) => {
            let object = ServerObject::new(dir);
            let server = Box::new(DqliteServer {
                id: object.id(),
                tracer: Arc::clone(object.tracer()),
                object: CheckedMutex::new(object),
                owner: Owner::default(),
            });
            (Box::into_raw(server), OK)
        }
        Err(failure) => (ptr::null_mut(), failure.code),
    };
    // SAFETY: `out` is not NULL, so it is valid for a write.
    unsafe { out.write(server) };
    code
}

/// Destroys a server, stopping it first if it is running. Does nothing in a forked child.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn dqlite_server_destroy(server: *mut DqliteServer) {
    // SAFETY: NULL or a server.
    let tracer = match unsafe { server.as_ref() } {
        Some(server) if server.owner.forked_from().is_none() => Arc::clone(&server.tracer),
        _ => return,
    };
    // The callback may be using the server.
    tracer.close();
    tracer.wait_for_last_call();
    // SAFETY: it came from dqlite_server_create and is not used again.
    let server = unsafe { Box::from_raw(server) };
    let _ = catch_unwind(AssertUnwindSafe(|| {
        server.object.into_inner().destroy();
    }));
}

functions! {
    DqliteServer => ServerObject;

    /// Sets the address that is advertised to other nodes.
    fn dqlite_server_set_address(address: *const c_char) = |object| {
        // SAFETY: a C string.
        object.set_address(unsafe { text(address) }?)
    };

    /// Sets whether this server bootstraps the cluster.
    fn dqlite_server_set_auto_bootstrap(on: bool) = |object| object.set_bootstrap(on);

    /// Sets the address to listen on.
    fn dqlite_server_set_bind_address(address: *const c_char) = |object| {
        // SAFETY: a C string.
        object.set_bind(unsafe { text(address) }?)
    };

    /// Sets the function that connects to other servers.
    fn dqlite_server_set_connect_func(function: Option<ConnectFn>, arg: *mut c_void) = |object| {
        let function = function.ok_or_else(|| misuse("the connect function is NULL"))?;
        object.set_connect(function, arg)
    };
}

/// Starts a server.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn dqlite_server_start(server: *mut DqliteServer) -> c_int {
    // SAFETY: a server.
    unsafe { start_or_stop(server, ServerObject::start) }
}

/// Stops a server.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn dqlite_server_stop(server: *mut DqliteServer) -> c_int {
    // SAFETY: a server.
    unsafe { start_or_stop(server, ServerObject::stop) }
}

/// Like [`call`], and then waits for the trace callback unless the server runs, since the application may free the callback's data.
///
/// # Safety
/// As for [`call`].
unsafe fn start_or_stop(
    server: *mut DqliteServer,
    method: fn(&mut ServerObject) -> Result<()>,
) -> c_int {
    let mut tracer = None;
    let run = |object: &mut ServerObject| {
        tracer = Some(Arc::clone(object.tracer()));
        method(object)
    };
    // SAFETY: guaranteed by the caller.
    let code = unsafe { call(server, run) };
    if let Some(tracer) = tracer {
        tracer.wait_for_last_call();
    }
    code
}

/// Adds addresses of servers through which this one joins.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn dqlite_server_set_auto_join(
    server: *mut DqliteServer,
    addresses: *const *const c_char,
    count: c_uint,
) -> c_int {
    let read = || {
        if count == 0 {
            return Ok(Vec::new());
        }
        if addresses.is_null() {
            return Err(misuse("the addresses are NULL"));
        }
        let count = usize::try_from(count).map_err(|_| misuse("too many addresses"))?;
        // SAFETY: the caller guarantees an array of `count` C strings.
        let addresses = unsafe { std::slice::from_raw_parts(addresses, count) };
        // SAFETY: as above.
        addresses
            .iter()
            .map(|address| unsafe { text(*address) })
            .collect()
    };
    // SAFETY: a server.
    unsafe { call(server, |object| object.add_to_join(read()?)) }
}

/// Sets, replaces or removes the function that gets the changes of the Raft state.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn dqlite_server_register_trace_callback(
    server: *mut DqliteServer,
    function: Option<TraceFn>,
    data: *mut c_void,
) {
    let callback = function.map(|function| Callback { function, data });
    let register = |object: &mut ServerObject| {
        object.tracer().set_callback(callback);
        Ok(())
    };
    // SAFETY: a server.
    unsafe { call(server, register) };
}

/// Returns the server's ID, or 0 before the first start.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn dqlite_server_get_id(server: *mut DqliteServer) -> c_ulonglong {
    // SAFETY: NULL or a server.
    match unsafe { server.as_ref() } {
        Some(server) => server.id.load(Ordering::Relaxed),
        None => 0,
    }
}

/// Transfers the server's leadership and vote to other servers.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn dqlite_server_handover(server: *mut DqliteServer) -> c_int {
    let mut handover = None;
    let prepare = |object: &mut ServerObject| {
        handover = Some(object.handover()?);
        Ok(())
    };
    // SAFETY: a server.
    let code = unsafe { call(server, prepare) };
    match handover {
        // Runs without the lock, because the application's connect function may call back into this server.
        Some(handover) => catch_errors(|| handover.run()),
        None => code,
    }
}

/// Calls a method of a server under its lock, converting an error or a panic into a code.
///
/// # Safety
/// `server` is NULL or a server that has not been destroyed.
unsafe fn call(
    server: *mut DqliteServer,
    method: impl FnOnce(&mut ServerObject) -> Result<()>,
) -> c_int {
    // SAFETY: guaranteed by the caller.
    let Some(server) = (unsafe { server.as_ref() }) else {
        return MISUSE;
    };
    catch_errors(|| {
        owner::check(&server.owner)?;
        let done = server.object.with(|object| {
            server.owner.claim();
            let done = method(object);
            if !object.has_started() {
                server.owner.release();
            }
            done
        });
        done.unwrap_or_else(|| {
            Err(misuse(
                "reentrant call: this thread is already in a call on the server",
            ))
        })
    })
}

/// Runs `run`, converting an error or a panic into a code.
fn catch_errors(run: impl FnOnce() -> Result<()>) -> c_int {
    match catch_unwind(AssertUnwindSafe(run)) {
        Ok(Ok(())) => OK,
        Ok(Err(failure)) => {
            log::warn!("server: {}", failure.message);
            failure.code
        }
        Err(_) => ERROR,
    }
}
