//! Requests whose body, or whose response, is a file's content.

use std::sync::Arc;

use bytes::Bytes;
use http::header::{CONTENT_LENGTH, CONTENT_TYPE, HeaderValue};
use http::{Method, Request, StatusCode};
use http_body_util::BodyExt;
use hyper::body::Incoming;
use serde_json::Value;
use tokio::time::timeout;

use super::{Api, Backoff, RESPONSE_TIMEOUT, Tries};
use crate::client::upload::Content;
use crate::error::{Error, Result};

impl Api {
    /// Muster takes the same upload twice as one.
    pub async fn upload(&self, path: &str, content: &Content) -> Result<Value> {
        let mut tries = Tries::default();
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

    async fn upload_once(&self, request: Request<()>, content: &Content) -> Result<Value> {
        let _permit = self.concurrency.acquire().await;
        let body = || content.body();
        let mut sending = self.http.connector.send_body(request, &body);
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
        Ok(envelope["data"].take())
    }
}

/// Streams the content of a file in chunks. An interrupted download resumes automatically.
pub struct FileStream(Pieces);

enum Pieces {
    Inline(Option<Bytes>),
    Stored(Box<Download>),
}

impl FileStream {
    pub(crate) fn inline(content: Vec<u8>) -> Self {
        Self(Pieces::Inline(Some(content.into())))
    }

    pub(crate) fn stored(api: Arc<Api>, path: String, size: u64) -> Self {
        Self(Pieces::Stored(Box::new(Download {
            api,
            path,
            size,
            given: 0,
            open: None,
            tries: Tries::default(),
        })))
    }

    /// Returns the next chunk, or `None` at the end of the file.
    pub async fn next(&mut self) -> Result<Option<Bytes>> {
        match &mut self.0 {
            Pieces::Inline(content) => Ok(content.take()),
            Pieces::Stored(download) => Box::pin(download.next()).await,
        }
    }

    pub(crate) async fn whole(mut self) -> Result<Vec<u8>> {
        let mut whole = Vec::new();
        while let Some(piece) = self.next().await? {
            whole.extend_from_slice(&piece);
        }
        Ok(whole)
    }
}

struct Download {
    api: Arc<Api>,
    path: String,
    size: u64,
    given: u64,
    /// A response, and the place in the file of its next byte.
    open: Option<(Incoming, u64)>,
    tries: Tries,
}

impl Download {
    async fn next(&mut self) -> Result<Option<Bytes>> {
        self.tries.backoff = Backoff::default();
        self.tries.has_renewed = false;
        while self.given < self.size {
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

        let known = (self.given.min(end) - start) as usize;
        self.given = self.given.max(end);
        self.open = Some((body, end));
        Ok(piece.slice(known..))
    }

    async fn connect(&mut self) -> Result<(Incoming, u64)> {
        let api = &self.api;
        let range = format!("bytes={}-", self.given);
        let headers = [("range", range.as_str())];
        let headers = &headers[..usize::from(self.given > 0)];
        let request = self.tries.client(api).await?.request(
            Method::GET,
            &self.path,
            headers,
            Bytes::new(),
        )?;

        let response = api.send(request).await?;
        match response.status() {
            // A proxy may ignore the range.
            StatusCode::OK => Ok((response.into_body(), 0)),
            StatusCode::PARTIAL_CONTENT => Ok((response.into_body(), self.given)),
            _ => {
                api.read(response).await?;
                Err(api.unreachable("the response is not a file"))
            }
        }
    }
}
