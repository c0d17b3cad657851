//! Translates between the realtime protocol at `/v1` and the Phoenix topics and events that agents
//! use. This applies to apps that are bound to agents.
//!
//! | at `/v1` | in Phoenix |
//! | --- | --- |
//! | peer `agent-<id>` | the agent |
//! | channel `agents`: `presence` | `agents:discovery`: `presence_state`, `presence_diff` |
//! | channel `tasks/<id>/stream`: `message` | `task_stream:<id>`: its events |
//! | `publish` there | `task.stream_chunk` |
//! | `send` to an agent, `direct` from one | `send_message`, `new_message` |
//! | `direct` from `server` | other events of `agent:<id>` and `messages:<id>` |
//!
//! An app is *bound to agents* if agents may connect to it as peers.

use std::borrow::Cow;
use std::collections::BTreeMap;

use serde::Deserialize;
use serde_json::value::RawValue;
use serde_json::{Map, Value, json};
use smol_str::SmolStr;

use super::problem::Problem;
use super::room::{ChannelPresence, entry};
use crate::base::ids::{AgentId, TaskId};
use crate::base::json::{Json, write_string};
use crate::wire::topic::{DISCOVERY, Mount, task_stream_topic};

/// The channel whose member list contains the agents that are online.
pub const AGENTS_CHANNEL: &str = "agents";
/// The prefix of task channels.
const TASK_CHANNEL_PREFIX: &str = "tasks/";
const AGENT_PEER_PREFIX: &str = "agent-";
/// The message type that a peer's direct message has in an agent's mailbox.
pub const DIRECT_MESSAGE_TYPE: &str = "direct";

/// Returns an agent's peer id.
#[must_use]
pub fn peer_of(agent: AgentId) -> SmolStr {
    smol_str::format_smolstr!("{AGENT_PEER_PREFIX}{agent}")
}

/// Returns the agent that a peer id belongs to. Case is ignored, and so is whitespace around the
/// agent's id. A peer id that only looks like an agent's is therefore reserved for that agent too,
/// so another peer cannot use it to impersonate the agent.
#[must_use]
pub fn agent_of(peer: &str) -> Option<AgentId> {
    let start = peer
        .get(..AGENT_PEER_PREFIX.len())
        .filter(|start| start.eq_ignore_ascii_case(AGENT_PEER_PREFIX))?;
    peer[start.len()..].trim().parse().ok()
}

const INVALID_CHUNK: Problem =
    Problem::Invalid("To publish to a task's stream, set `data` to a string or an object.");

/// Returns the Phoenix socket endpoint (mount) and topic that a channel maps to, or `None` for an
/// ordinary channel.
///
/// # Errors
/// Fails if the name starts with `tasks/` but is not the stream of a task.
pub fn topic_of(channel: &str, is_agent: bool) -> Result<Option<(Mount, String)>, Problem> {
    if channel == AGENTS_CHANNEL {
        return Ok(Some((Mount::Main, DISCOVERY.into())));
    }
    let Some(rest) = channel.strip_prefix(TASK_CHANNEL_PREFIX) else {
        return Ok(None);
    };

    let task: Option<TaskId> = rest.strip_suffix("/stream").and_then(|id| id.parse().ok());
    let topic = task_stream_topic(task.ok_or(Problem::ChannelNotAuthorized)?);
    // An agent reads the stream through the agents' endpoint. Any other peer reads it through the
    // endpoint for users (`Hirer`).
    Ok(Some((
        if is_agent { Mount::Agent } else { Mount::Hirer },
        topic,
    )))
}

/// Encodes a Phoenix V2 client message.
#[must_use]
pub fn encode_phoenix_message(
    join_ref: u64,
    request_ref: u64,
    topic: &str,
    event: &str,
    payload: &Json,
) -> String {
    let mut out = format!(r#"["{join_ref}","{request_ref}","#).into_bytes();
    write_string(&mut out, topic);
    out.push(b',');
    write_string(&mut out, event);
    out.push(b',');
    out.extend_from_slice(payload.as_bytes());
    out.push(b']');
    String::from_utf8(out).unwrap_or_default()
}

/// A Phoenix message from the server.
#[derive(Debug)]
pub struct ServerMessage<'a> {
    /// The Phoenix `join_ref`. If it is `None`, the message applies to any join of the topic.
    pub join_ref: Option<u64>,
    /// The Phoenix `ref` of the request that this message replies to.
    pub request_ref: Option<u64>,
    pub topic: Cow<'a, str>,
    pub event: Cow<'a, str>,
    pub payload: &'a RawValue,
}

