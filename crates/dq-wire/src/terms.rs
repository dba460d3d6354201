//! The TERMS request, which sets the conditions for the writes of a SQL session. This is a dq extension.

use std::num::NonZeroU64;

use crate::codec::{DecodeError, Reader, malformed_at, put_u64};
use crate::header::{Header, SCHEMA_DQ, begin_message, finish_message, request_type};
use crate::lease::Fence;

/// The first word of the request. Like [RESTRICT](crate::rights::Restrict), it is a format of CLUSTER.
const FORMAT: u64 = 118;

/// A request that replaces the terms of the open session. The response is EMPTY.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Terms {
    /// The longest wait for the write lock, whatever its holder is doing.
    pub lock_wait_ms: Option<NonZeroU64>,
    /// What each commit depends on.
    pub fence: Option<Fence>,
}

impl Terms {
    /// Maximum size of the request's body, in bytes. The node keeps the fence for as long as the session is open.
    pub const BYTES_MAX: usize = 4096;

    /// Decodes a message, or returns `None` if it is another request.
    pub fn from_message(header: &Header, body: &[u8]) -> Option<Result<Terms, DecodeError>> {
        let is_terms = header.kind == request_type::CLUSTER
            && header.schema == SCHEMA_DQ
            && body.starts_with(&FORMAT.to_le_bytes());
        is_terms.then(|| Terms::decode(body))
    }

    fn decode(body: &[u8]) -> Result<Terms, DecodeError> {
        if body.len() > Terms::BYTES_MAX {
            return Err(malformed_at("size of the terms", 0));
        }
        let mut reader = Reader::new(body);
        reader.u64()?;
        let lock_wait_ms = NonZeroU64::new(reader.u64()?);
        let fence = (!reader.is_empty()).then(|| Fence::decode(&mut reader));
        let fence = fence.transpose()?;
        Ok(Terms {
            lock_wait_ms,
            fence,
        })
    }

    /// Appends the whole message.
    pub fn encode(&self, out: &mut Vec<u8>) {
        let start = begin_message(out);
        put_u64(out, FORMAT);
        put_u64(out, self.lock_wait_ms.map_or(0, NonZeroU64::get));
        if let Some(fence) = &self.fence {
            fence.encode(out);
        }
        finish_message(out, start, request_type::CLUSTER, SCHEMA_DQ);
    }
}
