//! A Phoenix client's message. Only the fields that routing needs are decoded, and the payload
//! stays raw.

use std::borrow::Cow;

use serde_json::value::RawValue;
use smol_str::SmolStr;

/// A `ref` or `join_ref`, which a client uses to match replies to requests. The server echoes it
/// with its original JSON type, so `"1"` differs from `1`.
///
/// It is stored as canonical JSON text, or as `None` for `null`.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Default)]
pub struct Ref(Option<SmolStr>);

impl Ref {
    /// `null`.
    pub const NULL: Self = Self(None);

    /// Canonicalises strings, so that `"\u0031"` equals `"1"`.
    #[must_use]
    pub fn from_raw(raw: &RawValue) -> Self {
        let text = raw.get();
        if text == "null" {
            return Self::NULL;
        }

        if text.starts_with('"') && text.contains('\\') {
            return match serde_json::from_str::<String>(text) {
                Ok(plain) => Self::from_text(&plain),
                Err(_) => Self(Some(text.into())),
            };
        }

        Self(Some(text.into()))
    }

    #[must_use]
    pub fn from_text(text: &str) -> Self {
        let mut json = Vec::with_capacity(text.len() + 2);
        crate::base::json::write_string(&mut json, text);
        Self(Some(String::from_utf8_lossy(&json).into()))
    }

    #[must_use]
    pub fn is_null(&self) -> bool {
        self.0.is_none()
    }

    #[must_use]
    pub fn as_json(&self) -> &str {
        self.0.as_deref().unwrap_or("null")
    }

    /// Returns the reference as it appears in a binary message. A string loses its quotes, `null`
    /// becomes empty, and other types become their JSON text.
    #[must_use]
    pub fn to_binary_text(&self) -> String {
        match &self.0 {
            None => String::new(),
            Some(json) => serde_json::from_str(json).unwrap_or_else(|_| json.to_string()),
        }
    }
}

/// Payload of a client's message.
#[derive(Clone, Copy, Debug)]
pub enum InboundPayload<'a> {
    Json(&'a RawValue),
    /// Data of a V2 binary push.
    Binary(&'a [u8]),
}

#[derive(Clone, Debug)]
pub struct InboundMessage<'a> {
    /// Identifies the join (subscription to the topic) that the message belongs to.
    pub join_ref: Ref,
    /// The message's `ref`, which the reply must echo.
    pub reference: Ref,
    /// `None` if the client sent `null`, which matches no topic.
    pub topic: Option<Cow<'a, str>>,
    /// `None` if the client sent `null`, which matches no event.
    pub event: Option<Cow<'a, str>>,
    pub payload: InboundPayload<'a>,
}
