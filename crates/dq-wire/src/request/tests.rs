//! Tests of the request codec.

use super::*;
use crate::tuple::ParamsBuf;
use crate::value::tests::{any_value, text};
use crate::value::{Value, ValueRef};
use proptest::prelude::*;

fn decode(kind: u8, schema: u8, body: &[u8]) -> Result<Request<'_>, RequestError> {
    let mut header = Header::new((body.len() / 8) as u32, kind, schema);
    header.extra = 0xbeef;
    Request::decode(&header, body)
}

const ALL: [u8; 19] = [
    0, 1, 3, 4, 5, 6, 7, 8, 9, 10, 11, 12, 13, 14, 15, 16, 17, 18, 19,
];
const STATEMENT: [u8; 5] = [4, 5, 6, 8, 9];

#[test]
fn unknown_type_is_reported_for_any_schema() {
    for kind in (0..=255).filter(|kind| !ALL.contains(kind)) {
        for schema in [0, 1, 2] {
            let error = decode(kind, schema, &[0; 8]).unwrap_err();
            assert_eq!(error, RequestError::UnknownType);
            assert_eq!(error.failure(), Some((1005, "unrecognized request type")));
        }
    }
}

#[test]
fn schema_is_checked_before_the_body() {
    for kind in ALL {
        for schema in [1, 2, 255] {
            let statement = STATEMENT.contains(&kind);
            let legal = kind == request_type::CONNECT || statement && schema == 1;
            // An empty body is invalid for every type, and must not be the reported error.
            let error = decode(kind, schema, &[]).unwrap_err();
            if legal {
                assert_eq!(error.failure(), None);
            } else {
                let code = if statement { 1 } else { 1005 };
                assert_eq!(error, RequestError::UnknownSchema { statement });
                assert_eq!(error.failure(), Some((code, "unrecognized schema version")));
            }
        }
    }
}

#[test]
fn truncated_body_closes_the_connection() {
    let name_only = b"a\0\0\0\0\0\0\0";
    let name_and_word = b"a\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0";
    for (kind, body) in [
        (request_type::OPEN, &b"abcdefgh"[..]),
        (request_type::OPEN, name_only),
        (request_type::OPEN, name_and_word),
        (request_type::PREPARE, &[0; 8]),
        (request_type::EXEC_SQL, &[0; 8]),
        (request_type::QUERY_SQL, &[0; 8]),
        (request_type::ADD, &[0; 8]),
        (request_type::CONNECT, &[0; 8]),
        (
            request_type::EXEC,
            &[0, 0, 0, 0, 0, 0, 0, 0, 200, 1, 1, 1, 1, 1, 1, 1],
        ),
    ] {
        let error = decode(kind, 0, body).unwrap_err();
        assert!(
            matches!(error, RequestError::Malformed(_)),
            "{kind} {body:?}"
        );
        assert_eq!(error.failure(), None);
    }
}

#[test]
fn one_word_exec_has_no_parameters() {
    let body = [0, 0, 0, 0, 7, 0, 0, 0];
    assert_eq!(
        decode(request_type::EXEC, 0, &body),
        Ok(Request::Exec {
            db: 0,
            stmt: 7,
            params: Params::default()
        })
    );
}

#[test]
fn trailing_bytes_are_ignored() {
    assert_eq!(
        decode(request_type::LEADER, 0, &[0; 24]),
        Ok(Request::Leader)
    );
}

#[test]
fn nul_in_a_text_is_refused() {
    let text_and_integer = b"\x02\x03\x01\xff\xff\xff\xff\xff";
    let exec = |values: &[u8]| [&[0; 8], &text_and_integer[..], values, &[2; 8]].concat();
    let with_sql = |sql: &[u8]| [&[0; 8], sql].concat();
    assert!(decode(request_type::EXEC, 0, &exec(b"ann\0\0\0\0\0")).is_ok());
    for (kind, body) in [
        (request_type::EXEC, exec(b"ann\0b\0\0\0")),
        (
            request_type::QUERY,
            exec(b"ann\0\0\0\0\0\x01\0\0\0\0\0\0\0"),
        ),
        (request_type::EXEC_SQL, with_sql(b"END\0x\0\0\0")),
        (request_type::QUERY_SQL, with_sql(b"VACUUM \0\x01 INTO \0")),
        (request_type::PREPARE, with_sql(b"VACUUM \0INTO ?\0\0")),
    ] {
        let decoded = decode(kind, 0, &body);
        assert_eq!(decoded, Err(RequestError::NulInText), "{body:?}");
    }
}

#[test]
fn padding_of_a_blob_is_ignored() {
    let body = [0, 0x0401, 1, u64::MAX].map(u64::to_le_bytes).concat();
    assert!(decode(request_type::EXEC, 0, &body).is_ok());
}

proptest! {
    #[test]
    fn request_round_trips(
        (kind, a, b) in any::<(prop::sample::Index, u64, u64)>(),
        (c, d) in any::<(u32, u32)>(),
        one in text(),
        two in text(),
        values in proptest::collection::vec(any_value(), 0..5),
        schema in 0u8..2,
    ) {
        // UnixTime is the one type that parameters cannot have.
        let values = values.iter().filter(|value| !matches!(value, Value::UnixTime(_)));
        let refs: Vec<ValueRef<'_>> = values.map(Value::as_value_ref).collect();
        let params = ParamsBuf::from_values(&refs);
        let params = params.as_params();
        let requests = [
            Request::Leader,
            Request::Client { id: a },
            Request::Open { name: &one, flags: a, vfs: &two },
            Request::Prepare { schema, db: a, sql: &one },
            Request::Exec { db: c, stmt: d, params: params.clone() },
            Request::Query { db: c, stmt: d, params: params.clone() },
            Request::Finalize { db: c, stmt: d },
            Request::ExecSql { db: a, sql: &one, params: params.clone() },
            Request::QuerySql { db: a, sql: &one, params },
            Request::Interrupt { db: a },
            Request::Connect { id: a, address: &two },
            Request::Add { id: a, address: &two },
            Request::Move { id: a, address: &two },
            Request::Assign { id: a, role: b },
            Request::Promote { id: a },
            Request::Remove { id: a },
            Request::Dump { name: &one },
            Request::Cluster { format: a },
            Request::Databases,
            Request::Status,
            Request::Statements,
            Request::SlowStatements,
            Request::Handover { id: a, term: b },
            Request::EndStatement { id: a },
            Request::Transfer { id: a },
            Request::Describe { format: a },
            Request::Identity,
            Request::ReadIndex,
            Request::Weight { weight: a },
        ];
        let request = kind.get(&requests);
        let mut out = b"before".to_vec();
        request.encode(&mut out);
        let message = &out[6..];
        let header = Header::decode(message).unwrap();
        prop_assert_eq!(header.body_size(), (message.len() - Header::SIZE) as u64);
        prop_assert_eq!(header.kind, request.kind());
        let back = Request::decode(&header, &message[Header::SIZE..]);
        prop_assert_eq!(back.as_ref(), Ok(request));
    }
}
