//! The examples of the batch request and its response.

use dq_wire::batch::{
    Batch, Counted, Expectation, Options, Results, ResultsEncoder, UNSUPPORTED, put_expectations,
    put_script,
};
use dq_wire::{Header, Request, Response, ValueRef};

use super::Examples;

pub(super) fn check_request(examples: &mut Examples) {
    let options = Options {
        isolated: true,
        rows_limit: 16 << 20,
        busy_timeout_ms: 2500,
        client: Some([10, 0, 0, 1].into()),
        ..Options::default()
    };
    let mut body = options.begin();
    let parameter = (Some(&b"a"[..]), ValueRef::Integer(7));
    put_script(&mut body, b"SELECT :a", [parameter]);
    check_body(&body, &examples.take("request-batch"));

    let options = Options {
        transaction: true,
        checked: true,
        rows_limit: 16 << 20,
        ..Options::default()
    };
    let expectation = Expectation {
        counted: Counted::Returned,
        min: 1,
        max: 2,
    };
    let mut body = options.begin();
    put_expectations(&mut body, [expectation].into_iter());
    put_script(&mut body, b"SELECT 7", []);
    check_body(&body, &examples.take("request-checked-batch"));
}

fn check_body(body: &[u8], bytes: &[u8]) {
    let request = Batch::decode(body, false).unwrap();
    let mut out = Vec::new();
    request.encode(&mut out);
    assert_eq!(out, bytes);
    let header = Header::decode(bytes).unwrap();
    assert_eq!(Batch::from_message(&header, body), Some(Ok(request)));
    // A server that only uses `Request` must respond that batches are unsupported.
    let refusal = Request::decode(&header, body).unwrap_err().failure();
    assert_eq!(refusal.map(|(code, _)| code), Some(UNSUPPORTED));
}

pub(super) fn check_response(examples: &mut Examples) {
    let mut encoder = ResultsEncoder::default();
    encoder.done(3, 1);
    encoder.failed(5, b"busy", 0);
    encoder.begin_rows(false, [(&b"a"[..], &b"INT"[..])].into_iter());
    encoder.push_row([ValueRef::Integer(7)]);
    encoder.end_rows();
    let bytes = examples.take("response-results");
    assert_eq!(encoder.finish(), bytes);
    let header = Header::decode(&bytes).unwrap();
    let body = &bytes[Header::SIZE..];
    assert!(Response::decode(&header, body).is_err());
    let results = Results::decode(body).unwrap();
    assert_eq!(results.map(Result::unwrap).count(), 3);
}
