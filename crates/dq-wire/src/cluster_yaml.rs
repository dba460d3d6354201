//! The file `cluster.yaml`, in which go-dqlite keeps the members:
//!
//! ```text
//! - Address: 127.0.0.1:9901
//!   ID: 3297041220608546238
//!   Role: 0
//! ```

use yaml_rust2::{Yaml, YamlLoader};

use crate::{Role, Server};

/// Returns the members. As in Go, an id or a role that is left out is 0, and other keys are ignored.
///
/// # Errors
/// A message that says where the text is malformed.
pub fn parse(text: &str) -> Result<Vec<Server>, String> {
    let documents = YamlLoader::load_from_str(text).map_err(|error| error.to_string())?;
    let items = match &documents[..] {
        [] => return Ok(Vec::new()),
        [Yaml::Array(items)] => items,
        _ => return Err("not one list of members".to_owned()),
    };
    let numbered =
        |(item, number)| server(item).map_err(|key| format!("item {number} has no valid {key}"));
    items.iter().zip(1..).map(numbered).collect()
}

/// Fails with the key whose value is wrong.
fn server(item: &Yaml) -> Result<Server, &'static str> {
    let address = item["Address"].as_str().filter(|it| !it.is_empty());
    Ok(Server {
        address: address.ok_or("Address")?.to_owned(),
        id: number(&item["ID"]).ok_or("ID")?,
        role: number(&item["Role"])
            .and_then(Role::from_wire)
            .ok_or("Role")?,
    })
}

fn number(value: &Yaml) -> Option<u64> {
    match value {
        Yaml::BadValue => Some(0),
        Yaml::Integer(number) => u64::try_from(*number).ok(),
        // Half of all ids are too large for the parser's integers.
        Yaml::Real(digits) | Yaml::String(digits) => digits.parse().ok(),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn member(id: u64, address: &str, role: Role) -> Server {
        let address = address.to_owned();
        Server { id, address, role }
    }

    #[test]
    fn file_of_go_dqlite_is_read() {
        let text = "- Address: 127.0.0.1:9901\n  ID: 18446744073709551615\n  Role: 0\n\
                    - Address: '@it''s'\n  ID: 2\n  Role: 1\n";
        let members = vec![
            member(u64::MAX, "127.0.0.1:9901", Role::Voter),
            member(2, "@it's", Role::Standby),
        ];
        assert_eq!(parse(&text.replace('\n', "\r\n")), Ok(members.clone()));
        assert_eq!(parse(text), Ok(members));
    }

    #[test]
    fn file_may_be_quoted_commented_and_reordered() {
        let members = vec![member(0, "[::1]:9000", Role::Spare)];
        for text in [
            "---\n# members\n-\n  Role: 2 # spare\n  Address: \"[::1]:9000\"\n  More: x\n",
            "- {Role: 2, Address: '[::1]:9000'}",
        ] {
            assert_eq!(parse(text).as_ref(), Ok(&members), "{text}");
        }
        assert_eq!(parse("[]\n"), Ok(Vec::new()));
        assert_eq!(parse(""), Ok(Vec::new()));
    }

    #[test]
    fn malformed_file_is_refused() {
        for text in [
            "Address: x",
            "- ID: 1",
            "- Address: x\n  ID: one",
            "- Address: x\n  ID: -1",
            "- Address: x\n  ID: 1.5",
            "- Address: x\n  Role: 7",
            "- Address: x\n  Address: y",
            "- Address: x\n---\n- Address: y",
            "- Address: 'x",
            "- Address: \"a\\x\"",
            "  Address: x",
            "- nothing",
        ] {
            assert!(parse(text).is_err(), "{text:?}");
        }
    }
}
