//! Encodes the server's Phoenix messages.
//!
//! A *broadcast* goes to all subscribers of a topic. Its bytes depend only on the serializer
//! version, so it is encoded once. A *push* goes to one subscription. Pushes of the same event
//! differ only in their `join_ref`, so they can share the bytes after that field.

use super::message::Ref;
use super::{SerializerVersion, event};
use crate::base::json::write_string;
use crate::base::text_forms::text_forms;

text_forms! {
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub enum ReplyStatus {
        Ok = "ok",
        Error = "error",
    }
}

/// Encodes the reply to a push, join or leave. `refs` contains the request's `join_ref` and `ref`,
/// and `response` is JSON.
pub fn reply(
    out: &mut Vec<u8>,
    version: SerializerVersion,
    refs: (&Ref, &Ref),
    topic: Option<&str>,
    status: ReplyStatus,
    response: &[u8],
) {
    let (join_ref, reference) = refs;
    let write_payload = |out: &mut Vec<u8>| {
        out.extend_from_slice(b"{\"status\":\"");
        out.extend_from_slice(status.as_str().as_bytes());
        out.extend_from_slice(b"\",\"response\":");
        out.extend_from_slice(response);
        out.push(b'}');
    };
    write_message(
        out,
        version,
        join_ref,
        reference,
        topic,
        event::REPLY,
        write_payload,
    );
}

/// Encodes a message for one subscription. In V2, the message carries the subscription's
/// `join_ref`.
pub fn push(
    out: &mut Vec<u8>,
    version: SerializerVersion,
    join_ref: &Ref,
    topic: &str,
    event: &str,
    payload: &[u8],
) {
    write_message(
        out,
        version,
        join_ref,
        &Ref::NULL,
        Some(topic),
        event,
        |out| out.extend_from_slice(payload),
    );
}

/// Encodes a message for all subscribers of a topic. The bytes are the same for all subscribers
/// that use this serializer version.
pub fn broadcast(
    out: &mut Vec<u8>,
    version: SerializerVersion,
    topic: &str,
    event: &str,
    payload: &[u8],
) {
    push(out, version, &Ref::NULL, topic, event, payload);
}

/// Encodes the `phx_error` or `phx_close` message that ends a subscription. The message's `ref` is
/// set to the subscription's `join_ref`.
///
/// If the client has joined the same topic again in the meantime, this message does not close the
/// new subscription, because that subscription has a different `join_ref`.
pub fn join_ended(
    out: &mut Vec<u8>,
    version: SerializerVersion,
    join_ref: &Ref,
    topic: &str,
    event: &str,
    payload: &[u8],
) {
    write_message(
        out,
        version,
        join_ref,
        join_ref,
        Some(topic),
        event,
        |out| out.extend_from_slice(payload),
    );
}

fn write_message(
    out: &mut Vec<u8>,
    version: SerializerVersion,
    join_ref: &Ref,
    reference: &Ref,
    topic: Option<&str>,
    event: &str,
    write_payload: impl FnOnce(&mut Vec<u8>),
) {
    let write_topic = |out: &mut Vec<u8>| match topic {
        Some(topic) => write_string(out, topic),
        None => out.extend_from_slice(b"null"),
    };
    match version {
        SerializerVersion::V2 => {
            out.push(b'[');
            out.extend_from_slice(join_ref.as_json().as_bytes());
            out.push(b',');
            out.extend_from_slice(reference.as_json().as_bytes());
            out.push(b',');
            write_topic(out);
            out.push(b',');
            write_string(out, event);
            out.push(b',');
            write_payload(out);
            out.push(b']');
        }
        SerializerVersion::V1 => {
            out.extend_from_slice(b"{\"topic\":");
            write_topic(out);
            out.extend_from_slice(b",\"event\":");
            write_string(out, event);
            out.extend_from_slice(b",\"payload\":");
            write_payload(out);
            out.extend_from_slice(b",\"ref\":");
            out.extend_from_slice(reference.as_json().as_bytes());
            out.push(b'}');
        }
    }
}

/// Encodes the server's V2 binary messages. Their layouts differ from the client's. For example, a
/// server's push has no `ref`.
pub mod binary {
    use super::{Ref, ReplyStatus};

    /// A name is longer than 255 bytes, so its length does not fit the binary format.
    #[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
    #[error("a topic, event or ref longer than 255 bytes cannot be encoded in a binary message")]
    pub struct NameTooLong;

    fn write_binary_message(
        out: &mut Vec<u8>,
        kind: u8,
        names: &[&str],
        data: &[u8],
    ) -> Result<(), NameTooLong> {
        let mut lengths = Vec::with_capacity(names.len());
        for name in names {
            lengths.push(u8::try_from(name.len()).map_err(|_| NameTooLong)?);
        }

        out.push(kind);
        out.extend_from_slice(&lengths);
        for name in names {
            out.extend_from_slice(name.as_bytes());
        }

        out.extend_from_slice(data);
        Ok(())
    }

