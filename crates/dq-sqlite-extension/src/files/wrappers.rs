//! The wrappers of the C library's functions. Its own calls bypass them, so each variant needs one.
//!
//! The `open` functions are variadic. On Linux, a further integer arrives as a named one would, and is ignored if unset.

#![allow(
    invalid_runtime_symbol_definitions,
    reason = "`open` has to unwind, which its declaration in the standard library does not allow"
)]

use std::ffi::{CStr, c_char, c_int, c_uint, c_void};
use std::ptr::null_mut;
use std::sync::atomic::{AtomicPtr, Ordering::Relaxed};

use libc::{AT_FDCWD, FILE, mode_t};

use super::{Name, check_change, check_copy, check_open, refuses};

type Text = *const c_char;

/// Defines functions that return `failure` if `check` gives a reason, and otherwise call the C library's.
///
/// They may unwind, because a thread can be cancelled in `open`.
macro_rules! wrap {
    ($first:ident $(, $other:ident)* ($($parameter:ident: $type:ty),*) -> $result:ty = $failure:expr, $check:expr) => {
        #[unsafe(no_mangle)]
        unsafe extern "C-unwind" fn $first($($parameter: $type),*) -> $result {
            type Function = unsafe extern "C-unwind" fn($($type),*) -> $result;
            static NEXT: AtomicPtr<c_void> = AtomicPtr::new(null_mut());
            // `dlsym` takes the loader's lock, and frees the text of `dlerror`, which no caller expects. Only an earlier
            // constructor still needs it in the call.
            #[used]
            #[unsafe(link_section = ".init_array")]
            static AT_LOAD: extern "C" fn() = {
                extern "C" fn look_up() {
                    next(&NEXT, concat!(stringify!($first), "\0"));
                }
                look_up
            };
            // SAFETY: the arguments are as the C library's function requires. That has this type, and exists if a
            // program calls it.
            unsafe {
                if refuses(|| $check) {
                    return $failure;
                }
                let next = next(&NEXT, concat!(stringify!($first), "\0"));
                std::mem::transmute::<*mut c_void, Function>(next)($($parameter),*)
            }
        }
        wrap! { $($other),* ($($parameter: $type),*) -> $result = $failure, $check }
    };
    (($($rest:tt)*) $($more:tt)*) => {};
}

/// Returns the function that a wrapper hides. `name` ends with a NUL.
fn next(cache: &AtomicPtr<c_void>, name: &str) -> *mut c_void {
    let mut function = cache.load(Relaxed);
    if function.is_null() {
        // SAFETY: the name is terminated.
        function = unsafe { libc::dlsym(libc::RTLD_NEXT, name.as_ptr().cast()) };
        cache.store(function, Relaxed);
    }
    function
}

/// Returns the flags of `open` for a mode of `fopen`, which SQLite does not use.
fn flags_of(mode: &CStr) -> c_int {
    match mode.to_bytes() {
        [b'r', ..] => libc::O_RDONLY,
        [b'w', ..] => libc::O_WRONLY | libc::O_TRUNC,
        _ => libc::O_WRONLY,
    }
}

fn check_rename(old: Name<'_>, new: Name<'_>) -> Option<String> {
    check_change(old, false).or_else(|| check_change(new, false))
}

wrap! { open, open64 (path: Text, flags: c_int, mode: mode_t) -> c_int = -1,
    check_open(Name::new(AT_FDCWD, path)?, flags)
}
wrap! { openat, openat64 (at: c_int, path: Text, flags: c_int, mode: mode_t) -> c_int = -1,
    check_open(Name::new(at, path)?, flags)
}
// Programs that are built with _FORTIFY_SOURCE call these.
wrap! { __open_2, __open64_2 (path: Text, flags: c_int) -> c_int = -1,
    check_open(Name::new(AT_FDCWD, path)?, flags)
}
wrap! { __openat_2, __openat64_2 (at: c_int, path: Text, flags: c_int) -> c_int = -1,
    check_open(Name::new(at, path)?, flags)
}
wrap! { fopen, fopen64 (path: Text, mode: Text) -> *mut FILE = null_mut(),
    check_open(Name::new(AT_FDCWD, path)?, flags_of(CStr::from_ptr(mode)))
}
wrap! { link (old: Text, new: Text) -> c_int = -1,
    check_copy(Name::new(AT_FDCWD, old)?, false)
}
wrap! { linkat (old_at: c_int, old: Text, new_at: c_int, new: Text, flags: c_int) -> c_int = -1,
    check_copy(Name::new(old_at, old)?, flags & libc::AT_SYMLINK_FOLLOW != 0)
}
wrap! { unlink, remove (path: Text) -> c_int = -1,
    check_change(Name::new(AT_FDCWD, path)?, false)
}
wrap! { unlinkat (at: c_int, path: Text, flags: c_int) -> c_int = -1,
    check_change(Name::new(at, path)?, false)
}
wrap! { rename (old: Text, new: Text) -> c_int = -1,
    check_rename(Name::new(AT_FDCWD, old)?, Name::new(AT_FDCWD, new)?)
}
wrap! { renameat (old_at: c_int, old: Text, new_at: c_int, new: Text) -> c_int = -1,
    check_rename(Name::new(old_at, old)?, Name::new(new_at, new)?)
}
wrap! { renameat2 (old_at: c_int, old: Text, new_at: c_int, new: Text, flags: c_uint) -> c_int = -1,
    check_rename(Name::new(old_at, old)?, Name::new(new_at, new)?)
}
