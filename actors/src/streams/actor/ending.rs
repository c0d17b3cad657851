//! Ends or reassigns the task of a stream, after the stream's last chunk is stored. Only the node
//! that owns the stream can do this, so other nodes forward the request to it.
//!
//! After a reassignment, the former provider loses access to the stream. Its subscriptions are
//! closed (`phx_close`), and its chunks that are still in flight are rejected.
//!
//! `by` is the agent that made the request. A request is a *retry* if an earlier copy of it may
//! already have been applied.

use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::base::ids::AgentId;
use muster_protocol::base::node_key::NodeKey;
use muster_protocol::cluster::stream::{
    StreamPeerMessage, StreamRequest, StreamResponse, WireRefusal,
};
use muster_protocol::cluster::stream_ownership::{OwnershipEvent, WriteFailure};
use muster_protocol::tasks::channel::TaskSide;
use muster_protocol::tasks::channel::task_view::task_payload;
use muster_protocol::tasks::record::{Task, TaskAction, TaskOutcome, TaskStatus};
use muster_protocol::wire::topic::{agent_topic, event};
use muster_store::StoreError;
use muster_store::types::{FinishTask, ReassignTask};

use super::LoadedStream;
use super::effects::ReplyRecipient;
use crate::streams::command::{StreamCommand, TaskReply};

impl LoadedStream {
    /// Handles a local client's request to end or reassign the task.
    pub(super) async fn change_task_or_forward(
        &mut self,
        request: StreamRequest,
        is_retry: bool,
        reply: TaskReply,
    ) {
        // If the store has lost some of the task's chunks, the output is incomplete. The task must
        // not complete with that output.
        let is_completion = matches!(
            request,
            StreamRequest::Finish {
                status: TaskStatus::Completed,
                ..
            }
        );
        if is_completion && self.writer.awaits_loss_report(&self.io) {
            let _caller_gone = reply.send(Err(ErrorCode::StoreUnavailable.into()));
            return;
        }

        if !self.ownership.is_owner() {
            let recipient = ReplyRecipient::Caller(reply);
            return self.apply(OwnershipEvent::Forward { request, recipient });
        }

        match self.change_task(request.clone(), is_retry).await {
            Some(result) => {
                let _caller_gone = reply.send(result);
            }
            None => self.deferred.push(StreamCommand::ChangeTask {
                request,
                is_retry,
                reply,
            }),
        }
    }

    /// Handles another node's message to the owner. Forwarded chunks were converted earlier.
    pub(super) async fn serve_peer(
        &mut self,
        node: NodeKey,
        subscription: u64,
        message: StreamPeerMessage,
    ) {
        match message {
            StreamPeerMessage::Request {
                number,
                again,
                request: request @ (StreamRequest::Finish { .. } | StreamRequest::Reassign { .. }),
            } if self.ownership.accepts_requests_from(&node, subscription) => {
                let response = match self.change_task(request, again).await {
                    Some(Ok(_)) => StreamResponse::Done,
                    Some(Err(refusal)) => StreamResponse::Refused(WireRefusal::from(&refusal)),
                    // The other node resends its request to the next owner.
                    None => return,
                };
                let responses = StreamPeerMessage::Responses(vec![(number, response)]);
                self.io.send(&node, subscription, responses);
            }
            other => self.receive(node, subscription, other),
        }
    }

    /// Returns `None` if the request must go to the next owner, because this node was replaced.
    async fn change_task(
        &mut self,
        request: StreamRequest,
        is_retry: bool,
    ) -> Option<Result<Task, Refusal>> {
        let result = match request {
            StreamRequest::Emit { .. } => Err(ErrorCode::Internal.into()),
            StreamRequest::Finish {
                status,
                document,
                by,
                provider,
            } => {
                let outcome = TaskOutcome { status, document };
                self.finish(outcome, is_retry, by, provider).await
            }
            StreamRequest::Reassign { provider, by } => self.reassign(provider, by, is_retry).await,
        };

        let was_replaced = result.is_err() && !self.is_closed && !self.ownership.may_write();
        (!was_replaced).then_some(result)
    }

    async fn finish(
        &mut self,
        outcome: TaskOutcome,
        is_retry: bool,
        by: Option<AgentId>,
        provider: Option<AgentId>,
    ) -> Result<Task, Refusal> {
        let task = self.task.record.id;
        if is_retry && self.task.outcome.as_ref() == Some(&outcome) {
            return Ok(self.io.context().store.task(task).await?);
        }
        if outcome.status == TaskStatus::Completed && self.writer.awaits_loss_report(&self.io) {
            return Err(ErrorCode::StoreUnavailable.into());
        }

        // The provider was authorised earlier, but the task may have been reassigned since.
        if provider.is_some_and(|provider| provider != self.task.record.provider) {
            return Err(ErrorCode::NotFound.into());
        }
        self.task.record.status.after(outcome.action())?;

        self.appender().complete_last_character();
        self.submit_new_chunks().await;
        let last_seq = self.ownership.replica().log.last_seq();
        let finish = FinishTask {
            task,
            epoch: self.ownership.epoch(),
            outcome,
            by,
            last_seq,
            now: self.io.context().environment.now(),
        };
        let finished = self.io.context().store.finish_task(finish).await;
        let ended_task = finished.map_err(|error| self.on_task_write_failed(error))?;

        // The store ends a task only once every chunk is committed. Readers get those chunks before
        // the outcome.
        self.ownership.replica_mut().log.confirm(last_seq);
        self.apply(OwnershipEvent::RevealCommitted);
        self.task.replace(ended_task.clone());
        self.apply(OwnershipEvent::TaskChanged);
        self.delivery().catch_up_all();
        Ok(ended_task)
    }

    async fn reassign(
        &mut self,
        provider: AgentId,
        by: AgentId,
        is_retry: bool,
    ) -> Result<Task, Refusal> {
        let task = self.task.record.id;
        let former_provider = self.task.record.provider;
        if is_retry && former_provider == provider {
            return Ok(self.io.context().store.task(task).await?);
        }
        self.task.record.status.after(TaskAction::Reassign)?;

        let reassign = ReassignTask {
            task,
            epoch: self.ownership.epoch(),
            provider,
            by,
            now: self.io.context().environment.now(),
        };
        let reassigned = self.io.context().store.reassign_task(reassign).await;
        let reassigned_task = reassigned.map_err(|error| self.on_task_write_failed(error))?;
        self.task.replace(reassigned_task.clone());

        // This actor serializes concurrent reassignments, so only the actor knows for certain who
        // the former provider was.
        if former_provider != reassigned_task.provider {
            let payload = task_payload(&reassigned_task, TaskSide::Provider);
            let topic = agent_topic(former_provider);
            let pubsub = &self.io.context().pubsub;
            pubsub.publish(&topic, event::TASK_CANCELLED, payload);
        }

        self.announce_task(true);
        // The readers that poll the stream must check their access too.
        self.delivery().publish_tail();
        Ok(reassigned_task)
    }

    /// Converts a failed task update to an API error. `Fenced` and `WrongStatus` show that this
    /// node's view of the stream is outdated.
    fn on_task_write_failed(&mut self, error: StoreError) -> Refusal {
        match error {
            StoreError::Fenced => self.apply(OwnershipEvent::TaskWriteFailed(WriteFailure::Fenced)),
            StoreError::WrongStatus(_) => {
                self.apply(OwnershipEvent::TaskWriteFailed(WriteFailure::Uncertain));
            }
            _ => {}
        }
        self.log_if_closed_by(&error);
        error.into()
    }
}
