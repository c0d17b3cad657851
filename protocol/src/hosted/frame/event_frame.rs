//! Encodes the events of a hosted agent as frames for the host.

use serde::Serialize;

use crate::base::json::Json;
use crate::hosted::edge::ClientProfile;
use crate::hosted::event::{Headers, HostedBody, HostedCaller, InstanceEvent};
use crate::hosted::timer::HostedTimer;

/// The wire format of an event. Each type of event uses only some of the fields. Hosts depend on
/// the short serialized names, so those names cannot change.
#[derive(Default, Serialize)]
struct EventFrame<'a> {
    #[serde(rename = "t")]
    frame_type: &'static str,
    #[serde(rename = "i")]
    run_id: u64,
    #[serde(rename = "n")]
    event_id: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    #[serde(rename = "c")]
    client_id: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    id: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    url: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    headers: Option<&'a Headers>,
    #[serde(skip_serializing_if = "Option::is_none")]
    method: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    text: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    b64: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    value: Option<&'a Json>,
    #[serde(skip_serializing_if = "Option::is_none")]
    args: Option<&'a Json>,
    #[serde(skip_serializing_if = "Option::is_none")]
    from: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    clone: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    #[serde(rename = "level")]
    call_depth: Option<u8>,
    #[serde(skip_serializing_if = "Option::is_none")]
    event: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    task: Option<&'a Json>,
    #[serde(skip_serializing_if = "Option::is_none")]
    caller: Option<&'a HostedCaller>,
    #[serde(skip_serializing_if = "Option::is_none")]
    error: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    next_at: Option<i64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    payload: Option<&'a Json>,
    #[serde(skip_serializing_if = "Option::is_none")]
    attempt: Option<u32>,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    #[serde(rename = "last")]
    is_last_attempt: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    entry: Option<&'a HostedTimer>,
    #[serde(skip_serializing_if = "Option::is_none")]
    code: Option<u16>,
    #[serde(skip_serializing_if = "Option::is_none")]
    reason: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    clean: Option<bool>,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    #[serde(rename = "again")]
    is_redelivery: bool,
}

/// Encodes an event for one run of an instance. `client` has the id and profile of the client that
/// sent the event, if any.
#[must_use]
pub fn encode_event(
    run_id: u64,
    event_id: u64,
    client: Option<(u64, &ClientProfile)>,
    event: &InstanceEvent,
    is_redelivery: bool,
) -> Json {
    let client_id = client.map(|(client, _)| client);
    let mut frame = EventFrame {
        run_id,
        event_id,
        client_id,
        is_redelivery,
        ..EventFrame::default()
    };

    match event {
        InstanceEvent::Connect(headers) => {
            frame.frame_type = "connect";
            frame.headers = Some(headers);
            if let Some((_, profile)) = client {
                frame.id = Some(&*profile.id);
                frame.url = Some(&*profile.url);
                frame.caller = profile.caller.as_deref();
            }
        }
        InstanceEvent::Message(body) => {
            frame.frame_type = "message";
            frame.set_body(body);
        }
        InstanceEvent::SetState(value) => {
            frame.frame_type = "write";
            frame.value = Some(value);
        }
        InstanceEvent::Call { method, args, .. } => {
            frame.frame_type = "call";
            frame.method = Some(method);
            frame.args = Some(args);
        }
        InstanceEvent::AgentCall {
            from,
            level,
            method,
            args,
            clone,
        } => {
            frame.clone = clone.as_deref();
            frame.frame_type = "call";
            frame.from = Some(from.as_str());
            frame.call_depth = Some(*level);
            frame.method = Some(method.as_str());
            frame.args = Some(args);
        }
        InstanceEvent::Timer(firing) => {
            frame.frame_type = "timer";
            frame.entry = Some(&firing.timer);
            frame.next_at = firing.next_at;
            frame.attempt = Some(firing.attempt);
            frame.is_last_attempt = firing.attempt >= firing.timer.attempts;
        }
        InstanceEvent::Task { task, .. } => {
            frame.frame_type = "task";
            frame.task = Some(task);
        }
        InstanceEvent::Notification(event, payload) => {
            frame.frame_type = "notice";
            frame.event = Some(event.as_str());
            frame.payload = Some(payload);
        }
        InstanceEvent::Wake | InstanceEvent::Deleted => frame.frame_type = "wake",
        InstanceEvent::Closed(closed) => {
            frame.frame_type = "closed";
            frame.code = Some(closed.code);
            frame.reason = Some(&closed.reason);
            frame.clean = Some(closed.clean);
            if closed.is_error {
                frame.error = frame.reason;
            }
        }
        InstanceEvent::Request(request) => {
            frame.frame_type = "request";
            frame.method = Some(&request.method);
            frame.url = Some(&request.url);
            frame.headers = Some(&request.headers);
            frame.caller = request.caller.as_deref();
            frame.call_depth = request.call_depth;
            frame.set_body(&request.body);
        }
    }

    Json::from_value(&frame)
}

impl<'a> EventFrame<'a> {
    fn set_body(&mut self, body: &'a HostedBody) {
        self.text = body.as_text();
        self.b64 = body.as_base64();
    }
}
