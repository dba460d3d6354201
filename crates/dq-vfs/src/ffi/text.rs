//! Functions of SQL that replace SQLite's own, with the same results. A single call of SQLite's `instr`, `replace`, `trim`
//! or `unhex` may take hours, and `random` and `randomblob` hold a lock: see [`random`].

use std::ffi::{CStr, c_int, c_void};

use libsqlite3_sys as sqlite;

use super::{function, random};
use crate::text::{CharSet, Replacement, position, unhex};

#[derive(Clone, Copy, PartialEq, Eq)]
enum Function {
    Instr,
    Replace,
    Trim { start: bool, end: bool },
    Unhex,
    Random,
    RandomBlob,
}

static FUNCTIONS: [(&CStr, c_int, Function); 12] = {
    use Function::{Instr, Random, RandomBlob, Replace, Trim, Unhex};
    let (start, end) = (true, true);
    [
        (c"instr", 2, Instr),
        (c"replace", 3, Replace),
        (c"trim", 1, Trim { start, end }),
        (c"trim", 2, Trim { start, end }),
        (c"ltrim", 1, Trim { start, end: false }),
        (c"ltrim", 2, Trim { start, end: false }),
        (c"rtrim", 1, Trim { start: false, end }),
        (c"rtrim", 2, Trim { start: false, end }),
        (c"unhex", 1, Unhex),
        (c"unhex", 2, Unhex),
        (c"random", 0, Random),
        (c"randomblob", 1, RandomBlob),
    ]
};

/// Adds the functions to a connection. Returns SQLite's code.
///
/// # Safety
/// The connection is open, and used by this thread only.
pub(super) unsafe fn add(db: *mut sqlite::sqlite3) -> c_int {
    for (name, arguments, function) in &FUNCTIONS {
        let flags = match function {
            Function::Random | Function::RandomBlob => sqlite::SQLITE_INNOCUOUS,
            _ => sqlite::SQLITE_INNOCUOUS | sqlite::SQLITE_DETERMINISTIC,
        };
        let data = std::ptr::from_ref(function).cast_mut().cast::<c_void>();
        // SAFETY: as required of the caller; the data live as long as the process.
        let rc = unsafe { function::add(db, (name, *arguments, flags), call, data) };
        if rc != sqlite::SQLITE_OK {
            return rc;
        }
    }
    sqlite::SQLITE_OK
}

/// The result of a function.
enum Answer<'a> {
    Null,
    Integer(usize),
    Random(i64),
    /// Is copied.
    Text(&'a [u8]),
    NewText(Buffer),
    Blob(Buffer),
    TooBig,
    NoMemory,
    Failed(&'static CStr),
}

/// # Safety
/// SQLite calls this for the functions that [`add`] has registered, with as many values as they have arguments.
unsafe extern "C" fn call(
    context: *mut sqlite::sqlite3_context,
    count: c_int,
    values: *mut *mut sqlite::sqlite3_value,
) {
    // SAFETY: `add` has passed this pointer; there are `count` values, valid during this call; SQLite's handle is too.
    let (function, values, length_max) = unsafe {
        let function = *sqlite::sqlite3_user_data(context).cast::<Function>();
        let values = function::arguments(count, values);
        let db = sqlite::sqlite3_context_db_handle(context);
        let length_max = sqlite::sqlite3_limit(db, sqlite::SQLITE_LIMIT_LENGTH, -1);
        (function, values, length_max.unsigned_abs() as usize)
    };
    let arguments = Arguments { values, length_max };
    let answer = match function {
        Function::Instr => arguments.instr(),
        Function::Replace => arguments.replace().unwrap_or(Answer::Null),
        Function::Trim { start, end } => arguments.trim(start, end).unwrap_or(Answer::Null),
        Function::Unhex => arguments.unhex().unwrap_or(Answer::Null),
        Function::Random => Answer::Random(random::integer()),
        Function::RandomBlob => arguments.random_blob(),
    };
    // SAFETY: the context is valid during this call, and buffers were allocated by SQLite.
    unsafe { answer.pass(context) };
}

/// The values that a function was called with.
struct Arguments<'a> {
    values: &'a [*mut sqlite::sqlite3_value],
    /// Largest length of a value.
    length_max: usize,
}

