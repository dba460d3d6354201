//! Read errors of mapped files, which arrive as SIGBUS on the thread that has touched the page.
//!
//! Whoever can do without a page calls [`touch`] before reading it. If that one instruction faults, the handler makes
//! the function return false, so a resident page costs no system call. A fault anywhere else cannot be undone, for example
//! in a page that SQLite was given before the kernel evicted it. The handler then ends the process, and leaves the
//! mapping's *marker* file for the next start.
//!
//! The process may belong to an application with handlers of its own. Every SIGBUS outside our mappings is passed on to
//! the handler that ours has displaced, and ours stays in place.

use std::collections::BTreeMap;
use std::ffi::{CString, c_int, c_void};
use std::path::{Path, PathBuf};
use std::sync::{Mutex, OnceLock, TryLockError};
use std::{io, mem, ptr};

use super::spill;

/// The live views and page files, keyed by their address.
static WATCHED: Mutex<BTreeMap<usize, Watched>> = Mutex::new(BTreeMap::new());

struct Watched {
    size: usize,
    path: PathBuf,
    marker: Option<CString>,
}

/// Tells the handler about a mapping. It creates the file `marker` if a fault there ends the process.
pub(super) fn watch(base: usize, size: usize, path: &Path, marker: Option<&Path>) {
    let watched = Watched {
        size,
        path: path.to_owned(),
        marker: marker.and_then(|it| CString::new(it.as_os_str().as_encoded_bytes()).ok()),
    };
    let mut all = dq_os::lock(&WATCHED);
    all.insert(base, watched);
}

pub(super) fn forget(base: usize) {
    let mut all = dq_os::lock(&WATCHED);
    all.remove(&base);
}

pub(super) use recovery::touch;

#[cfg(all(
    target_os = "linux",
    any(target_arch = "x86_64", target_arch = "aarch64")
))]
mod recovery {
    use super::*;

    /// Brings a mapped page into memory, and returns whether the kernel could read it.
    ///
    /// # Safety
    /// The address is mapped.
    // SAFETY: the body follows the C calling convention.
    #[unsafe(naked)]
    pub(crate) unsafe extern "C" fn touch(address: *const u8) -> bool {
        #[cfg(target_arch = "x86_64")]
        std::arch::naked_asm!("movzx eax, byte ptr [rdi]", "mov eax, 1", "ret");
        #[cfg(target_arch = "aarch64")]
        std::arch::naked_asm!("ldrb w0, [x0]", "mov w0, #1", "ret");
    }

    extern "C" fn failed() -> bool {
        false
    }

    /// If the fault is in [`touch`], makes that return false. The load is its first instruction, so the stack and the
    /// registers are as a call leaves them, and the thread can go on in another function.
    ///
    /// # Safety
    /// `context` is the one that the kernel has passed to the running handler.
    pub(super) unsafe fn recover(context: *mut c_void) -> bool {
        // SAFETY: guaranteed by the caller.
        let registers = unsafe { &mut (*context.cast::<libc::ucontext_t>()).uc_mcontext };
        #[cfg(target_arch = "x86_64")]
        let next = &mut registers.gregs[libc::REG_RIP as usize];
        #[cfg(target_arch = "aarch64")]
        let next = &mut registers.pc;
        let is_touch = *next as usize == touch as *const () as usize;
        if is_touch {
            *next = failed as *const () as usize as _;
        }
        is_touch
    }
}

/// On other platforms, every fault ends the process.
#[cfg(not(all(
    target_os = "linux",
    any(target_arch = "x86_64", target_arch = "aarch64")
)))]
mod recovery {
    use super::*;

    /// # Safety
    /// The address is mapped.
    pub(crate) unsafe fn touch(address: *const u8) -> bool {
        // SAFETY: guaranteed by the caller.
        unsafe { address.read_volatile() };
        true
    }

    /// # Safety
    /// It has no preconditions here.
    pub(super) unsafe fn recover(_context: *mut c_void) -> bool {
        false
    }
}

type Handler = unsafe extern "C" fn(c_int, *mut libc::siginfo_t, *mut c_void);

/// An application's handler may pass a signal on to the one that it has displaced, which may be ours. So each of ours is
/// a different function, with its own entry in [`DISPLACED`], and the chain has no cycle.
static HANDLERS: [Handler; 4] = [
    on_sigbus::<0>,
    on_sigbus::<1>,
    on_sigbus::<2>,
    on_sigbus::<3>,
];

static DISPLACED: [OnceLock<libc::sigaction>; 4] = [const { OnceLock::new() }; 4];

