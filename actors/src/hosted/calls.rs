//! Makes the calls from a hosted agent's code to other hosted agents. An agent can call only the
//! agents that belong to the same user.

use std::sync::Arc;

use muster_protocol::base::json::Json;
use muster_protocol::hosted::event::{HostedBody, InstanceEvent};
use muster_protocol::hosted::frame::{AgentCallRequest, HttpResponseHead};
use muster_protocol::hosted::names::InstanceKey;
use muster_protocol::hosted::relay::ResponsePart;
use muster_protocol::hosted::sizes::HostedSizeLimits;
use muster_protocol::hosted::storage::{HostRequestError, HostRequestResult};
use muster_store::types::ClassOwner;
use serde_json::json;
use smol_str::format_smolstr;

use super::call_order::CallTicket;
use super::classes::AgentClasses;
use super::requests::InstanceRequests;
use super::store_errors::store_unavailable;

/// Encodes a complete HTTP response as JSON.
fn encode_http_response(head: &HttpResponseHead, body: &[u8]) -> Json {
    let body = HostedBody::from_bytes(body);
    let (field, content) = match body.as_text() {
        Some(text) => ("text", Some(text.into())),
        None => ("b64", body.as_base64()),
    };
    Json::from_value(&json!({ "status": head.status, "headers": head.headers, field: content }))
}

pub(super) struct AgentCalls {
    pub classes: Arc<AgentClasses>,
    pub requests: Arc<InstanceRequests>,
    pub sizes: HostedSizeLimits,
}

impl AgentCalls {
    /// Makes a call on behalf of the instance `caller`.
    pub async fn call_as_agent(
        &self,
        caller: &InstanceKey,
        mut call: AgentCallRequest,
        mut ticket: CallTicket,
    ) -> HostRequestResult {
        ticket.wait().await;
        if let InstanceEvent::AgentCall { from, .. } = &mut call.request.event {
            *from = format_smolstr!("{caller}");
        }

        let owner = self
            .classes
            .get(&caller.class)
            .await
            .map_err(store_unavailable)?
            .map(|class| class.owner);
        self.call(owner.as_slice(), call, ticket).await
    }

    /// Makes a call and collects the whole response. The called class must belong to one of
    /// `owners`.
    pub async fn call(
        &self,
        owners: &[ClassOwner],
        call: AgentCallRequest,
        mut ticket: CallTicket,
    ) -> HostRequestResult {
        ticket.wait().await;

        let name = &call.key.class;
        match self.classes.get(name).await.map_err(store_unavailable)? {
            Some(class) if owners.contains(&class.owner) => {}
            Some(_) => return Err(format!("the agent {name} belongs to another owner").into()),
            None => {
                return Err(HostRequestError {
                    message: format!(
                        "no host has registered the agent {name}. Check the name, and start the process that hosts the agent"
                    ),
                    is_retryable: true,
                });
            }
        }

        let mut parts = self
            .requests
            .send_in_order(&call.key, call.request, Some(ticket))
            .await;

        let body_bytes_max = self.sizes.body_bytes_max();
        let mut head = None;
        let mut value = None;
        let mut body = Vec::new();

        loop {
            match parts.next().await {
                part @ (ResponsePart::Body(_) | ResponsePart::Value(_))
                    if body.len() + part.bytes() > body_bytes_max =>
                {
                    return Err(format!("the called agent's response is too large. A response to another agent must be at most {body_bytes_max} bytes").into());
                }
                ResponsePart::Head(response_head) => head = Some(response_head),
                ResponsePart::Value(json) | ResponsePart::Chunk(json) => value = Some(json),
                ResponsePart::Body(bytes) => body.extend_from_slice(bytes.as_bytes()),
                ResponsePart::End => {
                    return Ok(head
                        .map(|head| encode_http_response(&head, &body))
                        .or(value));
                }
                ResponsePart::Failed(failure, message) => {
                    return Err(HostRequestError {
                        message: message.into_owned(),
                        is_retryable: failure.is_retryable(),
                    });
                }
            }
        }
    }
}
