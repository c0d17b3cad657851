//! Encodes an instance's events as frames for its host.

use serde::Serialize;

use crate::base::json::Json;
use crate::hosted::edge::Profile;
use crate::hosted::event::{Body, Caller, Event, Headers};
use crate::hosted::timer::Timer;

/// The wire form of an event.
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

/// Encodes event number `n` of start number `i`.
#[must_use]
pub fn event(i: u64, n: u64, client: Option<(u64, &Profile)>, event: &Event, again: bool) -> Json {
    let c = client.map(|(client, _)| client);
    let mut frame = EventFrame {
        i,
        n,
        c,
        again,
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
        Event::Task(task) => (frame.t, frame.task) = ("task", Some(task)),
        Event::Notice(event, payload) => {
            (frame.t, frame.event, frame.payload) = ("notice", Some(event.as_str()), Some(payload))
        }
        Event::Wake | Event::Deleted => frame.t = "wake",
        Event::Closed(closed) => {
            frame.t = "closed";
            frame.code = Some(closed.code);
            frame.reason = Some(&closed.reason);
            frame.clean = Some(closed.clean);
            frame.error = frame.reason.filter(|_| closed.is_error);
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
