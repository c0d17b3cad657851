//! A stand-in acts as a worker for one hosted agent. This module runs one attempt of a task: it
//! sends the task to the agent's code, and appends the code's output to the task's stream.
//!
//! A `Refusal` is an API error.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use muster_protocol::agents::account::{CredentialKind, Principal, Scopes};
use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::base::ids::{AgentId, TaskId, UserId};
use muster_protocol::base::json::{Json, parse_object};
use muster_protocol::hosted::event::InstanceEvent;
use muster_protocol::hosted::names::InstanceKey;
use muster_protocol::hosted::relay::{HostOffer, InstanceFailure, InstanceRequest, ResponsePart};
use muster_protocol::limits::Tenant;
use muster_protocol::step_records::record::RecordPage;
use muster_protocol::tasks::chunk_request::ChunkRequest;
use muster_protocol::tasks::lifecycle::job::{Assignment, Job};
use muster_protocol::tasks::record::progress::Checkpoint;
use muster_protocol::tasks::record::{TaskOutcome, TaskView};
use muster_protocol::usage::report::UsageReport;
use serde::Serialize;
use serde_json::json;
use tokio::sync::oneshot;
use tokio_util::sync::CancellationToken;

use crate::hosted::handover::InstanceHandovers;
use crate::hosted::offers::{HostOffers, TaskHost};
use crate::hosted::requests::InstanceRequests;
use crate::services::Core;
use crate::streams::ack::ChunkAck;

/// How many of a task's chunks may be waiting for the store.
const CHUNKS_IN_FLIGHT_MAX: usize = 64;
/// How long a task that waits for its budget keeps its slot before it is tried again.
const BUDGET_POLL_INTERVAL: Duration = Duration::from_secs(2);

/// The host sends this instead of a chunk to learn when all earlier chunks are stored.
const FLUSH_MARKER: &str = r#""flush""#;
/// The host sends this marker instead of a chunk to say that it has already suspended or failed the
/// task through the REST API.
const RELEASED_MARKER: &str = r#""released""#;
/// Before the host fails a task, it can send the error's `details` instead of a chunk.
const ERROR_DETAILS_PREFIX: &str = r#"{"details":"#;

/// Resolves to the chunk's sequence number once the chunk is stored.
type PendingChunkAck = oneshot::Receiver<Result<u64, Refusal>>;

/// A task, as the agent's code receives it.
#[derive(Serialize)]
struct TaskForHost<'a> {
    #[serde(flatten)]
    task: TaskView<'a>,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    check_budget: bool,
    /// Whether another owner has named the task's end user, whom the agent must not believe.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    has_untrusted_user: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    conversation_name: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    claim: Option<ReplayFields<'a>>,
}

/// The fields of an [`Assignment`] that only a host with step records needs.
#[derive(Serialize)]
struct ReplayFields<'a> {
    last_seq: u64,
    checkpoint: Option<&'a Checkpoint>,
    #[serde(skip_serializing_if = "Option::is_none")]
    records: Option<RecordPage>,
    key_seed: TaskId,
    is_kept: bool,
}

fn encode_for_host(assignment: Assignment<'_>, has_steps: bool) -> Json {
    Json::from_value(&TaskForHost {
        task: assignment.task,
        check_budget: assignment.check_budget && has_steps,
        has_untrusted_user: assignment.has_untrusted_user,
        conversation_name: assignment.conversation,
        claim: has_steps.then_some(ReplayFields {
            last_seq: assignment.last_seq,
            checkpoint: assignment.checkpoint,
            records: assignment.records,
            key_seed: assignment.key_seed,
            is_kept: assignment.is_kept,
        }),
    })
}

/// The parts of the node that all stand-ins share.
pub(super) struct StandInServices {
    pub core: Arc<Core>,
    pub offers: Arc<HostOffers>,
    pub handovers: Arc<InstanceHandovers>,
    pub requests: Arc<InstanceRequests>,
}

pub(super) struct StandIn {
    pub services: Arc<StandInServices>,
    pub agent: AgentId,
    pub principal: Principal,
    /// The instance that handles the agent's tasks and events.
    pub key: InstanceKey,
    pub ended: CancellationToken,
}

impl StandIn {
    pub fn new(services: Arc<StandInServices>, offer: &HostOffer, key: InstanceKey) -> Self {
        // The principal needs no expiry time. When the credential expires, the host is
        // disconnected, and that also ends this stand-in.
        let principal = Principal {
            credential: offer.credential,
            kind: CredentialKind::AgentKey,
            agent: Some(offer.agent),
            user: None,
            scopes: Scopes::ALL,
            expires_at: None,
            revocations_seen: services.core.connections.revocation_count(),
            revocation_id: None,
            staff: None,
            address: None,
            tenant: offer.user.map_or(Tenant::Agent(offer.agent), Tenant::User),
        };

        Self {
            services,
            agent: offer.agent,
            principal,
            key,
            ended: CancellationToken::new(),
        }
    }

