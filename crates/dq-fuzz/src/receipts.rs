//! The fuzz target for receipts and their messages.

use dq_wire::Header;
use dq_wire::command::trailer;
use dq_wire::receipts::{
    Receipt, ReceiptsEncoder, Resolution, Resolve, SessionId, decode_position,
};

/// Checks that the input round-trips as a trailer, as a command with one, and as each message.
pub fn check(input: &[u8]) {
    if let Ok(receipts) = Receipt::decode_all(trailer(input).unwrap_or(input)) {
        for receipt in receipts {
            let mut encoder = ReceiptsEncoder::default();
            encoder.push(receipt);
            assert_eq!(Receipt::decode_all(&encoder.finish()), Ok(vec![receipt]));
        }
    }
    let Ok(header) = Header::decode(input) else {
        return;
    };
    let body = &input[Header::SIZE..];
    let _ = (SessionId::of_open(body), decode_position(body));
    if let Some(Ok(resolve)) = Resolve::from_message(&header, body) {
        let mut out = Vec::new();
        resolve.encode(&mut out);
        assert_eq!(
            Resolve::from_message(&header, &out[Header::SIZE..]),
            Some(Ok(resolve))
        );
    }
    if let Ok(resolution) = Resolution::decode(body) {
        let mut out = Vec::new();
        resolution.encode(&mut out);
        assert_eq!(Resolution::decode(&out[Header::SIZE..]), Ok(resolution));
    }
}
