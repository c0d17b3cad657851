//! Encodes the frames that the server sends to realtime clients, and the envelope in which a
//! message is sent between nodes. A `request_id` parameter is the client's `requestId` as JSON
//! text.

use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;

use super::DATA_BYTES_MAX;
use super::log::MessageStamp;
use super::problem::Problem;
use super::request::GroupDeliveryId;
use crate::base::ids::InterventionId;
use crate::base::json::{Json, write_string};
use crate::base::time::Timestamp;

/// The reply to a ping.
pub const PONG: &[u8] = br#"{"type":"pong"}"#;

/// Encodes the first frame of a connection.
#[must_use]
pub fn welcome(
    peer: &str,
    expires_at: Option<i64>,
    now: Timestamp,
    metadata: Option<&Json>,
) -> Json {
    #[derive(Serialize)]
    #[serde(rename_all = "camelCase")]
    struct Welcome<'a> {
        r#type: &'static str,
        peer_id: &'a str,
        expires_at: Option<i64>,
        server_time: i64,
        max_message_size: usize,
        #[serde(skip_serializing_if = "Option::is_none")]
        metadata: Option<&'a Json>,
    }

    Json::from_value(&Welcome {
        r#type: "welcome",
        peer_id: peer,
        expires_at,
        server_time: now.unix_ms().div_euclid(1_000),
        max_message_size: DATA_BYTES_MAX,
        metadata,
    })
}

