//! The catalog of `/v1` frames, from which their documentation is generated.

#[derive(Clone, Copy, Debug)]
pub struct FrameEntry {
    /// The frame's `type`.
    pub name: &'static str,
    /// When the frame is sent, in a sentence.
    pub description: &'static str,
    /// The frame's JSON schema.
    pub schema: &'static str,
}

const fn frame(name: &'static str, description: &'static str, schema: &'static str) -> FrameEntry {
    FrameEntry { name, description, schema }
}

/// Client frames. Each may have a `requestId`, which the reply echoes.
pub const REQUESTS: &[FrameEntry] = &[
    frame(
        "subscribe",
        "Subscribes to a channel, or to all channels matching a pattern, and joins presence.",
        r#"{"type":"object","required":["type","channel"],"properties":{"type":{"const":"subscribe"},"channel":{"type":"string","minLength":1,"maxLength":256},"requestId":{"type":"string","minLength":1,"maxLength":128},"includeSenderMetadata":{"type":"boolean","default":false},"since":{"type":"integer","minimum":0,"description":"On a channel with history: replay the messages after this seq."},"last":{"type":"integer","minimum":0,"description":"On a channel with history: replay this many recent messages."},"group":{"type":"string","minLength":1,"maxLength":64,"description":"To share the messages with the other members of a group."},"slots":{"type":"integer","minimum":0,"maximum":100,"description":"In a group: to hold so many messages at once, each until done or release."}}}"#,
    ),
    frame(
        "unsubscribe",
        "Ends a subscription.",
        r#"{"type":"object","required":["type","channel"],"properties":{"type":{"const":"unsubscribe"},"channel":{"type":"string"},"requestId":{"type":"string","minLength":1,"maxLength":128}}}"#,
    ),
    frame(
        "publish",
        "Publishes to all subscribers of a channel except this connection.",
        r#"{"type":"object","required":["type","channel","data"],"properties":{"type":{"const":"publish"},"channel":{"type":"string","minLength":1,"maxLength":256},"data":{},"requestId":{"type":"string","minLength":1,"maxLength":128},"idempotencyKey":{"type":"string","minLength":1,"maxLength":128,"description":"On a channel that keeps its messages: what is sent again under the same key within a day is published once."}}}"#,
    ),
    frame(
        "send",
        "Sends a direct message to every connection of a peer.",
        r#"{"type":"object","required":["type","to","data"],"properties":{"type":{"const":"send"},"to":{"type":"string","minLength":1,"maxLength":128},"data":{},"requestId":{"type":"string","minLength":1,"maxLength":128}}}"#,
    ),
    frame(
        "intervention",
        "Asks a person a question, which is stored until answered; with an id, returns its status.",
        r#"{"type":"object","required":["type"],"properties":{"type":{"const":"intervention"},"id":{"type":"string","format":"uuid"},"to":{"type":"string","minLength":1,"maxLength":128},"question":{},"options":{"type":"array","maxItems":100},"deadline_ms":{"type":"integer","minimum":1,"maximum":2592000000},"default":{},"idempotencyKey":{"type":"string","minLength":1,"maxLength":128},"requestId":{"type":"string","minLength":1,"maxLength":128}}}"#,
    ),
    frame(
        "intervention_reply",
        "Answers a question.",
        r#"{"type":"object","required":["type","id","answer"],"properties":{"type":{"const":"intervention_reply"},"id":{"type":"string","format":"uuid"},"answer":{},"requestId":{"type":"string","minLength":1,"maxLength":128}}}"#,
    ),
    frame(
        "done",
        "A message of a group with slots is done.",
        r#"{"type":"object","required":["type","delivery"],"properties":{"type":{"const":"done"},"delivery":{"type":"object","required":["id","attempt"],"properties":{"id":{"type":"string","format":"uuid"},"attempt":{"type":"integer","minimum":1}}},"requestId":{"type":"string","minLength":1,"maxLength":128}}}"#,
    ),
    frame(
        "release",
        "Returns a delivery to its group.",
        r#"{"type":"object","required":["type","delivery"],"properties":{"type":{"const":"release"},"delivery":{"type":"object","required":["id","attempt"],"properties":{"id":{"type":"string","format":"uuid"},"attempt":{"type":"integer","minimum":1}}},"delay_ms":{"type":"integer","minimum":0,"description":"How long this member does not get it again; 30 s when absent."},"requestId":{"type":"string","minLength":1,"maxLength":128}}}"#,
    ),
    frame(
        "renew",
        "Extends the member's claim on a delivery.",
        r#"{"type":"object","required":["type","delivery"],"properties":{"type":{"const":"renew"},"delivery":{"type":"object","required":["id","attempt"],"properties":{"id":{"type":"string","format":"uuid"},"attempt":{"type":"integer","minimum":1}}},"requestId":{"type":"string","minLength":1,"maxLength":128}}}"#,
    ),
    frame(
        "ping",
        "Checks that the connection is alive.",
        r#"{"type":"object","required":["type"],"properties":{"type":{"const":"ping"},"requestId":{"type":"string","minLength":1,"maxLength":128}}}"#,
    ),
];

