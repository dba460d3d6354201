//! SQLite's math functions, for builds of SQLite that lack them.
//!
//! A build script cannot set the compile options of `libsqlite3-sys`, and a stock build leaves these functions out. If
//! only some members of a cluster had them, a schema that uses `sqrt` would break after a leader change. So we register
//! them wherever SQLite has none. They call the same C library functions as SQLite's own and return the same values.

use std::f64::consts::PI;
use std::ffi::{CStr, c_int, c_void};

use libsqlite3_sys as sqlite;

use super::Registered;

unsafe extern "C" {
    safe fn acos(x: f64) -> f64;
    safe fn acosh(x: f64) -> f64;
    safe fn asin(x: f64) -> f64;
    safe fn asinh(x: f64) -> f64;
    safe fn atan(x: f64) -> f64;
    safe fn atan2(y: f64, x: f64) -> f64;
    safe fn atanh(x: f64) -> f64;
    safe fn cos(x: f64) -> f64;
    safe fn cosh(x: f64) -> f64;
    safe fn exp(x: f64) -> f64;
    safe fn fmod(x: f64, y: f64) -> f64;
    safe fn log(x: f64) -> f64;
    safe fn log10(x: f64) -> f64;
    safe fn log2(x: f64) -> f64;
    safe fn pow(x: f64, y: f64) -> f64;
    safe fn sin(x: f64) -> f64;
    safe fn sinh(x: f64) -> f64;
    safe fn tan(x: f64) -> f64;
    safe fn tanh(x: f64) -> f64;
}

/// An SQL math function. Non-numeric arguments give NULL.
#[derive(Clone, Copy)]
enum Function {
    Constant(f64),
    /// Returns integer arguments unchanged.
    Rounding(fn(f64) -> f64),
    One(extern "C" fn(f64) -> f64),
    Two(extern "C" fn(f64, f64) -> f64),
    /// Defined for positive numbers only.
    Logarithm(extern "C" fn(f64) -> f64),
    /// The first argument is the base, which must be positive and not 1.
    AnyLogarithm,
}

static FUNCTIONS: [(&CStr, Function); 30] = {
    use Function::{AnyLogarithm, Constant, Logarithm, One, Rounding, Two};
    [
        (c"acos", One(acos)),
        (c"acosh", One(acosh)),
        (c"asin", One(asin)),
        (c"asinh", One(asinh)),
        (c"atan", One(atan)),
        (c"atan2", Two(atan2)),
        (c"atanh", One(atanh)),
        (c"ceil", Rounding(f64::ceil)),
        (c"ceiling", Rounding(f64::ceil)),
        (c"cos", One(cos)),
        (c"cosh", One(cosh)),
        (c"degrees", One(degrees)),
        (c"exp", One(exp)),
        (c"floor", Rounding(f64::floor)),
        (c"ln", Logarithm(log)),
        (c"log", AnyLogarithm),
        (c"log", Logarithm(log10)),
        (c"log10", Logarithm(log10)),
        (c"log2", Logarithm(log2)),
        (c"mod", Two(fmod)),
        (c"pi", Constant(PI)),
        (c"pow", Two(pow)),
        (c"power", Two(pow)),
        (c"radians", One(radians)),
        (c"sin", One(sin)),
        (c"sinh", One(sinh)),
        (c"sqrt", One(sqrt)),
        (c"tan", One(tan)),
        (c"tanh", One(tanh)),
        (c"trunc", Rounding(f64::trunc)),
    ]
};

extern "C" fn degrees(x: f64) -> f64 {
    x * (180.0 / PI)
}

extern "C" fn radians(x: f64) -> f64 {
    x * (PI / 180.0)
}

extern "C" fn sqrt(x: f64) -> f64 {
    x.sqrt()
}

/// Registers the functions on a connection if SQLite was compiled without them. Returns SQLite's result code.
///
/// # Safety
/// The connection is open, and used by this thread only.
pub(crate) unsafe fn complete(db: *mut sqlite::sqlite3, registered: &Registered) -> c_int {
    // SAFETY: the string is NUL-terminated.
    if unsafe { sqlite::sqlite3_compileoption_used(c"ENABLE_MATH_FUNCTIONS".as_ptr()) } != 0 {
        return sqlite::SQLITE_OK;
    }
    // SAFETY: guaranteed by the caller.
    unsafe { add(db, registered) }
}

/// # Safety
/// The connection is open, and used by this thread only.
unsafe fn add(db: *mut sqlite::sqlite3, registered: &Registered) -> c_int {
    let flags = sqlite::SQLITE_DETERMINISTIC | sqlite::SQLITE_INNOCUOUS;
    for (name, function) in &FUNCTIONS {
        let arguments = match function {
            Function::Constant(_) => 0,
            Function::Rounding(_) | Function::One(_) | Function::Logarithm(_) => 1,
            Function::Two(_) | Function::AnyLogarithm => 2,
        };
        if registered.has(name, arguments) {
            continue;
        }
        let data = std::ptr::from_ref(function).cast_mut().cast::<c_void>();
        // SAFETY: guaranteed by the caller; the data live as long as the process.
        let rc = unsafe { super::add(db, (name, arguments, flags), call, data) };
        if rc != sqlite::SQLITE_OK {
            return rc;
        }
    }
    sqlite::SQLITE_OK
}

