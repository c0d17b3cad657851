//! Notifications about tasks for agents and users, and the cursor that records which notifications
//! a recipient has received.
//!
//! When a client reconnects, the server derives the missed notifications from the stored tasks.
//! Notifications are not queued, so nothing is written for an offline client, and no committed
//! change can be lost.
//!
//! The server sends a WebSocket ping after each notification, and advances the cursor when the pong
//! arrives. The client's heartbeats are not used for this purpose, because a busy worker can keep
//! sending heartbeats without reading its notifications.
//!
//! A timestamp alone would not be a reliable cursor, because the nodes' clocks differ, and because
//! a change is published shortly after its timestamp. So the cursor also lists the individual
//! notifications that were received in the last few seconds.
//!
//! A hiring is carried out by a task, but has its own events.

use std::collections::VecDeque;

use serde::Deserialize;

use super::hiring::HiringStatus;
use super::record::queue_record::QueueRecord;
use super::record::{NOBODY, Task, TaskStatus};
use crate::agents::account::CredentialOwner;
use crate::base::ids::{AgentId, TaskId};
use crate::base::json::Json;
use crate::base::time::Timestamp;
use crate::wire::topic::{agent_topic, event, hirer_topic};

/// The maximum number of notifications that one cursor lists.
const LISTED_MAX: usize = 256;
/// How long a notification stays listed in a cursor. This must exceed the delay between a change's
/// timestamp and its publication.
pub const LISTED_MS: i64 = 10_000;
/// Allowed clock skew between nodes.
const CLOCK_SKEW_MS: i64 = 2_000;

/// A change to a task that its client or provider is notified of.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum TaskChangeKind {
    /// The task was assigned to the provider at this time. The time distinguishes repeated
    /// assignments.
    Assigned(Timestamp),
    /// The task was reassigned to another provider at this time.
    Reassigned(Timestamp),
    Ended,
}

impl TaskChangeKind {
    /// Returns the key that orders a task's changes. `Ended` sorts last.
    fn sort_key(self) -> Timestamp {
        match self {
            Self::Assigned(at) | Self::Reassigned(at) => at,
            Self::Ended => Timestamp::from_unix_ms(i64::MAX),
        }
    }

    /// Returns whether the change `later`, which is delivered after this change, makes this change
    /// obsolete.
    #[must_use]
    pub fn is_superseded_by(self, later: Self) -> bool {
        self.sort_key() <= later.sort_key()
    }

    /// Returns the stored representation, which is a number for the variant and a time.
    #[must_use]
    pub fn to_parts(self) -> (u8, i64) {
        match self {
            Self::Assigned(at) => (0, at.unix_ms()),
            Self::Ended => (1, 0),
            Self::Reassigned(at) => (2, at.unix_ms()),
        }
    }

    /// The inverse of [`Self::to_parts`].
    #[must_use]
    pub fn from_parts(variant: u8, at: i64) -> Self {
        let at = Timestamp::from_unix_ms(at);
        match variant {
            0 => Self::Assigned(at),
            2 => Self::Reassigned(at),
            _ => Self::Ended,
        }
    }
}

/// Identifies one notification in a cursor.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct TaskNotification {
    pub task: TaskId,
    pub change: TaskChangeKind,
}

/// Whether an event's payload describes the task or its hiring.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PayloadSubject {
    Task,
    /// The hiring (a request made with `POST /agents/<did>/hire`) that the task carries out.
    Hiring,
}

/// Returns the topic on which `recipient` is notified.
#[must_use]
pub fn topic_for(recipient: CredentialOwner) -> String {
    match recipient {
        CredentialOwner::Agent(agent) => agent_topic(agent),
        CredentialOwner::User(user) => hirer_topic(user),
    }
}

