//! A *stand-in* is a proxy that acts as a worker for one hosted agent. The agent's code runs in a
//! separate process, called a *host*. This module runs one attempt of a task: it sends the task to
//! the code, and appends the code's output to the task's stream.
//!
//! Terms used here:
//!
//! * A *hosted agent* is a long-lived object with state, such as a chat room. Its code is a
//!   *class*, and each named object of the class is an *instance*.
//! * An *offer* announces a host's classes and free capacity to all nodes.
//! * A *principal* is an authenticated identity with its permissions.
//! * A `Refusal` is an API error.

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
use muster_protocol::outsiders::user::has_untrusted_user;
use muster_protocol::queues::matching::WorkFilter;
use muster_protocol::tasks::access::is_seller;
use muster_protocol::tasks::chunk_request::ChunkRequest;
use muster_protocol::tasks::lifecycle::event::{ProgressReport, WaitRequest, WorkerAction};
use muster_protocol::tasks::record::warnings::NewWarning;
use muster_protocol::tasks::record::{Side, Task, TaskOutcome, TaskView};
use muster_protocol::tasks::steps::versions::ReplaySupport;
use muster_protocol::usage::report::UsageReport;
use serde::Serialize;
use serde_json::json;
use tokio::sync::{Notify, oneshot, watch};
use tokio_util::sync::CancellationToken;

use super::running_tasks::RunningTasks;
use super::task_limits::TaskLimits;
use crate::hosted::handover::InstanceHandovers;
use crate::hosted::offers::HostOffers;
use crate::hosted::requests::InstanceRequests;
use crate::services::Core;
use crate::streams::ack::ChunkAck;

/// How many times a task or an event is tried if its host is lost during every attempt. The limit
/// exists because the task or event may itself be crashing the host.
pub(super) const ATTEMPTS_MAX: u32 = 3;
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

const RULE_NOT_ENFORCED: &str = r#"{
    "code": "rule_not_enforced",
    "message": "A rule limits how many tasks like this one may run or start, but it cannot delay a task that is addressed to a hosted agent.",
    "remedy": "Submit the task to a capability instead."
}"#;
const OUTPUT_NOT_TAKEN_BACK: &str = r#"{
    "code": "output_not_taken_back",
    "message": "The hosted agent was interrupted and began this task again. Readers still see the output of the interrupted run.",
    "remedy": "Submit the task to a capability, whose queue restarts the stream."
}"#;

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
}

/// The parts of the node that all stand-ins share.
pub(super) struct StandInServices {
    pub core: Arc<Core>,
    pub offers: Arc<HostOffers>,
    pub handovers: Arc<InstanceHandovers>,
    pub requests: Arc<InstanceRequests>,
    /// All stand-ins share this table, because a task can still be running after its stand-in has
    /// ended. A stand-in ends when the agent's last host disconnects.
    pub running_tasks: RunningTasks,
}

