//! Notifies this node and the other nodes about new or changed queue work.
//!
//! These notifications are called *hints*, because they only reduce latency. If a hint is lost, the
//! node still finds the change in the store. It polls the store every second, and also checks the
//! store after its connection to another node is reset.

use std::collections::{HashMap, HashSet};
use std::sync::{Arc, OnceLock};

use muster_protocol::base::ids::{AgentId, TaskId};
use muster_protocol::base::json::Json;
use muster_protocol::base::time::Timestamp;
use muster_protocol::queues::batch::BatchResult;
use muster_protocol::realtime::log::ChannelId;
use muster_protocol::tasks::position::LANE_START;
use muster_protocol::tasks::record::queue_record::Lane;
use muster_store::types::ConsumerGroup;
use parking_lot::RwLock;
use serde::{Deserialize, Serialize};

use super::command::DispatcherCommand;
use super::offers::LanesToOffer;
use super::state::QueueState;
use crate::pubsub::{Subscription, TopicListener};
use crate::streams::StreamService;

const TOPIC: &str = "work:nodes";
const EVENT: &str = "hints";

#[derive(Default, Deserialize, Serialize)]
#[serde(default)]
struct HintMessage {
    /// The lanes that have new work, each with the lowest new position.
    queued: Vec<(Lane, i64)>,
    /// Those lanes of `queued` whose tasks name their provider.
    #[serde(skip_serializing_if = "HashSet::is_empty")]
    addressed: HashSet<Lane>,
    /// The tasks whose record or claim (assignment to a worker) has changed. Each entry includes
    /// the task's provider, if the provider is known.
    changed: Vec<(TaskId, Option<AgentId>)>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    erased: Vec<TaskId>,
    /// The agents whose record or teams have changed.
    agents: Vec<AgentId>,
    groups: Vec<ConsumerGroup>,
}

pub struct QueueHints {
    state: Arc<QueueState>,
    streams: StreamService,
    subscription: OnceLock<Subscription>,
    pub(super) lanes_to_offer: LanesToOffer,
    /// The consumer groups of each realtime channel, and when each group last had a member.
    pub(super) groups: RwLock<HashMap<ChannelId, HashMap<Lane, Timestamp>>>,
}

impl TopicListener for QueueHints {
    fn on_event(&self, _event: &str, payload: &Json) {
        let Ok(message) = payload.parse::<HintMessage>() else {
            return;
        };

        if !message.changed.is_empty() {
            self.state.send(DispatcherCommand::TasksChanged(
                message.changed.iter().map(|(task, _)| *task).collect(),
            ));
        }

        self.apply_locally(message);
    }
}

impl QueueHints {
    pub(super) fn new(state: &Arc<QueueState>, streams: &StreamService) -> Self {
        Self {
            state: state.clone(),
            streams: streams.clone(),
            subscription: OnceLock::new(),
            lanes_to_offer: LanesToOffer::default(),
            groups: RwLock::default(),
        }
    }

    pub(super) async fn subscribe(self: &Arc<Self>) {
        if self.state.context.cluster.is_alone() {
            return;
        }

        let subscription = self
            .state
            .context
            .pubsub
            .listen(TOPIC, 0, self.clone())
            .await;
        // This function is called only once, so the cell is still empty.
        let _ = self.subscription.set(subscription);
    }

    fn apply_locally(&self, message: HintMessage) {
        for (lane, position) in message.queued {
            self.state
                .send(DispatcherCommand::JobQueued(lane, position));
            // Only tasks that any agent may claim are offered to the online agents. A task that is
            // addressed to one specific agent must be skipped. Its lane is in `addressed`, or is
            // announced with the position `LANE_START`.
            if position > LANE_START.0 && !message.addressed.contains(&lane) {
                self.lanes_to_offer.add(lane);
            }
        }

        for (task, provider) in message.changed {
            self.streams.on_task_changed(task, provider);
        }

        if !message.erased.is_empty() {
            let erased_ids = message.erased.iter().map(|task| *task.as_bytes()).collect();
            // Sending fails only if there is no receiver.
            let _ = self.state.context.erased.send(erased_ids);
        }

        for task in message.erased {
            self.streams.on_task_erased(task);
        }

        if !message.agents.is_empty() {
            self.state.changed_agents.lock().extend(message.agents);
        }

        for group in message.groups {
            self.record_group(group);
        }
    }

    pub(super) fn record_group(&self, group: ConsumerGroup) {
        self.groups
            .write()
            .entry(group.channel)
            .or_default()
            .insert(group.lane, group.used_at);
    }

