//! The corpus: inputs that add coverage, and inputs that once found a bug.
//!
//! ```text
//! corpus/<target>.pack       libFuzzer's minimized corpus: u32 length, bytes, ...
//! corpus/<target>/<name>     regression inputs, named after the bug they found
//! ```

use std::io;
use std::path::{Path, PathBuf};

/// Returns the directory with the inputs of all targets.
pub fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("corpus")
}

/// Returns a target's inputs with their names, in a stable order.
///
/// # Errors
/// A file cannot be read.
pub fn read(target: &str) -> io::Result<Vec<(String, Vec<u8>)>> {
    let mut inputs = Vec::new();
    let pack = root().join(format!("{target}.pack"));
    if pack.exists() {
        for (number, input) in unpack(&std::fs::read(pack)?)?.into_iter().enumerate() {
            inputs.push((format!("{target}.pack, number {number}"), input));
        }
    }
    let named = root().join(target);
    if named.is_dir() {
        inputs.extend(read_directory(&named)?);
    }
    Ok(inputs)
}

/// Returns the files of a directory, sorted by name.
///
/// # Errors
/// A file cannot be read.
pub fn read_directory(directory: &Path) -> io::Result<Vec<(String, Vec<u8>)>> {
    let mut paths = Vec::new();
    for entry in std::fs::read_dir(directory)? {
        paths.push(entry?.path());
    }
    paths.sort();
    let read = |path: PathBuf| Ok((path.display().to_string(), std::fs::read(path)?));
    paths.into_iter().map(read).collect()
}

/// Packs inputs into one file.
pub fn pack(inputs: &[Vec<u8>]) -> Vec<u8> {
    let mut packed = Vec::new();
    for input in inputs {
        let size = u32::try_from(input.len()).expect("inputs are small");
        packed.extend_from_slice(&size.to_le_bytes());
        packed.extend_from_slice(input);
    }
    packed
}

/// Unpacks inputs from one file.
///
/// # Errors
/// `InvalidData` if it was not produced by [`pack`].
pub fn unpack(mut packed: &[u8]) -> io::Result<Vec<Vec<u8>>> {
    let mut inputs = Vec::new();
    while !packed.is_empty() {
        let (size, rest) = packed
            .split_first_chunk()
            .ok_or(io::ErrorKind::InvalidData)?;
        let size = u32::from_le_bytes(*size) as usize;
        let (input, rest) = rest
            .split_at_checked(size)
            .ok_or(io::ErrorKind::InvalidData)?;
        inputs.push(input.to_vec());
        packed = rest;
    }
    Ok(inputs)
}
