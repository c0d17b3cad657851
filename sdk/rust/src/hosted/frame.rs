//! The messages (frames) that Muster exchanges with a host, which is the process that runs hosted
//! agents.
//!
//! Each frame is one JSON object in a WebSocket text message. Its `t` field is the frame's type.

use std::collections::BTreeMap;

use base64::Engine;
use base64::engine::general_purpose::STANDARD as BASE64;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Deserializer, Serialize};
use serde_json::value::RawValue;

use super::caller::Caller;
use super::headers::Headers;
use super::message::Message;
use crate::error::Result;

/// JSON that stays unparsed until the agent's code needs it.
///
/// A client may send JSON that serde rejects, such as `1e999`. If that JSON were parsed with the
/// rest of the frame, the error would end the host's whole session. Because it is parsed later,
/// only one event fails. This type also distinguishes `null` from an absent field.
#[derive(Clone, Debug, Default)]
pub struct LazyJson(Option<Box<RawValue>>);

impl LazyJson {
    pub fn from_value(value: &impl Serialize) -> Result<Self> {
        Ok(Self(Some(serde_json::value::to_raw_value(value)?)))
    }

    pub const fn is_present(&self) -> bool {
        self.0.is_some()
    }

    pub fn text(&self) -> &str {
        self.0.as_deref().map_or("null", RawValue::get)
    }

    pub fn read<T: DeserializeOwned>(&self) -> Result<T> {
        Ok(serde_json::from_str(self.text())?)
    }
}

impl<'de> Deserialize<'de> for LazyJson {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        Box::deserialize(deserializer).map(|raw| Self(Some(raw)))
    }
}

/// One client connection in a `start` or `connections` frame.
#[derive(Default, Deserialize)]
#[serde(default)]
pub struct ListedConnection {
    /// The connection's number.
    pub c: u64,
    pub id: String,
    pub url: String,
    pub tags: Vec<String>,
    pub state: LazyJson,
    pub readonly: bool,
    pub protocol: bool,
    pub caller: Option<Caller>,
}

/// Any frame from Muster. The struct has the fields of all frame types.
///
/// An enum would be more natural. However, serde's tagged enums cannot read `RawValue` fields, and
/// fail on numbers if the `arbitrary_precision` feature is enabled.
#[derive(Default, Deserialize)]
#[serde(default)]
pub struct IncomingFrame {
    /// The frame's type.
    pub t: String,
    /// The number that identifies the running instance on this host.
    pub i: Option<u64>,
    /// The number of the event.
    pub n: Option<u64>,
    /// The number of the client connection.
    pub c: Option<u64>,
    /// In an `answer` frame, the number of the host's request.
    pub q: u64,

    // The fields of `welcome` and `ack`.
    pub session: String,
    pub resumed: bool,
    /// The number of frames that Muster has received in this session.
    pub got: u64,
    pub frame_bytes_max: usize,
    pub message_bytes_max: usize,
    pub database_bytes_max: usize,
    pub warnings: Vec<String>,

    // The fields of `start`, `connections`, `pages` and `stop`.
    pub class: String,
    pub name: String,
    pub state: LazyJson,
    pub props: LazyJson,
    pub connections: usize,
    pub list: Vec<ListedConnection>,
    pub pages: usize,
    pub put: BTreeMap<usize, String>,
    pub ms: u64,

    // The fields of events and answers.
    pub again: bool,
    pub id: String,
    pub url: String,
    pub method: String,
    pub status: u16,
    pub headers: Headers,
    pub caller: Option<Caller>,
    pub text: Option<String>,
    pub b64: Option<String>,
    pub value: LazyJson,
    pub args: LazyJson,
    pub from: Option<String>,
    pub level: u32,
    pub code: u16,
    pub reason: String,
    pub clean: bool,
    pub entry: LazyJson,
    pub attempt: u32,
    pub last: bool,
    pub task: LazyJson,
    pub event: String,
    pub payload: LazyJson,
    pub bytes: u64,
    pub error: Option<String>,
    pub retry: bool,
}

