//! Sends the S3 client's requests with the node's HTTP client, and classifies their failures.

use std::error::Error;
use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use http::header::{CONTENT_LENGTH, HeaderValue};
use http::{Request, Response, StatusCode};
use http_body_util::{BodyExt, Limited};
use muster_agents::connector::{Connector, with_causes};
use muster_protocol::files::pieces::{BUCKET_PIECE_BYTES, CHECKSUM_BYTES};
use object_store::ClientOptions;
use object_store::client::{
    HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpResponse,
    HttpResponseBody, HttpService,
};

const TIMEOUT: Duration = Duration::from_secs(20);
/// S3 and STS send these error codes with the status 400 or 409, but expect clients to retry.
const TRANSIENT_CODES: [&str; 5] = [
    "RequestTimeout",
    "OperationAborted",
    "Throttling",
    "KMS.ThrottlingException",
    "IDPCommunicationError",
];

/// Why a request failed. It omits the response's message, which may repeat a session token.
#[derive(Debug, thiserror::Error)]
#[error("{message}")]
pub(super) struct RequestError {
    message: String,
    pub(super) is_missing_object: bool,
}

impl RequestError {
    /// Finds the failed request among the causes of the client's error.
    pub(super) fn cause_of<'a>(error: &'a (dyn Error + 'static)) -> Option<&'a Self> {
        error
            .downcast_ref::<Self>()
            .or_else(|| Self::cause_of(error.source()?))
    }
}

/// Builds an error of the kind `Request`, which makes the S3 client retry. Retrying is safe,
/// because all of our requests are idempotent.
fn transient_error(message: String) -> HttpError {
    HttpError::new(
        HttpErrorKind::Request,
        RequestError {
            message,
            is_missing_object: false,
        },
    )
}

/// Returns the `<Code>` element of an XML error response, or an empty string.
fn error_code(body: &[u8]) -> &str {
    let code = std::str::from_utf8(body)
        .ok()
        .and_then(|xml| xml.split_once("<Code>")?.1.split_once('<'));
    code.map(|(code, _)| code)
        .filter(|code| code.len() <= 64)
        .unwrap_or_default()
}

fn error_from_response(service: &str, response: &Response<Bytes>) -> HttpError {
    let status = response.status();
    let code = error_code(response.body());
    let region = response
        .headers()
        .get("x-amz-bucket-region")
        .and_then(|region| region.to_str().ok());
    let hint = region
        .map(|region| format!(" (its region is {region})"))
        .unwrap_or_default();
    let message = format!("{service} returned {status} {code}{hint}");
    if matches!(status.as_u16(), 408 | 429 | 500..) || TRANSIENT_CODES.contains(&code) {
        return transient_error(message);
    }

    let is_missing_object = status == StatusCode::NOT_FOUND && code == "NoSuchKey";
    HttpError::new(
        HttpErrorKind::Unknown,
        RequestError {
            message,
            is_missing_object,
        },
    )
}

/// Returns whether this response to a deletion says that the bucket has only hidden the object
/// behind a *delete marker*. A version id alone would prove nothing, because some services send one
/// without keeping versions. The id is `null` while versioning is suspended, and a new object is
/// then really deleted.
fn has_kept_deleted_object(response: &Response<Bytes>) -> bool {
    let headers = response.headers();
    let has_marker = headers
        .get("x-amz-delete-marker")
        .is_some_and(|value| value == "true");
    let has_version = headers
        .get("x-amz-version-id")
        .is_some_and(|value| value != "null");
    has_marker && has_version
}

#[derive(Clone)]
pub(super) struct S3Transport {
    pub(super) connector: Connector,
    /// Set once the bucket has kept a deleted object. The S3 client does not pass on the headers
    /// that show this.
    pub(super) keeps_deleted_objects: Arc<AtomicBool>,
}

impl S3Transport {
    async fn exchange(&self, request: Request<Bytes>) -> Result<Response<Bytes>, String> {
        let response = self
            .connector
            .send(request)
            .await
            .map_err(|error| with_causes(&error))?;
        let (mut head, body) = response.into_parts();
        let body = Limited::new(body, BUCKET_PIECE_BYTES as usize + CHECKSUM_BYTES)
            .collect()
            .await;
        let body = body.map_err(|error| error.to_string())?.to_bytes();

        // The S3 client requires `Content-Length`. Set it here, because a gateway may send a
        // chunked response without that header.
        head.headers
            .insert(CONTENT_LENGTH, HeaderValue::from(body.len()));
        Ok(Response::from_parts(head, body))
    }
}

impl fmt::Debug for S3Transport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Transport")
    }
}

impl HttpConnector for S3Transport {
    fn connect(&self, _options: &ClientOptions) -> object_store::Result<HttpClient> {
        Ok(HttpClient::new(self.clone()))
    }
}

#[async_trait]
impl HttpService for S3Transport {
    async fn call(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let (mut head, body) = request.into_parts();
        let is_signed = head.headers.contains_key("x-amz-date");
        let service = if is_signed {
            "the bucket"
        } else {
            "the bucket's credential service"
        };

        let body = body.collect().await?.to_bytes();
        if matches!(head.method.as_str(), "POST" | "PUT") {
            // Requests for credentials have an empty body, for which hyper would send no length.
            head.headers
                .insert(CONTENT_LENGTH, HeaderValue::from(body.len()));
        }

        match tokio::time::timeout(TIMEOUT, self.exchange(Request::from_parts(head, body))).await {
            Ok(Ok(response)) if response.status().is_success() => {
                if has_kept_deleted_object(&response) {
                    self.keeps_deleted_objects.store(true, Ordering::Relaxed);
                }
                Ok(response.map(HttpResponseBody::from))
            }
            Ok(Ok(response)) => Err(error_from_response(service, &response)),
            Ok(Err(cause)) => Err(transient_error(format!(
                "{service} cannot be reached: {cause}"
            ))),
            Err(_) => Err(transient_error(format!("{service} did not respond"))),
        }
    }
}
