//! Sends the requests of the OTLP exporter, which runs on a thread without a runtime.

use std::fmt;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use http::{Request, Response};
use muster_agents::connector::Connector;
use opentelemetry_http::{HttpClient, HttpError};
use rustls::RootCertStore;
use tokio::runtime::Handle;

pub struct OtlpClient {
    connector: Connector,
    runtime: Handle,
    timeout: Duration,
    is_failing: AtomicBool,
}

impl OtlpClient {
    #[must_use]
    pub fn new(roots: RootCertStore, timeout: Duration) -> Self {
        Self {
            connector: Connector::new(roots),
            runtime: Handle::current(),
            timeout,
            is_failing: false.into(),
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
        let sending = async move { tokio::time::timeout(timeout, connector.send(request)).await? };
        let sent = self.runtime.spawn(sending).await?;
        let error = match &sent {
            Ok(response) => (!response.status().is_success()).then(|| response.status().to_string()),
            Err(error) => Some(error.to_string()),
        };
        let was_failing = self.is_failing.swap(error.is_some(), Ordering::Relaxed);
        if let Some(error) = error.filter(|_| !was_failing) {
            tracing::warn!(error, "cannot send traces to the OTLP endpoint");
        }
        Ok(sent?.map(|_| Bytes::new()))
    }
}
