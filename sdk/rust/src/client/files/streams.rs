//! Sends and receives the content of files over HTTP, with retries.

use std::pin::pin;
use std::sync::Arc;

use bytes::Bytes;
use http::header::{CONTENT_LENGTH, CONTENT_TYPE, HeaderValue};
use http::{Method, Request, StatusCode};
use http_body_util::BodyExt;
use reqwest::Body;
use serde_json::Value;
use tokio::time::timeout;

use super::upload::UploadContent;
use crate::client::transport::api::{Api, RESPONSE_TIMEOUT, RetryState};
use crate::error::{Error, Result};
use crate::json::take_field;

impl Api {
    /// Uploads a file. Retrying is safe, because Muster deduplicates identical uploads.
    pub async fn upload(&self, path: &str, content: &UploadContent) -> Result<Value> {
        let mut tries = RetryState::default();
        loop {
            let mut request = tries
                .client(self)
                .await?
                .request(Method::POST, path, &[], Bytes::new())?
                .map(drop);
            request
                .headers_mut()
                .insert(CONTENT_TYPE, HeaderValue::from_str(&content.media_type)?);
            request
                .headers_mut()
                .insert(CONTENT_LENGTH, content.size.into());
            match self.upload_once(request, content).await {
                Err(error) => {
                    content.check()?;
                    self.recover(error, &mut tries).await?;
                }
                stored => return stored,
            }
        }
    }

    async fn upload_once(&self, request: Request<()>, content: &UploadContent) -> Result<Value> {
        self.check_version().await?;
        let _permit = self.concurrency.acquire().await;
        let request = request.map(|()| content.body());
        let mut sending = pin!(self.http.connector.send_once(request));
        let response = loop {
            let pieces = content.pieces_sent();
            match timeout(RESPONSE_TIMEOUT, &mut sending).await {
                Ok(sent) => break sent.map_err(|error| self.unreachable(error))?,
                Err(_) if content.pieces_sent() == pieces => {
                    return Err(self.unreachable("timed out"));
                }
                Err(_) => {}
            }
        };
        let (mut envelope, _) = self.read(response).await?;
        Ok(take_field(&mut envelope, "data"))
    }
}

/// Streams the content of a file in chunks. An interrupted download resumes automatically.
pub struct FileStream(FileSource);

enum FileSource {
    Inline(Option<Bytes>),
    Stored(Box<Download>),
}

impl FileStream {
    pub(crate) fn inline(content: Vec<u8>) -> Self {
        Self(FileSource::Inline(Some(content.into())))
    }

    pub(crate) fn stored(api: Arc<Api>, path: String, size: u64) -> Self {
        Self(FileSource::Stored(Box::new(Download {
            api,
            path,
            size,
            delivered_bytes: 0,
            open: None,
            tries: RetryState::default(),
        })))
    }

    /// Returns the next chunk, or `None` at the end of the file.
    pub async fn next(&mut self) -> Result<Option<Bytes>> {
        match &mut self.0 {
            FileSource::Inline(content) => Ok(content.take()),
            FileSource::Stored(download) => Box::pin(download.next()).await,
        }
    }

    pub(crate) async fn read_to_end(mut self) -> Result<Vec<u8>> {
        let mut content = Vec::new();
        while let Some(piece) = self.next().await? {
            content.extend_from_slice(&piece);
        }
        Ok(content)
    }
}

struct Download {
    api: Arc<Api>,
    path: String,
    size: u64,
    delivered_bytes: u64,
    /// The current response body, and the offset in the file of its next byte.
    open: Option<(Body, u64)>,
    tries: RetryState,
}

impl Download {
    async fn next(&mut self) -> Result<Option<Bytes>> {
        self.tries.reset();
        while self.delivered_bytes < self.size {
            match self.try_next().await {
                Ok(piece) if piece.is_empty() => {}
                Ok(piece) => return Ok(Some(piece)),
                Err(error) => self.api.recover(error, &mut self.tries).await?,
            }
        }
        Ok(None)
    }

    async fn try_next(&mut self) -> Result<Bytes> {
        let (mut body, start) = match self.open.take() {
            Some(open) => open,
            None => self.connect().await?,
        };
        let frame = timeout(RESPONSE_TIMEOUT, body.frame())
            .await
            .ok()
            .flatten()
            .and_then(Result::ok);
        let frame = frame.ok_or_else(|| self.api.unreachable("the download was interrupted"))?;
        let piece = frame.into_data().unwrap_or_default();
        let end = start + piece.len() as u64;
        if end > self.size {
            return Err(Error::coded(
                "invalid_response",
                format!(
                    "the download from {} returned more bytes than the size of the file",
                    self.api.url
                ),
            ));
        }

        // Skip the bytes that the caller already received before the download was interrupted.
        let repeated_bytes = (self.delivered_bytes.min(end) - start) as usize;
        self.delivered_bytes = self.delivered_bytes.max(end);
        self.open = Some((body, end));
        Ok(piece.slice(repeated_bytes..))
    }

    async fn connect(&mut self) -> Result<(Body, u64)> {
        let api = &self.api;
        let range = format!("bytes={}-", self.delivered_bytes);
        let headers = [("range", range.as_str())];
        let headers = &headers[..usize::from(self.delivered_bytes > 0)];
        let request = self.tries.client(api).await?.request(
            Method::GET,
            &self.path,
            headers,
            Bytes::new(),
        )?;

        let response = api.send(request).await?;
        match response.status() {
            // A proxy may ignore the `Range` header and send the file from its start.
            StatusCode::OK => Ok((response.into_body(), 0)),
            StatusCode::PARTIAL_CONTENT => Ok((response.into_body(), self.delivered_bytes)),
            _ => {
                api.read(response).await?;
                Err(api.unreachable("the response is not a file"))
            }
        }
    }
}
