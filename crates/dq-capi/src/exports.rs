//! The `dqlite_node_*` functions of `dqlite.h`. They only convert pointers to references and results to codes; other
//! modules do the work.

use std::ffi::{CStr, OsStr, c_char, c_int, c_uint, c_ulonglong, c_void};
use std::os::unix::ffi::OsStrExt;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::PathBuf;
use std::ptr;

use dq_os::fork::Owner;

use crate::code::{ERROR, MISUSE, OK, Result, error, misuse};
use crate::dial::{ConnectFn, Dialer};
use crate::errmsg::MessageBuffer;
use crate::lock::CheckedMutex;
use crate::members::{self, NodeInfo};
use crate::node::{NodeObject, wall_nanos};
use crate::node_id;
use crate::owner;
use crate::version;

/// The object behind `struct dqlite_node`.
#[derive(Debug)]
pub struct DqliteNode {
    object: CheckedMutex<NodeObject>,
    message: MessageBuffer,
    owner: Owner,
}

/// A C string that lives as long as the library.
#[repr(transparent)]
#[derive(Debug)]
pub struct StaticText(*const c_char);

// SAFETY: it points to a constant.
unsafe impl Sync for StaticText {}

/// The dqlite version whose API this implements, followed by this library's own version.
#[unsafe(no_mangle)]
pub static dqlite_version_string: StaticText = StaticText(version::text());

/// Returns the dqlite version whose API this implements.
#[unsafe(no_mangle)]
pub extern "C" fn dqlite_version_number() -> c_int {
    version::number()
}

/// Returns a node ID derived from an address and the current time.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn dqlite_generate_node_id(address: *const c_char) -> c_ulonglong {
    let address = if address.is_null() {
        &[]
    } else {
        // SAFETY: a C string.
        unsafe { CStr::from_ptr(address) }.to_bytes()
    };
    catch_unwind(|| node_id::node_id(address, wall_nanos())).unwrap_or(0)
}

/// Creates a node without starting it. The caller must destroy it even if this fails.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn dqlite_node_create(
    id: c_ulonglong,
    address: *const c_char,
    dir: *const c_char,
    out: *mut *mut DqliteNode,
) -> c_int {
    if out.is_null() {
        return MISUSE;
    }
    // SAFETY: C strings.
    let (address, dir) = unsafe { (text(address), path(dir)) };
    let made = catch_unwind(|| {
        let object = NodeObject::new(
            id,
            address.clone().unwrap_or_default(),
            dir.clone().unwrap_or_default(),
        );
        Box::new(DqliteNode {
            object: CheckedMutex::new(object),
            message: MessageBuffer::new(),
            owner: Owner::default(),
        })
    });
    let Ok(node) = made else {
        // SAFETY: `out` is not NULL, so it is valid for a write.
        unsafe { out.write(ptr::null_mut()) };
        return ERROR;
    };
    let node = Box::into_raw(node);
    // SAFETY: `out` is not NULL, so it is valid for a write.
    unsafe { out.write(node) };
    // SAFETY: the node was just created.
    unsafe {
        call(node, |object| {
            address?;
            dir?;
            object.probe()
        })
    }
}

/// Destroys a node, stopping it first if it is running. Does nothing in a forked child.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn dqlite_node_destroy(node: *mut DqliteNode) {
    // SAFETY: NULL or a node.
    if unsafe { node.as_ref() }.is_none_or(|node| node.owner.forked_from().is_some()) {
        return;
    }
    // SAFETY: it came from dqlite_node_create and is not used again.
    let node = unsafe { Box::from_raw(node) };
    let _ = catch_unwind(AssertUnwindSafe(|| {
        node.object.into_inner().destroy();
    }));
}

