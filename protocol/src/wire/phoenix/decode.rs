//! Decodes the messages of Phoenix clients in the V1, V2 text and V2 binary formats. The server
//! responds to an invalid message by closing the connection with code 1011.

use std::borrow::Cow;
use std::fmt;

use serde::de::{IgnoredAny, SeqAccess, Visitor};
use serde::{Deserialize, Deserializer};
use serde_json::value::RawValue;

use super::SerializerVersion;
use super::message::{InboundMessage, InboundPayload, Ref};
use crate::limits::Limits;

#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct DecodeError(pub &'static str);

const REF_TOO_LONG: DecodeError = DecodeError("`ref` or `join_ref` is too long");

/// Decodes a text message.
///
/// # Errors
/// Fails if the text is not a message of this version, is nested too deeply, or has a `ref` or
/// `join_ref` that is too long.
pub fn text<'a>(
    version: SerializerVersion,
    text: &'a str,
    limits: &Limits,
) -> Result<InboundMessage<'a>, DecodeError> {
    if crate::base::json::is_nested_deeper_than(text.as_bytes(), limits.json_depth_max) {
        return Err(DecodeError("the message is nested too deeply"));
    }

    let inbound = match version {
        SerializerVersion::V1 => decode_v1(text),
        SerializerVersion::V2 => decode_v2(text),
    }?;
    if inbound.reference.as_json().len() > limits.ref_bytes_max
        || inbound.join_ref.as_json().len() > limits.ref_bytes_max
    {
        return Err(REF_TOO_LONG);
    }
    Ok(inbound)
}

#[derive(Deserialize)]
struct V1Message<'a> {
    #[serde(borrow)]
    topic: NullableName<'a>,
    #[serde(borrow)]
    event: NullableName<'a>,
    #[serde(borrow)]
    payload: &'a RawValue,
    #[serde(borrow, rename = "ref")]
    reference: &'a RawValue,
    #[serde(borrow)]
    join_ref: Option<&'a RawValue>,
}

fn decode_v1(text: &str) -> Result<InboundMessage<'_>, DecodeError> {
    let invalid_shape =
        || DecodeError("a V1 message must be an object with `topic`, `event`, `payload` and `ref`");

    // Reject anything but an object here. Otherwise, the derived deserializer would accept an
    // array, and match its elements to the fields by position.
    if !text.trim_start().starts_with('{') {
        return Err(invalid_shape());
    }

    let message: V1Message<'_> = serde_json::from_str(text).map_err(|_| invalid_shape())?;
    Ok(InboundMessage {
        join_ref: message.join_ref.map_or(Ref::NULL, Ref::from_raw),
        reference: Ref::from_raw(message.reference),
        topic: message.topic.0,
        event: message.event.0,
        payload: InboundPayload::Json(message.payload),
    })
}

fn decode_v2(text: &str) -> Result<InboundMessage<'_>, DecodeError> {
    serde_json::from_str::<V2Message<'_>>(text)
        .map(|message| message.0)
        .map_err(|_| {
            DecodeError("a V2 message must be an array: [join_ref, ref, topic, event, payload]")
        })
}

struct V2Message<'a>(InboundMessage<'a>);

impl<'de: 'a, 'a> Deserialize<'de> for V2Message<'a> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct Fields;
        impl<'de> Visitor<'de> for Fields {
            type Value = V2Message<'de>;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("[join_ref, ref, topic, event, payload]")
            }

            fn visit_seq<A: SeqAccess<'de>>(self, mut fields: A) -> Result<Self::Value, A::Error> {
                let missing = |index| serde::de::Error::invalid_length(index, &"five elements");
                let join_ref: &RawValue = fields.next_element()?.ok_or_else(|| missing(0))?;
                let reference: &RawValue = fields.next_element()?.ok_or_else(|| missing(1))?;
                let topic: NullableName<'de> = fields.next_element()?.ok_or_else(|| missing(2))?;
                let event: NullableName<'de> = fields.next_element()?.ok_or_else(|| missing(3))?;
                let payload: &RawValue = fields.next_element()?.ok_or_else(|| missing(4))?;

                // Like Phoenix, ignore any further elements.
                while fields.next_element::<IgnoredAny>()?.is_some() {}

                Ok(V2Message(InboundMessage {
                    join_ref: Ref::from_raw(join_ref),
                    reference: Ref::from_raw(reference),
                    topic: topic.0,
                    event: event.0,
                    payload: InboundPayload::Json(payload),
                }))
            }
        }
        deserializer.deserialize_seq(Fields)
    }
}

/// A topic or event name, which may be `null`. It borrows from the input unless it contains
/// escapes.
struct NullableName<'a>(Option<Cow<'a, str>>);

