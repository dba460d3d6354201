//! Decodes and re-encodes every example of `proto-spec/`.
//!
//! An example is a fenced block with the info string `hex name=...`; `#` begins a comment. Each has
//! exactly one check here: an example without a test fails, and so does a test without an example.

mod batch;
mod disk;
mod pages;
mod receipts;
mod tick;

use std::collections::BTreeMap;
use std::fmt::Debug;

use dq_wire::codec::DecodeError;
use dq_wire::lease::Fence;
use dq_wire::raft_rpc::{
    AppendEntries, AppendEntriesResult, Greeting, InstallSnapshot, Message, Preamble, RequestVote,
    RequestVoteResult, TimeoutNow, encode_connect,
};
use dq_wire::response::{Dialect, File, FileHead, ServerAddress, ServerEntry, encode_files};
use dq_wire::rights::{Restrict, Right, Rights};
use dq_wire::terms::Terms;
use dq_wire::{
    BARRIER_PAYLOAD, Command, Configuration, EntryHeader, EntryKind, Header, HostReport,
    MemberReport, NodeReport, PAGE_SIZE, PROTOCOL_LEGACY, PROTOCOL_V1, Params, ParamsBuf, Request,
    Response, Role, RowsEncoder, RowsEnd, Server, ValueRef, encode_frames_header, encode_params,
    encode_piece_header,
};

/// The examples of one document that have not been checked yet.
struct Examples(BTreeMap<String, Vec<u8>>);

impl Examples {
    fn load(document: &str) -> Examples {
        let mut examples = BTreeMap::new();
        let mut lines = document.lines();
        while let Some(line) = lines.next() {
            let Some(name) = line.strip_prefix("```hex name=") else {
                assert!(!line.starts_with("```hex"), "an example has a name: {line}");
                continue;
            };
            let digits: String = lines
                .by_ref()
                .take_while(|line| *line != "```")
                .map(|line| line.split('#').next().unwrap_or_default())
                .flat_map(str::chars)
                .filter(|c| !c.is_whitespace())
                .collect();
            let bytes = (0..digits.len())
                .step_by(2)
                .map(|i| u8::from_str_radix(&digits[i..i + 2], 16).expect("hex digits"))
                .collect();
            let twice = examples.insert(name.to_owned(), bytes);
            assert!(twice.is_none(), "two examples are called {name}");
        }
        Examples(examples)
    }

    #[track_caller]
    fn take(&mut self, name: &str) -> Vec<u8> {
        self.0
            .remove(name)
            .unwrap_or_else(|| panic!("no example is called {name}"))
    }

    fn finish(self) {
        let left: Vec<String> = self.0.into_keys().collect();
        assert!(left.is_empty(), "examples without a check: {left:?}");
    }

    #[track_caller]
    fn request(&mut self, name: &str, want: &Request<'_>) {
        let bytes = self.take(&format!("request-{name}"));
        let header = Header::decode(&bytes).unwrap();
        let body = &bytes[Header::SIZE..];
        assert_eq!(header.body_size(), body.len() as u64, "{name}");
        assert_eq!(Request::decode(&header, body).as_ref(), Ok(want), "{name}");
        let mut out = Vec::new();
        want.encode(&mut out);
        assert_eq!(out, bytes, "{name}");
        // Truncation must be detected, at the latest when the values are read. Only the parameters and the role in
        // ASSIGN may be absent altogether.
        for len in 0..body.len() {
            match Request::decode(&header, &body[..len]) {
                Err(_) | Ok(Request::Promote { .. }) => {}
                Ok(
                    Request::Exec { mut params, .. }
                    | Request::Query { mut params, .. }
                    | Request::ExecSql { mut params, .. }
                    | Request::QuerySql { mut params, .. },
                ) => {
                    let failed = std::iter::from_fn(|| params.next_value()).any(|v| v.is_err());
                    assert!(
                        failed || params.as_bytes().is_empty(),
                        "{name} cut to {len}"
                    );
                }
                Ok(cut) => panic!("{name} cut to {len} is {cut:?}"),
            }
        }
    }

