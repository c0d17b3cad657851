//! Parses and encodes the frames between a hosted agent and its clients. The clients use
//! Cloudflare's Agents SDK (`AgentClient` and `useAgent`), and every version of it is supported.
//!
//! Only a few text frames belong to the SDK. All other frames are passed unchanged between the
//! agent's code and the client. The oldest clients read and write the state only as text with a
//! prefix.

use std::collections::BTreeMap;

use serde::Serialize;
use serde_json::value::RawValue;
use smol_str::SmolStr;

use crate::base::json::{Json, without_lone_surrogates};

/// The prefix that Cloudflare's oldest clients use for state frames.
const LEGACY_STATE_PREFIX: &str = "cf_agent_state:";
/// The default error for a rejected state update.
pub const STATE_REJECTED: &str = "State update rejected";
/// The error for a call whose host (the process that runs the agent's code) was lost.
pub const CALL_INTERRUPTED: &str = "The agent was restarted; the call may have run";
/// The close reason for a client whose message may have been lost, because a host or a node failed.
/// The client reconnects automatically.
pub const MESSAGE_LOST: &str = "the agent was restarted; a message may have been lost";
/// The error when a class requires a credential and none was presented.
pub const NEEDS_CREDENTIAL: &str = "this agent needs a key, token or session";

/// A state frame above this size is skipped if a newer state arrives before it has been sent.
pub const LARGE_STATE_BYTES: usize = 16 * 1024;

/// An SDK frame from a client.
#[derive(Clone, Debug, PartialEq)]
pub enum AgentClientFrame {
    /// Replaces the state.
    SetState {
        /// The complete state.
        value: Json,
        /// Whether the client used the oldest clients' prefixed format.
        prefixed: bool,
    },
    /// Calls a method.
    Call {
        /// Chosen by the client.
        id: SmolStr,
        method: SmolStr,
        args: Json,
    },
    /// A chat client asks whether there is a response stream to resume. The reply is always no.
    Resume { probe: Option<SmolStr> },
}

fn parse_string(raw: Option<&RawValue>) -> Option<SmolStr> {
    serde_json::from_str::<String>(raw?.get())
        .ok()
        .map(SmolStr::from)
}

/// Parses a text frame. Returns `None` for an application message, even if it resembles an SDK
/// frame.
#[must_use]
pub fn parse_frame(text: &str) -> Option<AgentClientFrame> {
    let (json, prefixed) = match text.strip_prefix(LEGACY_STATE_PREFIX) {
        Some(json) => (json, true),
        None => (text, false),
    };
    if !json.trim_start().starts_with('{') {
        return None;
    }

    // Parse the frame exactly as JavaScript would, including escapes and duplicate keys. Otherwise,
    // an attacker could craft a frame that the server sees as an application message, but that
    // browsers see as a state update. The frame would skip the server's checks on state updates. If
    // the agent's code then broadcast it, the other clients would accept it as the new state.
    let json = without_lone_surrogates(json);
    let fields: BTreeMap<SmolStr, &RawValue> = serde_json::from_str(&json).ok()?;
    let field = |name: &str| fields.get(name).copied();
    if prefixed {
        return Some(AgentClientFrame::SetState {
            value: Json::from_raw(field("state")?),
            prefixed,
        });
    }

    match &*parse_string(field("type"))? {
        "cf_agent_state" => Some(AgentClientFrame::SetState {
            value: Json::from_raw(field("state")?),
            prefixed,
        }),
        "rpc" => {
            let args = field("args").filter(|args| args.get().starts_with('['))?;
            Some(AgentClientFrame::Call {
                id: parse_string(field("id"))?,
                method: parse_string(field("method"))?,
                args: Json::from_raw(args),
            })
        }
        "cf_agent_stream_resume_request" => Some(AgentClientFrame::Resume {
            probe: parse_string(field("probeId")),
        }),
        _ => None,
    }
}

/// Encodes the first frame of a connection, which tells the client the instance's class and name.
/// `state_follows` tells the client to wait for a state frame.
#[must_use]
pub fn identity_frame(class: &str, name: &str, state_follows: bool) -> Json {
    #[derive(Serialize)]
    struct Identity<'a> {
        r#type: &'static str,
        name: &'a str,
        agent: &'a str,
        #[serde(rename = "stateFollows", skip_serializing_if = "std::ops::Not::not")]
        state_follows: bool,
    }

    Json::from_value(&Identity {
        r#type: "cf_agent_identity",
        name,
        agent: class,
        state_follows,
    })
}

/// Encodes a state frame for newer clients.
#[must_use]
pub fn state_frame(value: &Json) -> Json {
    concat_json(&[
        br#"{"type":"cf_agent_state","state":"#,
        value.as_bytes(),
        b"}",
    ])
}