impl IncomingFrame {
    /// Parses a frame.
    ///
    /// Parsing can fail if a newer server sends a known field with a different type. The result
    /// then has only the numbers of the instance (`i`) and the event (`n`), and an empty type
    /// (`t`). This makes the host report the event as unsupported instead of ending its session.
    pub fn read(text: &[u8]) -> Result<Box<Self>> {
        #[derive(Deserialize)]
        struct Address {
            i: Option<u64>,
            n: Option<u64>,
        }
        serde_json::from_slice(text).or_else(|_| {
            let Address { i, n } = serde_json::from_slice(text)?;
            Ok(Box::new(Self {
                i,
                n,
                ..Self::default()
            }))
        })
    }

    pub fn take_message(&mut self) -> Result<Message> {
        Ok(match self.b64.take() {
            Some(encoded) => Message::Binary(BASE64.decode(encoded)?),
            None => Message::Text(self.text.take().unwrap_or_default()),
        })
    }

    pub fn take_body(&mut self) -> Result<bytes::Bytes> {
        Ok(match self.take_message()? {
            Message::Text(text) => text.into(),
            Message::Binary(data) => data.into(),
        })
    }
}

/// A frame for Muster, which is serialized field by field. Serialization errors are reported by
/// [`OutgoingFrame::finish`].
#[must_use]
pub struct OutgoingFrame {
    text: Vec<u8>,
    error: Option<serde_json::Error>,
}

impl OutgoingFrame {
    pub fn new(kind: &'static str) -> Self {
        let mut frame = Self {
            text: Vec::with_capacity(96),
            error: None,
        };
        frame.append(["{\"t\":\"", kind, "\""]);
        frame
    }

    /// Starts a request to Muster, which responds with an `answer` frame.
    pub fn ask(what: &'static str) -> Self {
        Self::new("ask").with("what", what)
    }

    pub fn done(event: u64) -> Self {
        Self::new("done").with("n", event)
    }

    pub fn part(event: u64) -> Self {
        Self::new("part").with("n", event)
    }

    pub fn with(mut self, name: &'static str, value: impl Serialize) -> Self {
        self.append([",\"", name, "\":"]);
        if let Err(error) = serde_json::to_writer(&mut self.text, &value) {
            self.error = Some(error);
        }
        self
    }

    pub fn maybe(self, name: &'static str, value: Option<impl Serialize>) -> Self {
        match value {
            Some(value) => self.with(name, value),
            None => self,
        }
    }

    pub fn json(self, name: &'static str, value: &LazyJson) -> Self {
        self.maybe(name, value.0.as_deref())
    }

    pub fn bytes(mut self, data: &[u8]) -> Self {
        self.append([",\"b64\":\"", &BASE64.encode(data), "\""]);
        self
    }

    pub fn finish(mut self) -> Result<Vec<u8>> {
        self.text.push(b'}');
        self.error.map_or(Ok(self.text), |error| Err(error.into()))
    }

    fn append(&mut self, pieces: [&str; 3]) {
        for piece in pieces {
            self.text.extend_from_slice(piece.as_bytes());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn null_is_a_state() {
        assert!(
            IncomingFrame::read(br#"{"t":"start","state":null}"#)
                .unwrap()
                .state
                .is_present()
        );

        assert!(
            !IncomingFrame::read(br#"{"t":"start"}"#)
                .unwrap()
                .state
                .is_present()
        );
    }

    #[test]
    fn a_frame_of_a_later_version_can_still_be_answered() {
        let frame =
            IncomingFrame::read(br#"{"t":"mail","i":1,"n":2,"from":{"name":"Ada"}}"#).unwrap();
        assert_eq!((frame.i, frame.n), (Some(1), Some(2)));
    }
}