/// Puts our handler in front, unless it is there. After an application has displaced it with four different handlers, it
/// stays behind.
pub(crate) fn install_handler() -> io::Result<()> {
    static INSTALLING: Mutex<()> = Mutex::new(());
    let _alone = dq_os::lock(&INSTALLING);
    // SAFETY: all fields are integers or optional function pointers, for which zero is valid.
    let mut action: libc::sigaction = unsafe { mem::zeroed() };
    // SAFETY: `action` is valid for a write.
    if unsafe { libc::sigaction(libc::SIGBUS, ptr::null(), &mut action) } != 0 {
        return Err(io::Error::last_os_error());
    }
    let current = action.sa_sigaction;
    if HANDLERS.iter().any(|ours| *ours as usize == current) {
        return Ok(());
    }
    let fits = |it: &OnceLock<libc::sigaction>| it.get_or_init(|| action).sa_sigaction == current;
    let Some(number) = DISPLACED.iter().position(fits) else {
        return Ok(());
    };
    // The displaced handler keeps its signal mask and its stack, since an alternate one may be too small for it.
    action.sa_flags &= libc::SA_NODEFER | libc::SA_RESTART | libc::SA_ONSTACK;
    action.sa_flags |= libc::SA_SIGINFO;
    if matches!(current, libc::SIG_DFL | libc::SIG_IGN) {
        action.sa_flags |= libc::SA_ONSTACK;
    }
    action.sa_sigaction = HANDLERS[number] as usize;
    // SAFETY: the handler only calls async-signal-safe functions, and the application's handler.
    match unsafe { libc::sigaction(libc::SIGBUS, &action, ptr::null_mut()) } {
        0 => Ok(()),
        _ => Err(io::Error::last_os_error()),
    }
}

/// Gets in front of a handler that the application has installed since pages were mapped. A crash reporter would
/// otherwise end the process at a bad sector after every start.
pub(crate) fn stay_in_front() {
    if super::any_in_file() {
        // The same call has succeeded when the pages were mapped.
        let _ = install_handler();
    }
}

/// # Safety
/// Called with the kernel's arguments only.
unsafe extern "C" fn on_sigbus<const NUMBER: usize>(
    signal: c_int,
    info: *mut libc::siginfo_t,
    context: *mut c_void,
) {
    // A handler that has displaced ours may pass on the signal's number alone.
    // SAFETY: guaranteed by the caller.
    let fault = unsafe { info.as_ref() }.filter(|info| info.si_code > 0);
    if let Some(fault) = fault {
        // SAFETY: guaranteed by the caller.
        if !context.is_null() && unsafe { recovery::recover(context) } {
            return;
        }
        // SAFETY: a fault has an address.
        exit_if_watched(unsafe { fault.si_addr() } as usize);
    }
    let Some(displaced) = DISPLACED[NUMBER].get() else {
        return;
    };
    let (handler, flags) = (displaced.sa_sigaction, displaced.sa_flags);
    // SAFETY: `sigaction` and `raise` are async-signal-safe, and the flags say which type the handler has.
    unsafe {
        if handler == libc::SIG_IGN && fault.is_none() {
            return;
        }
        if matches!(handler, libc::SIG_DFL | libc::SIG_IGN) || flags & libc::SA_RESETHAND != 0 {
            // Only the kernel can carry these out. On return, the faulting instruction runs again.
            libc::sigaction(signal, displaced, ptr::null_mut());
            if fault.is_none() {
                libc::raise(signal);
            }
        } else if flags & libc::SA_SIGINFO != 0 {
            mem::transmute::<usize, Handler>(handler)(signal, info, context);
        } else {
            mem::transmute::<usize, unsafe extern "C" fn(c_int)>(handler)(signal);
        }
    }
}

/// Ends the process if the address lies in one of our mappings. Safe in a signal handler: it does not allocate.
fn exit_if_watched(address: usize) {
    const UNREADABLE: &[u8] = b": a mapped file cannot be read back: the disk failed or the file was truncated. Exiting; check the disk\n";

    if spill::contains(address) {
        exit_with_message(&[b"the spill file", UNREADABLE]);
    }
    let all = loop {
        match WATCHED.try_lock() {
            Ok(all) => break all,
            Err(TryLockError::Poisoned(all)) => break all.into_inner(),
            // Mappings are never read under the lock, so the holder is another thread and will release it within
            // microseconds.
            Err(TryLockError::WouldBlock) => std::hint::spin_loop(),
        }
    };
    let before = all.range(..=address).next_back();
    let Some((_, watched)) = before.filter(|(base, it)| address - *base < it.size) else {
        return;
    };
    if let Some(marker) = &watched.marker {
        let flags = libc::O_WRONLY | libc::O_CREAT | libc::O_NOFOLLOW;
        // SAFETY: the path is NUL-terminated, and both calls are async-signal-safe. If the first fails, so does the second.
        unsafe { libc::fsync(libc::open(marker.as_ptr(), flags, 0o600)) };
    }
    exit_with_message(&[watched.path.as_os_str().as_encoded_bytes(), UNREADABLE]);
}

/// Writes the parts of a message to standard error and exits with status 1. Async-signal-safe.
pub(crate) fn exit_with_message(parts: &[&[u8]]) -> ! {
    for part in parts {
        // SAFETY: the part is valid for reads of its length.
        unsafe { libc::write(libc::STDERR_FILENO, part.as_ptr().cast(), part.len()) };
    }
    // SAFETY: it has no preconditions.
    unsafe { libc::_exit(1) }
}
