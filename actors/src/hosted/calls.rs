//! Calls from hosted code to an agent of the same owner.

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
use tokio::sync::oneshot;

use super::classes::Classes;
use super::jobs::store_unavailable;
use super::requests::Requests;
use crate::ports::store::ClassOwner;

/// Keeps the calls of one caller in their order until they are sent, although each runs in a task
/// of its own.
#[derive(Default)]
pub(super) struct CallOrder(Option<oneshot::Receiver<()>>);

/// One call's place in a [`CallOrder`]. Dropping it lets the next call proceed.
pub(super) struct CallPlace {
    before: Option<oneshot::Receiver<()>>,
    _next: oneshot::Sender<()>,
}

impl CallOrder {
    pub fn next_place(&mut self) -> CallPlace {
        let (_next, after) = oneshot::channel();
        CallPlace {
            before: self.0.replace(after),
            _next,
        }
    }
}

impl CallPlace {
    async fn wait(&mut self) {
        if let Some(before) = self.before.take() {
            let _dropped = before.await;
        }
    }
}

/// Encodes a complete HTTP response as JSON.
fn response(head: &Head, body: &[u8]) -> Json {
    let body = Body::of(body);
    let (field, content) = body.as_text().map_or_else(
        || ("b64", body.as_base64()),
        |text| ("text", Some(text.into())),
    );
    Json::of(&json!({ "status": head.status, "headers": head.headers, field: content }))
}

pub(super) struct Calls {
    pub classes: Arc<Classes>,
    pub requests: Arc<Requests>,
    pub sizes: Sizes,
}

impl Calls {
    pub async fn call_as_agent(
        &self,
        caller: &Key,
        mut call: Call,
        mut place: CallPlace,
    ) -> Answer {
        place.wait().await;
        if let Event::AgentCall { from, .. } = &mut call.inquiry.event {
            *from = format_smolstr!("{caller}");
        }

        let owner = self
            .classes
            .get(&caller.class)
            .await
            .map_err(store_unavailable)?
            .map(|class| class.owner);
        self.call(owner.as_slice(), call, place).await
    }

    pub async fn call(&self, owners: &[ClassOwner], call: Call, mut place: CallPlace) -> Answer {
        place.wait().await;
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

        let mut answering = self
            .requests
            .send_in_order(&call.key, call.inquiry, Some(place))
            .await;
        let most = self.sizes.body_bytes_max();
        let mut head = None;
        let mut value = None;
        let mut body = Vec::new();

        loop {
            match answering.next().await {
                part @ (Part::Body(_) | Part::Value(_)) if body.len() + part.bytes() > most => {
                    return Err(format!("the called agent's response is too large. A response to another agent must be at most {most} bytes").into());
                }
                Part::Head(given) => head = Some(given),
                Part::Value(given) | Part::Chunk(given) => value = Some(given),
                Part::Body(more) => body.extend_from_slice(more.as_bytes()),
                Part::End => return Ok(head.map(|head| response(&head, &body)).or(value)),
                Part::Failed(failure, why) => {
                    return Err(Problem {
                        why: why.into_owned(),
                        retry: failure.is_retryable(),
                    });
                }
            }
        }
    }
}