pub(super) struct StandIn {
    pub services: Arc<StandInServices>,
    pub agent: AgentId,
    pub principal: Principal,
    /// The instance that handles the agent's tasks and events.
    pub key: InstanceKey,
    pub ended: CancellationToken,
    /// Notified when a task may have been assigned to the agent.
    pub task_assigned: Notify,
    /// Changes when one of the agent's tasks may have been cancelled.
    pub task_cancelled: watch::Sender<()>,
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
            task_assigned: Notify::new(),
            task_cancelled: watch::Sender::new(()),
        }
    }

    /// Returns how many tasks the instance may run at once. Tasks may use half of the instance's
    /// limit on concurrent events. The other half is left for clients, timers and notifications.
    pub fn concurrent_tasks_max(&self) -> usize {
        self.services
            .core
            .limits
            .hosted_events_per_instance_max
            .div_ceil(2)
    }

    /// Returns a filter for the tasks that the agent's code can run. Some tasks have step records
    /// (saved progress), which not every host can read. The instance may start on any host, so the
    /// filter accepts such tasks only if every host of the class can read the records.
    pub fn work_filter(&self) -> WorkFilter {
        let classes: Vec<_> = self
            .services
            .offers
            .all()
            .into_iter()
            .filter(|offer| offer.agent == self.agent)
            .flat_map(|offer| offer.classes)
            .filter(|class| class.class == self.key.class)
            .collect();

        let all_hosts_read_records = classes.iter().all(|class| class.reads_step_records);
        let replay_support = ReplaySupport {
            strict: classes.iter().any(|class| class.is_strict),
            reports_stops: classes.iter().all(|class| class.reports_stops),
            ..ReplaySupport::default()
        };
        WorkFilter {
            records: all_hosts_read_records.then_some(replay_support),
            ..WorkFilter::default()
        }
    }

    /// Runs a task once. The inner result is the task's outcome, or a failure after which the task
    /// can be retried.
    ///
    /// # Errors
    /// Fails if one of the task's chunks is rejected, or if its budget is spent.
    pub async fn run_attempt(
        &self,
        task: &Task,
        limits: TaskLimits,
        is_retry: bool,
        attempt: Option<u32>,
    ) -> Result<Result<TaskOutcome, InstanceFailure>, Refusal> {
        // A library that has steps checks the budget itself, so that it can park the task.
        let host_checks_budget = limits.check_budget && self.work_filter().records.is_some();
        if limits.check_budget && !host_checks_budget {
            let wait = Box::pin(self.check_budget(task.id)).await?;
            if !wait.is_zero() {
                tokio::time::sleep(wait.min(BUDGET_POLL_INTERVAL)).await;
                return Ok(Err(InstanceFailure::NotRun));
            }
        }
        if limits.bypasses_rule {
            Box::pin(self.warn(task.id, None, parse_object(RULE_NOT_ENFORCED)?)).await;
        }
        // Only a task from a queue has attempts, which restart its stream.
        if is_retry && attempt.is_none() {
            Box::pin(self.warn_of_kept_output(task)).await?;
        }

        let conversation = match task.conversation_if_turn() {
            Some(id) => self.services.core.store.conversation(id).await?,
            None => None,
        };
        let task_for_host = TaskForHost {
            conversation_name: conversation
                .as_ref()
                .map(|conversation| conversation.name.as_str()),
            task: task.view(),
            check_budget: host_checks_budget,
            has_untrusted_user: self.has_untrusted_user(task).await?,
        };
        let request = InstanceRequest {
            event: InstanceEvent::Task(Json::from_value(&task_for_host)),
            props: None,
            is_redelivery: is_retry,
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
                    pending_acks.extend(self.emit_chunk(task.id, attempt, &chunk).await?)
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

    async fn has_untrusted_user(&self, task: &Task) -> Result<bool, Refusal> {
        let worker = Side {
            agent: self.agent,
            owner: self.owner(),
        };
        // These checks spare an ordinary task the query.
        let has_user = task.external_client.is_some() || task.claims.is_some();
        if !has_user || !is_seller(worker, task) {
            return Ok(false);
        }

        let agent = self.services.core.store.agent(self.agent).await?;
        Ok(has_untrusted_user(task, &agent))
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

    /// Warns if a task begins again after it has streamed output. A task that has steps is replayed
    /// instead, and its finished steps stream nothing again.
    async fn warn_of_kept_output(&self, task: &Task) -> Result<(), Refusal> {
        let core = &self.services.core;
        let has_steps = task
            .queue
            .as_ref()
            .is_some_and(|record| record.replay.is_some());
        if has_steps || core.store.stream_head(task.id, 0, 0).await?.last_seq == 0 {
            return Ok(());
        }

        self.warn(task.id, None, parse_object(OUTPUT_NOT_TAKEN_BACK)?)
            .await;
        Ok(())
    }

    const fn owner(&self) -> Option<UserId> {
        if let Tenant::User(user) = self.principal.tenant {
            Some(user)
        } else {
            None
        }
    }

    /// Reports a warning as a worker does, which also works for a task that has no queue record yet.
    /// If the warning cannot be stored, it is logged and the task still runs.
    async fn warn(&self, task_id: TaskId, attempt: Option<u32>, warning: NewWarning) {
        let mut request = WaitRequest::new(WorkerAction::Renew(ProgressReport::default()));
        request.warnings.push(warning.clone());
        let action = WorkerAction::Wait(Box::new(request));

        let calls = &self.services.core.queues.calls;
        if let Err(refusal) = calls
            .call(self.agent.into(), task_id, attempt, action)
            .await
        {
            let reason = refusal.message_or_default();
            tracing::warn!(task = %task_id, ?warning, reason, "cannot store a task's warning");
        }
    }

    /// Appends a chunk to the task's stream as soon as the rate limits allow. Returns `None` if the
    /// chunk has already been acknowledged.
    async fn emit_chunk(
        &self,
        task_id: TaskId,
        attempt: Option<u32>,
        chunk: &Json,
    ) -> Result<Option<PendingChunkAck>, Refusal> {
        let core = &self.services.core;
        loop {
            let now_ms = core.environment.monotonic_ms();
            let wait_ms = core.streams.chunk_wait_ms(&self.principal, task_id, now_ms);
            if wait_ms == 0 {
                let (ack, mut pending_ack) = ChunkAck::for_request(now_ms);
                let chunk = ChunkRequest {
                    attempt,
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

pub(super) fn failed_outcome(error_type: &str, message: &str) -> TaskOutcome {
    TaskOutcome::failed(Json::from_value(
        &json!({ "type": error_type, "message": message }),
    ))
}

/// Returns the outcome of a task whose output the server has rejected.
pub(super) fn rejected_outcome(refusal: &Refusal) -> TaskOutcome {
    failed_outcome(refusal.code.reason(), refusal.message_or_default())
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