/// Returns whether the text is a state frame that is larger than `LARGE_STATE_BYTES`. It looks for
/// the `type` field at the end of the frame as well as at the start, because Cloudflare's server
/// code writes that field last.
#[must_use]
pub fn is_large_state(text: &str) -> bool {
    text.len() > LARGE_STATE_BYTES
        && (text
            .trim_start_matches(LEGACY_STATE_PREFIX)
            .starts_with(r#"{"type":"cf_agent_state","#)
            || text.ends_with(r#","type":"cf_agent_state"}"#))
}

/// Encodes a state frame for the oldest clients. The result is not valid JSON.
#[must_use]
pub fn prefixed_state_frame(value: &Json) -> String {
    [LEGACY_STATE_PREFIX, state_frame(value).as_str()].concat()
}

/// The frame that lists the agent's MCP servers and tools. The lists are always empty.
pub const EMPTY_MCP_FRAME: &str = r#"{"type":"cf_agent_mcp_servers","mcp":{"prompts":[],"resources":[],"servers":{},"tools":[]}}"#;

/// The frame that rejects a state update.
#[must_use]
pub fn state_rejected_frame(error: &str) -> Json {
    concat_json(&[
        br#"{"type":"cf_agent_state_error","error":"#,
        Json::from_value(error).as_bytes(),
        b"}",
    ])
}

/// Encodes a call's final or partial result. `value` is `None` if the method returns nothing.
#[must_use]
pub fn call_result_frame(call_id: &str, value: Option<&Json>, is_last: bool) -> Json {
    let head = format!(
        r#"{{"type":"rpc","id":{},"success":true,"done":{is_last}"#,
        Json::from_value(call_id).as_str()
    );
    match value {
        Some(value) => concat_json(&[head.as_bytes(), br#","result":"#, value.as_bytes(), b"}"]),
        None => concat_json(&[head.as_bytes(), b"}"]),
    }
}

#[must_use]
pub fn call_error_frame(call_id: &str, error: &str) -> Json {
    let call_id = Json::from_value(call_id);
    let error = Json::from_value(error);
    concat_json(&[
        br#"{"type":"rpc","id":"#,
        call_id.as_bytes(),
        br#","success":false,"error":"#,
        error.as_bytes(),
        b"}",
    ])
}

/// The reply to [`AgentClientFrame::Resume`].
#[must_use]
pub fn nothing_to_resume_frame(probe: Option<&str>) -> Json {
    #[derive(Serialize)]
    struct Idle<'a> {
        r#type: &'static str,
        reason: &'static str,
        #[serde(rename = "probeId", skip_serializing_if = "Option::is_none")]
        probe: Option<&'a str>,
    }

    Json::from_value(&Idle {
        r#type: "cf_agent_stream_resume_none",
        reason: "idle",
        probe,
    })
}

fn concat_json(parts: &[&[u8]]) -> Json {
    Json::from_trusted_bytes(parts.concat().into())
}

/// Returns whether the text would crash a client. Every SDK version throws an exception on the JSON
/// value `null`.
#[must_use]
pub fn crashes_clients(text: &str) -> bool {
    text.trim_matches([' ', '\t', '\n', '\r']) == "null"
}

#[cfg(test)]
mod tests {
    use super::*;

    fn json(text: &str) -> Json {
        Json::from_trusted_bytes(text.as_bytes().to_vec().into())
    }

    #[test]
    fn the_frames_of_all_versions_are_read() {
        let write = |value: &str, prefixed| {
            Some(AgentClientFrame::SetState {
                value: json(value),
                prefixed,
            })
        };

        assert_eq!(
            parse_frame(r#"{"state":{"n":1},"type":"cf_agent_state"}"#),
            write(r#"{"n":1}"#, false)
        );
        assert_eq!(
            parse_frame(r#"{"type":"cf_agent_state","state":null}"#),
            write("null", false)
        );

        assert_eq!(
            parse_frame(r#"cf_agent_state:{"type":"cf_agent_state","state":[]}"#),
            write("[]", true)
        );
        assert_eq!(
            parse_frame(r#"{"type":"cf_agent_st\u0061te","\ud800":0,"state":2,"state":3}"#),
            write("3", false)
        );

        let call = Some(AgentClientFrame::Call {
            id: "7".into(),
            method: "add".into(),
            args: json("[1,2]"),
        });
        assert_eq!(
            parse_frame(r#"{"args":[1,2],"id":"7","method":"add","type":"rpc"}"#),
            call
        );

        let resume = r#"{"type":"cf_agent_stream_resume_request","probeId":"p"}"#;
        assert_eq!(
            parse_frame(resume),
            Some(AgentClientFrame::Resume {
                probe: Some("p".into())
            })
        );
    }

    #[test]
    fn what_only_looks_like_them_is_a_message() {
        for text in [
            "hi",
            "",
            "null",
            r#"{"type":"inquiry","content":"?"}"#,
            r#"{"type":"cf_agent_state"}"#,
            r#"{"type":"rpc","id":7,"method":"add","args":[]}"#,
            r#"{"type":"rpc","id":"7","method":"add","args":{}}"#,
            r#"{"type":"rpc","id":"7","method":"add"}"#,
            r#"cf_agent_state:{"type":"rpc","id":"7","method":"add","args":[]}"#,
            "cf_agent_state:hm",
            r#"{"type":1}"#,
            "{",
        ] {
            assert_eq!(parse_frame(text), None, "{text}");
        }
    }

    #[test]
    fn frames_are_written_as_the_clients_read_them() {
        let text = |json: Json| json.as_str().to_owned();
        assert_eq!(
            text(identity_frame("chat-agent", "a\"b", false)),
            r#"{"type":"cf_agent_identity","name":"a\"b","agent":"chat-agent"}"#
        );
        assert!(text(identity_frame("c", "n", true)).ends_with(r#","stateFollows":true}"#));
        assert_eq!(
            text(call_result_frame("7", None, true)),
            r#"{"type":"rpc","id":"7","success":true,"done":true}"#
        );

        assert_eq!(
            text(call_result_frame("7", Some(&json("null")), false)),
            r#"{"type":"rpc","id":"7","success":true,"done":false,"result":null}"#
        );
        assert_eq!(
            text(call_error_frame("7", "no\n")),
            r#"{"type":"rpc","id":"7","success":false,"error":"no\n"}"#
        );

        assert_eq!(
            prefixed_state_frame(&json("1")),
            r#"cf_agent_state:{"type":"cf_agent_state","state":1}"#
        );
        assert!(serde_json::from_str::<serde_json::Value>(EMPTY_MCP_FRAME).is_ok());
        assert!(
            crashes_clients(" null\n") && !crashes_clients("nul") && !crashes_clients("\"null\"")
        );
    }
}
