//! The examples of `proto-spec/receipts.md`.

use dq_wire::pages::LogPosition;
use dq_wire::receipts::{
    Receipt, ReceiptsEncoder, Resolution, Resolve, SessionId, WriteId, decode_position,
    encode_position,
};
use dq_wire::{Header, Request, Response};

use crate::Examples;

#[test]
fn receipts_match_the_spec() {
    let mut examples = Examples::load(include_str!("../../../../proto-spec/receipts.md"));
    let mut check = |name: &str, encode: &dyn Fn(&mut Vec<u8>)| {
        let mut out = Vec::new();
        encode(&mut out);
        assert_eq!(out, examples.take(name), "{name}");
        out
    };
    let session = SessionId(0x100f_0e0d_0c0b_0a09_0807_0605_0403_0201);
    let write = WriteId {
        session,
        sequence: 3.try_into().unwrap(),
    };
    let since = LogPosition { term: 2, index: 7 };
    let mut response = Vec::new();
    Response::Result {
        last_insert_id: 42,
        rows_affected: 1,
    }
    .encode(&mut response);

    let open = check("open", &|out| {
        let (name, flags, vfs) = (b"app", 0, b"");
        Request::Open { name, flags, vfs }.encode(out);
        session.add_to_open(out, 0);
    });
    assert_eq!(SessionId::of_open(&open[Header::SIZE..]), Some(session));

    let position = check("position", &|out| encode_position(out, since));
    assert_eq!(decode_position(&position[Header::SIZE..]), Ok(since));

    let receipt = Receipt {
        write,
        response: Some(&response),
    };
    let trailer = check("trailer", &|out| {
        let mut encoder = ReceiptsEncoder::default();
        encoder.push(receipt);
        out.extend(encoder.finish());
    });
    assert_eq!(Receipt::decode_all(&trailer), Ok(vec![receipt]));

    let resolve = Resolve { write, since };
    let message = check("resolve", &|out| resolve.encode(out));
    let (header, body) = (Header::decode(&message).unwrap(), &message[Header::SIZE..]);
    assert_eq!(Resolve::from_message(&header, body), Some(Ok(resolve)));

    let resolution = Resolution::Committed(&response);
    let message = check("resolution", &|out| resolution.encode(out));
    assert_eq!(Resolution::decode(&message[Header::SIZE..]), Ok(resolution));
    examples.finish();
}