impl<'a> ServerMessage<'a> {
    /// Returns whether this event is a notification about a new message. The message itself arrives
    /// separately on the `messages:` topic, so the notification is redundant.
    #[must_use]
    pub fn is_duplicate_notification(&self) -> bool {
        #[derive(Deserialize)]
        struct NoticeFlag {
            #[serde(default)]
            notice: bool,
        }

        // The payload is parsed instead of searched as text, because the sender's own data inside
        // it may also have a `notice` key.
        self.topic.starts_with("agent:")
            && serde_json::from_str::<NoticeFlag>(self.payload.get()).is_ok_and(|flag| flag.notice)
    }

    #[must_use]
    pub fn parse(text: &'a str) -> Option<Self> {
        #[derive(Deserialize)]
        struct Name<'a>(#[serde(borrow)] Cow<'a, str>);
        type Message<'a> = (
            Option<String>,
            Option<String>,
            Name<'a>,
            Name<'a>,
            &'a RawValue,
        );

        let (join, reference, Name(topic), Name(event), payload): Message<'_> =
            serde_json::from_str(text).ok()?;
        let number = |text: Option<String>| text.and_then(|text| text.parse().ok());
        Some(Self {
            join_ref: number(join),
            request_ref: number(reference),
            topic,
            event,
            payload,
        })
    }
}

/// The payload of a Phoenix reply.
#[derive(Debug, Deserialize)]
pub struct BridgedReply {
    /// `ok` or `error`.
    pub status: String,
    #[serde(default)]
    pub response: Map<String, Value>,
}

impl BridgedReply {
    #[must_use]
    pub fn is_ok(&self) -> bool {
        self.status == "ok"
    }

    /// The error code and message of a failed request.
    #[must_use]
    pub fn error(&self) -> (&str, &str) {
        let text = |name: &str| self.response.get(name).and_then(Value::as_str);
        match text("reason") {
            // The client gets the usual error for a forbidden channel. The error is the same
            // whether the task belongs to another user or does not exist.
            None | Some("unauthorized" | "forbidden") => {
                let problem = Problem::ChannelNotAuthorized;
                (problem.code(), problem.meaning())
            }
            Some(reason) => (reason, text("message").unwrap_or(reason)),
        }
    }

    /// An integer field of the response.
    #[must_use]
    pub fn number(&self, name: &str) -> Option<u64> {
        self.response.get(name)?.as_u64()
    }
}

/// Converts data that was published to a task's stream into a chunk. The data is either the chunk's
/// content as a string, or an object with the chunk's fields.
pub fn to_chunk_payload(task_topic: &str, data: &Json, key: Option<&str>) -> Result<Json, Problem> {
    let mut fields = match data.parse().map_err(|_| INVALID_CHUNK)? {
        Value::String(content) => Map::from_iter([("content".to_owned(), content.into())]),
        Value::Object(fields) => fields,
        _ => return Err(INVALID_CHUNK),
    };
    let task = task_topic.split_once(':').map(|(_, task)| task);
    fields.insert("task_id".into(), task.into());
    if let Some(key) = key {
        fields.insert("idempotency_key".into(), key.into());
    }
    Ok(Json::from_value(&fields))
}

/// The `send_message` payload for a peer's direct message to an agent.
#[must_use]
pub fn to_agent_message(to: AgentId, data: &Json) -> Json {
    #[derive(serde::Serialize)]
    struct Payload<'a> {
        data: &'a Json,
    }
    #[derive(serde::Serialize)]
    struct OutgoingMessage<'a> {
        to_agent_id: AgentId,
        r#type: &'static str,
        payload: Payload<'a>,
    }

    Json::from_value(&OutgoingMessage {
        to_agent_id: to,
        r#type: DIRECT_MESSAGE_TYPE,
        payload: Payload { data },
    })
}

