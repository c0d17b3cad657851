//! Keeps a client that gives up on a call of `/mcp/tools`, and calls again, from starting a second
//! task. MCP has no idempotency keys, and the second call has a new request id.
//!
//! A call is *abandoned* if its client closes the connection or sends `notifications/cancelled`
//! before it has the result. The client then never learns the task's id. The task keeps running and
//! gets a mark in the store, and the caller's next identical call takes the task over. A call that
//! was not abandoned leaves no mark, so deliberate identical calls are separate tasks.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::base::idempotency::derive_id;
use muster_protocol::base::ids::TaskId;
use muster_protocol::base::json::Json;
use muster_protocol::protocol_endpoints::object::Object;
use muster_protocol::tasks::record::questions::fingerprint;
use muster_protocol::tasks::record::{Task, TaskStatus};
use parking_lot::Mutex;
use rmcp::RoleServer;
use rmcp::model::RequestId;
use rmcp::service::RequestContext;
use tokio_util::sync::CancellationToken;

use crate::protocol_endpoints::client::{EndpointClient, ResponseStart};

/// A client may call again before its cancellation has arrived. So a call waits this long to see
/// whether an identical open call is being abandoned.
const CANCELLATION_ARRIVAL_TIME: Duration = Duration::from_millis(250);
/// How long after its end a task can be taken over. A later call asks for a fresh result.
const RESULT_LIFETIME_MS: i64 = 300_000;

/// Identifies a credential and the end user for whom it acts.
type CallerKey = [u8; 16];

fn caller_key(client: &EndpointClient) -> CallerKey {
    let credential = client.party.principal().credential;
    derive_id(&[credential.as_bytes(), &client.owner.id()])
}

struct OpenCall {
    request_id: RequestId,
    /// A hash of the caller, the target and the arguments.
    mark: [u8; 16],
    abandoned: CancellationToken,
    /// Cancelled when the call has ended. An abandoned call has marked its task by then.
    ended: CancellationToken,
}

/// The tool calls that this node is serving.
#[derive(Default)]
pub(super) struct OpenCalls {
    by_caller: Mutex<HashMap<CallerKey, Vec<Arc<OpenCall>>>>,
}

impl OpenCalls {
    pub fn begin<'a>(
        &'a self,
        client: &'a EndpointClient,
        target: &str,
        arguments: &Object,
        context: &RequestContext<RoleServer>,
    ) -> OpenCallGuard<'a> {
        let arguments_hash = fingerprint(&Json::from_value(arguments)).to_be_bytes();
        let owner = client.owner.id();
        let call = Arc::new(OpenCall {
            request_id: context.id.clone(),
            mark: derive_id(&[
                b"abandoned call",
                &owner,
                target.as_bytes(),
                &arguments_hash,
            ]),
            abandoned: context.ct.child_token(),
            ended: CancellationToken::new(),
        });

        let mut by_caller = self.by_caller.lock();
        let calls = by_caller.entry(caller_key(client)).or_default();
        let identical_calls = calls
            .iter()
            .filter(|earlier| earlier.mark == call.mark)
            .cloned()
            .collect();
        calls.push(call.clone());
        OpenCallGuard {
            open_calls: self,
            client,
            call,
            identical_calls,
        }
    }

    /// Abandons the call that a `notifications/cancelled` names. Without sessions, the clients that
    /// share a credential can use the same request id. An ambiguous notification is ignored.
    pub fn cancel(&self, client: &EndpointClient, request_id: &RequestId) {
        let by_caller = self.by_caller.lock();
        let Some(calls) = by_caller.get(&caller_key(client)) else {
            return;
        };

        let mut named_calls = calls.iter().filter(|call| call.request_id == *request_id);
        if let (Some(call), None) = (named_calls.next(), named_calls.next()) {
            call.abandoned.cancel();
        }
    }
}

/// Lists a call among the open calls until the guard is dropped.
pub(super) struct OpenCallGuard<'a> {
    open_calls: &'a OpenCalls,
    client: &'a EndpointClient,
    call: Arc<OpenCall>,
    /// The identical calls that were open when this call began.
    identical_calls: Vec<Arc<OpenCall>>,
}

impl OpenCallGuard<'_> {
    pub async fn wait_until_abandoned(&self) {
        self.call.abandoned.cancelled().await;
    }

    /// Takes over the task of an identical call that was abandoned, if there is one.
    pub async fn take_over_task(
        &self,
        conversation: Option<&str>,
    ) -> Result<Option<ResponseStart>, Refusal> {
        self.wait_for_identical_calls().await;

        let client = self.client;
        let _permit = client.store_permit(Some(0)).await?;
        let cancellation = &client.app.core.tasks.cancellation;
        let Some(id) = cancellation.take_abandoned(self.call.mark, None).await? else {
            return Ok(None);
        };

        match Box::pin(self.load_if_wanted(id, conversation)).await {
            Err(refusal) if refusal.code == ErrorCode::NotFound => Ok(None),
            // The client's next call must find the task again.
            Err(refusal) => {
                self.mark_task(id).await;
                Err(refusal)
            }
            loaded => loaded,
        }
    }

    async fn wait_for_identical_calls(&self) {
        if self.identical_calls.is_empty() {
            return;
        }

        tokio::time::sleep(CANCELLATION_ARRIVAL_TIME).await;
        for earlier in &self.identical_calls {
            if earlier.abandoned.is_cancelled() {
                earlier.ended.cancelled().await;
            }
        }
    }

    async fn load_if_wanted(
        &self,
        id: TaskId,
        conversation: Option<&str>,
    ) -> Result<Option<ResponseStart>, Refusal> {
        let client = self.client;
        let task = client.get_task(id).await?;
        if self.is_outdated(&task) {
            return Ok(None);
        }

        // Once the conversation has gone on, the same text is a new message.
        if let Some(name) = conversation {
            let conversation_id = client.conversation_id(name, "conversation")?;
            let conversations = &client.app.core.conversations;
            if conversations.get(conversation_id).await?.last_turn != id {
                return Ok(None);
            }
        }

        Ok(Some(client.load_start(&task).await?))
    }

    fn is_outdated(&self, task: &Task) -> bool {
        let now = self.client.app.core.environment.now();
        let is_old = task.updated_at.plus_ms(RESULT_LIFETIME_MS) < now;
        task.status == TaskStatus::Cancelled || (task.status.is_final() && is_old)
    }

    /// If the call was abandoned, leaves its task to the next identical call.
    pub async fn mark_task_if_abandoned(&self, task: TaskId) {
        if self.call.abandoned.is_cancelled() {
            self.mark_task(task).await;
        }
    }

    async fn mark_task(&self, task: TaskId) {
        let cancellation = &self.client.app.core.tasks.cancellation;
        if let Err(refusal) = cancellation.mark_abandoned(self.call.mark, task).await {
            let cause = refusal.message_or_default();
            tracing::warn!(%task, cause, "cannot mark the task of an abandoned MCP call");
        }
    }
}

impl Drop for OpenCallGuard<'_> {
    fn drop(&mut self) {
        self.call.ended.cancel();

        let caller = caller_key(self.client);
        let mut by_caller = self.open_calls.by_caller.lock();
        let Some(calls) = by_caller.get_mut(&caller) else {
            return;
        };
        calls.retain(|call| !Arc::ptr_eq(call, &self.call));
        if calls.is_empty() {
            by_caller.remove(&caller);
        }
    }
}