/// Iterates over the agents and users to notify about a task, without duplicates.
pub fn recipients(task: &Task) -> impl Iterator<Item = CredentialOwner> {
    let provider = Some(task.provider).filter(|provider| ![task.client, NOBODY].contains(provider));
    let agents = std::iter::once(task.client)
        .chain(provider)
        .map(CredentialOwner::Agent);
    agents.chain(task.client_owner.map(CredentialOwner::User))
}

/// Returns the events that notify `recipient` of a change, in order. The agent that ended a task is
/// not notified of its end.
#[must_use]
pub fn events(
    recipient: CredentialOwner,
    task: &Task,
    change: TaskChangeKind,
    ended_by: Option<AgentId>,
) -> NotificationEvents {
    let if_hiring = |event| task.hiring.map(|_| (event, PayloadSubject::Hiring));
    // True for a hiring that failed because no provider was available.
    let failed_at_creation = task
        .ended_at
        .is_some_and(|ended_at| ended_at <= task.created_at);
    let (task_event, hiring_event) = match HiringStatus::from(task.status) {
        HiringStatus::Completed => (event::TASK_COMPLETED, event::HIRING_COMPLETED),
        HiringStatus::Cancelled => (event::TASK_CANCELLED, event::HIRING_CANCELLED),
        _ => (event::TASK_FAILED, event::HIRING_FAILED),
    };

    // The provider is not notified of a task that cannot start yet.
    let is_delayed = task.is_blocked() || task.queue.available_at > task.updated_at;
    let is_cancelled = task.status == TaskStatus::Cancelled;
    let events = match (change, recipient) {
        // The server created this task to handle a message, offer or vote, so nobody is waiting for
        // notifications about it.
        _ if task.trigger().is_some() => [None, None],
        (TaskChangeKind::Assigned(_), CredentialOwner::User(_)) => [
            if_hiring(event::HIRING_CREATED),
            Some((event::TASK_SUBMITTED, PayloadSubject::Task)),
        ],
        (TaskChangeKind::Assigned(at), CredentialOwner::Agent(agent))
            if agent == task.provider && !failed_at_creation && !is_delayed =>
        {
            // Send `hiring_created` only to the original provider, and not after a reassignment.
            let hiring_created = if_hiring(event::HIRING_CREATED).filter(|_| at <= task.created_at);
            [
                hiring_created,
                Some((event::TASK_CREATED, PayloadSubject::Task)),
            ]
        }
        (TaskChangeKind::Reassigned(_), CredentialOwner::Agent(_)) => {
            [Some((event::TASK_CANCELLED, PayloadSubject::Task)), None]
        }
        (TaskChangeKind::Ended, CredentialOwner::User(_)) => [
            if_hiring(hiring_event).or(Some((task_event, PayloadSubject::Task))),
            None,
        ],
        (TaskChangeKind::Ended, CredentialOwner::Agent(agent))
            if is_cancelled && agent == task.provider =>
        {
            [
                Some((task_event, PayloadSubject::Task)),
                if_hiring(hiring_event),
            ]
        }
        (TaskChangeKind::Ended, CredentialOwner::Agent(agent))
            if agent == task.client
                && !failed_at_creation
                && !(is_cancelled && ended_by == Some(agent)) =>
        {
            [Some((task_event, PayloadSubject::Task)), None]
        }
        _ => [None, None],
    };
    events.into_iter().flatten().collect()
}

