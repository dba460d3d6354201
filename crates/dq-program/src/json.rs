//! Serialization of this crate's own types as JSON.

use serde::Serialize;

/// Returns a value as compact JSON.
pub(crate) fn to_string(value: &impl Serialize) -> String {
    serde_json::to_string(value).expect("every map in this crate's JSON has string or integer keys")
}
