//! Publishes the results of a committed batch. The events go to clients, and to workers that do not
//! receive assignments over a socket.
//!
//! Each `JobEffect` is one thing that the batch did to a job. `Settle` means that the worker was
//! paid or the client refunded.

use std::cell::LazyCell;
use std::sync::Arc;

use muster_protocol::base::ids::{AgentId, TaskId};
use muster_protocol::base::json::Json;
use muster_protocol::base::time::Timestamp;
use muster_protocol::money::ledger::{AgentPayment, LedgerEntry};
use muster_protocol::queues::batch::ConversationChanges;
use muster_protocol::reports::analytics::AnalyticsEvent;
use muster_protocol::tasks::channel::TaskSide;
use muster_protocol::tasks::channel::task_view::task_payload;
use muster_protocol::tasks::damage;
use muster_protocol::tasks::lifecycle::event::{ClaimEndReason, JobEffect};
use muster_protocol::tasks::lifecycle::job::Job;
use muster_protocol::tasks::record::claim_kind::ClaimKind;
use muster_protocol::tasks::record::questions::{AnsweredBy, TaskAnswer};
use muster_protocol::tasks::record::{NOBODY, Task, TaskStatus, TaskView};
use muster_protocol::wire::topic::{agent_topic, event, hirer_topic};
use serde::Serialize;

use super::announcer::TaskAnnouncer;
use super::assignments::Assignments;
use super::channel;
use super::turn_notifications::{UPDATED_EVENT, notify_changed, notify_list_changed, notify_turn};
use crate::context::Context;
use crate::queues::{BatchListener, keeper_topics, revoked_payload};
use crate::reports::analytics::Analytics;
use crate::streams::StreamService;

/// The maximum size of an answer that is included in `task.answered`. Larger answers are left out,
/// because every socket of the worker's agent receives that event.
const ANSWER_BYTES_MAX: usize = 64 * 1024;

/// The payload of `task.answered`.
#[derive(Serialize)]
struct TaskAnsweredPayload<'a> {
    task_id: TaskId,
    question: &'a str,
    #[serde(skip_serializing_if = "Option::is_none")]
    answer: Option<Json>,
    answered_at: Timestamp,
}

/// The payload of `task.requeued`.
#[derive(Serialize)]
struct TaskRequeuedPayload<'a> {
    task: TaskView<'a>,
    reason: ClaimEndReason,
    retry_at: Timestamp,
    message: Option<&'a str>,
}

pub(crate) struct EffectPublisher {
    pub(crate) context: Arc<Context>,
    pub(crate) streams: StreamService,
    pub(crate) analytics: Arc<Analytics>,
    pub(crate) announcer: Arc<TaskAnnouncer>,
    pub(crate) assignments: Arc<Assignments>,
}

impl EffectPublisher {
    /// Sends `task.created` to the provider that the client named. With `is_new_hiring`, the provider
    /// is told of the task's hiring first.
    fn send_to_provider(&self, task: &Task, is_new_hiring: bool) {
        let publish = |context: &Context, task: &Task| {
            let payload = task_payload(task, TaskSide::Provider);
            context
                .pubsub
                .publish(&agent_topic(task.provider), event::TASK_CREATED, payload);
        };

        if !is_new_hiring && !task.needs_loading() && !damage::is_task_damaged(task) {
            return publish(&self.context, task);
        }

        let context = self.context.clone();
        let announcer = self.announcer.clone();
        let assignments = self.assignments.clone();
        let task = task.clone();
        muster_platform::spawn(async move {
            if is_new_hiring {
                announcer.notify_hired_agent(&task).await;
            }

            match assignments.load_for_worker(&task, None).await {
                Ok(task_with_input) => publish(&context, &task_with_input),
                // If the store is unavailable, announce the task without its input. The provider
                // can fetch the input later.
                Err(refusal) if refusal.code.retryable() && !damage::is_task_damaged(&task) => {
                    publish(&context, &task)
                }
                Err(_) => {}
            }
        });
    }