/// # Safety
/// SQLite calls this for the functions that [`add`] has registered, with as many values as they have arguments.
unsafe extern "C" fn call(
    context: *mut sqlite::sqlite3_context,
    _count: c_int,
    values: *mut *mut sqlite::sqlite3_value,
) {
    // SAFETY: `add` has passed this pointer.
    let function = unsafe { *sqlite::sqlite3_user_data(context).cast::<Function>() };
    // SAFETY: each function reads only the arguments it was registered with, which are valid during this call.
    let value = |index: usize| unsafe { *values.add(index) };
    let is_integer = |index| {
        // SAFETY: as above.
        let kind = unsafe { sqlite::sqlite3_value_numeric_type(value(index)) };
        kind == sqlite::SQLITE_INTEGER
    };
    // SAFETY: as above.
    let double = |index| unsafe { sqlite::sqlite3_value_double(value(index)) };
    let number = |index| {
        // SAFETY: as above.
        let kind = unsafe { sqlite::sqlite3_value_numeric_type(value(index)) };
        let is_number = kind == sqlite::SQLITE_INTEGER || kind == sqlite::SQLITE_FLOAT;
        is_number.then(|| double(index))
    };
    let positive = |index| number(index).filter(|x| *x > 0.0);
    let result = match function {
        Function::Constant(x) => Some(x),
        Function::Rounding(_) if is_integer(0) => {
            // SAFETY: as above.
            return unsafe {
                sqlite::sqlite3_result_int64(context, sqlite::sqlite3_value_int64(value(0)))
            };
        }
        Function::Rounding(f) => number(0).map(f),
        Function::One(f) => number(0).map(|x| f(x)),
        Function::Two(f) => number(0).zip(number(1)).map(|(x, y)| f(x, y)),
        Function::Logarithm(f) => positive(0).map(|x| f(x)),
        Function::AnyLogarithm => {
            let base = positive(0).map(|x| log(x)).filter(|base| *base != 0.0);
            base.zip(positive(1)).map(|(base, x)| log(x) / base)
        }
    };
    if let Some(result) = result {
        // SAFETY: the context is valid during this call. SQLite turns NaN into NULL.
        unsafe { sqlite::sqlite3_result_double(context, result) };
    }
}

// Older releases of SQLite, which a system may have, round some logarithms differently.
#[cfg(all(test, feature = "bundled-sqlite"))]
mod tests {
    use super::*;
    use crate::{ColumnRef, Db, Step, Version, Vfs};

    /// Returns the results of all functions for all arguments, as SQL literals.
    fn results(db: &mut Db) -> Vec<(String, Vec<u8>)> {
        const VALUES: [&str; 14] = [
            "NULL",
            "0",
            "1",
            "-1",
            "2",
            "0.5",
            "-2.5",
            "7.25",
            "1e308",
            "'4'",
            "'x'",
            "x'34'",
            "9007199254740993",
            "-0.0",
        ];
        let mut calls = vec!["pi()".to_owned()];
        for (name, function) in &FUNCTIONS {
            let name = name.to_str().unwrap();
            for x in VALUES {
                match function {
                    Function::Constant(_) => {}
                    Function::Two(_) | Function::AnyLogarithm => {
                        calls.extend(VALUES.map(|y| format!("{name}({x}, {y})")));
                    }
                    _ => calls.push(format!("{name}({x})")),
                }
            }
        }
        let result = |call: String| {
            let sql =
                format!("SELECT typeof({call}) || ' ' || ifnull(printf('%!.20g', {call}), '')");
            let mut stmt = db.prepare(sql.as_bytes()).unwrap().stmt.unwrap();
            assert_eq!(stmt.step(), Ok(Step::Row), "{call}");
            let ColumnRef::Text(text) = stmt.column(0) else {
                panic!("{call} has no text");
            };
            let text = text.to_vec();
            (call, text)
        };
        calls.into_iter().map(result).collect()
    }

    #[test]
    fn results_match_sqlite() {
        let vfs = Vfs::register().unwrap();
        let open = || Version::empty(1).open_to_read(&vfs, b"math").unwrap();
        // SAFETY: the string is NUL-terminated.
        let has = unsafe { sqlite::sqlite3_compileoption_used(c"ENABLE_MATH_FUNCTIONS".as_ptr()) };
        assert_eq!(has, 1, "the options in .cargo/config.toml are in effect");
        let (mut own, mut added) = (open(), open());
        // SAFETY: the connection is open, and used by this thread only.
        let rc = unsafe { add(added.raw(), &Registered::default()) };
        assert_eq!(rc, sqlite::SQLITE_OK);
        let (own, added) = (results(&mut own), results(&mut added));
        assert!(own.len() > 1000);
        for (own, added) in own.iter().zip(&added) {
            assert_eq!(own, added);
        }
    }
}
