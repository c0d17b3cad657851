//! Parses the requests that a hosted agent's code makes to the server or to other agents.

use serde::Deserialize;
use smol_str::SmolStr;

use super::reading::body;
use crate::base::json::Json;
use crate::hosted::LEVELS_MAX;
use crate::hosted::event::{Event, Headers, Request};
use crate::hosted::names::{self, Key};
use crate::hosted::relay::Inquiry;
use crate::hosted::sizes::Sizes;
use crate::hosted::storage::Command;

const PROPS_BYTES_MAX: usize = 1024 * 1024;

#[derive(Clone, Debug, PartialEq)]
pub enum HostRequest {
    Agent(Box<Call>),
    /// An operation on the instance's storage.
    Store(Command),
    /// Asks for a response once all earlier changes are stored.
    Sync,
    /// An invalid request, with the reason. The agent's code is at fault, so the connection to its
    /// host stays open.
    Wrongly(String),
}

/// A request to another agent.
#[derive(Clone, Debug, PartialEq)]
pub struct Call {
    pub key: Key,
    /// The event to deliver to that agent.
    pub inquiry: Inquiry,
}

/// All fields that any type of request can have.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Flat {
    what: String,
    class: String,
    name: String,
    props: Option<Json>,
    method: SmolStr,
    args: Option<Json>,
    clone: Option<String>,
    level: u8,
    url: String,
    headers: Headers,
    text: Option<SmolStr>,
    b64: Option<String>,
    id: Option<SmolStr>,
    skip: u32,
}

pub(super) fn read(text: &str, sizes: Sizes) -> HostRequest {
    try_read(text, sizes).unwrap_or_else(HostRequest::Wrongly)
}

fn try_read(text: &str, sizes: Sizes) -> Result<HostRequest, String> {
    let fields: Flat = serde_json::from_str(text).map_err(|error| error.to_string())?;
    let Flat {
        method,
        url,
        headers,
        props,
        ..
    } = fields;

    let call_depth = fields.level.max(1);
    if fields.id.as_ref().is_some_and(|id| id.contains('\0')) {
        return Err("a timer's name must not contain U+0000".into());
    }

    let event = match fields.what.as_str() {
        "wake" => Event::Wake,
        "call" => {
            let args = fields
                .args
                .filter(|args| args.as_bytes().starts_with(b"["))
                .ok_or("`args` must be a list")?;
            Event::AgentCall {
                from: SmolStr::default(),
                level: call_depth,
                method,
                args,
                clone: fields.clone,
            }
        }
        "request" => {
            let body = body(fields.text, fields.b64)?.unwrap_or_default();
            Event::Request(Box::new(Request {
                method,
                url,
                headers,
                body,
                caller: None,
                level: Some(call_depth),
            }))
        }
        "schedule" => {
            let timer_request = serde_json::from_str(text).map_err(|error| error.to_string())?;
            return Ok(HostRequest::Store(Command::Schedule(timer_request)));
        }
        "schedules" => {
            return Ok(HostRequest::Store(Command::Schedules(
                fields.id,
                fields.skip,
            )));
        }
        "cancel" => {
            return Ok(HostRequest::Store(Command::Cancel(fields.id.ok_or(
                "the field `id` is missing from the frame that the host sent",
            )?)));
        }
        "sync" => return Ok(HostRequest::Sync),
        "delete" => return Ok(HostRequest::Store(Command::Delete)),
        other => {
            return Err(format!(
                "the server does not support the request type {other:.100}"
            ));
        }
    };

    if call_depth > LEVELS_MAX {
        return Err(format!(
            "calls between agents can be nested at most {LEVELS_MAX} levels deep"
        ));
    }

    let bytes_max = sizes.body_bytes_max();
    if event.weight() > bytes_max
        || props
            .as_ref()
            .is_some_and(|props| props.as_bytes().len() > PROPS_BYTES_MAX)
    {
        return Err(format!(
            "the call to another agent is too large. The limit is {bytes_max} bytes for the data, and 1 MiB for \
             the `props` option"
        ));
    }

    let class = names::class(&fields.class).ok_or(names::CLASS_RULE)?;
    let name = names::instance(&fields.name).ok_or(names::INSTANCE_RULE)?;
    Ok(HostRequest::Agent(Box::new(Call {
        key: Key { class, name },
        inquiry: Inquiry {
            event,
            props,
            again: false,
        },
    })))
}
