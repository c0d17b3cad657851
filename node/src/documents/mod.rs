//! Generates the AsyncAPI document and the error reference from the catalogs in the code. Copies of
//! both are checked in under `docs/`. A test checks that these copies are identical to what the
//! node serves.
//!
//! The name of each AsyncAPI message includes its direction, as in `receive.offer` and
//! `send.offer`. The same event can have a different payload in each direction, so it needs two
//! messages.

pub mod settings;

use muster_protocol::base::error_code::ErrorCode;
use muster_protocol::realtime::catalog;
use muster_protocol::realtime::problem::Problem;
use muster_protocol::wire::catalog::{EventEntry, TOPICS, TopicEntry};
use muster_protocol::wire::websocket::CloseCode;
use serde_json::{Map, Value, json};

/// Returns the AsyncAPI 3 document, which describes the sockets, topics and events.
#[must_use]
pub fn asyncapi() -> String {
    let mut channels = Map::new();
    let mut operations = Map::new();
    for topic in TOPICS {
        let name = channel_name(topic.pattern);
        let mut messages = Map::new();
        for (direction, events) in [("receive", topic.inbound), ("send", topic.outbound)] {
            for event in events {
                add_message(
                    &name,
                    direction,
                    event_message(event),
                    &mut messages,
                    &mut operations,
                );
            }
        }

        channels.insert(name, topic_channel(topic, messages));
    }

    add_realtime_channel(&mut channels, &mut operations);
    pretty_json(&json!({
        "asyncapi": "3.0.0",
        "info": {
            "title": "Muster",
            "version": env!("CARGO_PKG_VERSION"),
            "description": "Muster's sockets use Phoenix channels. Join each topic over WebSocket or long polling, \
                with the Phoenix V1 or V2 serializer. Clients push the messages named `receive.…`, and the \
                server pushes the messages named `send.…`. Some event names are used in both directions. \
                The server responds to each push with a `phx_reply`, whose payload is described in \
                `x-reply`. An error reply contains a `reason` from `x-error-reasons`. The channel \
                `realtime` describes a separate protocol, which uses JSON frames at `/v1`. Its errors are \
                listed in `x-realtime-errors`.",
        },
        "channels": channels,
        "operations": operations,
        "x-error-reasons": errors_value(),
        "x-realtime-errors": Problem::ALL.iter()
            .map(|problem| json!({ "code": problem.code(), "http_status": problem.http_status(), "meaning": problem.meaning() }))
            .collect::<Vec<_>>(),
        "x-close-codes": CloseCode::ALL.iter()
            .map(|code| json!({ "code": code.number(), "meaning": code.meaning() }))
            .collect::<Vec<_>>(),
    }))
}

/// Adds a message to a channel, with its send or receive operation.
fn add_message(
    channel: &str,
    direction: &str,
    message: Value,
    messages: &mut Map<String, Value>,
    operations: &mut Map<String, Value>,
) {
    // A message may have a different payload in each direction.
    let key = format!(
        "{direction}.{}",
        message["name"].as_str().unwrap_or_default()
    );
    let operation = json!({
        "action": direction,
        "channel": { "$ref": format!("#/channels/{channel}") },
        "summary": message["summary"],
        "messages": [{ "$ref": format!("#/channels/{channel}/messages/{key}") }],
    });
    operations.insert(format!("{channel}.{key}"), operation);
    messages.insert(key, message);
}

/// Adds the channel that describes the JSON frames of the realtime protocol at `/v1`.
fn add_realtime_channel(channels: &mut Map<String, Value>, operations: &mut Map<String, Value>) {
    let mut messages = Map::new();
    for (direction, frames) in [
        ("receive", catalog::CLIENT_FRAMES),
        ("send", catalog::SERVER_FRAMES),
    ] {
        for frame in frames {
            let message = json!({ "name": frame.name, "summary": frame.description, "payload": parse_schema(frame.schema) });
            add_message("realtime", direction, message, &mut messages, operations);
        }
    }

    let channel = json!({
        "address": "/v1",
        "description": "Channels, presence and direct messages for an app's clients, which are called peers. Peers \
            connect with `?token=` or `?key=`. The address `/v1/listen` has the same frames, but leaves an \
            agent's mailbox alone, and receives direct messages only with `?direct=true`.",
        "messages": messages,
    });
    channels.insert("realtime".into(), channel);
}

/// Derives a channel name from a topic pattern. For example, `analytics:agent:{agent_id}` becomes
/// `analytics.agent`.
fn channel_name(pattern: &str) -> String {
    let fixed_prefix = pattern.split('{').next().unwrap_or_default();
    fixed_prefix.trim_end_matches(':').replace(':', ".")
}

fn parse_schema(text: &str) -> Value {
    serde_json::from_str(text).unwrap_or_default()
}

fn event_message(event: &EventEntry) -> Value {
    let mut message = json!({ "name": event.name, "summary": event.description, "payload": parse_schema(event.payload) });
    if let (Some(reply), Some(fields)) = (event.reply, message.as_object_mut()) {
        fields.insert("x-reply".into(), parse_schema(reply));
    }
    message
}

