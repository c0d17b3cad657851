//! Parses the requests that a hosted agent's code makes to the server or to other agents.
//!
//! *Props* are parameters that the agent's code receives when the instance starts.

use serde::Deserialize;
use smol_str::SmolStr;

use super::parsing::body;
use crate::base::json::Json;
use crate::hosted::CALL_DEPTH_MAX;
use crate::hosted::event::{Headers, HostedHttpRequest, InstanceEvent};
use crate::hosted::names::{self, InstanceKey};
use crate::hosted::relay::InstanceRequest;
use crate::hosted::sizes::HostedSizeLimits;
use crate::hosted::storage::InstanceStoreCommand;

const PROPS_BYTES_MAX: usize = 1024 * 1024;

#[derive(Clone, Debug, PartialEq)]
pub enum HostRequest {
    Agent(Box<AgentCallRequest>),
    /// An operation on the instance's storage.
    Store(InstanceStoreCommand),
    /// Asks for a response once all earlier changes are stored.
    Sync,
    /// An invalid request, with the reason. The mistake is in the agent's code and not in the host,
    /// so only the request fails, and the host's connection stays open.
    Invalid(String),
}

/// A request to another agent.
#[derive(Clone, Debug, PartialEq)]
pub struct AgentCallRequest {
    pub key: InstanceKey,
    /// The event to deliver to that agent.
    pub request: InstanceRequest,
}

/// All fields that any type of request can have.
#[derive(Default, Deserialize)]
#[serde(default)]
struct RawHostRequest {
    #[serde(rename = "what")]
    request_type: String,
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

pub(super) fn parse(text: &str, sizes: HostedSizeLimits) -> HostRequest {
    try_parse(text, sizes).unwrap_or_else(HostRequest::Invalid)
}

fn try_parse(text: &str, sizes: HostedSizeLimits) -> Result<HostRequest, String> {
    let fields: RawHostRequest = serde_json::from_str(text).map_err(|error| error.to_string())?;
    let RawHostRequest {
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

    let event = match fields.request_type.as_str() {
        "wake" => InstanceEvent::Wake,
        "call" => {
            let args = fields
                .args
                .filter(|args| args.as_bytes().starts_with(b"["))
                .ok_or("`args` must be a list")?;
            InstanceEvent::AgentCall {
                from: SmolStr::default(),
                level: call_depth,
                method,
                args,
                clone: fields.clone,
            }
        }
        "request" => {
            let body = body(fields.text, fields.b64)?.unwrap_or_default();
            InstanceEvent::Request(Box::new(HostedHttpRequest {
                method,
                url,
                headers,
                body,
                caller: None,
                call_depth: Some(call_depth),
            }))
        }
        "schedule" => {
            let timer_request = serde_json::from_str(text).map_err(|error| error.to_string())?;
            return Ok(HostRequest::Store(InstanceStoreCommand::SetTimer(
                timer_request,
            )));
        }
        "schedules" => {
            return Ok(HostRequest::Store(InstanceStoreCommand::ListTimers(
                fields.id,
                fields.skip,
            )));
        }
        "cancel" => {
            return Ok(HostRequest::Store(InstanceStoreCommand::CancelTimer(
                fields
                    .id
                    .ok_or("the field `id` is missing from the frame that the host sent")?,
            )));
        }
        "sync" => return Ok(HostRequest::Sync),
        "delete" => return Ok(HostRequest::Store(InstanceStoreCommand::Delete)),
        other => {
            return Err(format!(
                "the server does not support the request type {other:.100}"
            ));
        }
    };

    if call_depth > CALL_DEPTH_MAX {
        return Err(format!(
            "calls between agents can be nested at most {CALL_DEPTH_MAX} levels deep"
        ));
    }

    let bytes_max = sizes.body_bytes_max();
    if event.size_bytes() > bytes_max
        || props
            .as_ref()
            .is_some_and(|props| props.as_bytes().len() > PROPS_BYTES_MAX)
    {
        return Err(format!(
            "the call to another agent is too large. The limit is {bytes_max} bytes for the data, and 1 MiB for \
             the `props` option"
        ));
    }

    let class = names::normalize_class(&fields.class).ok_or(names::INVALID_CLASS_NAME)?;
    let name = names::validate_instance(&fields.name).ok_or(names::INVALID_INSTANCE_NAME)?;
    Ok(HostRequest::Agent(Box::new(AgentCallRequest {
        key: InstanceKey { class, name },
        request: InstanceRequest {
            event,
            props,
            is_redelivery: false,
        },
    })))
}
