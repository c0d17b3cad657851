//! Encodes the events of a hosted agent as frames for the host, the process that runs the agent's
//! code.

use serde::Serialize;

use crate::base::json::Json;
use crate::hosted::edge::Profile;
use crate::hosted::event::{Body, Caller, Event, Headers};
use crate::hosted::timer::Timer;

/// The wire format of an event. Each type of event uses only some of the fields.
#[derive(Default, Serialize)]
struct EventFrame<'a> {
    t: &'static str,
    i: u64,
    n: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    c: Option<u64>,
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
    level: Option<u8>,
    #[serde(skip_serializing_if = "Option::is_none")]
    event: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    task: Option<&'a Json>,
    #[serde(skip_serializing_if = "Option::is_none")]
    caller: Option<&'a Caller>,
    #[serde(skip_serializing_if = "Option::is_none")]
    error: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    next_at: Option<i64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    payload: Option<&'a Json>,
    #[serde(skip_serializing_if = "Option::is_none")]
    attempt: Option<u32>,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    last: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    entry: Option<&'a Timer>,
    #[serde(skip_serializing_if = "Option::is_none")]
    code: Option<u16>,
    #[serde(skip_serializing_if = "Option::is_none")]
    reason: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    clean: Option<bool>,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    again: bool,
}

/// Encodes an event for one run of an instance. `client` has the id and profile of the client that
/// sent the event, if any.
#[must_use]
pub fn event(
    run_id: u64,
    event_id: u64,
    client: Option<(u64, &Profile)>,
    event: &Event,
    is_redelivery: bool,
) -> Json {
    let client_id = client.map(|(client, _)| client);
    let mut frame = EventFrame {
        i: run_id,
        n: event_id,
        c: client_id,
        again: is_redelivery,
        ..EventFrame::default()
    };

    match event {
        Event::Connect(headers) => {
            frame.t = "connect";
            frame.headers = Some(headers);
            if let Some((_, profile)) = client {
                frame.id = Some(&*profile.id);
                frame.url = Some(&*profile.url);
                frame.caller = profile.caller.as_deref();
            }
        }
        Event::Message(body) => {
            frame.t = "message";
            frame.set_body(body);
        }
        Event::Write(value) => {
            frame.t = "write";
            frame.value = Some(value);
        }
        Event::Call { method, args, .. } => {
            frame.t = "call";
            frame.method = Some(method);
            frame.args = Some(args);
        }
        Event::AgentCall {
            from,
            level,
            method,
            args,
            clone,
        } => {
            frame.clone = clone.as_deref();
            frame.t = "call";
            frame.from = Some(from.as_str());
            frame.level = Some(*level);
            frame.method = Some(method.as_str());
            frame.args = Some(args);
        }
        Event::Timer(firing) => {
            frame.t = "timer";
            frame.entry = Some(&firing.timer);
            frame.next_at = firing.next_at;
            frame.attempt = Some(firing.attempt);
            frame.last = firing.attempt >= firing.timer.attempts;
        }
        Event::Task(task) => {
            frame.t = "task";
            frame.task = Some(task);
        }
        Event::Notice(event, payload) => {
            frame.t = "notice";
            frame.event = Some(event.as_str());
            frame.payload = Some(payload);
        }
        Event::Wake | Event::Deleted => frame.t = "wake",
        Event::Closed(closed) => {
            frame.t = "closed";
            frame.code = Some(closed.code);
            frame.reason = Some(&closed.reason);
            frame.clean = Some(closed.clean);
            if closed.is_error {
                frame.error = frame.reason;
            }
        }
        Event::Request(request) => {
            frame.t = "request";
            frame.method = Some(&request.method);
            frame.url = Some(&request.url);
            frame.headers = Some(&request.headers);
            frame.caller = request.caller.as_deref();
            frame.level = request.level;
            frame.set_body(&request.body);
        }
    }

    Json::of(&frame)
}

impl<'a> EventFrame<'a> {
    fn set_body(&mut self, body: &'a Body) {
        self.text = body.as_text();
        self.b64 = body.as_base64();
    }
}
