//! The HTTP layer below the S3 library, which has no timeout on progress, and keeps the store's response only as prose.
//!
//! While a body is being sent, the kernel watches the progress: reqwest sets `TCP_USER_TIMEOUT` to 30 s. From its last
//! byte on, this layer limits each silence of the store.

use std::cell::Cell;
use std::io;
use std::time::Duration;

use bytes::Bytes;
use http_body_util::BodyExt;
use hyper::header::{CONTENT_RANGE, RANGE};
use hyper::{Method, StatusCode};
use object_store::client::{
    HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpRequestBody,
    HttpResponse, HttpService, ReqwestConnector,
};
use object_store::{ClientOptions, PutPayload};
use serde::Deserialize;
use tokio::sync::oneshot;
use tokio::time::{sleep, timeout};

use super::failure::Failure;

/// A body is sent in pieces of this size, so that no buffer swallows it whole.
const PIECE: usize = 64 << 10;

tokio::task_local! {
    static ATTEMPT: Attempt;
}

/// What a call of the library shares with the requests that it makes.
struct Attempt {
    silence_max: Duration,
    /// What was wrong with the last response.
    failure: Cell<Option<Failure>>,
}

/// Makes one call of the library, which fails if the store is silent for this long.
pub(super) async fn attempt<T>(
    silence_max: Duration,
    call: impl Future<Output = object_store::Result<T>>,
) -> Result<T, Failure> {
    let classified = async {
        let result = call.await;
        match (result, ATTEMPT.with(|it| it.failure.take())) {
            // A 404 from a service for credentials must not pass for a missing object.
            (Err(error @ object_store::Error::Generic { .. }), Some(failure))
                if failure.is_not_found() =>
            {
                Err(Failure::of(error))
            }
            (_, Some(failure @ Failure::TruncatedListing)) | (Err(_), Some(failure)) => {
                Err(failure)
            }
            (result, _) => result.map_err(Failure::of),
        }
    };
    let failure = Cell::new(None);
    ATTEMPT
        .scope(
            Attempt {
                silence_max,
                failure,
            },
            classified,
        )
        .await
}

#[derive(Debug)]
pub(super) struct Connector;

impl HttpConnector for Connector {
    fn connect(&self, options: &ClientOptions) -> object_store::Result<HttpClient> {
        let client = ReqwestConnector::default().connect(options)?;
        Ok(HttpClient::new(Service(client)))
    }
}

#[derive(Debug)]
struct Service(HttpClient);

#[async_trait::async_trait]
impl HttpService for Service {
    async fn call(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let begin = |it: &Attempt| {
            it.failure.set(None);
            it.silence_max
        };
        let Ok(limit) = ATTEMPT.try_with(begin) else {
            return self.0.execute(request).await;
        };
        let silent = || {
            let why = io::Error::other(format!("no response for {} s", limit.as_secs()));
            HttpError::new(HttpErrorKind::Timeout, why)
        };
        let (head, body) = request.into_parts();
        // It may also be a service that issues credentials.
        let host = head.uri.host().unwrap_or_default().to_owned();
        let reads_object = head.method == Method::GET && head.uri.query().is_none();
        let wants_range = head.headers.contains_key(RANGE);
        let (body, sent) = watched(body).await?;
        let response = tokio::select! {
            // After a pause of this process, both may be ready.
            biased;
            response = self.0.execute(HttpRequest::from_parts(head, body)) => response?,
            () = async { let _ = sent.await; sleep(limit).await } => return Err(silent()),
        };
        let ((mut head, mut body), mut content) = (response.into_parts(), Vec::new());
        while let Some(frame) = timeout(limit, body.frame()).await.map_err(|_| silent())? {
            content.extend_from_slice(&frame?.into_data().unwrap_or_default());
        }
        if wants_range && head.status == StatusCode::OK {
            // rclone sends the range with this status. The library checks which range it is.
            if head.headers.contains_key(CONTENT_RANGE) {
                head.status = StatusCode::PARTIAL_CONTENT;
            } else {
                ATTEMPT.with(|it| it.failure.set(Some(Failure::IgnoredRange)));
            }
        }
        if !(reads_object && head.status.is_success()) {
            ATTEMPT.with(|it| it.failure.set(failure(host, head.status, &content)));
        }
        Ok(HttpResponse::from_parts(head, content.into()))
    }
}

/// Returns the same body, and a channel that closes once the connection has taken all of it.
async fn watched(
    body: HttpRequestBody,
) -> Result<(HttpRequestBody, oneshot::Receiver<()>), HttpError> {
    struct Watched {
        content: Bytes,
        _sender: oneshot::Sender<()>,
    }
    impl AsRef<[u8]> for Watched {
        fn as_ref(&self) -> &[u8] {
            &self.content
        }
    }
    let ((_sender, sent), size) = (oneshot::channel(), body.content_length());
    // Only the content of an object has its length in a header, and may therefore be split.
    if size <= PIECE || body.as_bytes().is_some() {
        return Ok((body, sent));
    }
    let content = body.collect().await?.to_bytes();
    let content = Bytes::from_owner(Watched { content, _sender });
    let piece = |from: usize| content.slice(from..size.min(from + PIECE));
    let pieces: PutPayload = (0..size).step_by(PIECE).map(piece).collect();
    Ok((pieces.into(), sent))
}

/// Returns what is wrong with a response. Completing an upload can fail after the status 200 has been sent.
pub(super) fn failure(host: String, status: StatusCode, body: &[u8]) -> Option<Failure> {
    #[derive(Default, Deserialize)]
    #[serde(default, rename_all = "PascalCase")]
    struct Document {
        code: String,
        message: String,
        is_truncated: bool,
        next_continuation_token: String,
    }

    let document: Document = quick_xml::de::from_reader(body).unwrap_or_default();
    let Document {
        code, mut message, ..
    } = document;
    if code.is_empty() && status.is_success() {
        let is_cut = document.is_truncated && document.next_continuation_token.is_empty();
        return is_cut.then_some(Failure::TruncatedListing);
    }
    if code.is_empty() {
        // A proxy has responded.
        message = String::from_utf8_lossy(body).chars().take(200).collect();
    }
    Some(Failure::Refused {
        host,
        status,
        code,
        message,
    })
}