fn topic_channel(topic: &TopicEntry, messages: Map<String, Value>) -> Value {
    let paths = |transport: &str| -> Vec<String> {
        topic
            .mounts
            .iter()
            .map(|mount| format!("{}/{transport}", mount.path()))
            .collect()
    };

    let parameters: Map<String, Value> = topic
        .pattern
        .split('{')
        .skip(1)
        .filter_map(|part| part.split('}').next())
        .map(|name| (name.to_owned(), json!({ "description": "An id." })))
        .collect();

    json!({
        "address": topic.pattern,
        "description": topic.description,
        "parameters": parameters,
        "x-sockets": paths("websocket"),
        "x-longpolls": paths("longpoll"),
        "x-join": parse_schema(topic.join_payload),
        "x-joined": parse_schema(topic.join_reply),
        "messages": messages,
    })
}

fn errors_value() -> Value {
    let rows = ErrorCode::ALL.iter().map(|code| {
        json!({
            "reason": code.reason(),
            "rest_code": code.rest_code(),
            "http_status": code.http_status(),
            "retryable": code.retryable(),
            "meaning": code.meaning(),
        })
    });
    rows.collect()
}

/// Returns the table of error codes as JSON.
#[must_use]
pub fn errors_json() -> String {
    pretty_json(&errors_value())
}

/// Returns the manual's error reference. Most tables are generated from the error enums. Codes that
/// have no enum, such as task errors, are written by hand in `errors.template`.
#[must_use]
pub fn errors_markdown() -> String {
    let request_error_rows = ErrorCode::ALL.iter().map(|code| {
        let reason = code.reason();
        let rest_code = code.rest_code();
        let status = code.http_status();
        let retryable = if code.retryable() { "yes" } else { "no" };
        format!(
            "| `{reason}` | `{rest_code}` | {status} | {retryable} | {} |",
            code.meaning()
        )
    });

    let close_code_rows = CloseCode::ALL
        .iter()
        .map(|code| format!("| {} | {} |", code.number(), code.meaning()));
    let realtime_error_rows = Problem::ALL.iter().map(|problem| {
        format!(
            "| `{}` | {} | {} |",
            problem.code(),
            problem.http_status(),
            problem.meaning()
        )
    });

    include_str!("errors.template")
        .replace(
            "%REQUEST_ERRORS%",
            &request_error_rows.collect::<Vec<_>>().join("\n"),
        )
        .replace(
            "%CLOSE_CODES%",
            &close_code_rows.collect::<Vec<_>>().join("\n"),
        )
        .replace(
            "%REALTIME_ERRORS%",
            &realtime_error_rows.collect::<Vec<_>>().join("\n"),
        )
}

pub(crate) fn pretty_json(value: &Value) -> String {
    let mut text = serde_json::to_string_pretty(value).unwrap_or_default();
    text.push('\n');
    text
}

#[cfg(test)]
mod tests {

    /// No topic takes the place of another, and what goes both ways has both payloads, and the
    /// reply to what is pushed.
    #[test]
    fn asyncapi_has_every_topic_and_both_directions() {
        use muster_protocol::realtime::catalog;
        use muster_protocol::wire::catalog::TOPICS;
        use serde_json::Value;

        let document: Value = serde_json::from_str(&super::asyncapi()).unwrap();
        let channels = document["channels"].as_object().unwrap();
        // The one extra channel has the frames at `/v1`.
        assert_eq!(channels.len(), TOPICS.len() + 1);
        let frames = channels["realtime"]["messages"].as_object().unwrap();
        for (direction, entries) in [
            ("receive", catalog::CLIENT_FRAMES),
            ("send", catalog::SERVER_FRAMES),
        ] {
            for frame in entries {
                let payload = &frames[&format!("{direction}.{}", frame.name)]["payload"];
                assert!(payload.is_object(), "{}", frame.name);
            }
        }
        let mut both = 0;
        for topic in TOPICS {
            let found: Vec<&Value> = channels
                .values()
                .filter(|channel| channel["address"] == topic.pattern)
                .collect();
            assert_eq!(found.len(), 1, "{}", topic.pattern);
            let messages = &found[0]["messages"];
            for event in topic.inbound {
                let message = &messages[format!("receive.{}", event.name)];
                assert_eq!(message["name"], event.name);
                assert_eq!(
                    message["payload"],
                    super::parse_schema(event.payload),
                    "{}",
                    event.name
                );

                assert_eq!(
                    message["x-reply"],
                    super::parse_schema(event.reply.unwrap()),
                    "{}",
                    event.name
                );
                both += usize::from(topic.outbound.iter().any(|other| other.name == event.name));
            }

            for event in topic.outbound {
                let message = &messages[format!("send.{}", event.name)];
                assert_eq!(
                    message["payload"],
                    super::parse_schema(event.payload),
                    "{}",
                    event.name
                );
            }
        }
        assert!(both >= 8, "{both}");
        for (name, operation) in document["operations"].as_object().unwrap() {
            let message = operation["messages"][0]["$ref"]
                .as_str()
                .unwrap()
                .trim_start_matches('#');
            assert!(document.pointer(message).is_some(), "{name}: {message}");
        }
        assert!(!super::asyncapi().contains("annex"));
    }
}