/// Returns the task change that an event reports, or `None` for any other event.
#[must_use]
pub fn notification_from_event(name: &str, payload: &Json) -> Option<TaskNotification> {
    #[derive(Deserialize)]
    struct Payload {
        task: Option<TaskFields>,
        hiring: Option<HiringFields>,
    }
    #[derive(Deserialize)]
    struct TaskFields {
        id: TaskId,
        status: TaskStatus,
        created_at: Timestamp,
        updated_at: Timestamp,
    }

    #[derive(Deserialize)]
    struct HiringFields {
        task_id: TaskId,
        updated_at: Timestamp,
    }

    let is_ended = match name {
        event::TASK_CREATED | event::TASK_SUBMITTED | event::HIRING_CREATED => false,
        event::TASK_COMPLETED
        | event::TASK_FAILED
        | event::TASK_CANCELLED
        | event::HIRING_COMPLETED
        | event::HIRING_FAILED
        | event::HIRING_CANCELLED => true,
        _ => return None,
    };

    let payload: Payload = payload.parse().ok()?;
    if let Some(task) = payload.task {
        let change = if is_ended && !task.status.is_final() {
            // The task was reassigned and continues with another provider.
            TaskChangeKind::Reassigned(task.updated_at)
        } else if is_ended {
            TaskChangeKind::Ended
        } else if name == event::TASK_SUBMITTED {
            TaskChangeKind::Assigned(task.created_at)
        } else {
            TaskChangeKind::Assigned(task.updated_at)
        };
        return Some(TaskNotification {
            task: task.id,
            change,
        });
    }

    let hiring = payload.hiring?;
    let change = if is_ended {
        TaskChangeKind::Ended
    } else {
        TaskChangeKind::Assigned(hiring.updated_at)
    };
    Some(TaskNotification {
        task: hiring.task_id,
        change,
    })
}

/// Records which notifications a recipient has received. The recipient has received every
/// notification up to the time `until`, and also the later notifications in `recent`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NotificationCursor {
    until: Timestamp,
    /// The recently received notifications with their delivery times, oldest first.
    recent: VecDeque<(Timestamp, TaskNotification)>,
}

impl NotificationCursor {
    /// Creates a cursor that covers everything up to `until`.
    #[must_use]
    pub const fn covering_until(until: Timestamp) -> Self {
        Self {
            until,
            recent: VecDeque::new(),
        }
    }

    /// Returns the cursor's cutoff time. The recipient has received every notification from before
    /// that time.
    #[must_use]
    pub const fn complete_until(&self) -> Timestamp {
        self.until
    }

    /// Records that a notification sent at `at` was received.
    pub fn record_received(&mut self, notification: TaskNotification, at: Timestamp) {
        if !self
            .recent
            .iter()
            .any(|(_, listed)| *listed == notification)
        {
            self.recent.push_back((at, notification));
        }
        self.until = self.until.max(at.plus_ms(-LISTED_MS));
        self.prune();
    }

    /// Merges the cursor of another connection or node.
    #[must_use]
    pub fn merge(mut self, other: Self) -> Self {
        self.until = self.until.max(other.until);
        for (at, notification) in other.recent {
            if !self
                .recent
                .iter()
                .any(|(_, listed)| *listed == notification)
            {
                self.recent.push_back((at, notification));
            }
        }
        self.recent.make_contiguous().sort_by_key(|(at, _)| *at);
        self.prune();
        self
    }

    fn prune(&mut self) {
        while self.recent.len() > LISTED_MAX {
            if let Some((at, _)) = self.recent.pop_front() {
                self.until = self.until.max(at);
            }
        }

        let known_until = self.until.plus_ms(-CLOCK_SKEW_MS);
        while self.recent.front().is_some_and(|(at, _)| *at < known_until) {
            self.recent.pop_front();
        }
    }

    /// Returns whether a change made at `at` has yet to be received.
    #[must_use]
    pub fn is_unreceived(&self, notification: TaskNotification, at: Timestamp) -> bool {
        at > self.until
            && !self
                .recent
                .iter()
                .any(|(_, listed)| *listed == notification)
    }

    /// Returns whether the recipient was notified of any assignment of the task. `assigned_at` is
    /// the time of the latest assignment.
    fn has_received_assignment(&self, task: TaskId, assigned_at: Timestamp) -> bool {
        let is_assignment = |notification: &TaskNotification| {
            notification.task == task && matches!(notification.change, TaskChangeKind::Assigned(_))
        };
        assigned_at <= self.until
            || self
                .recent
                .iter()
                .any(|(_, notification)| is_assignment(notification))
    }

