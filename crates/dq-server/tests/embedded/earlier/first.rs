//! Names of commit 7f27db9.
#![expect(deprecated, reason = "they have successors")]

use super::*;

#[test]
fn renamed_items_have_their_old_names_too() -> Tested {
    let error: dq_client::FromValueError = dq_client::FromValueError::new("no temperature");
    assert_eq!(error, ConversionError::new("no temperature"));
    Ok(())
}
