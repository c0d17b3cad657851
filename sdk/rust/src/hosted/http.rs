//! The HTTP requests that a hosted agent receives, and the responses that it returns.
//!
//! A streamed response is sent to Muster as a series of `part` frames, followed by one `done`
//! frame.

use bytes::Bytes;
use futures_util::stream::{self, BoxStream, Stream, StreamExt};
use http::{HeaderName, HeaderValue};
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::call::ReplyStream;
use super::frame::OutgoingFrame;
use super::headers::{Headers, find_header, find_query};
use super::limits::PART_BYTES;
use crate::charset::without_byte_order_mark;
use crate::error::{Error, Result};

/// A request to an instance.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Request {
    /// The HTTP method, such as `GET`.
    pub method: String,
    /// The absolute URL.
    pub url: String,
    /// The request headers. Muster credentials are removed.
    pub headers: Headers,
    /// The whole body.
    pub body: Bytes,
}

impl Request {
    /// Creates a request without headers, which you can pass to
    /// [`Remote::fetch`](crate::Remote::fetch).
    #[must_use]
    pub fn new(method: &str, url: &str, body: impl Into<Bytes>) -> Self {
        Self {
            method: method.to_owned(),
            url: url.to_owned(),
            headers: Headers::new(),
            body: body.into(),
        }
    }

    /// Returns the first header with this name. The name is case-insensitive.
    #[must_use]
    pub fn header(&self, name: &str) -> Option<&str> {
        find_header(&self.headers, name)
    }

    /// The URL's path, such as `/agents/chat/room-1/history`.
    #[must_use]
    pub fn path(&self) -> &str {
        let url = self.url.split(['?', '#']).next().unwrap_or_default();
        url.split_once("://").map_or(url, |(_, rest)| {
            rest.find('/').map_or("/", |at| &rest[at..])
        })
    }

    /// Returns the decoded value of the first query parameter with this name.
    #[must_use]
    pub fn query(&self, name: &str) -> Option<String> {
        find_query(&self.url, name)
    }

    /// Deserializes the body from JSON in UTF-8.
    ///
    /// # Errors
    ///
    /// Fails if the body does not match the requested type.
    pub fn json<T: DeserializeOwned>(&self) -> Result<T> {
        Ok(serde_json::from_slice(without_byte_order_mark(&self.body))?)
    }
}

enum Body {
    Complete(Bytes),
    Streamed(BoxStream<'static, Result<Bytes>>),
}

/// The response to a request.
#[must_use]
pub struct Response {
    /// The HTTP status, from 200 to 599.
    pub status: u16,
    /// The response headers.
    pub headers: Headers,
    body: Body,
}

impl Response {
    /// Creates a response without headers. The body can have any size.
    pub fn new(status: u16, body: impl Into<Bytes>) -> Self {
        Self {
            status,
            headers: Headers::new(),
            body: Body::Complete(body.into()),
        }
    }

    /// Creates a plain text response.
    pub fn text(status: u16, text: impl Into<String>) -> Self {
        Self::new(status, text.into()).with_header("content-type", "text/plain; charset=utf-8")
    }

    /// Creates a JSON response.
    ///
    /// # Errors
    ///
    /// Fails if the value cannot be serialized.
    pub fn json(status: u16, value: impl Serialize) -> Result<Self> {
        Ok(Self::new(status, serde_json::to_vec(&value)?)
            .with_header("content-type", "application/json"))
    }

    /// Creates a response with a streamed body.
    ///
    /// Polling of the stream pauses while the client has 2 MiB or more left to read. The stream is
    /// dropped if the client disconnects. An error from the stream aborts the response.
    pub fn streamed<B: Into<Bytes>>(
        status: u16,
        parts: impl Stream<Item = Result<B>> + Send + 'static,
    ) -> Self {
        Self {
            status,
            headers: Headers::new(),
            body: Body::Streamed(parts.map(|part| part.map(Into::into)).boxed()),
        }
    }

    /// Adds a header.
    pub fn with_header(mut self, name: &str, value: &str) -> Self {
        self.headers.push((name.to_owned(), value.to_owned()));
        self
    }

    /// Returns the first header with this name. The name is case-insensitive.
    #[must_use]
    pub fn header(&self, name: &str) -> Option<&str> {
        find_header(&self.headers, name)
    }

    /// Reads the whole body.
    ///
    /// # Errors
    ///
    /// Fails if the body stream returns an error.
    pub async fn bytes(self) -> Result<Bytes> {
        match self.body {
            Body::Complete(body) => Ok(body),
            Body::Streamed(mut parts) => {
                let mut body = Vec::new();
                while let Some(part) = parts.next().await {
                    body.extend_from_slice(&part?);
                }
                Ok(body.into())
            }
        }
    }

    /// Sends the response's `part` frames, and returns the final `done` frame for the caller to
    /// send.
    pub(crate) async fn send(self, reply_stream: &ReplyStream) -> Result<OutgoingFrame> {
        let Self {
            status,
            headers,
            body,
        } = self;
        if !(200..600).contains(&status) {
            return Err(Error::new(format_args!(
                "a response cannot have the status {status}: use a status from 200 to 599"
            )));
        }

        for (name, value) in &headers {
            HeaderName::try_from(name)?;
            HeaderValue::from_bytes(value.as_bytes())?;
        }

        let with_head =
            |frame: OutgoingFrame| frame.with("status", status).with("headers", &headers);
        let done = OutgoingFrame::done(reply_stream.event);
        let parts = match body {
            Body::Complete(body) if body.len() <= PART_BYTES => {
                return Ok(with_head(done).bytes(&body));
            }
            Body::Complete(body) => stream::iter([Ok(body)]).boxed(),
            Body::Streamed(parts) => parts,
        };

        reply_stream.send(with_head(OutgoingFrame::part(reply_stream.event)))?;
        reply_stream
            .cancelled
            .run_until_cancelled(send_parts(parts, reply_stream))
            .await
            .transpose()?;
        Ok(done)
    }
}

async fn send_parts(
    mut parts: BoxStream<'static, Result<Bytes>>,
    reply_stream: &ReplyStream,
) -> Result {
    let mut sent = 0;
    while let Some(part) = parts.next().await {
        for piece in part?.chunks(PART_BYTES) {
            reply_stream.send(OutgoingFrame::part(reply_stream.event).bytes(piece))?;
            sent += piece.len() as u64;
            reply_stream.wait_for_reader(sent).await;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_url_has_a_path_and_a_query() {
        let request = Request::new(
            "GET",
            "https://muster.test/a/b?flag&q=x+%C3%BC%2B&to=http://c/d",
            "",
        );
        assert_eq!(request.path(), "/a/b");
        assert_eq!(
            ["flag", "q", "x"].map(|name| request.query(name)),
            [Some(String::new()), Some("x ü+".into()), None]
        );

        assert_eq!(
            Request::new("GET", "https://muster.test?a=/b", "").path(),
            "/"
        );
    }
}
