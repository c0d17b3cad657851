//! Reports that a task was created or has ended. The reports go to the task's client and provider,
//! to analytics and to traces.

use std::sync::Arc;

use muster_protocol::base::ids::{AgentId, MessageId};
use muster_protocol::base::json::Json;
use muster_protocol::messages::handling;
use muster_protocol::messages::handoff::Handoff;
use muster_protocol::messages::message::{MessageVerdict, SettledMessage};
use muster_protocol::reports::analytics::AnalyticsEvent;
use muster_protocol::tasks::hiring::Hiring;
use muster_protocol::tasks::lifecycle::blame;
use muster_protocol::tasks::notifications::TaskChangeKind;
use muster_protocol::tasks::position::LANE_START;
use muster_protocol::tasks::record::queue_record::HandoffStage;
use muster_protocol::tasks::record::{NOBODY, Task, TaskStatus};
use muster_protocol::wire::topic::{event, messages_topic};

use super::channel;
use super::notifications::TaskNotifications;
use super::retention::TaskRetention;
use super::traces::TaskTraces;
use crate::agents::notifications::AgentNotifications;
use crate::context::Context;
use crate::files::Files;
use crate::presence::online::OnlineTracker;
use crate::pubsub::PubSub;
use crate::queues::Queues;
use crate::reports::analytics::Analytics;

/// The sweeper finds a timeout by itself if the timeout is at least this far away.
const SWEEP_HORIZON_MS: i64 = 1_000;

/// Returns whether a handoff may have created the task. A reassignment removes the handoff from the
/// task's record, and abandons an attempt.
fn may_be_handoff(task: &Task) -> bool {
    task.queue.handoff.is_some() || task.queue.last_abandoned_attempt.is_some()
}

/// Publishes the state of a handoff (an offer of a task to another agent) to its sender and its
/// recipient.
pub(crate) fn publish_handoff(pubsub: &PubSub, handoff: &Handoff, task: &Task) {
    let update = handoff.update_event(task);
    for party in [handoff.from, handoff.to] {
        pubsub.publish(
            &messages_topic(party),
            event::HANDOFF_UPDATED,
            update.clone(),
        );
    }
}

/// Tells the sender of a message that the message was acknowledged or rejected. This is used when a
/// task has handled the message.
pub(crate) fn publish_message_status(
    pubsub: &PubSub,
    sender: AgentId,
    id: MessageId,
    verdict: &MessageVerdict,
) {
    let payload = || {
        Json::from_value(&SettledMessage {
            id,
            status: verdict.status(),
            reason: verdict.reason(),
            retry_count: 0,
        })
    };
    pubsub.publish_with(&messages_topic(sender), event::MESSAGE_STATUS, payload);
}

pub struct TaskAnnouncer {
    pub(crate) context: Arc<Context>,
    pub(crate) files: Arc<Files>,
    pub(crate) online: Arc<OnlineTracker>,
    pub(crate) agent_notifications: Arc<AgentNotifications>,
    pub(crate) notifications: Arc<TaskNotifications>,
    pub(crate) analytics: Arc<Analytics>,
    pub(crate) queues: Arc<Queues>,
    pub(crate) traces: Arc<TaskTraces>,
    pub(crate) retention: Arc<TaskRetention>,
}

impl TaskAnnouncer {
    pub(crate) fn notify_created(self: &Arc<Self>, task: &Task) {
        if task.provider == NOBODY || !task.has_stored_inline_files() {
            return self.notify_submitted(task, None);
        }

        // The provider may start work from this notification without fetching the task. Load the
        // input's inline files first, so that the notification is complete.
        let announcer = self.clone();
        let task = task.clone();
        muster_platform::spawn(async move {
            let task_with_files = announcer.files.restore_inline_files(task.clone()).await;
            announcer.notify_submitted(&task_with_files.unwrap_or(task), None);
        });
    }

    pub(crate) fn notify_submitted(&self, task: &Task, hiring: Option<&Hiring>) {
        self.analytics.record(AnalyticsEvent::TaskCreated(task));
        self.notifications.publish_change(
            task,
            hiring,
            TaskChangeKind::Assigned(task.updated_at),
            None,
        );
        if task.status.is_final() {
            // The client has hired an agent that is offline, so the agent never got the task.
            if task.status == TaskStatus::Failed {
                self.analytics.record_excused_failure(task);
            } else {
                self.analytics.record(AnalyticsEvent::TaskEnded(task));
            }
            self.notifications
                .publish_change(task, hiring, TaskChangeKind::Ended, None);
        }
    }