/// Defines C functions that call a method of a node or server under its lock and return a code. They use whichever
/// `call` is in scope.
macro_rules! functions {
    ($handle:ty => $object:ty;
     $($(#[$doc:meta])* fn $name:ident($($arg:ident: $type:ty),*) = $method:expr;)*) => {$(
        $(#[$doc])*
        #[unsafe(no_mangle)]
        pub unsafe extern "C" fn $name(handle: *mut $handle $(, $arg: $type)*) -> c_int {
            let method = $crate::exports::method::<$object, _>($method);
            // SAFETY: NULL, or a node or a server as the type says.
            unsafe { call(handle, method) }
        }
    )*};
}
pub(crate) use functions;

/// Gives a closure the type that `call` expects.
pub(crate) fn method<T, F: FnOnce(&mut T) -> Result<()>>(method: F) -> F {
    method
}

functions! {
    DqliteNode => NodeObject;

    /// Binds an address immediately. The node accepts connections on it once it has started.
    fn dqlite_node_set_bind_address(address: *const c_char) = |object| {
        // SAFETY: a C string.
        object.bind(&unsafe { text(address) }?)
    };

    /// Sets the function that connects to other nodes, or NULL for plain sockets.
    fn dqlite_node_set_connect_func(function: Option<ConnectFn>, arg: *mut c_void) =
        |object| object.set_dialer(function.map(|function| Dialer::new(function, arg)));

    /// Sets the one-way network latency in nanoseconds.
    fn dqlite_node_set_network_latency(ns: c_ulonglong) = |object| object.set_latency_ns(ns);

    /// Sets the one-way network latency in milliseconds.
    fn dqlite_node_set_network_latency_ms(ms: c_uint) = |object| object.set_latency_ms(ms.into());

    /// Sets the failure domain that DESCRIBE reports. Can be called while the node is running.
    fn dqlite_node_set_failure_domain(code: c_ulonglong) = |object| object.set_failure_domain(code);

    /// Sets the number of entries between snapshots, and the number of trailing entries kept after one.
    fn dqlite_node_set_snapshot_params(threshold: c_uint, trailing: c_uint) =
        |object| object.set_snapshots(threshold, trailing, false);

    /// Like `dqlite_node_set_snapshot_params`, with a trailing strategy. The dynamic one keeps as many of the
    /// `trailing` entries as fit in the size of the snapshot, but at least `threshold`.
    fn dqlite_node_set_snapshot_params_v2(threshold: c_uint, trailing: c_uint, strategy: c_int) =
        |object| match strategy {
            0 | 1 => object.set_snapshots(threshold, trailing, strategy == 1),
            other => Err(misuse(format!("{other} is not a valid trailing strategy"))),
        };

    /// Validates the block size for log writes, which otherwise has no effect.
    fn dqlite_node_set_block_size(size: usize) = |object| object.set_block_size(size);

    /// Does nothing; accepted for compatibility.
    fn dqlite_node_enable_disk_mode() = NodeObject::enable_disk_mode;

    /// Sets the number of voters that role management maintains.
    fn dqlite_node_set_target_voters(voters: c_int) = |object| object.set_target_voters(voters);

    /// Sets the number of standbys that role management maintains.
    fn dqlite_node_set_target_standbys(standbys: c_int) =
        |object| object.set_target_standbys(standbys);

    /// Sets the number of threads for long statements.
    fn dqlite_node_set_pool_thread_count(count: c_uint) = |object| object.set_threads(count);

    /// Sets whether corrupt files at the end of the log are set aside on startup.
    fn dqlite_node_set_auto_recovery(on: bool) = |object| object.set_auto_recovery(on);

    /// Sets whether snapshots are compressed.
    fn dqlite_node_set_snapshot_compression(on: bool) = |object| object.set_compression(on);

    /// Lets the leader maintain the target numbers of voters and standbys.
    fn dqlite_node_enable_role_management() = NodeObject::enable_role_management;

    /// Sets how long a writer waits for another's transaction, in milliseconds. Can be called while the node is
    /// running.
    fn dqlite_node_set_busy_timeout(ms: c_uint) = |object| object.set_busy_timeout(ms);

    /// Starts a node.
    fn dqlite_node_start() = NodeObject::start;

    /// Stops a node.
    fn dqlite_node_stop() = NodeObject::stop;

    /// Forces a configuration onto the node's directory; all members become voters.
    fn dqlite_node_recover(infos: *const NodeInfo, count: c_int) = |object| {
        // SAFETY: the caller guarantees that `infos` has `count` elements.
        object.recover(&unsafe { members::read_plain(infos, count) }?)
    };

    /// Forces a configuration onto the node's directory.
    fn dqlite_node_recover_ext(infos: *const u64, count: c_int) = |object| {
        // SAFETY: the caller guarantees that `infos` has `count` elements.
        object.recover(&unsafe { members::read_extended(infos, count) }?)
    };
}

/// Returns the bound address, or NULL. Valid until the next bind.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn dqlite_node_get_bind_address(node: *mut DqliteNode) -> *const c_char {
    // SAFETY: NULL or a node.
    let Some(node) = (unsafe { node.as_ref() }).filter(|node| node.owner.forked_from().is_none())
    else {
        return ptr::null();
    };
    let bound = node.object.with(|object| {
        let text = object.bind_address();
        text.map_or(ptr::null(), |text| text.as_ptr())
    });
    bound.unwrap_or(ptr::null())
}

/// Transfers the node's leadership and vote to other nodes.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn dqlite_node_handover(node: *mut DqliteNode) -> c_int {
    let mut handover = None;
    let prepare = |object: &mut NodeObject| {
        handover = Some(object.handover()?);
        Ok(())
    };
    // SAFETY: a node.
    let code = unsafe { call(node, prepare) };
    // SAFETY: as above.
    match (handover, unsafe { node.as_ref() }) {
        // Runs without the lock, because the application's connect function may call back into this node.
        (Some(handover), Some(node)) => catch_errors(node, || handover.run()),
        _ => code,
    }
}