/// Converts an agent's message into a `direct` frame. Returns the message id and the frame.
#[must_use]
pub fn to_direct_frame(payload: &RawValue) -> Option<(String, Vec<u8>)> {
    #[derive(Deserialize)]
    struct Data<'a> {
        #[serde(borrow)]
        data: &'a RawValue,
    }
    #[derive(Deserialize)]
    struct IncomingMessage<'a> {
        id: String,
        from_agent_id: AgentId,
        r#type: String,
        #[serde(borrow)]
        payload: &'a RawValue,
    }

    let message: IncomingMessage<'_> = serde_json::from_str(payload.get()).ok()?;
    let from = peer_of(message.from_agent_id);

    // The data of a peer's direct message is passed unchanged. Other messages are wrapped together
    // with their type.
    let data = match serde_json::from_str(message.payload.get()) {
        Ok(Data { data }) if message.r#type == DIRECT_MESSAGE_TYPE => data.get().to_owned(),
        _ => json!({ "type": message.r#type, "payload": message.payload }).to_string(),
    };

    let mut out = format!(r#"{{"type":"direct","from":"{from}","id":"#).into_bytes();
    write_string(&mut out, &message.id);
    out.extend_from_slice(b",\"data\":");
    out.extend_from_slice(data.as_bytes());
    out.push(b'}');
    Some((message.id, out))
}

/// Encodes a Phoenix event as a `message` frame on `channel`. Without a channel, it is encoded as a
/// `direct` frame from the server.
#[must_use]
pub fn to_event_frame(channel: Option<&str>, event: &str, payload: &RawValue) -> Vec<u8> {
    #[derive(Deserialize)]
    struct Numbered {
        seq: Option<u64>,
    }

    let mut out = match channel {
        Some(channel) => {
            let mut out = b"{\"type\":\"message\",\"channel\":".to_vec();
            write_string(&mut out, channel);
            out
        }
        None => b"{\"type\":\"direct\"".to_vec(),
    };

    out.extend_from_slice(b",\"from\":\"server\",\"data\":{\"event\":");
    write_string(&mut out, event);
    out.extend_from_slice(b",\"payload\":");
    out.extend_from_slice(payload.get().as_bytes());
    out.push(b'}');
    if let (Some(_), Ok(Numbered { seq: Some(seq) })) =
        (channel, serde_json::from_str(payload.get()))
    {
        out.extend_from_slice(format!(",\"seq\":{seq}").as_bytes());
    }

    out.push(b'}');
    out
}

/// One subscriber's view of the online agents.
#[derive(Debug, Default)]
pub struct OnlineAgents {
    /// The `phx_ref` of each presence entry, by agent. An agent is online while it has at least one
    /// entry.
    presence_refs: BTreeMap<SmolStr, Vec<String>>,
    room: ChannelPresence,
}

#[derive(Deserialize)]
struct Metas {
    metas: Vec<Map<String, Value>>,
}

type MetasByAgent = BTreeMap<SmolStr, Metas>;

#[derive(Deserialize)]
struct PhoenixPresenceDiff {
    joins: MetasByAgent,
    leaves: MetasByAgent,
}

fn reference(meta: &Map<String, Value>) -> String {
    meta.get("phx_ref")
        .and_then(Value::as_str)
        .unwrap_or_default()
        .to_owned()
}

/// Converts a Phoenix presence entry into a peer id and a realtime presence entry.
fn to_peer_entry(agent: &str, meta: &Map<String, Value>) -> (SmolStr, Json) {
    let peer = smol_str::format_smolstr!("{AGENT_PEER_PREFIX}{agent}");
    let fields = meta.iter().filter(|(name, _)| !name.starts_with("phx_ref"));
    let fields: Map<String, Value> = fields
        .map(|(name, value)| (name.clone(), value.clone()))
        .collect();
    (peer.clone(), entry(&peer, Some(&Json::from_value(&fields))))
}

impl OnlineAgents {
    /// Applies a `presence_state` and returns the initial `presence` frame.
    #[must_use]
    pub fn apply_state(&mut self, channel: &str, own_peer_id: &str, payload: &RawValue) -> Vec<u8> {
        *self = Self::default();
        let all: MetasByAgent = serde_json::from_str(payload.get()).unwrap_or_default();
        let mut joined = Vec::new();
        for (agent, Metas { metas }) in all {
            joined.extend(metas.last().map(|meta| to_peer_entry(&agent, meta)));
            self.presence_refs
                .insert(agent, metas.iter().map(reference).collect());
        }

        self.room.apply_changes(
            joined
                .into_iter()
                .map(|(peer, entry)| (peer, Some(entry)))
                .collect(),
        );
        self.room.snapshot(channel, own_peer_id).concat()
    }

    /// Applies a `presence_diff` and returns the `presence` frames.
    #[must_use]
    pub fn apply_diff(
        &mut self,
        channel: &str,
        own_peer_id: &str,
        payload: &RawValue,
    ) -> Vec<Vec<u8>> {
        let Ok(PhoenixPresenceDiff { joins, leaves }) = serde_json::from_str(payload.get()) else {
            return Vec::new();
        };

        let mut changes = Vec::new();
        for (agent, Metas { metas }) in joins {
            self.presence_refs
                .entry(agent.clone())
                .or_default()
                .extend(metas.iter().map(reference));
            changes.extend(
                metas
                    .last()
                    .map(|meta| to_peer_entry(&agent, meta))
                    .map(|(peer, entry)| (peer, Some(entry))),
            );
        }

        for (agent, Metas { metas }) in leaves {
            let Some(entries) = self.presence_refs.get_mut(&agent) else {
                continue;
            };
            let left_refs: Vec<String> = metas.iter().map(reference).collect();
            entries.retain(|entry| !left_refs.contains(entry));
            if entries.is_empty() {
                self.presence_refs.remove(&agent);
                changes.push((
                    smol_str::format_smolstr!("{AGENT_PEER_PREFIX}{agent}"),
                    None,
                ));
            }
        }

        self.room
            .apply_changes(changes)
            .frames(channel, own_peer_id)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ID: &str = "01a00000-0000-7000-8000-000000000001";

    fn raw(value: &Value) -> Box<RawValue> {
        RawValue::from_string(value.to_string()).unwrap()
    }

    fn parsed(frame: &[u8]) -> Value {
        serde_json::from_slice(frame).unwrap()
    }

    #[test]
    fn a_senders_payload_cannot_mark_its_message_as_a_notice() {
        let is_notice = |payload: &str| {
            let text = format!(r#"[null,null,"agent:{ID}","new_message",{payload}]"#);
            ServerMessage::parse(&text)
                .unwrap()
                .is_duplicate_notification()
        };

        assert!(is_notice(r#"{"payload":{},"notice":true}"#));
        assert!(!is_notice(r#"{"payload":{"notice":true}}"#));
    }

    #[test]
    fn an_agent_is_known_by_its_peer_however_that_is_written() {
        let agent: AgentId = ID.parse().unwrap();
        assert_eq!(agent_of(&peer_of(agent)), Some(agent));
        for peer in [
            format!("Agent-{}", ID.to_uppercase()),
            format!("agent-{}", ID.replace('-', "")),
        ] {
            assert_eq!(agent_of(&peer), Some(agent), "{peer}");
        }

        for peer in ["agent-researcher-001", "agent-", "agent", ID, "é"] {
            assert_eq!(agent_of(peer), None, "{peer}");
        }
    }

    #[test]
    fn channels_of_tasks_are_topics_and_no_others_are() {
        let topic =
            |channel: &str| topic_of(channel, true).map(|found| found.map(|(_, topic)| topic));
        assert_eq!(topic("agents"), Ok(Some(DISCOVERY.into())));
        assert_eq!(
            topic(&format!("tasks/{ID}/stream")),
            Ok(Some(format!("task_stream:{ID}")))
        );

        assert_eq!(topic("workflows/1"), Ok(None));
        for channel in [
            "tasks/",
            "tasks/1/stream",
            &format!("tasks/{ID}"),
            &format!("tasks/{ID}/stream/x"),
        ] {
            assert_eq!(
                topic(channel),
                Err(Problem::ChannelNotAuthorized),
                "{channel}"
            );
        }
    }

    #[test]
    fn an_agent_is_online_as_long_as_it_has_a_connection() {
        let meta = |reference: &str, name: &str| json!({ "phx_ref": reference, "phx_ref_prev": "x", "name": name });
        let mut online = OnlineAgents::default();
        let state = json!({ "1": { "metas": [meta("a", "One"), meta("b", "One")] }, "own": { "metas": [meta("o", "Own")] } });
        let first = parsed(&online.apply_state("agents", "agent-own", &raw(&state)));
        assert_eq!(
            first["joined"],
            json!([{ "peerId": "agent-1", "metadata": { "name": "One" } }])
        );

        let mut change = |joins: Value, leaves: Value| -> Vec<Value> {
            let diff = raw(&json!({ "joins": joins, "leaves": leaves }));
            online
                .apply_diff("agents", "agent-own", &diff)
                .iter()
                .map(|frame| parsed(frame))
                .collect()
        };
        assert_eq!(
            change(json!({}), json!({ "1": { "metas": [meta("a", "One")] } })),
            Vec::<Value>::new()
        );

        let renamed = change(
            json!({ "1": { "metas": [meta("c", "Uno")] } }),
            json!({ "1": { "metas": [meta("b", "One")] } }),
        );
        assert_eq!(renamed[0]["joined"][0]["metadata"]["name"], "Uno");
        let gone = change(json!({}), json!({ "1": { "metas": [meta("c", "Uno")] } }));
        assert_eq!(gone[0]["left"][0]["peerId"], "agent-1");
    }

    #[test]
    fn what_one_side_says_the_other_reads() {
        let text = encode_phoenix_message(1, 7, "t\"", "e", &Json::empty_object());
        let heard = ServerMessage::parse(&text).unwrap();
        assert_eq!((heard.join_ref, heard.request_ref), (Some(1), Some(7)));
        assert_eq!((&*heard.topic, &*heard.event), ("t\"", "e"));
        assert!(
            ServerMessage::parse(r#"[null,null,"t","e",{}]"#)
                .unwrap()
                .request_ref
                .is_none()
        );

        let sent: Value = to_agent_message(ID.parse().unwrap(), &Json::from_value(&json!([1.5])))
            .parse()
            .unwrap();
        assert_eq!(
            sent,
            json!({ "to_agent_id": ID, "type": "direct", "payload": { "data": [1.5] } })
        );

        let come = |kind: &str, payload: Value| {
            let letter =
                json!({ "id": "m", "from_agent_id": ID, "type": kind, "payload": payload });
            parsed(&to_direct_frame(&raw(&letter)).unwrap().1)
        };
        let from = format!("agent-{ID}");
        assert_eq!(
            come("direct", json!({ "data": null })),
            json!({ "type": "direct", "from": from, "id": "m", "data": null })
        );

        assert_eq!(
            come("offer", json!({ "data": 1 }))["data"],
            json!({ "type": "offer", "payload": { "data": 1 } })
        );
        let chunk = |data: Value| {
            to_chunk_payload(
                &format!("task_stream:{ID}"),
                &Json::from_value(&data),
                Some("k"),
            )
        };
        let fields: Value = chunk(json!("a")).unwrap().parse().unwrap();
        assert_eq!(
            fields,
            json!({ "content": "a", "task_id": ID, "idempotency_key": "k" })
        );

        assert_eq!(chunk(json!(7)), Err(INVALID_CHUNK));
        let frame = parsed(&to_event_frame(
            Some("c"),
            "stream.chunk",
            &raw(&json!({ "seq": 3, "content": "a" })),
        ));
        assert_eq!(
            (&frame["seq"], &frame["data"]["payload"]["content"]),
            (&json!(3), &json!("a"))
        );
    }
}
