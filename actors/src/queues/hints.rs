//! Tells this node and the others about new or changed work. A lost hint is recovered from the
//! store, a second later or when a link is reset.

use std::collections::{HashMap, HashSet};
use std::sync::{Arc, OnceLock};

use muster_protocol::base::ids::{AgentId, TaskId};
use muster_protocol::base::json::Json;
use muster_protocol::base::time::Timestamp;
use muster_protocol::queues::batch::BatchResult;
use muster_protocol::realtime::log::ChannelId;
use muster_protocol::tasks::position::START;
use muster_protocol::tasks::record::terms::Lane;
use parking_lot::RwLock;
use serde::{Deserialize, Serialize};

use super::command::Command;
use super::offers::LanesToOffer;
use super::state::QueueState;
use crate::ports::store::WorkGroup;
use crate::pubsub::{Listener, Subscription};
use crate::streams::Streams;

/// Only nodes that support queues subscribe, so older nodes never receive these hints.
const TOPIC: &str = "work:nodes";
const EVENT: &str = "hints";

#[derive(Default, Deserialize, Serialize)]
#[serde(default)]
struct Message {
    queued: Vec<(Lane, i64)>,
    /// Work whose claim or record has changed, with its provider if that is known.
    changed: Vec<(TaskId, Option<AgentId>)>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    erased: Vec<TaskId>,
    agents: Vec<AgentId>,
    groups: Vec<WorkGroup>,
}

pub struct Hints {
    state: Arc<QueueState>,
    streams: Streams,
    subscription: OnceLock<Subscription>,
    pub(super) lanes_to_offer: LanesToOffer,
    /// The groups of each channel, and when each last had a member.
    pub(super) groups: RwLock<HashMap<ChannelId, HashMap<Lane, Timestamp>>>,
}

impl Listener for Hints {
    fn hear(&self, _event: &str, payload: &Json) {
        let Ok(message) = payload.parse::<Message>() else {
            return;
        };
        if !message.changed.is_empty() {
            self.state.send(Command::Changed(
                message.changed.iter().map(|(task, _)| *task).collect(),
            ));
        }
        self.handle(message);
    }
}

impl Hints {
    pub(super) fn new(state: &Arc<QueueState>, streams: &Streams) -> Self {
        Self {
            state: state.clone(),
            streams: streams.clone(),
            subscription: OnceLock::new(),
            lanes_to_offer: LanesToOffer::default(),
            groups: RwLock::default(),
        }
    }

    pub(super) async fn subscribe(self: &Arc<Self>) {
        if !self.state.context.cluster.is_alone() {
            let _once = self.subscription.set(
                self.state
                    .context
                    .pubsub
                    .listen(TOPIC, 0, self.clone())
                    .await,
            );
        }
    }

    fn handle(&self, message: Message) {
        for (lane, position) in message.queued {
            self.state.send(Command::Hint(lane, position));
            if position > START.0 {
                self.lanes_to_offer.add(lane);
            }
        }

        for (task, provider) in message.changed {
            self.streams.changed(task, provider);
        }

        if !message.erased.is_empty() {
            let _unheard = self
                .state
                .context
                .erased
                .send(message.erased.iter().map(|task| *task.as_bytes()).collect());
        }

        message
            .erased
            .into_iter()
            .for_each(|task| self.streams.erased(task));
        if !message.agents.is_empty() {
            self.state.changed_agents.lock().extend(message.agents);
        }

        message
            .groups
            .into_iter()
            .for_each(|group| self.note_group(group));
    }

    pub(super) fn note_group(&self, group: WorkGroup) {
        self.groups
            .write()
            .entry(group.channel)
            .or_default()
            .insert(group.lane, group.used_at);
    }

    fn send_to_other_nodes(&self, message: &Message) {
        if !self.state.context.cluster.is_alone() {
            self.state
                .context
                .pubsub
                .publish_elsewhere(TOPIC, EVENT, &Json::of(message));
        }
    }

    fn broadcast(&self, message: Message) {
        self.send_to_other_nodes(&message);
        self.handle(message);
    }

    /// Announces what a batch has changed. This node's streams get the records, and so read nothing
    /// back.
    pub(super) fn committed(&self, result: &BatchResult) {
        self.state.note_due(result.allowance_due_at);
        let mut changed = Vec::new();
        for job in result
            .jobs
            .values()
            .filter(|job| job.is_changed || job.has_moved)
        {
            if let Some(task) = job.task() {
                self.streams.updated(task, job.last_seq);
            }
            // No other node has an earlier record of a new task.
            if job.as_created.is_none() {
                changed.push((job.id, job.task().map(|task| task.provider)));
            }
        }

        if changed.is_empty() && result.queued.is_empty() {
            return;
        }

        let message = Message {
            queued: result.queued.clone().into_iter().collect(),
            changed,
            ..Message::default()
        };
        self.send_to_other_nodes(&message);
        self.handle(Message {
            changed: Vec::new(),
            ..message
        });
    }

    /// Announces a change to an agent's record or teams, which affects the work it may claim or
    /// keep.
    pub fn agent_changed(&self, agent: AgentId) {
        self.broadcast(Message {
            agents: vec![agent],
            ..Message::default()
        });
    }

    /// Announces new work at `position` of a lane.
    pub(crate) fn queued(&self, lane: Lane, position: i64) {
        self.broadcast(Message {
            queued: vec![(lane, position)],
            ..Message::default()
        });
    }

    /// Announces the tasks of trigger handlers, which were stored outside a batch.
    pub(crate) fn triggered(&self, lanes: impl IntoIterator<Item = Lane>) {
        let lanes: HashSet<Lane> = lanes.into_iter().collect();
        if !lanes.is_empty() {
            self.broadcast(Message {
                queued: lanes.into_iter().map(|lane| (lane, START.0)).collect(),
                ..Message::default()
            });
        }
    }

    /// Announces to an agent's pool that a task names the agent.
    pub(crate) fn provider_named(&self, agent: AgentId) {
        self.queued(*agent.as_bytes(), START.0);
    }

    /// Announces that these tasks may have changed, as after a transaction with an unknown outcome.
    pub(crate) fn may_have_changed(&self, tasks: impl IntoIterator<Item = TaskId>) {
        let changed = tasks.into_iter().map(|task| (task, None)).collect();
        self.broadcast(Message {
            changed,
            ..Message::default()
        });
    }

    /// Has all nodes forget the content of these tasks.
    pub(crate) fn erased(&self, erased: Vec<TaskId>) {
        if !erased.is_empty() {
            self.broadcast(Message {
                erased,
                ..Message::default()
            });
        }
    }

    pub(super) fn group_used(&self, group: WorkGroup) {
        self.broadcast(Message {
            groups: vec![group],
            ..Message::default()
        });
    }

    /// Called when hints from other nodes may have been lost.
    pub fn missed(&self) {
        self.state.send(Command::Missed);
    }
}
