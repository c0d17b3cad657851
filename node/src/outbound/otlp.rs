//! The HTTP client of the OTLP trace exporter. The exporter runs on a thread without a tokio
//! runtime, so this client spawns each request on the node's runtime. It logs failed exports and
//! rejected spans.

use std::time::Duration;
use std::{fmt, io};

use axum::body::{Body, to_bytes};
use bytes::Bytes;
use http::header::CONTENT_TYPE;
use http::{Request, Response};
use muster_agents::connector::Connector;
use muster_platform::failure_log::FailureLog;
use muster_protocol::base::text::truncate_middle;
use opentelemetry_http::{HttpClient, HttpError};
use opentelemetry_proto::tonic::collector::trace::v1::ExportTraceServiceResponse;
use prost::Message;
use rustls::RootCertStore;
use tokio::runtime::Handle;

const RESPONSE_BYTES_MAX: usize = 1024 * 1024;
const REASON_CHARS_MAX: usize = 500;

pub struct OtlpClient {
    connector: Connector,
    runtime: Handle,
    timeout: Duration,
    failures: FailureLog,
}

impl OtlpClient {
    #[must_use]
    pub fn new(roots: RootCertStore, timeout: Duration) -> Self {
        Self {
            connector: Connector::new(roots),
            runtime: Handle::current(),
            timeout,
            failures: FailureLog::new("trace export"),
        }
    }
}

impl fmt::Debug for OtlpClient {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("OtlpClient")
    }
}

#[async_trait::async_trait]
impl HttpClient for OtlpClient {
    async fn send_bytes(&self, request: Request<Bytes>) -> Result<Response<Bytes>, HttpError> {
        let connector = self.connector.clone();
        let timeout = self.timeout;
        let exchange = async move {
            let (head, body) = connector.send(request).await?.into_parts();
            // The spans have arrived, so an unreadable response body must not cause them to be sent
            // again.
            let body = to_bytes(Body::new(body), RESPONSE_BYTES_MAX)
                .await
                .unwrap_or_default();
            Ok::<_, io::Error>(Response::from_parts(head, body))
        };

        let sent = self
            .runtime
            .spawn(async move { tokio::time::timeout(timeout, exchange).await? })
            .await?;
        let outcome = sent
            .as_ref()
            .map_err(ToString::to_string)
            .and_then(check_response);
        self.failures.record(
            outcome
                .map_err(|problem| format!("cannot send traces to the OTLP endpoint: {problem}")),
        );
        Ok(sent?)
    }
}

/// Fails unless the receiver accepted every span. The error omits the body of an HTTP error
/// response, because that body may repeat a credential.
fn check_response(response: &Response<Bytes>) -> Result<(), String> {
    if !response.status().is_success() {
        return Err(response.status().to_string());
    }

    if response
        .headers()
        .get(CONTENT_TYPE)
        .is_some_and(|content_type| content_type.as_bytes().starts_with(b"text/html"))
    {
        return Err("the endpoint returned a web page, so it is not an OTLP receiver. Check `OTEL_EXPORTER_OTLP_ENDPOINT`".into());
    }

    let export_response =
        ExportTraceServiceResponse::decode(response.body().clone()).unwrap_or_default();
    let partial = export_response.partial_success.unwrap_or_default();
    if partial.rejected_spans == 0 && partial.error_message.is_empty() {
        return Ok(());
    }

    let reason = truncate_middle(&partial.error_message, REASON_CHARS_MAX);
    Err(format!(
        "the endpoint rejected {} spans: {reason}",
        partial.rejected_spans
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn answer(status: u16, kind: &str, body: &'static [u8]) -> Result<(), String> {
        let response = Response::builder()
            .status(status)
            .header(CONTENT_TYPE, kind);
        check_response(&response.body(Bytes::from_static(body)).unwrap())
    }

    #[test]
    fn only_an_answer_without_a_rejection_or_a_warning_is_a_success() {
        const PROTOBUF: &str = "application/x-protobuf";
        assert_eq!(answer(200, PROTOBUF, b""), Ok(()));
        assert_eq!(
            answer(200, PROTOBUF, b"\x0a\x00"),
            Ok(()),
            "an empty partial_success"
        );

        assert_eq!(answer(200, "application/json", b"{}"), Ok(()));
        for (outcome, expected) in [
            (
                answer(200, PROTOBUF, b"\x0a\x07\x08\x03\x12\x03old"),
                "rejected 3 spans: old",
            ),
            (
                answer(200, PROTOBUF, b"\x0a\x02\x08\x01"),
                "rejected 1 spans",
            ),
            (
                answer(200, PROTOBUF, b"\x0a\x05\x12\x03old"),
                "rejected 0 spans: old",
            ),
            (
                answer(200, "text/html; charset=utf-8", b"<!doctype html>"),
                "web page",
            ),
            (answer(401, PROTOBUF, b""), "401"),
        ] {
            let problem = outcome.unwrap_err();
            assert!(problem.contains(expected), "{problem}");
        }
    }
}
