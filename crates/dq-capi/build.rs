//! Sets the shared library's soname, and keeps the library loaded: its threads may still run when a
//! program closes it.

fn main() {
    println!("cargo:rerun-if-changed=build.rs");
    println!("cargo:rustc-cdylib-link-arg=-Wl,-soname,libdqlite.so.0");
    println!("cargo:rustc-cdylib-link-arg=-Wl,-z,nodelete");
    // Built together with the program, a dependency has a C interface of its own, which is not this library's.
    println!("cargo:rustc-cdylib-link-arg=-Wl,--exclude-libs,ALL");
}