impl<'a> Arguments<'a> {
    /// Returns a value as text; `None` if it is NULL, or memory is short.
    fn text(&self, index: usize) -> Option<&'a [u8]> {
        // SAFETY: the value is valid during the call of the function.
        unsafe { text_of(self.values[index]) }
    }

    fn kind(&self, index: usize) -> c_int {
        // SAFETY: as above.
        unsafe { sqlite::sqlite3_value_type(self.values[index]) }
    }

    fn instr(&self) -> Answer<'a> {
        let kinds = [self.kind(0), self.kind(1)];
        if kinds.contains(&sqlite::SQLITE_NULL) {
            return Answer::Null;
        }
        let blobs = kinds.map(|kind| kind == sqlite::SQLITE_BLOB);
        let found = match blobs {
            // SAFETY: the values are valid during the call of the function.
            [true, true] => unsafe {
                let [text, part] = [0, 1].map(|index| blob_of(self.values[index]));
                Some(position(text, part, false))
            },
            [false, false] => {
                let texts = self.text(0).zip(self.text(1));
                texts.map(|(text, part)| position(text, part, true))
            }
            // A blob that is read as text would be text from then on: copies are.
            _ => {
                let copies = [0, 1].map(|index| Copied::new(self.values[index]));
                let texts = copies[0].text().zip(copies[1].text());
                texts.map(|(text, part)| position(text, part, true))
            }
        };
        found.map_or(Answer::NoMemory, Answer::Integer)
    }

    fn replace(&self) -> Option<Answer<'a>> {
        let (text, pattern) = (self.text(0)?, self.text(1)?);
        if pattern.first().is_none_or(|byte| *byte == 0) {
            return Some(Answer::Text(text));
        }
        let Some(replacement) = Replacement::new(text, pattern, self.text(2)?) else {
            return Some(Answer::Text(text));
        };
        if replacement.len > self.length_max {
            return Some(Answer::TooBig);
        }
        let Some(mut buffer) = Buffer::new(replacement.len) else {
            return Some(Answer::NoMemory);
        };
        let mut rest = buffer.bytes();
        replacement.write(|part| {
            let (here, after) = std::mem::take(&mut rest).split_at_mut(part.len());
            here.copy_from_slice(part);
            rest = after;
        });
        Some(Answer::NewText(buffer))
    }

    fn trim(&self, start: bool, end: bool) -> Option<Answer<'a>> {
        let mut text = self.text(0)?;
        let chars = if self.values.len() == 1 {
            b" "
        } else {
            self.text(1)?
        };
        let Some(chars) = CharSet::new(chars) else {
            return Some(Answer::Failed(c"too many characters to trim are not UTF-8"));
        };
        if start {
            text = chars.trim_start(text);
        }
        if end {
            text = chars.trim_end(text);
        }
        Some(Answer::Text(text))
    }

    fn unhex(&self) -> Option<Answer<'a>> {
        let ignored = if self.values.len() == 1 {
            b""
        } else {
            self.text(1)?
        };
        let text = self.text(0)?;
        let Some(mut buffer) = Buffer::new(text.len() / 2) else {
            return Some(Answer::NoMemory);
        };
        let len = unhex(text, ignored, buffer.bytes())?;
        buffer.len = len;
        Some(Answer::Blob(buffer))
    }

    fn random_blob(&self) -> Answer<'a> {
        // SAFETY: the value is valid during the call of the function.
        let len = unsafe { sqlite::sqlite3_value_int64(self.values[0]) };
        let len = usize::try_from(len.max(1)).unwrap_or(usize::MAX);
        if len > self.length_max {
            return Answer::TooBig;
        }
        let Some(mut buffer) = Buffer::new(len) else {
            return Answer::NoMemory;
        };
        random::fill(buffer.bytes());
        Answer::Blob(buffer)
    }
}

impl Answer<'_> {
    /// # Safety
    /// The context is valid.
    unsafe fn pass(self, context: *mut sqlite::sqlite3_context) {
        const UTF8: u8 = sqlite::SQLITE_UTF8 as u8;
        // SAFETY: guaranteed by the caller. Texts are copied, and SQLite frees the buffers, which it has allocated.
        unsafe {
            match self {
                Answer::Null => sqlite::sqlite3_result_null(context),
                Answer::Integer(number) => sqlite::sqlite3_result_int64(context, number as i64),
                Answer::Random(number) => sqlite::sqlite3_result_int64(context, number),
                Answer::Text(text) => {
                    let (start, len) = (text.as_ptr().cast(), text.len() as u64);
                    let copied = sqlite::SQLITE_TRANSIENT();
                    sqlite::sqlite3_result_text64(context, start, len, copied, UTF8);
                }
                Answer::NewText(buffer) => {
                    let (start, len) = buffer.into_raw();
                    let free = Some(sqlite::sqlite3_free as _);
                    sqlite::sqlite3_result_text64(context, start.cast(), len, free, UTF8);
                }
                Answer::Blob(buffer) => {
                    let (start, len) = buffer.into_raw();
                    let free = Some(sqlite::sqlite3_free as _);
                    sqlite::sqlite3_result_blob64(context, start.cast(), len, free);
                }
                Answer::TooBig => sqlite::sqlite3_result_error_toobig(context),
                Answer::NoMemory => sqlite::sqlite3_result_error_nomem(context),
                Answer::Failed(why) => sqlite::sqlite3_result_error(context, why.as_ptr(), -1),
            }
        }
    }
}