    /// Runs a task once. The inner result is the task's outcome, or a failure after which the task
    /// can be retried.
    ///
    /// # Errors
    /// Fails if one of the task's chunks is rejected, or if its budget is spent.
    pub async fn run_attempt(
        &self,
        job: &Job,
        host: &TaskHost,
    ) -> Result<Result<TaskOutcome, InstanceFailure>, Refusal> {
        // A library that has steps checks the budget itself, so that it can park the task.
        let has_steps = host.class.reads_step_records;
        if !has_steps && job.assignment().is_some_and(|claim| claim.check_budget) {
            let wait = Box::pin(self.check_budget(job.id)).await?;
            if !wait.is_zero() {
                tokio::time::sleep(wait.min(BUDGET_POLL_INTERVAL)).await;
                return Ok(Err(InstanceFailure::NotRun));
            }
        }

        let assignments = &self.services.core.tasks.assignments;
        let task = assignments
            .encode_assignment(job, |assignment| encode_for_host(assignment, has_steps))
            .await?;
        let request = InstanceRequest {
            event: InstanceEvent::Task {
                task,
                host: host.session.clone(),
            },
            props: None,
            is_redelivery: job.state.attempt > 1,
        };

        // Send the request only to this node. If the instance has moved, the stand-in on its new
        // node runs the task.
        let this_node = self.services.core.cluster.me().clone();
        let mut response = self
            .services
            .requests
            .send_to(this_node, &self.key, request);

        let mut pending_acks = VecDeque::new();
        let mut output = Json::null();
        // The key `traceback` marks the error as an exception, whose text other owners do not see.
        let mut error = json!({ "details": { "traceback": null } });
        let result = loop {
            match response.next().await {
                ResponsePart::Chunk(chunk) if chunk.as_str() == RELEASED_MARKER => {
                    break Err(InstanceFailure::Moved);
                }
                ResponsePart::Chunk(chunk) if chunk.as_str() == FLUSH_MARKER => {
                    wait_for_all_acks(&mut pending_acks).await?;
                    response.confirm_flush();
                }
                ResponsePart::Chunk(chunk) if chunk.as_str().starts_with(ERROR_DETAILS_PREFIX) => {
                    error = parse_object(chunk.as_str())?;
                }
                ResponsePart::Chunk(chunk) => {
                    pending_acks.extend(self.emit_chunk(job.id, job.state.attempt, &chunk).await?)
                }
                ResponsePart::Value(value) => output = value,
                ResponsePart::Head(_) | ResponsePart::Body(_) => {}
                ResponsePart::End => break Ok(TaskOutcome::completed(output)),
                ResponsePart::Failed(failure, _) if failure.is_retryable() => break Err(failure),
                ResponsePart::Failed(_, message) => {
                    error["type"] = json!("failed");
                    error["message"] = json!(message);
                    break Ok(TaskOutcome::failed(Json::from_value(&error)));
                }
            }

            if pending_acks.len() >= CHUNKS_IN_FLIGHT_MAX
                && let Some(oldest) = pending_acks.pop_front()
            {
                wait_for_ack(oldest).await?;
            }
        };

        wait_for_all_acks(&mut pending_acks).await?;
        Ok(result)
    }

    /// Writes an empty step as the attempt's first chunk, which restarts the stream.
    pub async fn discard_unfinished_output(&self, job: &Job) -> Result<(), Refusal> {
        let step = Json::from_value(&json!({ "part": { "type": "step" } }));
        let pending_ack = self.emit_chunk(job.id, job.state.attempt, &step).await?;
        wait_for_all_acks(&mut pending_ack.into_iter().collect()).await
    }

    /// Returns how long the task must wait for its budgets. Fails if a spent budget ends the task.
    async fn check_budget(&self, task_id: TaskId) -> Result<Duration, Refusal> {
        let core = &self.services.core;
        let report = UsageReport {
            id: u128::from_be_bytes(core.environment.random::<16>()).to_string(),
            acquire: Some(true),
            ..UsageReport::default()
        };

        let response = core
            .usage
            .report(self.agent, self.owner(), task_id, report)
            .await?;
        Ok(Duration::from_millis(
            u64::try_from(response.wait_ms).unwrap_or_default(),
        ))
    }

    const fn owner(&self) -> Option<UserId> {
        if let Tenant::User(user) = self.principal.tenant {
            Some(user)
        } else {
            None
        }
    }

    /// Appends a chunk to the task's stream as soon as the rate limits allow. Returns `None` if the
    /// chunk has already been acknowledged.
    async fn emit_chunk(
        &self,
        task_id: TaskId,
        attempt: u32,
        chunk: &Json,
    ) -> Result<Option<PendingChunkAck>, Refusal> {
        let core = &self.services.core;
        loop {
            let now_ms = core.environment.monotonic_ms();
            let wait_ms = core.streams.chunk_wait_ms(&self.principal, task_id, now_ms);
            if wait_ms == 0 {
                let (ack, mut pending_ack) = ChunkAck::for_request(now_ms);
                let chunk = ChunkRequest {
                    attempt: Some(attempt),
                    ..parse_object(chunk.as_str())?
                };
                core.streams
                    .emit(&self.principal, task_id, chunk, None, ack)
                    .await;

                match pending_ack.try_recv() {
                    Err(_) => return Ok(Some(pending_ack)),
                    Ok(Err(refusal))
                        if matches!(
                            refusal.code,
                            ErrorCode::RateLimited | ErrorCode::Overloaded
                        ) => {}
                    Ok(result) => return result.map(|_| None),
                }
            }

            tokio::time::sleep(Duration::from_millis(wait_ms.max(1))).await;
        }
    }
}

async fn wait_for_ack(pending_ack: PendingChunkAck) -> Result<u64, Refusal> {
    pending_ack
        .await
        .unwrap_or_else(|_| Err(ErrorCode::Internal.into()))
}

async fn wait_for_all_acks(pending_acks: &mut VecDeque<PendingChunkAck>) -> Result<(), Refusal> {
    while let Some(oldest) = pending_acks.pop_front() {
        wait_for_ack(oldest).await?;
    }
    Ok(())
}
