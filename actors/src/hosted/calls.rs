//! Makes the calls from a hosted agent's code to other hosted agents. An agent can call only the
//! agents that belong to the same user.

use std::sync::Arc;

use muster_protocol::base::json::Json;
use muster_protocol::hosted::event::{Body, Event};
use muster_protocol::hosted::frame::{Call, Head};
use muster_protocol::hosted::names::Key;
use muster_protocol::hosted::relay::Part;
use muster_protocol::hosted::sizes::Sizes;
use muster_protocol::hosted::storage::{Answer, Problem};
use serde_json::json;
use smol_str::format_smolstr;

use super::call_order::CallTicket;
use super::classes::Classes;
use super::requests::Requests;
use super::store_errors::store_unavailable;
use crate::ports::store::ClassOwner;

/// Encodes a complete HTTP response as JSON.
fn response(head: &Head, body: &[u8]) -> Json {
    let body = Body::of(body);
    let (field, content) = match body.as_text() {
        Some(text) => ("text", Some(text.into())),
        None => ("b64", body.as_base64()),
    };
    Json::of(&json!({ "status": head.status, "headers": head.headers, field: content }))
}

pub(super) struct Calls {
    pub classes: Arc<Classes>,
    pub requests: Arc<Requests>,
    pub sizes: Sizes,
}

impl Calls {
    /// Makes a call on behalf of the instance `caller`.
    pub async fn call_as_agent(
        &self,
        caller: &Key,
        mut call: Call,
        mut ticket: CallTicket,
    ) -> Answer {
        ticket.wait().await;
        if let Event::AgentCall { from, .. } = &mut call.inquiry.event {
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
    pub async fn call(&self, owners: &[ClassOwner], call: Call, mut ticket: CallTicket) -> Answer {
        ticket.wait().await;

        let name = &call.key.class;
        match self.classes.get(name).await.map_err(store_unavailable)? {
            Some(class) if owners.contains(&class.owner) => {}
            Some(_) => return Err(format!("the agent {name} belongs to another owner").into()),
            None => {
                return Err(Problem {
                    why: format!(
                        "no host has registered the agent {name}. Check the name, and start the process that hosts the agent"
                    ),
                    retry: true,
                });
            }
        }

        let mut parts = self
            .requests
            .send_in_order(&call.key, call.inquiry, Some(ticket))
            .await;

        let body_bytes_max = self.sizes.body_bytes_max();
        let mut head = None;
        let mut value = None;
        let mut body = Vec::new();

        loop {
            match parts.next().await {
                part @ (Part::Body(_) | Part::Value(_))
                    if body.len() + part.bytes() > body_bytes_max =>
                {
                    return Err(format!("the called agent's response is too large. A response to another agent must be at most {body_bytes_max} bytes").into());
                }
                Part::Head(response_head) => head = Some(response_head),
                Part::Value(json) | Part::Chunk(json) => value = Some(json),
                Part::Body(bytes) => body.extend_from_slice(bytes.as_bytes()),
                Part::End => return Ok(head.map(|head| response(&head, &body)).or(value)),
                Part::Failed(failure, message) => {
                    return Err(Problem {
                        why: message.into_owned(),
                        retry: failure.is_retryable(),
                    });
                }
            }
        }
    }
}