impl<'de: 'a, 'a> Deserialize<'de> for NullableName<'a> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct Text;
        impl<'de> Visitor<'de> for Text {
            type Value = NullableName<'de>;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("a string or null")
            }

            fn visit_borrowed_str<E: serde::de::Error>(
                self,
                text: &'de str,
            ) -> Result<Self::Value, E> {
                Ok(NullableName(Some(Cow::Borrowed(text))))
            }

            fn visit_str<E: serde::de::Error>(self, text: &str) -> Result<Self::Value, E> {
                Ok(NullableName(Some(Cow::Owned(text.to_owned()))))
            }

            fn visit_unit<E: serde::de::Error>(self) -> Result<Self::Value, E> {
                Ok(NullableName(None))
            }
        }
        deserializer.deserialize_any(Text)
    }
}

/// The first byte of a binary message gives its kind. Clients send only pushes.
const KIND_PUSH: u8 = 0;

/// Decodes a binary message. Its layout is a zero byte, the lengths of `join_ref`, `ref`, topic and
/// event (one byte each), those four strings, and the data.
///
/// V1 has no binary format, but some V1 clients send their JSON text in a binary frame. Such a
/// frame is decoded as text, as it is in Phoenix.
///
/// # Errors
/// Fails if the message is not a push, is truncated, contains a name that is not UTF-8, or has a
/// `ref` or `join_ref` that is too long.
pub fn binary<'a>(
    version: SerializerVersion,
    message: &'a [u8],
    limits: &Limits,
) -> Result<InboundMessage<'a>, DecodeError> {
    if version == SerializerVersion::V1 {
        let json = simdutf8::basic::from_utf8(message);
        return json
            .map_err(|_| DecodeError("V1 messages must be JSON"))
            .and_then(|json| text(version, json, limits));
    }

    let [
        KIND_PUSH,
        join_ref_len,
        ref_len,
        topic_len,
        event_len,
        rest @ ..,
    ] = message
    else {
        return Err(DecodeError(
            "a binary message from a client must be a Phoenix push",
        ));
    };

    let mut rest = rest;
    let mut take_string = |len: u8| {
        let (head, tail) = rest
            .split_at_checked(len.into())
            .ok_or(DecodeError("the binary message is truncated"))?;
        rest = tail;
        simdutf8::basic::from_utf8(head).map_err(|_| {
            DecodeError("the topic, event or ref of a binary message is not valid UTF-8")
        })
    };

    let join_ref = take_string(*join_ref_len)?;
    let reference = take_string(*ref_len)?;
    let topic = take_string(*topic_len)?;
    let event = take_string(*event_len)?;
    if join_ref.len() > limits.ref_bytes_max || reference.len() > limits.ref_bytes_max {
        return Err(REF_TOO_LONG);
    }

    Ok(InboundMessage {
        // An empty field is the empty string, not null.
        join_ref: Ref::from_text(join_ref),
        reference: Ref::from_text(reference),
        topic: Some(Cow::Borrowed(topic)),
        event: Some(Cow::Borrowed(event)),
        payload: InboundPayload::Binary(rest),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn decode(
        version: SerializerVersion,
        message: &str,
    ) -> Result<InboundMessage<'_>, DecodeError> {
        text(version, message, &Limits::default())
    }

    #[test]
    fn v2_text_keeps_refs_and_payload_verbatim() {
        let inbound = decode(
            SerializerVersion::V2,
            r#"["6", 9, "room:é", "ev", {"a": 1.0}, "extra"]"#,
        )
        .unwrap();
        assert_eq!(
            (inbound.join_ref.as_json(), inbound.reference.as_json()),
            ("\"6\"", "9")
        );

        assert_eq!(inbound.topic.as_deref(), Some("room:é"));
        let InboundPayload::Json(payload) = inbound.payload else {
            panic!("binary")
        };
        assert_eq!(payload.get(), r#"{"a": 1.0}"#);
    }

    #[test]
    fn refs_compare_by_type_and_value_not_by_spelling() {
        let of = |json: &str| {
            decode(
                SerializerVersion::V2,
                &format!(r#"[{json},"1","t","e",{{}}]"#),
            )
            .unwrap()
            .join_ref
        };
        assert_eq!(of(r#""\u0031""#), of(r#""1""#));
        assert_ne!(of("1"), of(r#""1""#));
        assert!(of("null").is_null());
        assert_eq!(of(r#""\ud800""#).as_json(), r#""\ud800""#);
    }

    #[test]
    fn v1_wants_its_four_fields() {
        let inbound = decode(
            SerializerVersion::V1,
            r#"{"topic":"a","event":"b","payload":null,"ref":"1","join_ref":"2","more":1}"#,
        )
        .unwrap();
        assert_eq!(
            (inbound.reference.as_json(), inbound.join_ref.as_json()),
            ("\"1\"", "\"2\"")
        );

        for missing in ["topic", "event", "payload", "ref"] {
            let whole = r#"{"topic":"a","event":"b","payload":{},"ref":"1"}"#;
            let cut = whole.replace(&format!("\"{missing}\""), "\"other\"");
            assert!(decode(SerializerVersion::V1, &cut).is_err(), "{missing}");
        }
    }

    #[test]
    fn what_is_no_message_is_refused() {
        for bad in [
            "",
            "nope",
            "{}",
            "[]",
            r#"["1","2","t","e"]"#,
            r#"[1,2,3,4,5]"#,
            r#"["1","2","t","e",}"#,
            "\"x\"",
        ] {
            assert!(decode(SerializerVersion::V2, bad).is_err(), "{bad}");
        }

        for bad in [
            "",
            "[]",
            "1",
            r#"{"topic":1,"event":"b","payload":{},"ref":"1"}"#,
        ] {
            assert!(decode(SerializerVersion::V1, bad).is_err(), "{bad}");
        }

        let deep = format!(r#"["1","2","t","e",{}{}]"#, "[".repeat(64), "]".repeat(64));
        assert_eq!(
            decode(SerializerVersion::V2, &deep).unwrap_err(),
            DecodeError("the message is nested too deeply")
        );
        let long = format!(r#"["1","{}","t","e",{{}}]"#, "r".repeat(300));
        assert_eq!(
            decode(SerializerVersion::V2, &long).unwrap_err(),
            DecodeError("`ref` or `join_ref` is too long")
        );
    }

    #[test]
    fn null_topic_or_event_decodes() {
        let inbound = decode(SerializerVersion::V2, r#"[null,"1",null,null,{}]"#).unwrap();
        assert_eq!((inbound.topic, inbound.event), (None, None));
    }

    #[test]
    fn the_recorded_binary_push_decodes() {
        let limits = Limits::default();
        let bytes = [
            &[0x00, 0x02, 0x03, 0x06, 0x03][..],
            b"12",
            b"123",
            b"room:b",
            b"bin",
            &[0x65, 0x66, 0x67],
        ]
        .concat();

        let inbound = binary(SerializerVersion::V2, &bytes, &limits).unwrap();
        assert_eq!(
            (inbound.join_ref.as_json(), inbound.reference.as_json()),
            ("\"12\"", "\"123\"")
        );
        assert_eq!(
            (inbound.topic.as_deref(), inbound.event.as_deref()),
            (Some("room:b"), Some("bin"))
        );

        assert!(matches!(inbound.payload, InboundPayload::Binary(b"efg")));
        for end in 0..bytes.len() - 3 {
            assert!(
                binary(SerializerVersion::V2, &bytes[..end], &limits).is_err(),
                "{end}"
            );
        }

        assert!(binary(SerializerVersion::V1, &bytes, &limits).is_err());
        for kind in 1..=255 {
            let mut other = bytes.clone();
            other[0] = kind;
            assert!(binary(SerializerVersion::V2, &other, &limits).is_err());
        }
    }

    #[test]
    fn v1_in_bytes_is_read_as_text() {
        let limits = Limits::default();
        let json = r#"{"topic":"é","event":"b","payload":{"n":1.0},"ref":"1"}"#;
        let inbound = binary(SerializerVersion::V1, json.as_bytes(), &limits).unwrap();
        assert_eq!(
            (inbound.topic.as_deref(), inbound.reference.as_json()),
            (Some("é"), "\"1\"")
        );
        assert!(matches!(inbound.payload, InboundPayload::Json(_)));
        assert!(binary(SerializerVersion::V2, json.as_bytes(), &limits).is_err());
        assert!(binary(SerializerVersion::V1, b"\xff{}", &limits).is_err());
    }

    #[test]
    fn an_empty_binary_join_ref_is_the_empty_string() {
        let inbound = binary(
            SerializerVersion::V2,
            &[0, 0, 0, 1, 1, b't', b'e'],
            &Limits::default(),
        )
        .unwrap();
        assert_eq!(inbound.join_ref.as_json(), "\"\"");
        assert!(!inbound.join_ref.is_null());
    }

    #[test]
    fn the_bound_of_a_ref_holds_for_binary_messages() {
        let push = |ref_bytes_max, reference: &[u8]| {
            let length = u8::try_from(reference.len()).unwrap();
            let message = [&[0, 0, length, 1, 1], reference, b"te"].concat();
            binary(
                SerializerVersion::V2,
                &message,
                &Limits {
                    ref_bytes_max,
                    ..Limits::default()
                },
            )
            .map(drop)
        };

        // The default bound is the longest ref that the binary form has room for.
        assert_eq!(push(Limits::default().ref_bytes_max, &[b'r'; 255]), Ok(()));
        assert_eq!(push(16, &[b'r'; 16]), Ok(()));
        assert_eq!(
            push(16, &[b'r'; 17]),
            Err(DecodeError("`ref` or `join_ref` is too long"))
        );
    }
}