/// Returns the index and term of the last entry in the node's directory, or zeros if there is none.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn dqlite_node_describe_last_entry(
    node: *mut DqliteNode,
    index: *mut u64,
    term: *mut u64,
) -> c_int {
    let describe = |object: &mut NodeObject| {
        if index.is_null() || term.is_null() {
            return Err(misuse("the pointer for the index or the term is NULL"));
        }
        let (last_index, last_term) = object.last_entry()?;
        // SAFETY: neither is NULL, so both are valid for a write.
        unsafe {
            index.write(last_index);
            term.write(last_term);
        }
        Ok(())
    };
    // SAFETY: a node.
    unsafe { call(node, describe) }
}

/// Returns the message of the last failure. Valid until the node is destroyed.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn dqlite_node_errmsg(node: *mut DqliteNode) -> *const c_char {
    // SAFETY: NULL or a node.
    match unsafe { node.as_ref() } {
        Some(node) => node.message.as_ptr(),
        None => c"node is NULL".as_ptr(),
    }
}

/// Calls a method of a node under its lock, converting an error or a panic into a code and a message.
///
/// # Safety
/// `node` is NULL or a node that has not been destroyed.
pub(crate) unsafe fn call(
    node: *mut DqliteNode,
    method: impl FnOnce(&mut NodeObject) -> Result<()>,
) -> c_int {
    // SAFETY: guaranteed by the caller.
    let Some(node) = (unsafe { node.as_ref() }) else {
        return MISUSE;
    };
    catch_errors(node, || {
        // Each method leaves the object in either its old or its new state, so it stays usable after a panic.
        let done = node.object.with(|object| {
            node.owner.claim();
            let done = method(object);
            if !object.has_started() {
                node.owner.release();
            }
            done
        });
        done.unwrap_or_else(|| {
            Err(misuse(
                "reentrant call: this thread is already in a call on the node",
            ))
        })
    })
}

/// Runs `run`, converting an error or a panic into a code and the node's error message.
fn catch_errors(node: &DqliteNode, run: impl FnOnce() -> Result<()>) -> c_int {
    let run = || owner::check(&node.owner).and_then(|()| run());
    match catch_unwind(AssertUnwindSafe(run)) {
        Ok(Ok(())) => OK,
        Ok(Err(failure)) => {
            node.message.set(&failure.message);
            failure.code
        }
        Err(_) => {
            node.message.set("internal error");
            ERROR
        }
    }
}

/// # Safety
/// NULL or a C string.
pub(crate) unsafe fn text(text: *const c_char) -> Result<String> {
    if text.is_null() {
        return Err(misuse("a string argument is NULL"));
    }
    // SAFETY: guaranteed by the caller.
    let text = unsafe { CStr::from_ptr(text) };
    match text.to_str() {
        Ok(text) => Ok(text.to_owned()),
        Err(_) => Err(error("a string argument is not UTF-8")),
    }
}

/// # Safety
/// NULL or a C string.
pub(crate) unsafe fn path(path: *const c_char) -> Result<PathBuf> {
    if path.is_null() {
        return Err(misuse("a path is NULL"));
    }
    // SAFETY: guaranteed by the caller.
    let path = unsafe { CStr::from_ptr(path) };
    Ok(PathBuf::from(OsStr::from_bytes(path.to_bytes())))
}