    /// Encodes a push: `00 | lengths | join_ref, topic, event | data`.
    pub fn push(
        out: &mut Vec<u8>,
        join_ref: &Ref,
        topic: &str,
        event: &str,
        data: &[u8],
    ) -> Result<(), NameTooLong> {
        write_binary_message(out, 0, &[&join_ref.to_binary_text(), topic, event], data)
    }

    /// Encodes a reply: `01 | lengths | join_ref, ref, topic, status | data`.
    pub fn reply(
        out: &mut Vec<u8>,
        refs: (&Ref, &Ref),
        topic: &str,
        status: ReplyStatus,
        data: &[u8],
    ) -> Result<(), NameTooLong> {
        let join_ref = refs.0.to_binary_text();
        let reference = refs.1.to_binary_text();
        write_binary_message(
            out,
            1,
            &[&join_ref, &reference, topic, status.as_str()],
            data,
        )
    }

    /// Encodes a broadcast: `02 | lengths | topic, event | data`.
    pub fn broadcast(
        out: &mut Vec<u8>,
        topic: &str,
        event: &str,
        data: &[u8],
    ) -> Result<(), NameTooLong> {
        write_binary_message(out, 2, &[topic, event], data)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn written(write: impl FnOnce(&mut Vec<u8>)) -> String {
        let mut out = Vec::new();
        write(&mut out);
        String::from_utf8(out).unwrap()
    }

    #[test]
    fn v2_messages_are_as_recorded() {
        let six = Ref::from_text("6");
        let nine = Ref::from_text("9");
        let v2 = SerializerVersion::V2;
        assert_eq!(
            written(|out| reply(
                out,
                v2,
                (&six, &nine),
                Some("room:a"),
                ReplyStatus::Ok,
                b"{}"
            )),
            r#"["6","9","room:a","phx_reply",{"status":"ok","response":{}}]"#
        );

        assert_eq!(
            written(|out| push(out, v2, &six, "room:a", "joined", br#"{"a":1}"#)),
            r#"["6",null,"room:a","joined",{"a":1}]"#
        );
        assert_eq!(
            written(|out| broadcast(out, v2, "room:a", "shout", br#"{"m":1}"#)),
            r#"[null,null,"room:a","shout",{"m":1}]"#
        );

        assert_eq!(
            written(|out| join_ended(out, v2, &six, "room:a", event::CLOSE, b"{}")),
            r#"["6","6","room:a","phx_close",{}]"#
        );
        assert_eq!(
            written(|out| reply(
                out,
                v2,
                (&Ref::NULL, &nine),
                None,
                ReplyStatus::Error,
                b"{}"
            )),
            r#"[null,"9",null,"phx_reply",{"status":"error","response":{}}]"#
        );
    }

    #[test]
    fn v1_messages_carry_no_join_ref() {
        let six = Ref::from_text("6");
        assert_eq!(
            written(|out| push(
                out,
                SerializerVersion::V1,
                &six,
                "room:a",
                "shout",
                br#"{"a":1}"#
            )),
            r#"{"topic":"room:a","event":"shout","payload":{"a":1},"ref":null}"#
        );
        assert_eq!(
            written(|out| join_ended(
                out,
                SerializerVersion::V1,
                &Ref::NULL,
                "r\"",
                event::ERROR,
                b"{}"
            )),
            r#"{"topic":"r\"","event":"phx_error","payload":{},"ref":null}"#
        );
    }

    #[test]
    fn binary_messages_are_as_recorded() {
        let join_ref = Ref::from_text("12");
        let reference = Ref::from_text("123");
        let mut out = Vec::new();
        binary::push(&mut out, &join_ref, "room:b", "binpush", &[0, 1]).unwrap();
        assert_eq!(
            out,
            [&[0, 2, 6, 7][..], b"12room:bbinpush", &[0, 1]].concat()
        );

        out.clear();
        binary::broadcast(&mut out, "room:b", "binshout", b"efg").unwrap();
        assert_eq!(out, [&[2, 6, 8][..], b"room:bbinshoutefg"].concat());
        out.clear();
        binary::reply(
            &mut out,
            (&join_ref, &reference),
            "room:b",
            ReplyStatus::Ok,
            b"efg\xff",
        )
        .unwrap();

        assert_eq!(
            out,
            [&[1, 2, 3, 6, 2][..], b"12123room:bokefg\xff"].concat()
        );
        assert_eq!(
            binary::push(&mut out, &join_ref, &"t".repeat(256), "e", b""),
            Err(binary::NameTooLong)
        );
    }
}
