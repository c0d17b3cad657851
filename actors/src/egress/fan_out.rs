//! Encodes the same events for many subscribers, so that each subscriber receives them in one
//! write.

use bytes::Bytes;
use muster_protocol::base::json::Json;
use muster_protocol::wire::phoenix::{Ref, SerializerVersion, encode};
use muster_protocol::wire::websocket::Opcode;
use muster_protocol::wire::websocket::encoder::{push_header, push_text};

use super::SubscriberHandle;

/// A batch of events of one topic. The events are encoded on demand, and each distinct encoding is
/// cached.
pub struct EventBurst<'a> {
    topic: &'a str,
    events: Vec<(&'a str, Json)>,
    encodings: Vec<(EncodingKey, Bytes)>,
}

/// The properties of a subscriber that affect the encoded bytes.
#[derive(Clone, Debug, PartialEq, Eq)]
struct EncodingKey {
    version: SerializerVersion,
    join_ref: Ref,
    /// The topic name as the client spelled it, if that differs from the canonical name.
    client_topic: Option<Box<str>>,
}

impl EncodingKey {
    fn new(subscriber: &SubscriberHandle, join_ref: Ref) -> Self {
        Self {
            version: subscriber.version(),
            join_ref,
            client_topic: subscriber.non_canonical_topic().map(Into::into),
        }
    }

    fn for_pushes(subscriber: &SubscriberHandle) -> Self {
        let join_ref = match subscriber.version() {
            SerializerVersion::V1 => Ref::NULL,
            SerializerVersion::V2 => subscriber.push_ref().clone(),
        };
        Self::new(subscriber, join_ref)
    }
}

/// The maximum number of encodings that one burst caches. Each distinct `join_ref` needs its own
/// encoding, but there are usually few, because clients with the same library choose the same
/// values. Encodings beyond this limit are recomputed on each use.
const CACHED_ENCODINGS_MAX: usize = 16;

impl<'a> EventBurst<'a> {
    #[must_use]
    pub fn new(topic: &'a str, events: Vec<(&'a str, Json)>) -> Self {
        Self {
            topic,
            events,
            encodings: Vec::new(),
        }
    }

    /// Encodes the events as broadcasts, which carry no `join_ref`.
    pub fn broadcast(&mut self, subscriber: &SubscriberHandle) -> Bytes {
        self.encoded(EncodingKey::new(subscriber, Ref::NULL))
    }

    /// Encodes the events as pushes with the subscriber's `join_ref`. A client that has rejoined
    /// the topic uses the `join_ref` to ignore events that were meant for its earlier join.
    pub fn pushes(&mut self, subscriber: &SubscriberHandle) -> Bytes {
        self.encoded(EncodingKey::for_pushes(subscriber))
    }

    fn encoded(&mut self, key: EncodingKey) -> Bytes {
        if let Some((_, bytes)) = self
            .encodings
            .iter()
            .find(|(cached_key, _)| *cached_key == key)
        {
            return bytes.clone();
        }
        let bytes = self.encode(&key);
        if self.encodings.len() < CACHED_ENCODINGS_MAX {
            self.encodings.push((key, bytes.clone()));
        }
        bytes
    }

    fn encode(&self, key: &EncodingKey) -> Bytes {
        let topic = key.client_topic.as_deref().unwrap_or(self.topic);
        let payload_bytes: usize = self
            .events
            .iter()
            .map(|(_, payload)| payload.as_bytes().len() + 128)
            .sum();
        let mut out = Vec::with_capacity(payload_bytes);

        for (event, payload) in &self.events {
            push_text(&mut out, |out| {
                encode::push(
                    out,
                    key.version,
                    &key.join_ref,
                    topic,
                    event,
                    payload.as_bytes(),
                );
            });
        }

        out.into()
    }
}