    /// Encodes the listed notifications for the store, in 25 bytes each.
    #[must_use]
    pub fn recent_to_bytes(&self) -> Vec<u8> {
        let mut bytes = Vec::with_capacity(self.recent.len() * NOTIFICATION_BYTES);
        for (_, TaskNotification { task, change }) in &self.recent {
            let (variant, at) = change.to_parts();
            bytes.extend_from_slice(task.as_bytes());
            bytes.push(variant);
            bytes.extend_from_slice(&at.to_be_bytes());
        }
        bytes
    }

    /// Restores a cursor from its stored representation.
    #[must_use]
    pub fn from_parts(until: Timestamp, notifications: &[u8]) -> Self {
        // Delivery times are not stored, so treat every notification as if it were the newest.
        let at = until.plus_ms(LISTED_MS);
        let (encoded, _) = notifications.as_chunks::<NOTIFICATION_BYTES>();
        let notifications = encoded.iter().filter_map(|bytes| {
            let (id, change) = bytes.split_first_chunk::<16>()?;
            let (variant, time_bytes) = change.split_first()?;
            let change = TaskChangeKind::from_parts(
                *variant,
                i64::from_be_bytes(time_bytes.try_into().ok()?),
            );
            Some((
                at,
                TaskNotification {
                    task: TaskId::from_bytes(*id),
                    change,
                },
            ))
        });

        Self {
            until,
            recent: notifications.collect(),
        }
    }
}

const NOTIFICATION_BYTES: usize = 25;

/// Event names in delivery order, each with its subject.
pub type NotificationEvents = Vec<(&'static str, PayloadSubject)>;

/// A task change that a recipient may have missed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RecentTaskChange {
    pub notification: TaskNotification,
    pub at: Timestamp,
    /// The agent that ended the task, if any.
    pub ended_by: Option<AgentId>,
    /// When the task was assigned to the provider. If this is set, the server first checks that the
    /// provider was notified of that assignment. A provider that never heard of the task does not
    /// need to hear that the task has ended.
    pub assigned_at: Option<Timestamp>,
}

impl RecentTaskChange {
    /// Returns whether the cursor's recipient has missed this change.
    #[must_use]
    pub fn was_missed_by(&self, cursor: &NotificationCursor) -> bool {
        // Skip a task that was assigned and ended before the provider learned of it.
        cursor.is_unreceived(self.notification, self.at)
            && self.assigned_at.is_none_or(|assigned_at| {
                cursor.has_received_assignment(self.notification.task, assigned_at)
            })
    }

    /// Returns the events to send, given the task's current state. There are none if the change is
    /// obsolete.
    #[must_use]
    pub fn events(&self, recipient: CredentialOwner, task: &Task) -> NotificationEvents {
        let is_provider = recipient == CredentialOwner::Agent(task.provider);
        let is_still_relevant = match self.notification.change {
            // Another of the provider's connections may already have started the task. So notify
            // the provider only if the task is still pending.
            TaskChangeKind::Assigned(at) => {
                !is_provider || (task.status == TaskStatus::Pending && task.updated_at == at)
            }
            TaskChangeKind::Reassigned(_) => !is_provider,
            TaskChangeKind::Ended => true,
        };
        if is_still_relevant {
            events(recipient, task, self.notification.change, self.ended_by)
        } else {
            NotificationEvents::new()
        }
    }

    /// Returns the task as it appears in this notification. After a reassignment, the former
    /// provider must not see the new provider's work.
    #[must_use]
    pub fn task_for_recipient(&self, task: Task) -> Task {
        let TaskChangeKind::Reassigned(at) = self.notification.change else {
            return task;
        };

        Task {
            status: TaskStatus::Pending,
            output: None,
            error: None,
            progress: None,
            input_omitted: false,
            queue: QueueRecord::for_named_provider(task.provider, task.created_at, None),
            updated_at: at,
            ended_at: None,
            ..task
        }
    }
}

#[cfg(test)]
mod tests;