    #[track_caller]
    fn response(&mut self, name: &str, want: &Response<'_>) {
        self.response_in(Dialect::default(), name, want);
    }

    #[track_caller]
    fn response_in(&mut self, dialect: Dialect, name: &str, want: &Response<'_>) {
        let bytes = self.take(&format!("response-{name}"));
        let header = Header::decode(&bytes).unwrap();
        let body = &bytes[Header::SIZE..];
        assert_eq!(header.body_size(), body.len() as u64, "{name}");
        let got = Response::decode_dialect(&header, body, dialect);
        assert_eq!(got.as_ref(), Ok(want), "{name}");
        let mut out = Vec::new();
        want.encode(&mut out);
        assert_eq!(out, bytes, "{name}");
        for len in 0..body.len() {
            let cut = Response::decode_dialect(&header, &body[..len], dialect);
            assert!(cut.is_err(), "{name} cut to {len}: {cut:?}");
        }
    }

    #[track_caller]
    fn rows(&mut self, name: &str, columns: &[&str], rows: &[&[ValueRef<'_>]], end: RowsEnd) {
        let bytes = self.take(name);
        let header = Header::decode(&bytes).unwrap();
        let Ok(Response::Rows(mut got)) = Response::decode(&header, &bytes[Header::SIZE..]) else {
            panic!("{name} is not rows");
        };
        let names: Vec<&[u8]> = columns.iter().map(|name| name.as_bytes()).collect();
        assert_eq!(got.columns(), names, "{name}");
        let mut encoder = RowsEncoder::begin(Vec::new(), names);
        let mut row = Vec::new();
        for want in rows {
            assert_eq!(got.next_row(&mut row), Ok(true), "{name}");
            assert_eq!(row, *want, "{name}");
            encoder.push_row(want);
        }
        assert_eq!(got.next_row(&mut row), Ok(false), "{name}");
        assert_eq!(got.end(), Some(end), "{name}");
        assert_eq!(encoder.finish(end), bytes, "{name}");
    }

    #[track_caller]
    fn params(&mut self, name: &str, schema: u8, want: &[ValueRef<'_>]) {
        let bytes = self.take(name);
        let mut params = Params::decode(&bytes, schema).unwrap();
        assert_eq!(params.count(), want.len(), "{name}");
        for value in want {
            assert_eq!(params.next_value(), Some(Ok(*value)), "{name}");
        }
        assert_eq!(params.next_value(), None, "{name}");
        if !want.is_empty() {
            let mut out = Vec::new();
            encode_params(&mut out, want, schema);
            assert_eq!(out, bytes, "{name}");
        }
    }

    /// Checks a message in its long form, in both directions. Returns the bytes after the header.
    #[track_caller]
    fn message(&mut self, name: &str, seq: u32, want: &Message) -> Vec<u8> {
        let bytes = self.take(name);
        let (preamble, got, payload) = decode_message(&bytes).unwrap();
        assert_eq!((preamble.seq, &got), (seq, want), "{name}");
        let mut out = Vec::new();
        want.encode(seq, &mut out).unwrap();
        assert_eq!(out, bytes[..bytes.len() - payload.len()], "{name}");
        payload.to_vec()
    }

    /// Checks a message in a form that we decode but never send.
    #[track_caller]
    fn old_message(&mut self, name: &str, want: &Message) {
        let bytes = self.take(name);
        let (_, got, payload) = decode_message(&bytes).unwrap();
        assert_eq!(&got, want, "{name}");
        assert!(payload.is_empty(), "{name}");
    }

    /// Checks that a value decodes from the example and encodes back to it.
    #[track_caller]
    fn both_ways<T: Debug + PartialEq>(
        &mut self,
        name: &str,
        want: &T,
        decode: impl Fn(&[u8]) -> Result<T, DecodeError>,
        encode: impl Fn(&T) -> Vec<u8>,
    ) {
        let bytes = self.take(name);
        assert_eq!(decode(&bytes).as_ref(), Ok(want), "{name}");
        assert_eq!(encode(want), bytes, "{name}");
    }
}

fn decode_message(bytes: &[u8]) -> Result<(Preamble, Message, &[u8]), DecodeError> {
    let preamble = Preamble::decode(bytes)?;
    let rest = &bytes[Preamble::SIZE..];
    let (header, payload) = rest.split_at(preamble.header_size as usize);
    Ok((preamble, Message::decode(preamble.kind, header)?, payload))
}

fn configuration(servers: &[(u64, &str, Role)]) -> Configuration {
    let server = |&(id, address, role): &(u64, &str, Role)| Server {
        id,
        address: address.to_owned(),
        role,
    };
    Configuration::from(servers.iter().map(server).collect::<Vec<_>>())
}

fn encode_configuration(configuration: &Configuration) -> Vec<u8> {
    let mut out = Vec::new();
    configuration.encode(&mut out);
    out
}

fn entry_header(term: u64, kind: EntryKind, size: u32) -> EntryHeader {
    EntryHeader { term, kind, size }
}

#[test]
fn requests_match_the_spec() {
    let mut examples = Examples::load(include_str!("../../../../proto-spec/client.md"));
    examples.0.retain(|name, _| name.starts_with("request-"));
    batch::check_request(&mut examples);
    use ValueRef::{Boolean, Integer, Null, Text};
    let name = b"test.db";
    let db = 0;
    examples.request("leader", &Request::Leader);
    examples.request("client", &Request::Client { id: 7 });
    let (flags, vfs) = (0, b"volatile");
    examples.request("open", &Request::Open { name, flags, vfs });
    let (schema, sql) = (0, b"SELECT 1");
    examples.request("prepare", &Request::Prepare { schema, db, sql });
    let (schema, sql) = (1, b"SELECT 1; SELECT 2");
    examples.request("prepare-tail", &Request::Prepare { schema, db, sql });
    let (db, stmt, params) = (0, 2, Params::default());
    examples.request("exec", &Request::Exec { db, stmt, params });
    let integer = ParamsBuf::from_values(&[Integer(42)]);
    let params = integer.as_params();
    examples.request("query", &Request::Query { db, stmt, params });
    examples.request("finalize", &Request::Finalize { db, stmt });
    let db = 0;
    let three = ParamsBuf::from_values(&[Integer(-1), Text(b"two"), Null]);
    let (sql, params) = (b"INSERT INTO t VALUES (?, ?, ?)", three.as_params());
    examples.request("exec-sql", &Request::ExecSql { db, sql, params });
    let mut boolean = Vec::new();
    encode_params(&mut boolean, &[Boolean(1)], 1);
    let (sql, params) = (b"SELECT ?", Params::decode(&boolean, 1).unwrap());
    examples.request("query-sql", &Request::QuerySql { db, sql, params });
    examples.request("interrupt", &Request::Interrupt { db });
    let (id, address) = (3, b"10.0.0.3:9000");
    examples.request("add", &Request::Add { id, address });
    examples.request("move", &Request::Move { id, address });
    let role = Role::Standby.to_wire();
    examples.request("assign", &Request::Assign { id, role });
    examples.request("promote", &Request::Promote { id });
    examples.request("remove", &Request::Remove { id });
    examples.request("dump", &Request::Dump { name });
    examples.request("cluster", &Request::Cluster { format: 1 });
    examples.request("transfer", &Request::Transfer { id: 2 });
    examples.request("describe", &Request::Describe { format: 0 });
    examples.request("databases", &Request::Databases);
    examples.request("status", &Request::Status);
    examples.request("statements", &Request::Statements);
    examples.request("slow-statements", &Request::SlowStatements);
    examples.request("handover", &Request::Handover { id: 2, term: 3 });
    examples.request("end-statement", &Request::EndStatement { id: 7 });
    examples.request("identity", &Request::Identity);
    examples.request("read-index", &Request::ReadIndex);
    let state = dq_wire::request::FollowerState {
        id: 2,
        term: 3,
        commit_index: 7,
    };
    examples.request("follower-read-index", &Request::FollowerReadIndex(state));
    examples.request("weight", &Request::Weight { weight: 5 });
    let restrict = Restrict {
        name: "bob".to_owned(),
        rights: Rights::none().with(Right::Read(b"sales")),
    };
    let (bytes, mut out) = (examples.take("request-restrict"), Vec::new());
    restrict.encode(&mut out);
    assert_eq!(out, bytes);
    let (header, body) = (Header::decode(&bytes).unwrap(), &bytes[Header::SIZE..]);
    assert_eq!(Restrict::from_message(&header, body), Some(Ok(restrict)));
    let terms = Terms {
        lock_wait_ms: 54_000.try_into().ok(),
        fence: Some(Fence {
            lease: b"job".into(),
            holder: b"a".into(),
        }),
    };
    let (bytes, mut out) = (examples.take("request-terms"), Vec::new());
    terms.encode(&mut out);
    assert_eq!(out, bytes);
    let (header, body) = (Header::decode(&bytes).unwrap(), &bytes[Header::SIZE..]);
    assert_eq!(Terms::from_message(&header, body), Some(Ok(terms)));
    examples.finish();
}

#[test]
fn responses_match_the_spec() {
    let mut examples = Examples::load(include_str!("../../../../proto-spec/client.md"));
    examples.0.retain(|name, _| name.starts_with("response-"));
    batch::check_response(&mut examples);
    let (code, message) = (10250, b"not leader");
    examples.response("failure", &Response::Failure { code, message });
    let (id, address) = (1, b"127.0.0.1:22186");
    examples.response("server", &Response::Server { id, address });
    let legacy = Dialect {
        legacy: true,
        ..Dialect::default()
    };
    examples.response_in(legacy, "server-legacy", &Response::ServerLegacy { address });
    let (id, address) = (0, b"");
    examples.response("server-none", &Response::Server { id, address });
    let heartbeat_ms = 15000;
    examples.response("welcome", &Response::Welcome { heartbeat_ms });

    let address: &[u8] = b"1.2.3.4:9001";
    let entry = |id, address, role| ServerEntry { id, address, role };
    let list = vec![
        entry(1, address, Role::Voter),
        entry(2, b"1.2.3.4:9002", Role::Spare),
    ];
    examples.response("servers", &Response::Servers { list });
    let list = vec![ServerAddress { id: 1, address }];
    let format_0 = Dialect {
        cluster_format: 0,
        ..Dialect::default()
    };
    examples.response_in(format_0, "servers-v0", &Response::ServersV0 { list });

    examples.response("db", &Response::Db { id: 0 });
    let stmt = |id, params, tail| Response::Stmt {
        db: 0,
        id,
        params,
        tail,
    };
    examples.response("stmt", &stmt(1, 2, None));
    examples.response("stmt-tail", &stmt(0, 0, Some(9)));
    let result = Response::Result {
        last_insert_id: 3,
        rows_affected: 2,
    };
    examples.response("result", &result);
    examples.response("empty", &Response::Empty);
    let metadata = Response::Metadata {
        failure_domain: 0,
        weight: 5,
    };
    examples.response("metadata", &metadata);

    let data: Vec<u8> = (0..16).collect();
    let file = |name, data| File { name, data };
    let list = vec![file(b"t", &data[..]), file(b"t-wal", &[])];
    // The zero-copy encoder must produce the same bytes.
    let heads = list.iter().map(|file| FileHead {
        name: file.name,
        size: file.data.len() as u64,
    });
    let heads: Vec<_> = heads.collect();
    let chunks = encode_files(&heads, 1 << 20).unwrap();
    let pairs = chunks.iter().zip(&list);
    let whole: Vec<u8> = pairs.flat_map(|(p, f)| [p, f.data].concat()).collect();
    assert_eq!(whole, examples.0["response-files"]);
    examples.response("files", &Response::Files { list });
    let one = [ValueRef::Integer(1)];
    examples.rows("response-rows", &["1"], &[&one], RowsEnd::Done);
    examples.finish();
}

#[test]
fn protocol_word_params_and_rows_match_the_spec() {
    let mut examples = Examples::load(include_str!("../../../../proto-spec/client.md"));
    examples
        .0
        .retain(|name, _| !name.starts_with("request-") && !name.starts_with("response-"));
    assert_eq!(examples.take("protocol-v1"), PROTOCOL_V1.to_le_bytes());
    assert_eq!(
        examples.take("protocol-legacy"),
        PROTOCOL_LEGACY.to_le_bytes()
    );

    use ValueRef::{Blob, Boolean, Float, Integer, Iso8601, Null, Text, UnixTime};
    examples.params("params-none", 0, &[]);
    examples.params("params-v0", 0, &[Integer(-1), Text(b"two"), Null]);
    examples.params("params-v1", 1, &[Blob(&[1, 2, 3]), Float(1.5)]);
    let all = [
        Integer(5),
        Float(-0.5),
        Text(b"a"),
        Blob(&[]),
        Null,
        Iso8601(b"2020-01-02"),
        Boolean(1),
    ];
    examples.params("params-all", 0, &all);

    for (name, column, value) in [
        ("rows-text", "'a'", Text(b"a")),
        ("rows-null", "null", Null),
        ("rows-float", "1.5", Float(1.5)),
        ("rows-blob", "x'010203'", Blob(&[1, 2, 3])),
        ("rows-empty-text", "''", Text(b"")),
        ("rows-empty-blob", "x''", Blob(&[])),
    ] {
        examples.rows(name, &[column], &[&[value]], RowsEnd::Done);
    }
    for (name, row) in [
        ("rows-unixtime-boolean", [UnixTime(5), Boolean(1)]),
        (
            "rows-iso8601-boolean",
            [Iso8601(b"2020-01-02"), Boolean(u64::MAX)],
        ),
    ] {
        examples.rows(name, &["d", "b"], &[&row], RowsEnd::Done);
    }
    let seventeen: Vec<ValueRef<'_>> = (0..17).map(Integer).collect();
    examples.rows("rows-17-columns", &["c"; 17], &[&seventeen], RowsEnd::Done);
    let rows: [&[_]; 2] = [&[Integer(1), Null], &[Null, Text(b"x")]];
    examples.rows("rows-part", &["a", "b"], &rows, RowsEnd::Part);
    examples.rows("rows-no-columns", &[], &[], RowsEnd::Done);
    let (mut host, mut member) = (HostReport::default(), MemberReport::default());
    (host.commit, host.disk_free) = ("67be88e".to_owned(), Some(10 << 30));
    (member.id, member.acknowledged_index, member.silent_ms) = (2, 7, Some(5500));
    let mut report = NodeReport::default();
    (report.host, report.members) = (Some(host), vec![member]);
    (report.no_leader_because, report.voters_wanted) = (Some("alone".to_owned()), Some(3));
    examples.both_ways("node-report", &report, NodeReport::read, NodeReport::write);
    examples.finish();
}

#[test]
fn peer_messages_match_the_spec() {
    let mut examples = Examples::load(include_str!("../../../../proto-spec/peer.md"));

    let connect = examples.take("connect");
    let mut out = Vec::new();
    encode_connect(&mut out, 1, b"10.0.0.1:9000");
    assert_eq!(out, connect);
    assert_eq!(connect[..8], PROTOCOL_V1.to_le_bytes());
    let header = Header::decode(&connect[8..]).unwrap();
    let (id, address) = (1, b"10.0.0.1:9000");
    let request = Request::Connect { id, address };
    assert_eq!(Request::decode(&header, &connect[16..]), Ok(request));
    assert_eq!(Greeting::decode(&connect[16..]), None);

    let greeted = examples.take("connect-greeting");
    let greeting = Greeting {
        cluster: Some([0x6471_0000_0000_0007, 9]),
        to: 2,
        dialled: b"db2:9000",
    };
    let mut out = Vec::new();
    greeting.encode_connect(&mut out, id, address);
    assert_eq!(out, greeted);
    assert_eq!(Greeting::decode(&greeted[16..]), Some(greeting));
    let header = Header::decode(&greeted[8..]).unwrap();
    let request = Request::Connect { id, address };
    assert_eq!(Request::decode(&header, &greeted[16..]), Ok(request));

    let append = |prev_log_term, entries| {
        Message::AppendEntries(AppendEntries {
            term: 3,
            prev_log_index: 7,
            prev_log_term,
            leader_commit: 7,
            entries,
        })
    };
    let heartbeat = append(3, vec![]);
    examples.message("append-entries-heartbeat", 0, &heartbeat);
    examples.message("append-entries-seq", 42, &heartbeat);
    examples.message("append-entries-fast", 1 << 31, &heartbeat);
    examples.old_message("append-entries-short", &heartbeat);
    let barrier = append(2, vec![entry_header(3, EntryKind::Barrier, 8)]);
    assert_eq!(barrier.payload_size(), 8);
    let payload = examples.message("append-entries-barrier", 0, &barrier);
    assert_eq!(payload, BARRIER_PAYLOAD);

    let result = |rejected, last_log_index, features| {
        Message::AppendEntriesResult(AppendEntriesResult {
            term: 3,
            rejected,
            last_log_index,
            features,
        })
    };
    examples.message("append-entries-result", 0, &result(0, 8, 0));
    examples.old_message("append-entries-result-short", &result(0, 8, 0));
    examples.message("append-entries-result-rejected", 0, &result(9, 5, 0));
    let ours = result(0, 8, AppendEntriesResult::FEATURE_OURS);
    examples.message("append-entries-result-ours", 42, &ours);
    let features = AppendEntriesResult::FEATURE_OURS | AppendEntriesResult::FEATURE_PIECES;
    let named = result(0, 8, features | 1500);
    examples.message("append-entries-result-features", 42, &named);

    let vote = |disrupt_leader, pre_vote| {
        Message::RequestVote(RequestVote {
            term: 4,
            candidate_id: 1,
            last_log_index: 8,
            last_log_term: 3,
            disrupt_leader,
            pre_vote,
        })
    };
    examples.message("request-vote-pre", 0, &vote(false, true));
    examples.message("request-vote-disrupt", 0, &vote(true, false));
    examples.old_message("request-vote-short", &vote(false, false));

    let result = |vote_granted, pre_vote, own_term| {
        Message::RequestVoteResult(RequestVoteResult {
            term: 4,
            vote_granted,
            pre_vote,
            own_term,
        })
    };
    let (pre, short) = (result(true, Some(true), false), result(true, None, false));
    examples.message("request-vote-result-pre", 0, &pre);
    examples.message("request-vote-result-short", 0, &short);
    let ours = result(false, Some(false), true);
    examples.message("request-vote-result-ours", 0, &ours);

    let snapshot = Message::InstallSnapshot(InstallSnapshot {
        term: 3,
        last_index: 1024,
        last_term: 2,
        configuration_index: 1,
        configuration: configuration(&[(1, "1", Role::Voter)]),
        data_size: 16,
    });
    examples.message("install-snapshot", 0, &snapshot);
    assert_eq!(snapshot.payload_size(), 16);

    let timeout = TimeoutNow {
        term: 3,
        last_log_index: 8,
        last_log_term: 3,
    };
    examples.message("timeout-now", 0, &Message::TimeoutNow(timeout));

    let moment = |run, ms| dq_wire::raft_rpc::Moment { run, ms };
    let grant = dq_wire::raft_rpc::ReadLease {
        term: 3,
        sent: moment(0xaa, 5000),
        echo: moment(0xbb, 1000),
        index: 8,
        time: 1096,
    };
    examples.message("read-lease", 0, &Message::ReadLease(grant));
    examples.finish();
}
