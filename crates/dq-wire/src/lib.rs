//! The dqlite formats, bit for bit: on sockets, in log entries and on disk.
//!
//! A client asks for the leader:
//!
//! ```
//! use dq_wire::{Header, PROTOCOL_V1, Request, Response};
//!
//! let mut sent = PROTOCOL_V1.to_le_bytes().to_vec();
//! Request::Leader.encode(&mut sent);
//!
//! // The server reads the protocol word, a header, and the body that it announces.
//! let (header, body) = sent[8..].split_at(Header::SIZE);
//! let header = Header::decode(header)?;
//! assert_eq!(header.checked_body_size(1 << 20)?, body.len());
//! assert_eq!(Request::decode(&header, body), Ok(Request::Leader));
//!
//! let mut response = Vec::new();
//! Response::Server { id: 1, address: b"10.0.0.1:9000" }.encode(&mut response);
//! # let (header, body) = response.split_at(Header::SIZE);
//! # let header = Header::decode(header)?;
//! # assert_eq!(
//! #     Response::decode(&header, body)?,
//! #     Response::Server { id: 1, address: b"10.0.0.1:9000" }
//! # );
//! # Ok::<(), dq_wire::DecodeError>(())
//! ```
//!
//! Everything that a dqlite node exchanges with other software has one of these formats, and all of a node's input
//! passes through one of these decoders:
//!
//! ```text
//!  clients                       peers                        disk
//!  header                        raft_rpc                     disk::names
//!    request, response, report     entry ───────────────────── disk::segment
//!      tuple   rows                  command, configuration ── disk::snapshot_meta
//!        value                                                 disk::metadata, disk::fsm_snapshot
//!                          codec: words, texts, blobs
//! ```
//!
//! `proto-spec/` describes the formats, one file per column, with examples that the tests decode and encode.
//!
//! # Invariants
//!
//! - **Decoders are total.** For any input they return a value or a [`DecodeError`]. They never panic, and allocate no
//!   more than a small multiple of the input size.
//! - **Decoding is zero-copy.** Strings, blobs and pages are slices of the input. Values that must live longer have an
//!   owned form ([`ParamsBuf`], [`Value`]), or the caller slices them from a shared buffer.
//! - **Encoders append** to the caller's buffer and cannot fail for values that a decoder accepts. For large content
//!   (pages, files, snapshots) they write only the header, and the caller sends the content. They panic only on values
//!   that must never be written, as documented.
//! - **Everything that C dqlite accepts is accepted**, unless it crashes C dqlite: unused fields are not checked, and
//!   trailing bytes are ignored. Encoders write the same bytes as C dqlite, with zeros where it leaves garbage.
//!
//! # Out of scope
//!
//! Sockets, files and connection state. The caller checks whether a database is open, a statement exists or log indexes
//! are consecutive.

#![forbid(unsafe_code)]
#![warn(clippy::disallowed_methods, clippy::disallowed_types)]

pub mod batch;
pub mod catalog;
#[cfg(feature = "cluster-yaml")]
pub mod cluster_yaml;
pub mod codec;
pub mod codes;
pub mod command;
pub mod configuration;
pub mod disk;
pub mod driver;
pub mod entry;
pub mod header;
pub mod lease;
pub mod page_delta;
pub mod pages;
pub mod raft_rpc;
pub mod receipts;
pub mod report;
pub mod request;
pub mod response;
pub mod restore;
pub mod rights;
pub mod rows;
pub mod sql;
pub mod sqlite_header;
pub mod terms;
pub mod tick;
pub mod tuple;
pub mod value;
pub mod wal;

pub use codec::{DecodeError, Reader, WORD};
pub use command::{
    BARRIER_PAYLOAD, Command, Frames, PAGE_SIZE, Piece, begins_piece, encode_frames_header,
    encode_piece_header, encode_undo,
};
pub use configuration::{Configuration, Role, Server};
pub use entry::{EntryHeader, EntryKind};
pub use header::{Header, PROTOCOL_LEGACY, PROTOCOL_V1};
pub use report::{
    BackupSettings, BlockerReport, HostReport, MemberReport, NodeReport, RequestReport,
};
pub use request::{Request, RequestError};
pub use response::Response;
pub use rows::{Rows, RowsEncoder, RowsEnd};
pub use tuple::{Params, ParamsBuf, encode_params, params_schema};
pub use value::{Value, ValueRef, ValueType};
