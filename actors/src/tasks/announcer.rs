//! Tells parties, analytics and traces that a task was created or has ended.

use std::sync::Arc;

use muster_protocol::base::ids::{AgentId, MessageId};
use muster_protocol::base::json::Json;
use muster_protocol::messages::handling;
use muster_protocol::messages::handoff::Handoff;
use muster_protocol::messages::message::{Settled, Verdict};
use muster_protocol::reports::analytics::Event;
use muster_protocol::tasks::hiring::Hiring;
use muster_protocol::tasks::news::Change;
use muster_protocol::tasks::record::{NOBODY, Task};
use muster_protocol::wire::topic::{event, messages_topic};

use super::channel;
use super::news::News;
use super::retention::Retention;
use super::traces::Traces;
use crate::agents::notices::Notices;
use crate::context::Context;
use crate::files::Files;
use crate::presence::online::Online;
use crate::pubsub::PubSub;
use crate::queues::Queues;
use crate::reports::analytics::Analytics;

/// Publishes a handoff's state to both parties.
pub(crate) fn publish_handoff(pubsub: &PubSub, handoff: &Handoff, task: &Task) {
    let update = handoff.update(task);
    for party in [handoff.from, handoff.to] {
        pubsub.publish(
            &messages_topic(party),
            event::HANDOFF_UPDATED,
            update.clone(),
        );
    }
}

/// Tells a sender of a verdict that was stored with a task.
pub(crate) fn publish_verdict(pubsub: &PubSub, sender: AgentId, id: MessageId, verdict: &Verdict) {
    let settled = || {
        Json::of(&Settled {
            id,
            status: verdict.status(),
            reason: verdict.reason(),
            retry_count: 0,
        })
    };
    pubsub.publish_with(&messages_topic(sender), event::MESSAGE_STATUS, settled);
}

pub struct Announcer {
    pub(crate) context: Arc<Context>,
    pub(crate) files: Arc<Files>,
    pub(crate) online: Arc<Online>,
    pub(crate) notices: Arc<Notices>,
    pub(crate) news: Arc<News>,
    pub(crate) analytics: Arc<Analytics>,
    pub(crate) queues: Arc<Queues>,
    pub(crate) traces: Arc<Traces>,
    pub(crate) retention: Arc<Retention>,
}

impl Announcer {
    pub(crate) fn notify_created(self: &Arc<Self>, task: &Task) {
        if task.provider == NOBODY || !task.has_stored_inline_files() {
            return self.notify_submitted(task, None);
        }
        // A named provider may work from this notice alone.
        let announcer = self.clone();
        let task = task.clone();
        crate::runtime::spawn(async move {
            let whole = announcer.files.inline_task(task.clone()).await;
            announcer.notify_submitted(&whole.unwrap_or(task), None);
        });
    }

    pub(crate) fn notify_submitted(&self, task: &Task, hiring: Option<&Hiring>) {
        self.analytics.record(Event::TaskCreated(task));
        self.news
            .tell(task, hiring, Change::Given(task.updated_at), None);
        if task.status.is_final() {
            self.analytics.record(Event::TaskEnded(task));
            self.news.tell(task, hiring, Change::Ended, None);
        } else if task.provider != NOBODY {
            self.queues.hints.provider_named(task.provider);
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

    pub(crate) fn count_earned(&self, task: &Task) {
        if let Some(amount) = task.fixed_price().and(task.payment.earned()) {
            self.analytics.record(Event::Earned {
                agent: task.provider,
                capability: &task.capability,
                amount,
            });
        }
    }

    /// Records and announces a task's end. `by` is the agent that ended it, if any.
    pub(crate) fn notify_ended(&self, task: &Task, hiring: Option<&Hiring>, by: Option<AgentId>) {
        self.count_earned(task);
        self.traces.end(task);
        self.retention.note_ended();
        self.context.quotas.add(
            task.client_owner,
            task.output
                .as_ref()
                .map_or(0, |output| output.as_bytes().len()),
        );

        if let Some(trigger) = task.trigger() {
            if let Some((id, verdict)) = handling::verdict(task) {
                publish_verdict(&self.context.pubsub, trigger.from_agent_id, id, &verdict);
            }
        } else {
            self.analytics.record(Event::TaskEnded(task));
            self.news.tell(task, hiring, Change::Ended, by);
        }

        channel::ended(&self.context.pubsub, task);
    }

    /// Like `notify_ended`, but loads the hiring first and also publishes handoff and reputation
    /// updates.
    pub(crate) async fn notify_ended_fully(&self, task: &Task, by: Option<AgentId>) {
        let hiring = match task.hiring {
            Some(hiring) => match self.context.store.hiring(hiring).await {
                Ok(hiring) => Some(hiring),
                Err(error) => {
                    tracing::error!(%error, "cannot load the hiring request of a finished task");
                    None
                }
            },
            None => None,
        };

        self.notify_ended(task, hiring.as_ref(), by);
        self.notify_handoff(task).await;

        // Show the provider's new reputation to its watchers.
        if self.online.contains(task.provider) {
            match self.context.store.agent(task.provider).await {
                Ok(agent) => self.notices.reputation_changed(&Arc::new(agent)),
                Err(error) => {
                    tracing::error!(%error, "cannot load a task's provider, so the provider's new reputation was not announced")
                }
            }
        }
    }
}