/// Encodes a push as a prefix, the payload and a suffix, so that many subscribers can share a large
/// payload without copying it.
#[must_use]
pub fn encode_with_shared_payload(
    subscriber: &SubscriberHandle,
    event: &str,
    payload: &Json,
) -> [Bytes; 3] {
    // Encode the push with a dummy payload. The text before the dummy becomes the prefix, and the
    // text after it becomes the suffix.
    let mut text = Vec::with_capacity(128);
    encode::push(
        &mut text,
        subscriber.version(),
        subscriber.push_ref(),
        subscriber.topic_for_client(),
        event,
        b"{}",
    );

    let tail_bytes = match subscriber.version() {
        SerializerVersion::V1 => b",\"ref\":null}".len(),
        SerializerVersion::V2 => b"]".len(),
    };
    let tail = text.split_off(text.len() - tail_bytes);
    text.truncate(text.len() - b"{}".len());

    let mut head = Vec::with_capacity(text.len() + 10);
    push_header(
        &mut head,
        Opcode::Text,
        text.len() + payload.as_bytes().len() + tail.len(),
    );
    head.extend_from_slice(&text);
    [head.into(), payload.bytes(), tail.into()]
}

#[cfg(test)]
mod tests {
    use super::super::sink::tests::{Pipe, sink};
    use super::*;
    use crate::egress::subscriber::JoinRefs;
    use crate::egress::subscriber::tests::{messages, outlet};
    use crate::egress::{WriteClass, WriteOutcome};

    struct Nobody;

    impl crate::egress::subscriber::JoinOwner for Nobody {
        fn join_failed(&self, _: crate::egress::subscriber::SubscriberId) {}
    }

    #[test]
    fn each_recipient_gets_its_own_reference_however_many_there_are() {
        let pipe = Pipe::default();
        pipe.allow(100_000);
        let sink = sink(&pipe, 100_000);
        let mut refs: Vec<String> = (0..40).map(|number| (number % 20).to_string()).collect();
        refs.extend(["12345", "123456", "123457", "a long reference"].map(String::from));
        let mut burst = EventBurst::new("t", vec![("a", Json::null())]);
        for (id, join_ref) in (1..).zip(&refs) {
            let recipient = outlet(&sink, id, join_ref, None);
            recipient.open(&Ref::from_text(join_ref), &Json::empty_object());
            assert_eq!(
                recipient.write(
                    WriteClass::Stream,
                    &[burst.pushes(&recipient), burst.broadcast(&recipient)]
                ),
                WriteOutcome::Accepted
            );

            let pushed = format!(r#"["{join_ref}",null,"t","a",null]"#);
            assert_eq!(
                messages(&pipe)[1..],
                [&pushed, r#"[null,null,"t","a",null]"#]
            );
        }
    }

    #[test]
    fn readers_of_one_form_share_the_bytes() {
        let pipe = Pipe::default();
        pipe.allow(100_000);
        let sink = sink(&pipe, 100_000);
        let readers = [
            outlet(&sink, 1, "1", None),
            outlet(&sink, 2, "1", None),
            outlet(&sink, 3, "7", None),
        ];

        for reader in &readers {
            reader.open(&Ref::from_text("1"), &Json::empty_object());
        }

        messages(&pipe);
        let mut burst =
            EventBurst::new("t", vec![("a", Json::empty_object()), ("b", Json::null())]);
        let bytes: Vec<Bytes> = readers.iter().map(|reader| burst.pushes(reader)).collect();
        assert_eq!(bytes[0].as_ptr(), bytes[1].as_ptr());
        assert_ne!(bytes[0], bytes[2]);
        readers[2].write(WriteClass::Stream, &bytes[2..]);
        assert_eq!(
            messages(&pipe),
            [r#"["7",null,"t","a",{}]"#, r#"["7",null,"t","b",null]"#]
        );

        let shared_payload: Json = serde_json::from_str(r#"{"a":{"metas":[]}}"#).unwrap();
        readers[0].write(
            WriteClass::Broadcast,
            &encode_with_shared_payload(&readers[0], "presence_state", &shared_payload),
        );
        assert_eq!(
            messages(&pipe),
            [r#"["1",null,"t","presence_state",{"a":{"metas":[]}}]"#]
        );

        let other = SubscriberHandle::new(
            4,
            std::sync::Weak::<Nobody>::new(),
            sink,
            SerializerVersion::V2,
            "t".into(),
            JoinRefs {
                join_ref: &Ref::from_text("1"),
                reference: &Ref::from_text("1"),
            },
            None,
        )
        .with_client_topic("T");

        let bytes = burst.broadcast(&other);
        assert!(
            bytes.windows(3).any(|part| part == b"\"T\""),
            "each hears its topic as it writes it"
        );
        let shared = burst.broadcast(&readers[0]);
        assert_ne!(shared, bytes);
        assert_eq!(shared.as_ptr(), burst.broadcast(&readers[2]).as_ptr());
    }
}
