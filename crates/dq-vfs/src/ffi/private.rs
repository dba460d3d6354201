//! The private structures of SQLite that have its functions and its modules of virtual tables. Its interface can replace
//! both, but cannot call the replaced ones. See [`super::bounded`] for the versions with these layouts.

use std::ffi::{CStr, c_char, c_int, c_uint, c_void};
use std::ptr::{null, null_mut};

use libsqlite3_sys as sqlite;

use super::function::Call;

/// SQLite's `P4_FUNCCTX`: the operand of an instruction is a [`Context`].
const CALLS_FUNCTION: i8 = -14;

/// The beginning of SQLite's `sqlite3_context`.
#[repr(C)]
struct Context {
    result: *mut c_void,
    definition: *mut Definition,
}

/// The beginning of SQLite's `FuncDef`.
#[repr(C)]
pub(super) struct Definition {
    pub(super) arguments: i16,
    pub(super) flags: u32,
    pub(super) data: *mut c_void,
    next: *mut c_void,
    pub(super) call: Call,
    aggregate: [*mut c_void; 2],
    /// `xInverse`, which SQLite uses for window functions only.
    pub(super) spare: Option<Call>,
    pub(super) name: *const c_char,
}

/// The beginning of SQLite's `Vdbe`, which is a statement.
#[repr(C)]
struct Program {
    links: [*mut c_void; 4],
    counts: [c_int; 6],
    changes: i64,
    statement: c_int,
    time_and_constraints: [i64; 4],
    values: [*mut c_void; 4],
    instructions: *const Instruction,
    length: c_uint,
}

/// SQLite's `VdbeOp`.
#[repr(C)]
struct Instruction {
    code: u8,
    operand_kind: i8,
    flags: u16,
    numbers: [c_int; 3],
    operand: *mut c_void,
}

/// The beginning of SQLite's `Hash`.
#[repr(C)]
struct Table {
    buckets: c_uint,
    count: c_uint,
    first: *mut Entry,
}

/// The beginning of SQLite's `HashElem`.
#[repr(C)]
struct Entry {
    next: *mut Entry,
    previous: *mut Entry,
    module: *mut Module,
}

/// The beginning of SQLite's `Module`.
#[repr(C)]
pub(super) struct Module {
    pub(super) methods: *const sqlite::sqlite3_module,
    pub(super) name: *const c_char,
}

/// Returns the definition of a function.
///
/// # Safety
/// The context is that of a running function, or of an instruction.
pub(super) unsafe fn definition(context: *mut sqlite::sqlite3_context) -> *mut Definition {
    // SAFETY: guaranteed by the caller.
    unsafe { (*context.cast::<Context>()).definition }
}

/// Returns the definitions of the functions that a statement calls.
///
/// # Safety
/// The statement is prepared, and used by this thread only.
pub(super) unsafe fn called_by(stmt: *mut sqlite::sqlite3_stmt) -> Vec<*mut Definition> {
    // SAFETY: guaranteed by the caller.
    unsafe {
        let program = &*stmt.cast::<Program>();
        std::slice::from_raw_parts(program.instructions, program.length as usize)
            .iter()
            .filter(|instruction| instruction.operand_kind == CALLS_FUNCTION)
            .map(|instruction| definition(instruction.operand.cast()))
            .collect()
    }
}

/// The place of the modules in each connection, in bytes from its beginning.
#[derive(Clone, Copy)]
pub(super) struct Modules(usize);

impl Modules {
    /// Finds the place, which depends on many compile options, by the count that grows when a module is added.
    ///
    /// # Safety
    /// The connection is open, used by this thread only, and for nothing else.
    pub(super) unsafe fn find(db: *mut sqlite::sqlite3) -> Option<Modules> {
        const NAME: &CStr = c"dq_probe";
        // SAFETY: guaranteed by the caller. SQLite has zeroed the connection's memory. A module without methods is valid
        // as long as no table has it, and it is removed again.
        let (before, after) = unsafe {
            let count = sqlite::sqlite3_msize(db.cast()) as usize / size_of::<c_uint>();
            let words = || std::slice::from_raw_parts(db.cast::<c_uint>(), count).to_vec();
            let set = |methods: *const sqlite::sqlite3_module| {
                sqlite::sqlite3_create_module_v2(db, NAME.as_ptr(), methods, null_mut(), None)
            };
            let (before, methods) = (words(), std::mem::zeroed());
            set(&raw const methods);
            let after = words();
            set(null());
            (before, after)
        };
        let mut grown = (0..before.len()).filter(|at| before[*at].wrapping_add(1) == after[*at]);
        let (Some(at), None) = (grown.next(), grown.next()) else {
            return None;
        };
        let place = (at * size_of::<c_uint>()).checked_sub(std::mem::offset_of!(Table, count))?;
        Some(Modules(place))
    }

    /// Passes each module of a connection to `see`.
    ///
    /// # Safety
    /// The connection is open, and used by this thread only.
    pub(super) unsafe fn each(self, db: *mut sqlite::sqlite3, mut see: impl FnMut(&mut Module)) {
        // SAFETY: guaranteed by the caller; entries and modules belong to the connection.
        unsafe {
            let mut next = (*db.byte_add(self.0).cast::<Table>()).first;
            while let Some(entry) = next.as_ref() {
                see(&mut *entry.module);
                next = entry.next;
            }
        }
    }
}