    /// Tells the former provider that it has lost the task, and the new provider that it has the task.
    fn notify_reassigned(&self, task: &Task, former_provider: AgentId) {
        let pubsub = &self.context.pubsub;
        if former_provider != task.provider {
            self.analytics.record(AnalyticsEvent::TaskReassigned(task));
        }
        if ![NOBODY, task.provider].contains(&former_provider) {
            let topic = agent_topic(former_provider);
            let payload = task_payload(task, TaskSide::Provider);
            pubsub.publish(&topic, event::TASK_CANCELLED, payload);
        }

        // This event closes the former provider's subscriptions.
        channel::publish_reassigned(pubsub, task);

        // A blocked task cannot run yet, so the new provider is told about it later.
        if !task.is_blocked() {
            self.send_to_provider(task, false);
        }
    }

    /// Sends an event about a task's payment to the client, the client's owner and the provider.
    fn notify_both_parties(&self, task: &Task, event: &'static str) {
        let pubsub = &self.context.pubsub;
        let owner_topic = task.client_owner.map(hirer_topic);
        for topic in owner_topic.into_iter().chain([agent_topic(task.client)]) {
            pubsub.publish_with(&topic, event, || task_payload(task, TaskSide::Client));
        }
        pubsub.publish_with(&agent_topic(task.provider), event, || {
            task_payload(task, TaskSide::Provider)
        });
    }

    /// Sends an answer to the worker that asked the question, if that worker is still running the
    /// task.
    fn notify_answered(
        &self,
        job: &Job,
        answer: &TaskAnswer,
        answered_by: AnsweredBy,
        answered_at: Timestamp,
    ) {
        let Some((claim, task)) = job.state.active_claim().zip(job.task()) else {
            return;
        };

        let part = Some(Json::from_value(&answer.to_stream_part(answered_by)))
            .filter(|part| part.as_bytes().len() <= ANSWER_BYTES_MAX);
        let payload = Json::from_value(&TaskAnsweredPayload {
            task_id: job.id,
            question: &answer.question,
            answer: part,
            answered_at,
        });

        let publish = move |context: &Context| {
            context
                .pubsub
                .publish(&agent_topic(claim.agent), event::TASK_ANSWERED, payload);
        };
        if self.context.cluster.is_alone() {
            return publish(&self.context);
        }

        let context = self.context.clone();
        let streams = self.streams.clone();
        let task = task.without_input();
        muster_platform::spawn(async move {
            // Wait until the answer is in the task's stream, which another node may own. Otherwise,
            // the worker's next chunk could overtake the answer. If the wait fails, send the event
            // anyway, because the answer is already stored.
            let _ = streams.wait_for_server_parts(&task).await;
            publish(&context);
        });
    }
}

impl BatchListener for EffectPublisher {
    fn conversations_changed(&self, changes: &ConversationChanges) {
        let pubsub = &self.context.pubsub;
        for change in &changes.turns {
            notify_turn(pubsub, change);
        }

        for conversation in changes.created.iter().chain(&changes.updated) {
            // Announce an update only if the latest change edited the conversation itself, for
            // example its title. Such an edit sets `patched_version` to the current version.
            if conversation.patched_version == conversation.version {
                notify_changed(pubsub, conversation.id, UPDATED_EVENT);
            }

            let has_new_turn = changes
                .new_turns
                .iter()
                .any(|turn| turn.conversation == conversation.id);
            if has_new_turn {
                notify_list_changed(pubsub, &conversation.owner);
            }
        }
    }

    fn task_created(&self, task: &Task) {
        // If the task belongs to a hiring request, `Hirings` announces both together.
        if task.hiring.is_none() {
            self.announcer.notify_created(task);
        }
    }

    fn task_charged(&self, task: &Task, paid: AgentPayment) {
        self.analytics.record(AnalyticsEvent::Earned {
            agent: paid.to,
            capability: &task.capability,
            amount: paid.earned(),
        });
    }