/// Server frames.
pub const FRAMES: &[FrameEntry] = &[
    frame(
        "welcome",
        "The first frame.",
        r#"{"type":"object","required":["type","peerId","expiresAt","serverTime","maxMessageSize"],"properties":{"type":{"const":"welcome"},"peerId":{"type":"string"},"expiresAt":{"type":["integer","null"]},"serverTime":{"type":"integer"},"maxMessageSize":{"type":"integer"},"metadata":{"type":"object"}}}"#,
    ),
    frame(
        "ack",
        "A request with a requestId was done.",
        r#"{"type":"object","required":["type","requestId"],"properties":{"type":{"const":"ack"},"requestId":{"type":"string"},"id":{"type":"string","format":"uuid","description":"Id of a stored message, or of a question."},"seq":{"type":"integer","description":"Its number in the channel; when subscribing, the seq after which live messages start."},"ts":{"type":"integer"},"recovered":{"type":"boolean","description":"Whether all messages after since were still available."}}}"#,
    ),
    frame(
        "error",
        "A frame was refused; the connection goes on.",
        r#"{"type":"object","required":["type","code","message"],"properties":{"type":{"const":"error"},"code":{"type":"string"},"message":{"type":"string"},"requestId":{"type":"string"}}}"#,
    ),
    frame(
        "message",
        "Somebody has published on a channel.",
        r#"{"type":"object","required":["type","channel","from","data"],"properties":{"type":{"const":"message"},"channel":{"type":"string"},"from":{"type":"string"},"fromMetadata":{"type":"object"},"data":{},"delivery":{"type":"object","required":["id","attempt"],"properties":{"id":{"type":"string","format":"uuid"},"attempt":{"type":"integer","minimum":1}}},"id":{"type":"string","format":"uuid","description":"Id of a stored message."},"seq":{"type":"integer","description":"Its number in the channel, from 1."},"ts":{"type":"integer","description":"When it was published, in milliseconds since 1970."}}}"#,
    ),
    frame(
        "direct",
        "A direct message to this peer.",
        r#"{"type":"object","required":["type","from","data"],"properties":{"type":{"const":"direct"},"from":{"type":"string"},"fromMetadata":{"type":"object"},"data":{},"requestId":{"type":"string","description":"The sender's requestId, for a reply to refer to."}}}"#,
    ),
    frame(
        "intervention",
        "An open question for this peer. Sent to each of its connections, including later ones.",
        r#"{"type":"object","required":["type","id","status","to","from","question","ts","deadline"],"properties":{"type":{"const":"intervention"},"id":{"type":"string","format":"uuid"},"status":{"const":"open"},"to":{"type":"string"},"from":{"type":"string"},"question":{},"options":{"type":"array"},"default":{},"ts":{"type":"integer"},"deadline":{"type":"integer","description":"Until when it may be answered, in milliseconds since 1970."}}}"#,
    ),
    frame(
        "intervention_reply",
        "A question is settled: sent to its addressee and its asker.",
        r#"{"type":"object","required":["type","id","status","to","ts"],"properties":{"type":{"const":"intervention_reply"},"id":{"type":"string","format":"uuid"},"status":{"enum":["answered","default","expired","cancelled"]},"to":{"type":"string"},"answer":{},"ts":{"type":"integer"}}}"#,
    ),
    frame(
        "presence",
        "First a snapshot of the channel's other peers, then joins and leaves.",
        r#"{"type":"object","required":["type","channel","joined","left"],"properties":{"type":{"const":"presence"},"channel":{"type":"string"},"joined":{"type":"array","items":{"type":"object","required":["peerId"],"properties":{"peerId":{"type":"string"},"metadata":{"type":"object"}}}},"left":{"type":"array","items":{"type":"object","required":["peerId"],"properties":{"peerId":{"type":"string"},"metadata":{"type":"object"}}}}}}"#,
    ),
    frame(
        "going_away",
        "The node is shutting down and closes the connection with 1001.",
        r#"{"type":"object","required":["type","retryAfterMs"],"properties":{"type":{"const":"going_away"},"retryAfterMs":{"type":"integer"}}}"#,
    ),
    frame(
        "pong",
        "The answer to a ping.",
        r#"{"type":"object","required":["type"],"properties":{"type":{"const":"pong"}}}"#,
    ),
];

#[cfg(test)]
mod tests {
    use serde_json::Value;

    use super::*;

    #[test]
    fn each_frame_is_described_by_a_schema_of_its_type() {
        for entry in REQUESTS.iter().chain(FRAMES) {
            let schema: Value = serde_json::from_str(entry.schema).unwrap();
            assert_eq!(schema["properties"]["type"]["const"], entry.name);
            assert!(entry.description.ends_with('.'));
        }
    }
}