    /// Tells the provider's workers and the sweeper about an open task that was stored outside a
    /// batch. Without the task's `position`, the workers scan the provider's whole lane.
    pub(crate) fn notify_queues(&self, task: &Task, position: Option<i64>) {
        // No worker can claim a handoff before it is accepted.
        if task.queue.handoff != Some(HandoffStage::Offered) {
            let lane = task.queue.lane(&task.capability);
            let position = position.unwrap_or(LANE_START.0);
            self.queues.hints.addressed_task_queued(lane, position);
        }

        let deadline_at = task.queue.options.policy.deadline_at;
        let expires_soon =
            deadline_at.is_some_and(|at| at.ms_since(task.created_at) < SWEEP_HORIZON_MS);
        if expires_soon || task.prerequisite().is_some() {
            self.queues.sweep_soon();
        }
    }

    /// Tells the hired agent about a hiring whose task had to wait for the rules.
    pub(crate) async fn notify_hired_agent(&self, task: &Task) {
        if let Some(hiring) = self.load_hiring(task).await
            && hiring.agent == task.provider
        {
            self.notifications.publish_hiring_to_agent(task, &hiring);
        }
    }

    async fn load_hiring(&self, task: &Task) -> Option<Hiring> {
        match self.context.store.hiring(task.hiring?).await {
            Ok(hiring) => Some(hiring),
            Err(error) => {
                tracing::error!(%error, "cannot load the hiring request of a task");
                None
            }
        }
    }

    /// Publishes an update for the handoff that created the task, if any.
    pub(crate) async fn notify_handoff(&self, task: &Task) {
        match self.context.store.handoff_of_task(task.id).await {
            Ok(Some(handoff)) => publish_handoff(&self.context.pubsub, &handoff, task),
            Ok(None) => {}
            Err(error) => {
                tracing::error!(%error, "cannot look up a task's handoff in the store; skipping the handoff \
                    status update")
            }
        }
    }

    fn record_earnings(&self, task: &Task) {
        if let Some(amount) = task.fixed_price().and(task.payment.earned()) {
            self.analytics.record(AnalyticsEvent::Earned {
                agent: task.provider,
                capability: &task.capability,
                amount,
            });
        }
    }

    /// Records and announces the end of a task. `ended_by` is the agent that ended the task, if
    /// any. The announcements that need the store follow in the background.
    pub(crate) fn notify_ended(self: &Arc<Self>, task: &Task, ended_by: Option<AgentId>) {
        if task.hiring.is_none() {
            self.report_ending(task, None, ended_by);
        }
        channel::publish_ended(&self.context.pubsub, task);

        // The sweeper publishes the reputation of workers, which may end many tasks a second.
        let publishes_reputation =
            task.queue.options.policy.may_run_unclaimed && self.online.contains(task.provider);
        if task.hiring.is_some() || may_be_handoff(task) || publishes_reputation {
            let announcer = self.clone();
            let task = task.clone();
            muster_platform::spawn(async move { announcer.notify_related(&task, ended_by).await });
        }
    }

    fn report_ending(&self, task: &Task, hiring: Option<&Hiring>, ended_by: Option<AgentId>) {
        self.record_earnings(task);
        self.traces.end(task);
        self.retention.record_task_ended();

        let output_bytes = task
            .output
            .as_ref()
            .map_or(0, |output| output.as_bytes().len());
        self.context.quotas.add(task.client_owner, output_bytes);

        if let Some(trigger) = task.trigger() {
            if let Some((id, verdict)) = handling::verdict_from_task(task) {
                publish_message_status(&self.context.pubsub, trigger.from_agent_id, id, &verdict);
            }
        } else {
            if task.status == TaskStatus::Failed && blame::is_failure_excused(task) {
                self.analytics.record_excused_failure(task);
            } else {
                self.analytics.record(AnalyticsEvent::TaskEnded(task));
            }
            self.notifications
                .publish_change(task, hiring, TaskChangeKind::Ended, ended_by);
        }
    }

    /// Announces the end of a task's hiring or handoff, and the provider's new reputation.
    async fn notify_related(&self, task: &Task, ended_by: Option<AgentId>) {
        if task.hiring.is_some() {
            let hiring = self.load_hiring(task).await;
            self.report_ending(task, hiring.as_ref(), ended_by);
        } else if may_be_handoff(task) {
            self.notify_handoff(task).await;
        }

        // Publish the provider's new reputation to the clients that watch the provider.
        if self.online.contains(task.provider) {
            match self.context.store.agent(task.provider).await {
                Ok(agent) => self
                    .agent_notifications
                    .reputation_changed(&Arc::new(agent)),
                Err(error) => {
                    tracing::error!(%error, "cannot load a task's provider, so the provider's new reputation was not announced")
                }
            }
        }
    }
}
