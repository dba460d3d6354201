//! Sets the shared library's soname and prevents it from being unloaded, because its threads may still be running when
//! the application calls `dlclose`.

fn main() {
    println!("cargo:rerun-if-changed=build.rs");
    println!("cargo:rustc-cdylib-link-arg=-Wl,-soname,libdqlite.so.1");
    println!("cargo:rustc-cdylib-link-arg=-Wl,-z,nodelete");
    // When built together with the `dq-server` binary, a dependency exports C symbols that are not part of this API.
    println!("cargo:rustc-cdylib-link-arg=-Wl,--exclude-libs,ALL");
}