/// Returns a value as text; `None` if it is NULL, or memory is short.
///
/// # Safety
/// The value is valid for `'a`, and is not converted meanwhile.
pub(super) unsafe fn text_of<'a>(value: *mut sqlite::sqlite3_value) -> Option<&'a [u8]> {
    // SAFETY: guaranteed by the caller. The size is that after the conversion.
    unsafe {
        let start = sqlite::sqlite3_value_text(value);
        let len = sqlite::sqlite3_value_bytes(value).unsigned_abs() as usize;
        (!start.is_null()).then(|| std::slice::from_raw_parts(start, len))
    }
}

/// Returns the bytes of a value, which may be empty.
///
/// # Safety
/// As for [`text_of`].
pub(super) unsafe fn blob_of<'a>(value: *mut sqlite::sqlite3_value) -> &'a [u8] {
    // SAFETY: guaranteed by the caller. The size is asked for after the address, as a conversion may change both.
    unsafe {
        let start = sqlite::sqlite3_value_blob(value).cast::<u8>();
        let len = sqlite::sqlite3_value_bytes(value).unsigned_abs() as usize;
        if start.is_null() {
            &[]
        } else {
            std::slice::from_raw_parts(start, len)
        }
    }
}

/// Returns the bytes of a text or a BLOB, and 0 for other values, which keep their type.
///
/// # Safety
/// As for [`text_of`].
pub(super) unsafe fn size_of_value(value: *mut sqlite::sqlite3_value) -> u64 {
    // SAFETY: guaranteed by the caller.
    unsafe {
        match sqlite::sqlite3_value_type(value) {
            sqlite::SQLITE_TEXT | sqlite::SQLITE_BLOB => sqlite::sqlite3_value_bytes(value) as u64,
            _ => 0,
        }
    }
}

/// A copy of a value.
pub(super) struct Copied(*mut sqlite::sqlite3_value);

impl Copied {
    pub(super) fn new(value: *mut sqlite::sqlite3_value) -> Copied {
        // SAFETY: the value is that of a running function.
        Copied(unsafe { sqlite::sqlite3_value_dup(value) })
    }

    pub(super) fn text(&self) -> Option<&[u8]> {
        // There is none if memory was short.
        if self.0.is_null() {
            return None;
        }
        // SAFETY: the copy is valid as long as `self`.
        unsafe { text_of(self.0) }
    }
}

impl Drop for Copied {
    fn drop(&mut self) {
        // SAFETY: this is the only reference to the copy. There may be none.
        unsafe { sqlite::sqlite3_value_free(self.0) };
    }
}

/// Memory that SQLite has allocated, for a result.
struct Buffer {
    start: *mut u8,
    len: usize,
}

impl Buffer {
    /// Returns zeroes; `None` if memory is short.
    fn new(len: usize) -> Option<Buffer> {
        // SAFETY: the allocation has at least one byte, and is written as a whole before it is read.
        unsafe {
            let start = sqlite::sqlite3_malloc64(len as u64 + 1).cast::<u8>();
            if start.is_null() {
                return None;
            }
            start.write_bytes(0, len + 1);
            Some(Buffer { start, len })
        }
    }

    fn bytes(&mut self) -> &mut [u8] {
        // SAFETY: this is the only reference, and the memory is initialised.
        unsafe { std::slice::from_raw_parts_mut(self.start, self.len) }
    }

    /// Returns the memory and the length. The caller frees it.
    fn into_raw(self) -> (*mut u8, u64) {
        let raw = (self.start, self.len as u64);
        std::mem::forget(self);
        raw
    }
}

impl Drop for Buffer {
    fn drop(&mut self) {
        // SAFETY: SQLite has allocated it, and nothing else refers to it.
        unsafe { sqlite::sqlite3_free(self.start.cast()) };
    }
}