#[must_use]
pub fn ack(request_id: &str) -> Vec<u8> {
    format!(r#"{{"type":"ack","requestId":{request_id}}}"#).into_bytes()
}

/// Encodes the ack for a message that was published to a channel with history.
#[must_use]
pub fn publish_ack(request_id: &str, stamp: &MessageStamp) -> Vec<u8> {
    let mut out = format!(r#"{{"type":"ack","requestId":{request_id}"#).into_bytes();
    push_stamp(&mut out, stamp);
    out.push(b'}');
    out
}

/// Encodes the ack for a subscription to a channel with history. Live messages start after `seq`.
/// `recovered` says whether all of the requested history was available.
#[must_use]
pub fn subscribe_ack(request_id: &str, seq: u64, recovered: Option<bool>) -> Vec<u8> {
    let recovered = recovered
        .map(|recovered| format!(r#","recovered":{recovered}"#))
        .unwrap_or_default();
    format!(r#"{{"type":"ack","requestId":{request_id},"seq":{seq}{recovered}}}"#).into_bytes()
}

/// Encodes the ack for a subscription that has created a durable group. `seq` is set if the channel
/// has history.
#[must_use]
pub fn new_group_ack(request_id: &str, seq: Option<u64>) -> Vec<u8> {
    let seq = seq
        .map(|seq| format!(r#","seq":{seq}"#))
        .unwrap_or_default();
    format!(r#"{{"type":"ack","requestId":{request_id}{seq},"group_created":true}}"#).into_bytes()
}

/// Encodes the ack for a new question.
#[must_use]
pub fn question_ack(request_id: &str, id: InterventionId) -> Vec<u8> {
    format!(r#"{{"type":"ack","requestId":{request_id},"id":"{id}"}}"#).into_bytes()
}

/// Adds the `delivery` field to a message frame. A group member uses it to acknowledge the message.
pub fn add_delivery(frame: &mut Vec<u8>, delivery: GroupDeliveryId) {
    frame.pop();
    frame.extend_from_slice(
        format!(r#","delivery":{}}}"#, Json::from_value(&delivery).as_str()).as_bytes(),
    );
}

fn push_stamp(out: &mut Vec<u8>, MessageStamp { id, seq, ts }: &MessageStamp) {
    out.extend_from_slice(format!(r#","id":"{id}","seq":{seq},"ts":{ts}"#).as_bytes());
}

#[must_use]
pub fn error(problem: Problem, request_id: Option<&str>) -> Vec<u8> {
    error_with_code(problem.code(), problem.meaning(), request_id)
}

/// Encodes an `error` frame with an arbitrary code and message, for errors that are shared with
/// other protocols.
#[must_use]
pub fn error_with_code(code: &str, message: &str, request_id: Option<&str>) -> Vec<u8> {
    let mut out = b"{\"type\":\"error\",\"code\":".to_vec();
    write_string(&mut out, code);
    out.extend_from_slice(b",\"message\":");
    write_string(&mut out, message);
    if let Some(request_id) = request_id {
        out.extend_from_slice(b",\"requestId\":");
        out.extend_from_slice(request_id.as_bytes());
    }
    out.push(b'}');
    out
}

/// Announces that the node is shutting down and will close the connection.
#[must_use]
pub fn going_away(retry_after_ms: u64) -> Vec<u8> {
    format!(r#"{{"type":"going_away","retryAfterMs":{retry_after_ms}}}"#).into_bytes()
}

/// Encodes the notice that direct messages, and messages of these subscriptions, may have been lost.
#[must_use]
pub fn gap(channels: &[String]) -> Vec<u8> {
    let channels = Json::from_value(&channels);
    format!(r#"{{"type":"gap","channels":{}}}"#, channels.as_str()).into_bytes()
}

/// A channel message or a direct message, together with its sender and other metadata. Messages are
/// stored and sent between nodes in this form. The serialized field names must therefore not
/// change.
#[derive(Debug, Deserialize)]
pub struct MessageEnvelope<'a> {
    /// The id of the sending connection, or 0 for an HTTP request.
    #[serde(rename = "by")]
    pub connection_id: u64,
    /// The sender's peer id, as JSON.
    #[serde(borrow)]
    pub from: &'a RawValue,
    #[serde(borrow)]
    pub data: &'a RawValue,
    /// The sender's peer metadata.
    #[serde(borrow, default)]
    pub metadata: Option<&'a RawValue>,
    /// The channel name as JSON. It is set only when the message is sent to clients that subscribed
    /// with a wildcard pattern.
    #[serde(borrow, default)]
    pub channel: Option<&'a RawValue>,
    /// The id, sequence number and time, if the message is stored in the channel's history.
    #[serde(rename = "kept")]
    pub stamp: Option<MessageStamp>,
    /// A direct message's `requestId` as JSON, which replies can refer to.
    #[serde(borrow, default)]
    #[serde(rename = "request")]
    pub request_id: Option<&'a RawValue>,
}

impl<'a> MessageEnvelope<'a> {
    /// Parses the output of [`encode_envelope`].
    #[must_use]
    pub fn parse(json: &'a Json) -> Option<Self> {
        serde_json::from_str(json.as_str()).ok()
    }

    /// Appends the message to `out` as a `message` frame.
    pub fn write_frame(&self, out: &mut Vec<u8>, channel: &str, with_metadata: bool) {
        out.extend_from_slice(b"{\"type\":\"message\",\"channel\":");
        write_string(out, channel);
        out.push(b',');
        self.write_common_fields(out, with_metadata);
    }

    /// Appends the message to `out` as a `direct` frame.
    pub fn write_direct_frame(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(b"{\"type\":\"direct\",");
        self.write_common_fields(out, true);
    }

    fn write_common_fields(&self, out: &mut Vec<u8>, with_metadata: bool) {
        out.extend_from_slice(b"\"from\":");
        out.extend_from_slice(self.from.get().as_bytes());
        if let (true, Some(metadata)) = (with_metadata, self.metadata) {
            out.extend_from_slice(b",\"fromMetadata\":");
            out.extend_from_slice(metadata.get().as_bytes());
        }

        out.extend_from_slice(b",\"data\":");
        out.extend_from_slice(self.data.get().as_bytes());
        if let Some(stamp) = &self.stamp {
            push_stamp(out, stamp);
        }
        if let Some(request_id) = self.request_id {
            out.extend_from_slice(b",\"requestId\":");
            out.extend_from_slice(request_id.get().as_bytes());
        }
        out.push(b'}');
    }
}

/// Adds a retained message's id, sequence number and time to its envelope, and optionally the channel
/// name.
#[must_use]
pub fn with_stamp(envelope: &Json, stamp: &MessageStamp, channel: Option<&str>) -> Json {
    let mut out = envelope.as_bytes().to_vec();
    out.pop();
    if let Some(channel) = channel {
        out.extend_from_slice(b",\"channel\":");
        write_string(&mut out, channel);
    }
    if let Some(stamp) = stamp.if_retained() {
        out.extend_from_slice(b",\"kept\":");
        out.extend_from_slice(Json::from_value(&stamp).as_bytes());
    }
    out.push(b'}');
    Json::from_trusted_bytes(out.into())
}

/// Adds the sender's `requestId` to an envelope.
#[must_use]
pub fn with_request_id(envelope: &Json, request_id: &str) -> Json {
    let mut out = envelope.as_bytes().to_vec();
    out.pop();
    out.extend_from_slice(b",\"request\":");
    out.extend_from_slice(request_id.as_bytes());
    out.push(b'}');
    Json::from_trusted_bytes(out.into())
}

/// Encodes a message's envelope.
#[must_use]
pub fn encode_envelope(
    connection_id: u64,
    from: &str,
    metadata: Option<&Json>,
    data: &Json,
    channel: Option<&str>,
) -> Json {
    let mut out = Vec::with_capacity(data.as_bytes().len() + 128);
    out.extend_from_slice(format!("{{\"by\":{connection_id},\"from\":").as_bytes());
    write_string(&mut out, from);
    if let Some(metadata) = metadata {
        out.extend_from_slice(b",\"metadata\":");
        out.extend_from_slice(metadata.as_bytes());
    }
    if let Some(channel) = channel {
        out.extend_from_slice(b",\"channel\":");
        write_string(&mut out, channel);
    }

    out.extend_from_slice(b",\"data\":");
    out.extend_from_slice(data.as_bytes());
    out.push(b'}');
    Json::from_trusted_bytes(out.into())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::ids::MessageId;

    fn text(bytes: Vec<u8>) -> String {
        String::from_utf8(bytes).unwrap()
    }

    #[test]
    fn frames_are_what_clients_expect() {
        let now = Timestamp::from_unix_ms(1_500);
        assert_eq!(
            welcome("a", None, now, None).as_str(),
            r#"{"type":"welcome","peerId":"a","expiresAt":null,"serverTime":1,"maxMessageSize":65536}"#
        );
        assert_eq!(text(ack("\"r\"")), r#"{"type":"ack","requestId":"r"}"#);

        for problem in Problem::ALL {
            let frame: serde_json::Value =
                serde_json::from_slice(&error(*problem, Some("\"r\""))).unwrap();
            assert_eq!(
                (frame["code"].as_str(), frame["requestId"].as_str()),
                (Some(problem.code()), Some("r"))
            );
        }
    }

    #[test]
    fn metadata_goes_only_where_it_is_wanted() {
        let metadata = Json::from_value(&serde_json::json!({ "n": 1 }));
        let json = encode_envelope(7, "a\"b", Some(&metadata), &Json::null(), None);
        let said = MessageEnvelope::parse(&json).unwrap();
        assert_eq!(said.connection_id, 7);
        let frame = |with_metadata| {
            let mut out = Vec::new();
            said.write_frame(&mut out, "c/1", with_metadata);
            text(out)
        };
        assert_eq!(
            frame(false),
            r#"{"type":"message","channel":"c/1","from":"a\"b","data":null}"#
        );

        assert_eq!(
            frame(true),
            r#"{"type":"message","channel":"c/1","from":"a\"b","fromMetadata":{"n":1},"data":null}"#
        );
        let mut out = Vec::new();
        said.write_direct_frame(&mut out);
        assert_eq!(
            text(out),
            r#"{"type":"direct","from":"a\"b","fromMetadata":{"n":1},"data":null}"#
        );

        let mut out = Vec::new();
        MessageEnvelope::parse(&with_request_id(
            &encode_envelope(7, "a", None, &Json::null(), None),
            "\"r\"",
        ))
        .unwrap()
        .write_direct_frame(&mut out);

        assert_eq!(
            text(out),
            r#"{"type":"direct","from":"a","data":null,"requestId":"r"}"#
        );
    }

    #[test]
    fn messages_that_are_kept_say_where_they_stand() {
        let kept = MessageStamp {
            id: MessageId::from_bytes([1; 16]),
            seq: 7,
            ts: 1_500,
        };
        let json = with_stamp(
            &encode_envelope(7, "a", None, &Json::null(), None),
            &kept,
            None,
        );
        let mut out = Vec::new();
        MessageEnvelope::parse(&json)
            .unwrap()
            .write_frame(&mut out, "c", true);

        let known = r#""id":"01010101-0101-0101-0101-010101010101","seq":7,"ts":1500"#;
        assert_eq!(
            text(out),
            format!(r#"{{"type":"message","channel":"c","from":"a","data":null,{known}}}"#)
        );
        assert_eq!(
            text(publish_ack("\"r\"", &kept)),
            format!(r#"{{"type":"ack","requestId":"r",{known}}}"#)
        );

        assert_eq!(
            text(subscribe_ack("1", 7, None)),
            r#"{"type":"ack","requestId":1,"seq":7}"#
        );
        assert_eq!(
            text(subscribe_ack("1", 7, Some(false))),
            r#"{"type":"ack","requestId":1,"seq":7,"recovered":false}"#
        );
    }
}
