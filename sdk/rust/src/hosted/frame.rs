//! Frames of the host protocol: one JSON object in each text message.

use std::collections::BTreeMap;

use base64::Engine;
use base64::engine::general_purpose::STANDARD as BASE64;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Deserializer, Serialize};
use serde_json::value::RawValue;

use super::connection::Caller;
use super::http::Headers;
use super::message::Message;
use crate::error::Result;

/// JSON that stays unparsed until a handler wants it, so that what a client made up (`1e999`, a
/// thousand nested lists) fails that handler and not the link. Unlike `Option`, it tells `null`
/// from absent.
#[derive(Clone, Debug, Default)]
pub struct Json(Option<Box<RawValue>>);

impl Json {
    pub fn of(value: &impl Serialize) -> Result<Self> {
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

impl<'de> Deserialize<'de> for Json {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        Box::deserialize(deserializer).map(|raw| Self(Some(raw)))
    }
}

/// An entry of `connections`.
#[derive(Default, Deserialize)]
#[serde(default)]
pub struct Listed {
    pub c: u64,
    pub id: String,
    pub url: String,
    pub tags: Vec<String>,
    pub state: Json,
    pub readonly: bool,
    pub protocol: bool,
    pub caller: Option<Caller>,
}

/// Any frame from Muster. It is flat because serde's tagged enums can read neither raw values nor,
/// with `arbitrary_precision`, numbers.
#[derive(Default, Deserialize)]
#[serde(default)]
pub struct Incoming {
    pub t: String,
    pub i: Option<u64>,
    pub n: Option<u64>,
    pub c: Option<u64>,
    pub q: u64,

    pub session: String,
    pub resumed: bool,
    pub got: u64,
    pub frame_bytes_max: Option<usize>,
    pub message_bytes_max: Option<usize>,
    pub database_bytes_max: Option<usize>,

    pub class: String,
    pub name: String,
    pub state: Json,
    pub props: Json,
    pub connections: usize,
    pub list: Vec<Listed>,
    pub pages: usize,
    pub put: BTreeMap<usize, String>,
    pub ms: u64,

    pub again: bool,
    pub id: String,
    pub url: String,
    pub method: String,
    pub status: u16,
    pub headers: Headers,
    pub caller: Option<Caller>,
    pub text: Option<String>,
    pub b64: Option<String>,
    pub value: Json,
    pub args: Json,
    pub from: Option<String>,
    pub level: u32,
    pub code: u16,
    pub reason: String,
    pub clean: bool,
    pub entry: Json,
    pub attempt: u32,
    pub last: bool,
    pub task: Json,
    pub event: String,
    pub payload: Json,
    pub bytes: u64,
    pub error: Option<String>,
    pub retry: bool,
}

impl Incoming {
    /// A frame of a later version may use a known field for something else. It comes back without a
    /// `t`, as an unknown frame.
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

/// A frame for Muster, written field by field. A value that cannot be serialized shows in
/// [`Outgoing::finish`].
#[must_use]
pub struct Outgoing {
    text: Vec<u8>,
    error: Option<serde_json::Error>,
}

impl Outgoing {
    pub fn new(kind: &'static str) -> Self {
        let mut frame = Self {
            text: Vec::with_capacity(96),
            error: None,
        };
        frame.append(["{\"t\":\"", kind, "\""]);
        frame
    }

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

    pub fn json(self, name: &'static str, value: &Json) -> Self {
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
            Incoming::read(br#"{"t":"start","state":null}"#)
                .unwrap()
                .state
                .is_present()
        );

        assert!(
            !Incoming::read(br#"{"t":"start"}"#)
                .unwrap()
                .state
                .is_present()
        );
    }

    #[test]
    fn a_frame_of_a_later_version_can_still_be_answered() {
        let frame = Incoming::read(br#"{"t":"mail","i":1,"n":2,"from":{"name":"Ada"}}"#).unwrap();
        assert_eq!((frame.i, frame.n), (Some(1), Some(2)));
    }
}
