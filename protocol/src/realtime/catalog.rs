//! Lists the frames of the realtime protocol at `/v1`. Their documentation is generated from this
//! list.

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
    FrameEntry {
        name,
        description,
        schema,
    }
}

/// Client frames. Each may have a `requestId`, which the reply echoes.
pub const CLIENT_FRAMES: &[FrameEntry] = &[
    frame(
        "subscribe",
        "Subscribes to a channel, or to all channels matching a pattern, and joins presence.",
        r#"{"type":"object","required":["type","channel"],"properties":{"type":{"const":"subscribe"},"channel":{"type":"string","minLength":1,"maxLength":256},"requestId":{"type":"string","minLength":1,"maxLength":128},"includeSenderMetadata":{"type":"boolean","default":false},"since":{"type":"integer","minimum":0,"description":"On a channel with history: replay the messages after this seq."},"last":{"type":"integer","minimum":0,"description":"On a channel with history: replay this many recent messages."},"group":{"type":"string","minLength":1,"maxLength":64,"description":"The group to join. The messages are divided among its members."},"slots":{"type":"integer","minimum":0,"maximum":100,"description":"How many messages this group member processes at once. A done or release frame frees a slot."}}}"#,
    ),
    frame(
        "unsubscribe",
        "Ends a subscription.",
        r#"{"type":"object","required":["type","channel"],"properties":{"type":{"const":"unsubscribe"},"channel":{"type":"string"},"requestId":{"type":"string","minLength":1,"maxLength":128}}}"#,
    ),
    frame(
        "publish",
        "Publishes to all subscribers of a channel except this connection.",
        r#"{"type":"object","required":["type","channel","data"],"properties":{"type":{"const":"publish"},"channel":{"type":"string","minLength":1,"maxLength":256},"data":{},"requestId":{"type":"string","minLength":1,"maxLength":128},"idempotencyKey":{"type":"string","minLength":1,"maxLength":128,"description":"On a channel with history, messages with the same key are published only once within a day."}}}"#,
    ),
    frame(
        "send",
        "Sends a direct message to every connection of a peer, and to the `on:direct` handler of an agent.",
        r#"{"type":"object","required":["type","to","data"],"properties":{"type":{"const":"send"},"to":{"type":"string","minLength":1,"maxLength":128},"data":{},"idempotencyKey":{"type":"string","description":"A key that is repeated within a day reaches no connection and no handler again."},"requestId":{"type":"string","minLength":1,"maxLength":128}}}"#,
    ),
    frame(
        "intervention",
        "Asks a person a question, which is stored until it is answered. If you pass an id, returns the \
         status of that question.",
        r#"{"type":"object","required":["type"],"properties":{"type":{"const":"intervention"},"id":{"type":"string","format":"uuid"},"to":{"type":"string","minLength":1,"maxLength":128},"question":{},"options":{"type":"array","maxItems":100},"deadline_ms":{"type":"integer","minimum":1,"maximum":2592000000},"default":{},"idempotencyKey":{"type":"string","minLength":1,"maxLength":128},"requestId":{"type":"string","minLength":1,"maxLength":128}}}"#,
    ),
    frame(
        "intervention_reply",
        "Answers a question.",
        r#"{"type":"object","required":["type","id","answer"],"properties":{"type":{"const":"intervention_reply"},"id":{"type":"string","format":"uuid"},"answer":{},"requestId":{"type":"string","minLength":1,"maxLength":128}}}"#,
    ),
    frame(
        "done",
        "Marks a message as processed, in a consumer group with slots.",
        r#"{"type":"object","required":["type","delivery"],"properties":{"type":{"const":"done"},"delivery":{"type":"object","required":["id","attempt"],"properties":{"id":{"type":"string","format":"uuid"},"attempt":{"type":"integer","minimum":1}}},"requestId":{"type":"string","minLength":1,"maxLength":128}}}"#,
    ),
    frame(
        "release",
        "Returns a delivery to its group.",
        r#"{"type":"object","required":["type","delivery"],"properties":{"type":{"const":"release"},"delivery":{"type":"object","required":["id","attempt"],"properties":{"id":{"type":"string","format":"uuid"},"attempt":{"type":"integer","minimum":1}}},"delay_ms":{"type":"integer","minimum":0,"description":"The delay before this member can receive the message again. Defaults to 30 s."},"requestId":{"type":"string","minLength":1,"maxLength":128}}}"#,
    ),
    frame(
        "renew",
        "Extends the member's claim on a delivery.",
        r#"{"type":"object","required":["type","delivery"],"properties":{"type":{"const":"renew"},"delivery":{"type":"object","required":["id","attempt"],"properties":{"id":{"type":"string","format":"uuid"},"attempt":{"type":"integer","minimum":1}}},"requestId":{"type":"string","minLength":1,"maxLength":128}}}"#,
    ),
    frame(
        "acknowledge",
        "Marks a mailbox message as processed, for an agent that has connected with `?acknowledge=true`.",
        r#"{"type":"object","required":["type","id"],"properties":{"type":{"const":"acknowledge"},"id":{"type":"string","format":"uuid"},"requestId":{"type":"string","minLength":1,"maxLength":128}}}"#,
    ),
    frame(
        "ping",
        "Checks that the connection is alive.",
        r#"{"type":"object","required":["type"],"properties":{"type":{"const":"ping"},"requestId":{"type":"string","minLength":1,"maxLength":128}}}"#,
    ),
];

