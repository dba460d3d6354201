//! Reads the member list that a C caller passes for recovery.

use std::ffi::{CStr, c_char, c_int, c_ulonglong};

use dq_raft::log::data_dir::check_members;
use dq_wire::{Configuration, Role, Server};

use crate::code::{Result, error, misuse};

/// `dqlite_node_info`: a cluster member, implicitly a voter.
#[repr(C)]
#[derive(Debug, Clone, Copy)]
pub struct NodeInfo {
    /// The node ID.
    pub id: c_ulonglong,
    /// The node's address.
    pub address: *const c_char,
}

/// The number of words in `dqlite_node_info_ext` that we know: size, ID, address and role.
const WORDS: usize = 4;

/// Reads an array of `dqlite_node_info`.
///
/// # Safety
/// `infos` points to `count` of them.
pub(crate) unsafe fn read_plain(infos: *const NodeInfo, count: c_int) -> Result<Configuration> {
    let count = checked_count(infos.is_null(), count)?;
    // SAFETY: guaranteed by the caller.
    let infos = unsafe { std::slice::from_raw_parts(infos, count) };
    let mut servers = Vec::new();
    for info in infos {
        servers.push(Server {
            id: info.id,
            // SAFETY: the header requires a C string.
            address: unsafe { read_address(info.address) }?,
            role: Role::Voter,
        });
    }
    check(servers)
}

/// Reads an array of `dqlite_node_info_ext`. Each element starts with its own size, which gives the stride, because the
/// application may have been built with a larger struct.
///
/// # Safety
/// `infos` points to `count` consecutive elements.
pub(crate) unsafe fn read_extended(infos: *const u64, count: c_int) -> Result<Configuration> {
    let count = checked_count(infos.is_null(), count)?;
    let mut at = infos;
    let mut servers = Vec::new();
    for _ in 0..count {
        // SAFETY: an element begins here, and its first word is its size.
        let size = usize::try_from(unsafe { at.read() }).unwrap_or(0);
        if size % 8 != 0 || !(WORDS * 8..=4096).contains(&size) {
            return Err(misuse(format!(
                "{size} is not a valid size for dqlite_node_info_ext"
            )));
        }
        // SAFETY: the element is as large as its size field says.
        let words = unsafe { std::slice::from_raw_parts(at, size / 8) };
        if words[WORDS..].iter().any(|word| *word != 0) {
            return Err(misuse("dqlite_node_info_ext has unknown fields"));
        }
        let role = words[3];
        let role =
            Role::from_wire(role).ok_or_else(|| misuse(format!("{role} is not a valid role")))?;
        let address = usize::try_from(words[2]).unwrap_or(0) as *const c_char;
        servers.push(Server {
            id: words[1],
            // SAFETY: the header requires a C string.
            address: unsafe { read_address(address) }?,
            role,
        });
        // SAFETY: the result points to the next element or just past the array.
        at = unsafe { at.add(size / 8) };
    }
    check(servers)
}

fn checked_count(is_null: bool, count: c_int) -> Result<usize> {
    match usize::try_from(count) {
        Ok(count) if count > 0 && !is_null => Ok(count),
        _ => Err(misuse("the member list is empty or NULL")),
    }
}

/// # Safety
/// NULL or a C string.
unsafe fn read_address(address: *const c_char) -> Result<String> {
    if address.is_null() {
        return Err(misuse("a member has no address"));
    }
    // SAFETY: guaranteed by the caller.
    let address = unsafe { CStr::from_ptr(address) };
    match address.to_str() {
        Ok(text) if !text.is_empty() => Ok(text.to_owned()),
        _ => Err(error("a member's address is empty or not UTF-8")),
    }
}

fn check(servers: Vec<Server>) -> Result<Configuration> {
    let configuration = Configuration::from(servers);
    check_members(&configuration).map_err(error)?;
    Ok(configuration)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn larger_structs_use_their_own_size() {
        let (one, two) = (c"10.0.0.1:9000", c"10.0.0.2:9000");
        let words = [
            [40, 1, one.as_ptr() as u64, 0, 0],
            [40, 2, two.as_ptr() as u64, 2, 0],
        ]
        .concat();
        // SAFETY: two elements of five words each.
        let read = unsafe { read_extended(words.as_ptr(), 2) }.unwrap();
        assert_eq!(read.servers[1].id, 2);
        assert_eq!(read.servers[1].address, "10.0.0.2:9000");
        assert_eq!(read.servers[1].role, Role::Spare);
    }

    #[test]
    fn invalid_members_are_misuse() {
        let address = c"10.0.0.1:9000".as_ptr() as u64;
        for words in [
            [24, 1, address, 0, 0],
            [36, 1, address, 0, 0],
            [40, 1, address, 0, 7],
            [32, 1, address, 3, 0],
            [32, 1, 0, 0, 0],
        ] {
            // SAFETY: one element of at most five words.
            let failure = unsafe { read_extended(words.as_ptr(), 1) }.unwrap_err();
            assert_eq!(failure.code, crate::code::MISUSE, "{words:?}");
        }
        // SAFETY: nothing is read.
        let failure = unsafe { read_extended([0].as_ptr(), 0) }.unwrap_err();
        assert_eq!(failure.code, crate::code::MISUSE);
    }

    #[test]
    fn duplicates_and_no_voters_are_rejected() {
        let (one, two) = (c"a".as_ptr() as u64, c"b".as_ptr() as u64);
        for words in [
            [32, 1, one, 0, 32, 1, two, 0],
            [32, 1, one, 0, 32, 2, one, 0],
            [32, 1, one, 1, 32, 2, two, 2],
        ] {
            // SAFETY: two elements of four words each.
            let failure = unsafe { read_extended(words.as_ptr(), 2) }.unwrap_err();
            assert_eq!(failure.code, crate::code::ERROR, "{words:?}");
        }
    }
}