    fn task_changed(&self, job: &Job, task: &Task, effect: &JobEffect) {
        let pubsub = &self.context.pubsub;
        let policy = job.state.policy;
        let notify_client = |event, payload: &dyn Fn() -> Json| {
            let payload = LazyCell::new(payload);
            let owner_topic = task.client_owner.map(hirer_topic);
            for topic in owner_topic.into_iter().chain([agent_topic(task.client)]) {
                pubsub.publish_with(&topic, event, || Json::clone(&payload));
            }
        };

        // When a task for a specific agent becomes available again, send that agent another
        // `task.created`. Some of the agent's processes may only listen for this event and never
        // ask the queue for work, so they would not notice the task otherwise.
        let resend_to_provider = || {
            let is_available = task.status == TaskStatus::Pending
                && !job.is_blocked_by_rule()
                && task.current_hold().is_none();
            if policy.has_named_provider && is_available {
                // A provider hears nothing of a hiring while its new task waits for the rules.
                let is_new_hiring = task.hiring.is_some()
                    && policy.may_run_unclaimed
                    && task.claim_kind() == ClaimKind::NotBegun;
                self.send_to_provider(task, is_new_hiring);
            }
        };

        match effect {
            JobEffect::BecameAvailable | JobEffect::Woken | JobEffect::AllowedByRules => {
                resend_to_provider()
            }
            JobEffect::Asked(..) => notify_client(event::TASK_INPUT_NEEDED, &|| {
                task_payload(task, TaskSide::Client)
            }),
            // A parked task has no worker, so close the former worker's subscription to the task
            // channel.
            JobEffect::Parked(_) => channel::publish_reassigned(pubsub, task),
            JobEffect::Claimed(_) if policy.are_claims_visible() && task.trigger().is_none() => {
                if !policy.has_named_provider {
                    self.analytics.record(AnalyticsEvent::TaskReassigned(task));
                }
                notify_client(event::TASK_CLAIMED, &|| {
                    task_payload(task, TaskSide::Client)
                });
            }
            JobEffect::Revoked(agent, attempt, reason) => {
                pubsub.publish(
                    &agent_topic(*agent),
                    event::TASK_REVOKED,
                    revoked_payload(task.id, *attempt, *reason),
                );
            }
            JobEffect::KeeperDismissed(keeper, reason) => {
                for topic in keeper_topics(*keeper, &task.capability) {
                    let payload = revoked_payload(task.id, keeper.attempt, *reason);
                    pubsub.publish(&topic, event::TASK_REVOKED, payload);
                }
            }
            JobEffect::Requeued(_, reason, retry_at, message) => {
                if policy.are_claims_visible() {
                    let payload = TaskRequeuedPayload {
                        task: task.client_view(),
                        reason: *reason,
                        retry_at: *retry_at,
                        message: message.as_deref(),
                    };
                    notify_client(event::TASK_REQUEUED, &|| Json::from_value(&payload));
                }

                // A task stays in progress while it only moves between its provider's workers.
                let is_reopened = policy.may_run_unclaimed && task.status == TaskStatus::Pending;
                if policy.are_claims_visible() || is_reopened {
                    channel::publish_reassigned(pubsub, task);
                    if *retry_at <= task.updated_at {
                        resend_to_provider();
                    }
                }
            }
            JobEffect::Reassigned {
                provider,
                former_provider,
                ..
            } => {
                // A later event of the same batch may have reassigned the task again.
                let assigned = Task {
                    provider: *provider,
                    ..task.clone()
                };
                self.notify_reassigned(&assigned, *former_provider);
            }
            JobEffect::Reported(report) => {
                if report.input_needed == Some(true) {
                    notify_client(event::TASK_INPUT_NEEDED, &|| {
                        task_payload(task, TaskSide::Client)
                    });
                }

                if report.percent.is_some() || report.message.is_some() {
                    channel::publish_to_client(
                        pubsub,
                        task.id,
                        event::PROGRESS,
                        Json::from_value(&task.progress),
                    );
                }
            }
            JobEffect::OutputRestarted => {
                channel::publish_to_client(
                    pubsub,
                    task.id,
                    event::OUTPUT_RESTART,
                    channel::restart_payload(job.state.attempt),
                );
            }
            JobEffect::Answered {
                answer,
                by,
                descendant: None,
                at,
            } => self.notify_answered(job, answer, *by, *at),
            JobEffect::Ended(_, by) => self.announcer.notify_ended(task, *by),
            JobEffect::Settle if !job.has_just_ended() => {
                if let Some(paid) = job.settlement.as_ref().and_then(LedgerEntry::payment) {
                    self.task_charged(task, paid);
                }
            }
            JobEffect::Refunded(refund) => {
                let counted = AnalyticsEvent::Refunded(task, refund.from_provider);
                self.analytics.record(counted);
                self.notify_both_parties(task, event::TASK_REFUNDED);
            }
            JobEffect::DisputeOpened => self.notify_both_parties(task, event::TASK_DISPUTE_OPENED),
            JobEffect::DisputeClosed => self.notify_both_parties(task, event::TASK_DISPUTE_CLOSED),
            _ => {}
        }
    }
}