/// Server frames.
pub const SERVER_FRAMES: &[FrameEntry] = &[
    frame(
        "welcome",
        "The first frame that the server sends on a new connection.",
        r#"{"type":"object","required":["type","peerId","expiresAt","serverTime","maxMessageSize"],"properties":{"type":{"const":"welcome"},"peerId":{"type":"string"},"expiresAt":{"type":["integer","null"]},"serverTime":{"type":"integer"},"maxMessageSize":{"type":"integer"},"metadata":{"type":"object"}}}"#,
    ),
    frame(
        "ack",
        "Confirms that a request with a requestId succeeded.",
        r#"{"type":"object","required":["type","requestId"],"properties":{"type":{"const":"ack"},"requestId":{"type":"string"},"id":{"type":"string","format":"uuid","description":"Id of a stored message, or of a question."},"seq":{"type":"integer","description":"The sequence number of the message. For a subscription, live messages start after this number."},"ts":{"type":"integer"},"recovered":{"type":"boolean","description":"Whether all messages after since were still available."},"group_created":{"const":true,"description":"The subscription has created its durable group, so the group has missed the messages that were published while it did not exist."}}}"#,
    ),
    frame(
        "error",
        "A frame was rejected. The connection stays open.",
        r#"{"type":"object","required":["type","code","message"],"properties":{"type":{"const":"error"},"code":{"type":"string"},"message":{"type":"string"},"requestId":{"type":"string"}}}"#,
    ),
    frame(
        "message",
        "A message was published on a channel.",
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
        r#"{"type":"object","required":["type","id","status","to","from","question","ts","deadline"],"properties":{"type":{"const":"intervention"},"id":{"type":"string","format":"uuid"},"status":{"const":"open"},"to":{"type":"string"},"from":{"type":"string"},"question":{},"options":{"type":"array"},"default":{},"ts":{"type":"integer"},"deadline":{"type":"integer","description":"The deadline for answering, in Unix milliseconds."}}}"#,
    ),
    frame(
        "intervention_reply",
        "A question was answered, was cancelled or expired. Sent to the question's sender and recipient.",
        r#"{"type":"object","required":["type","id","status","to","ts"],"properties":{"type":{"const":"intervention_reply"},"id":{"type":"string","format":"uuid"},"status":{"enum":["answered","default","expired","cancelled"]},"to":{"type":"string"},"answer":{},"ts":{"type":"integer"}}}"#,
    ),
    frame(
        "presence",
        "The first frame lists the channel's other peers. Later frames report joins and leaves.",
        r#"{"type":"object","required":["type","channel","joined","left"],"properties":{"type":{"const":"presence"},"channel":{"type":"string"},"truncated":{"type":"boolean","description":"True if the first frame omits the metadata, and possibly some peers, because of its size."},"joined":{"type":"array","items":{"type":"object","required":["peerId"],"properties":{"peerId":{"type":"string"},"metadata":{"type":"object"}}}},"left":{"type":"array","items":{"type":"object","required":["peerId"],"properties":{"peerId":{"type":"string"},"metadata":{"type":"object"}}}}}}"#,
    ),
    frame(
        "gap",
        "Messages between the nodes may have been lost, including direct messages, or a subscription could not resume \
         where it stopped. The connection stays open.",
        r#"{"type":"object","required":["type","channels"],"properties":{"type":{"const":"gap"},"channels":{"type":"array","items":{"type":"string"},"description":"The subscriptions that may have missed messages."}}}"#,
    ),
    frame(
        "going_away",
        "The node is shutting down and closes the connection with 1001.",
        r#"{"type":"object","required":["type","retryAfterMs"],"properties":{"type":{"const":"going_away"},"retryAfterMs":{"type":"integer"}}}"#,
    ),
    frame(
        "pong",
        "The response to a ping.",
        r#"{"type":"object","required":["type"],"properties":{"type":{"const":"pong"}}}"#,
    ),
];

#[cfg(test)]
mod tests {
    use serde_json::Value;

    use super::*;

    #[test]
    fn each_frame_is_described_by_a_schema_of_its_type() {
        for entry in CLIENT_FRAMES.iter().chain(SERVER_FRAMES) {
            let schema: Value = serde_json::from_str(entry.schema).unwrap();
            assert_eq!(schema["properties"]["type"]["const"], entry.name);
            assert!(entry.description.ends_with('.'));
        }
    }
}
