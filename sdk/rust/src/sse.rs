//! Reads server-sent events from Muster. This is not a general parser: it expects LF line endings
//! and one line of JSON per event.

use std::time::Duration;

use bytes::BytesMut;
use http_body_util::BodyExt;
use reqwest::Body;
use serde_json::Value;

/// A node sends a comment every 15 s, so a connection that is silent for this long is dead.
const SILENCE_MAX: Duration = Duration::from_secs(40);
const LINE_BYTES_MAX: usize = 64 * 1024 * 1024;

#[derive(Default)]
pub struct Event {
    /// The position to resume from, as `Last-Event-ID`.
    pub id: Option<String>,
    pub name: String,
    pub data: Value,
}

pub struct Events {
    body: Body,
    buffer: BytesMut,
}

impl Events {
    /// Returns the request headers for a stream that resumes after the given event id.
    pub(crate) fn headers(after: &str) -> [(&str, &str); 2] {
        [("accept", "text/event-stream"), ("last-event-id", after)]
    }

    #[must_use]
    pub fn are_in(response: &http::Response<Body>) -> bool {
        response
            .headers()
            .get("content-type")
            .is_some_and(|kind| kind.as_bytes().starts_with(b"text/event-stream"))
    }

    #[must_use]
    pub fn new(body: Body) -> Self {
        Self {
            body,
            buffer: BytesMut::new(),
        }
    }

    /// Returns the next complete event, or `None` once the connection has ended. If the connection
    /// ends in the middle of an event, the event and its id are discarded. The server then sends
    /// that event again when the stream is resumed.
    pub async fn next(&mut self) -> Option<Event> {
        let mut event = Event::default();
        loop {
            let line = self.line().await?;
            match String::from_utf8_lossy(&line).trim_end().split_once(':') {
                Some(("id", id)) => event.id = Some(id.trim().to_owned()),
                Some(("event", name)) => event.name = name.trim().to_owned(),
                // JSON nested too deeply for the parser is passed on as text.
                Some(("data", data)) => {
                    event.data = serde_json::from_str(data).unwrap_or_else(|_| data.trim().into())
                }
                None if !event.name.is_empty() => return Some(event),
                _ => {}
            }
        }
    }

    async fn line(&mut self) -> Option<BytesMut> {
        let mut searched = 0;
        while searched < LINE_BYTES_MAX {
            if let Some(at) = self.buffer[searched..]
                .iter()
                .position(|byte| *byte == b'\n')
            {
                return Some(self.buffer.split_to(searched + at + 1));
            }

            searched = self.buffer.len();
            let frame = tokio::time::timeout(SILENCE_MAX, self.body.frame())
                .await
                .ok()??
                .ok()?;
            self.buffer
                .extend_from_slice(&frame.into_data().unwrap_or_default());
        }

        None
    }
}
