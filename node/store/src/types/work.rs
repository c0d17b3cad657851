//! What the dispatcher reads from the work queues. A *holder* is the row to which a node writes its
//! heartbeat. The claims of the node's connected workers refer to that row.

use muster_protocol::base::ids::TaskId;
use muster_protocol::base::time::Timestamp;
use muster_protocol::messages::handoff::Handoff;
use muster_protocol::realtime::log::ChannelId;
use muster_protocol::tasks::hiring::Hiring;
use muster_protocol::tasks::lifecycle::suspects::WorkerLoad;
use muster_protocol::tasks::record::Task;
use muster_protocol::tasks::record::queue_record::Lane;

use super::MessageToStore;

/// The hiring or handoff that created a child task, which is stored together with the child.
pub enum ChildOrigin {
    Hiring(Hiring),
    Handoff(Box<(MessageToStore, Handoff)>),
}

/// A claim whose node is dead.
#[derive(Clone, Copy, Debug)]
pub struct OrphanedClaim {
    pub task: TaskId,
    pub holder_id: u64,
    /// The load that the worker had when its node died.
    pub load: WorkerLoad,
}

/// The work that may be due before a given time.
#[derive(Clone, Debug)]
pub struct DueWork {
    /// The jobs with their due times, earliest first.
    pub jobs: Vec<(TaskId, Timestamp)>,
    /// The earliest time at which one of the rules' limit counters must be checked.
    pub counter_due_at: Option<Timestamp>,
}

/// Task counts of one lane.
#[derive(Clone, Debug)]
pub struct LaneCount {
    /// One of the lane's tasks.
    pub sample: Task,
    /// Tasks that wait for a worker.
    pub waiting: u64,
    /// Tasks scheduled for later.
    pub delayed: u64,
    pub claimed: u64,
    /// When the oldest waiting task began to wait.
    pub oldest_at: Option<Timestamp>,
}

/// A consumer group of a realtime channel (`/v1`). Its messages are queued, so that only one member
/// processes each.
#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct ConsumerGroup {
    pub lane: Lane,
    pub channel: ChannelId,
    /// When the group last had a member.
    pub used_at: Timestamp,
}