    fn send_to_other_nodes(&self, message: &HintMessage) {
        if !self.state.context.cluster.is_alone() {
            self.state.context.pubsub.publish_to_other_nodes(
                TOPIC,
                EVENT,
                &Json::from_value(message),
            );
        }
    }

    fn broadcast(&self, message: HintMessage) {
        self.send_to_other_nodes(&message);
        self.apply_locally(message);
    }

    /// Announces the changes of a committed batch. This node's streams receive the new task records
    /// directly, so they do not have to read them from the store.
    pub(super) fn announce_batch(&self, result: &BatchResult) {
        self.state.wake_sweeper_if_due_soon(result.counter_due_at);

        let mut changed = Vec::new();
        for job in result
            .jobs
            .values()
            .filter(|job| job.is_changed || job.has_claim_liveness_changed)
        {
            if let Some(task) = job.task() {
                self.streams.on_task_updated(task, job.last_seq);
            }
            // Leave out tasks that this batch has just created, because other nodes cannot have a
            // stale copy of them.
            if job.as_created.is_none() {
                changed.push((job.id, job.task().map(|task| task.provider)));
            }
        }

        if changed.is_empty() && result.lowest_queued_positions.is_empty() {
            return;
        }

        let addressed = result
            .jobs
            .values()
            .filter(|job| job.state.policy.has_named_provider)
            .map(|job| job.lane)
            .filter(|lane| result.lowest_queued_positions.contains_key(lane))
            .collect();
        let message = HintMessage {
            queued: result.lowest_queued_positions.clone().into_iter().collect(),
            addressed,
            changed,
            ..HintMessage::default()
        };
        self.send_to_other_nodes(&message);
        // This node's streams have already been updated above.
        self.apply_locally(HintMessage {
            changed: Vec::new(),
            ..message
        });
    }

    /// Announces a change to an agent's record or teams, which affects the tasks that the agent may
    /// claim or keep.
    pub fn agent_changed(&self, agent: AgentId) {
        self.broadcast(HintMessage {
            agents: vec![agent],
            ..HintMessage::default()
        });
    }

    /// Announces new work at `position` of a lane.
    pub(crate) fn job_queued(&self, lane: Lane, position: i64) {
        self.broadcast(HintMessage {
            queued: vec![(lane, position)],
            ..HintMessage::default()
        });
    }

    /// Like [`Self::job_queued`], for a task that names its provider.
    pub(crate) fn addressed_task_queued(&self, lane: Lane, position: i64) {
        self.broadcast(HintMessage {
            queued: vec![(lane, position)],
            addressed: HashSet::from([lane]),
            ..HintMessage::default()
        });
    }

    /// Announces new tasks that the server has created for messages, offers or votes. These tasks
    /// are stored outside a batch.
    pub(crate) fn triggered_tasks_queued(&self, lanes: impl IntoIterator<Item = Lane>) {
        let lanes: HashSet<Lane> = lanes.into_iter().collect();
        if !lanes.is_empty() {
            self.broadcast(HintMessage {
                queued: lanes.into_iter().map(|lane| (lane, LANE_START.0)).collect(),
                ..HintMessage::default()
            });
        }
    }

    /// Notifies an agent's workers that a new task is addressed to the agent.
    pub(crate) fn task_addressed_to(&self, agent: AgentId) {
        // Each agent has a lane of its own, whose id is the agent's id.
        self.job_queued(*agent.as_bytes(), LANE_START.0);
    }

    /// Announces that these tasks may have changed, for example after a transaction whose outcome
    /// is unknown.
    pub(crate) fn may_have_changed(&self, tasks: impl IntoIterator<Item = TaskId>) {
        let changed = tasks.into_iter().map(|task| (task, None)).collect();
        self.broadcast(HintMessage {
            changed,
            ..HintMessage::default()
        });
    }

    /// Makes all nodes drop the cached content of these erased tasks.
    pub(crate) fn tasks_erased(&self, erased: Vec<TaskId>) {
        if !erased.is_empty() {
            self.broadcast(HintMessage {
                erased,
                ..HintMessage::default()
            });
        }
    }

    pub(super) fn group_used(&self, group: ConsumerGroup) {
        self.broadcast(HintMessage {
            groups: vec![group],
            ..HintMessage::default()
        });
    }

    /// Handles the possible loss of hints from other nodes.
    pub fn handle_lost_hints(&self) {
        self.state.send(DispatcherCommand::HintsLost);
    }
}
