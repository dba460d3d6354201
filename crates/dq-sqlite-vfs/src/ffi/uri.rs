//! Reads dq's parameters from the URI of a database.

use super::abi::{Api, Text};
use crate::{Parameters, Provider};
use std::ffi::CStr;

/// Returns the parameters, or why they fail the open.
///
/// # Safety
///
/// `path` must be the name of a database that SQLite passed to `xOpen`.
pub(super) unsafe fn parameters(
    api: &Api,
    path: Text,
    provider: &dyn Provider,
) -> Result<Parameters, String> {
    let mut found = Parameters::default();
    // SAFETY: such a path carries its URI parameters.
    let keys = (0..).map(|index| unsafe { (api.uri_key)(path, index) });
    for key in keys.take_while(|key| !key.is_null()) {
        // SAFETY: their names and values are C strings.
        let (name, value, flags) = unsafe {
            (
                CStr::from_ptr(key).to_string_lossy(),
                CStr::from_ptr((api.uri_parameter)(path, key)).to_string_lossy(),
                [0, 1].map(|default| (api.uri_boolean)(path, key, default) != 0),
            )
        };
        // SQLite returns the default for a value that it cannot read.
        let flag = || {
            let flag = (flags[0] == flags[1]).then_some(flags[0]);
            flag.ok_or_else(|| format!("{name} must be 1 or 0, not {value:?}"))
        };
        let ignore =
            |why: &str| provider.ignored(&format!("the URI parameter {name} is ignored: {why}"));
        match &*name {
            "dq_reads" => found.reads = Some(value.parse().map_err(|why| format!("{name} {why}"))?),
            "dq_immediate" => found.is_immediate = Some(flag()?),
            "dq_group_commit" if provider.supports_group_commit() => {
                found.has_group_commit = Some(flag()?);
            }
            "dq_group_commit" => ignore("only the crate dq-sqlite has group commit"),
            // As in SQLite, an unknown name does not fail the open, since the program may read the parameter itself.
            _ if name.starts_with("dq_") => {
                ignore("dq knows dq_reads, dq_immediate and dq_group_commit")
            }
            _ => {}
        }
    }
    Ok(found)
}
