//! Rows that are read into structs with `#[derive(FromRow)]`.

use dq_client::ValueRef::{Integer, Null, Text};
use dq_client::internals::local::LocalRow;
use dq_client::{ErrorKind, FromRow, Result, ValueRef};

fn read<T: FromRow>(columns: &[(&str, ValueRef<'_>)]) -> Result<T> {
    let mut row = LocalRow::default();
    row.set_columns(columns.iter().map(|(name, _)| name.as_bytes()));
    columns.iter().for_each(|(_, value)| row.push(*value));
    T::from_row(&row.row())
}

#[track_caller]
fn check_refused<T: FromRow>(columns: &[(&str, ValueRef<'_>)], culprit: &str) {
    let error = read::<T>(columns).err().expect("it is refused");
    assert_eq!(error.kind(), ErrorKind::Type);
    assert!(error.message().contains(culprit), "{error}");
}

#[test]
fn fields_are_found_by_name() {
    #[derive(FromRow)]
    struct Seat {
        row: bool,
        r#type: String,
        #[dq(rename = "count(*)")]
        count: u8,
    }
    let columns = [
        ("count", Null),
        ("count(*)", Integer(3)),
        ("type", Text(b"aisle")),
        ("row", Integer(1)),
    ];
    let seat: Seat = read(&columns).unwrap();
    assert_eq!((seat.row, &*seat.r#type, seat.count), (true, "aisle", 3));
}

#[test]
fn option_needs_its_column() {
    #[derive(FromRow)]
    struct User {
        banned_at: Option<String>,
    }
    assert_eq!(
        read::<User>(&[("banned_at", Null)]).unwrap().banned_at,
        None
    );
    check_refused::<User>(&[("bannedAt", Text(b"today"))], "banned_at");
}

#[test]
fn default_replaces_only_a_missing_column() {
    #[derive(FromRow)]
    struct Hit<T> {
        #[dq(default, rename = "score")]
        rank: T,
    }
    let rank = |column| read::<Hit<i64>>(&[(column, Integer(7))]).unwrap().rank;
    assert_eq!((rank("score"), rank("rank")), (7, 0));
    for wrong in [Null, Text(b"high")] {
        check_refused::<Hit<i64>>(&[("score", wrong)], "score");
    }
}

#[test]
fn tuple_struct_is_read_by_position_and_completed_by_its_default() {
    #[derive(Debug, PartialEq, FromRow)]
    #[dq(default)]
    struct Size(i64, i64, String);

    impl Default for Size {
        fn default() -> Size {
            Size(0, 0, "mm".into())
        }
    }
    let size: Size = read(&[("b", Integer(1)), ("a", Integer(2))]).unwrap();
    assert_eq!(size, Size(1, 2, "mm".into()));
}

#[cfg(feature = "serde_json")]
#[test]
fn json_fields_survive_loading_and_saving() {
    use dq_client::{Json, ToValue};
    use serde_json::{Value, json};

    #[derive(Debug, PartialEq, FromRow, serde::Serialize, serde::Deserialize)]
    struct User {
        settings: Value,
        tags: Option<Json<Vec<String>>>,
    }
    let (settings, tags) = (r#"{"theme":"dark"}"#, r#"["a\u0000"]"#);
    let with_tags = |tags| [("settings", Text(settings.as_bytes())), ("tags", tags)];
    let user: User = read(&with_tags(Text(tags.as_bytes()))).unwrap();
    assert_eq!(user.settings.to_value(), Ok(settings.to_owned().into()));
    assert_eq!(user.tags.to_value(), Ok(tags.to_owned().into()));

    let body = json!({"settings": {"theme": "dark"}, "tags": ["a\0"]});
    assert_eq!(serde_json::to_value(&user).unwrap(), body);
    assert_eq!(serde_json::from_value::<User>(body).unwrap(), user);

    assert_eq!(read::<User>(&with_tags(Null)).unwrap().tags, None);
    for wrong in [Text(b"["), Text(b"[1]"), Integer(1)] {
        check_refused::<User>(&with_tags(wrong), "tags");
    }
}

#[cfg(feature = "serde_json")]
#[test]
fn reals_in_json_keep_their_last_digit() {
    for real in (1..100).map(|divisor| 97.3 / f64::from(divisor)) {
        let text = serde_json::to_vec(&real).unwrap();
        let found: dq_client::Json<f64> = read(&[("real", Text(&text))]).unwrap();
        assert_eq!(found.to_bits(), real.to_bits(), "{real}");
    }
}
