//! Task notifications on the topics of agents and users, and the cursor that records which they
//! have received.
//!
//! Missed notifications are derived from the tasks on reconnect. There is no queue of them, so
//! nothing is written for an absent client and no committed change can be missing.
//!
//! A ping follows each notification and only its pong advances the cursor: a busy worker keeps
//! sending heartbeats while notifications sit unread. A timestamp alone is not enough, because
//! clocks differ and a change is published a moment after its time, so the cursor also lists the
//! notifications of the last seconds.

use std::collections::VecDeque;

use serde::Deserialize;

use super::hiring::HiringStatus;
use super::record::{NOBODY, Task, TaskStatus};
use crate::agents::account::Owner;
use crate::base::ids::{AgentId, TaskId};
use crate::base::json::Json;
use crate::base::time::Timestamp;
use crate::wire::topic::{agent_topic, event, hirer_topic};

/// Maximum notices listed in one recipient's cursor.
const KEPT_MAX: usize = 256;
/// How long a notice stays listed. Must exceed the delay between a change's timestamp and its
/// publication.
pub const KEPT_MS: i64 = 10_000;
/// Allowed clock skew between nodes.
const APART_MS: i64 = 2_000;

/// What has happened to a task.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Change {
    /// Assigned to the provider at this time, which distinguishes repeated assignments.
    Given(Timestamp),
    /// Reassigned to another provider at this time.
    Taken(Timestamp),
    Ended,
}

impl Change {
    /// Sort key among a task's changes. The end sorts last.
    fn place(self) -> Timestamp {
        match self {
            Self::Given(at) | Self::Taken(at) => at,
            Self::Ended => Timestamp::from_unix_ms(i64::MAX),
        }
    }

    /// Whether a change that is delivered later makes this change obsolete.
    #[must_use]
    pub fn is_superseded_by(self, later: Self) -> bool {
        self.place() <= later.place()
    }

    /// The stored form: tag and time.
    #[must_use]
    pub fn to_parts(self) -> (u8, i64) {
        match self {
            Self::Given(at) => (0, at.unix_ms()),
            Self::Ended => (1, 0),
            Self::Taken(at) => (2, at.unix_ms()),
        }
    }

    /// The inverse of [`Self::to_parts`].
    #[must_use]
    pub fn from_parts(which: u8, at: i64) -> Self {
        let at = Timestamp::from_unix_ms(at);
        match which {
            0 => Self::Given(at),
            2 => Self::Taken(at),
            _ => Self::Ended,
        }
    }
}

/// A task change as recorded in a cursor.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Notice {
    pub task: TaskId,
    pub change: Change,
}

/// The subject of an event's payload.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum About {
    Task,
    /// The hiring that it belongs to.
    Hiring,
}

/// The topic on which `reader` is notified.
#[must_use]
pub fn topic_of(reader: Owner) -> String {
    match reader {
        Owner::Agent(agent) => agent_topic(agent),
        Owner::User(user) => hirer_topic(user),
    }
}

/// The parties to notify about a task, without duplicates.
pub fn readers(task: &Task) -> impl Iterator<Item = Owner> {
    let provider = Some(task.provider).filter(|provider| ![task.client, NOBODY].contains(provider));
    let agents = std::iter::once(task.client)
        .chain(provider)
        .map(Owner::Agent);
    agents.chain(task.client_owner.map(Owner::User))
}

/// The events that notify `reader` of a change, in order. The agent that ended a task is not
/// notified of that.
#[must_use]
pub fn events(reader: Owner, task: &Task, change: Change, ended_by: Option<AgentId>) -> Events {
    let hiring = |event| task.hiring.map(|_| (event, About::Hiring));
    // True for a hiring that failed because no provider was available.
    let failed_at_creation = task
        .ended_at
        .is_some_and(|ended_at| ended_at <= task.created_at);
    let (task_event, hiring_event) = match HiringStatus::from(task.status) {
        HiringStatus::Completed => (event::TASK_COMPLETED, event::HIRING_COMPLETED),
        HiringStatus::Cancelled => (event::TASK_CANCELLED, event::HIRING_CANCELLED),
        _ => (event::TASK_FAILED, event::HIRING_FAILED),
    };

    let is_delayed = task.is_withheld()
        || task
            .queue
            .as_ref()
            .is_some_and(|queue| queue.available_at > task.updated_at);
    let is_cancelled = task.status == TaskStatus::Cancelled;
    let told = match (change, reader) {
        // Nobody has asked for such a task, so nobody waits to hear of it.
        _ if task.trigger().is_some() => [None, None],
        (Change::Given(_), Owner::User(_)) => [
            hiring(event::HIRING_CREATED),
            Some((event::TASK_SUBMITTED, About::Task)),
        ],
        (Change::Given(at), Owner::Agent(agent))
            if agent == task.provider && !failed_at_creation && !is_delayed =>
        {
            // A provider that gets the task by reassignment was not hired.
            let hired = hiring(event::HIRING_CREATED).filter(|_| at <= task.created_at);
            [hired, Some((event::TASK_CREATED, About::Task))]
        }
        (Change::Taken(_), Owner::Agent(_)) => [Some((event::TASK_CANCELLED, About::Task)), None],
        (Change::Ended, Owner::User(_)) => [
            hiring(hiring_event).or(Some((task_event, About::Task))),
            None,
        ],
        (Change::Ended, Owner::Agent(agent)) if is_cancelled && agent == task.provider => {
            [Some((task_event, About::Task)), hiring(hiring_event)]
        }
        (Change::Ended, Owner::Agent(agent))
            if agent == task.client
                && !failed_at_creation
                && !(is_cancelled && ended_by == Some(agent)) =>
        {
            [Some((task_event, About::Task)), None]
        }
        _ => [None, None],
    };
    told.into_iter().flatten().collect()
}

/// The change that an event reports; `None` for other events.
#[must_use]
pub fn notice_of(name: &str, payload: &Json) -> Option<Notice> {
    #[derive(Deserialize)]
    struct Payload {
        task: Option<TaskFields>,
        hiring: Option<Hired>,
    }
    #[derive(Deserialize)]
    struct TaskFields {
        id: TaskId,
        status: TaskStatus,
        created_at: Timestamp,
        updated_at: Timestamp,
    }

    #[derive(Deserialize)]
    struct Hired {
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

    let (task, change) = match payload.parse().ok()? {
        // The task was reassigned and continues with another provider.
        Payload {
            task: Some(task), ..
        } if is_ended && !task.status.is_final() => (task.id, Change::Taken(task.updated_at)),
        Payload {
            task: Some(task), ..
        } if is_ended => (task.id, Change::Ended),
        Payload {
            task: Some(task), ..
        } if name == event::TASK_SUBMITTED => (task.id, Change::Given(task.created_at)),
        Payload {
            task: Some(task), ..
        } => (task.id, Change::Given(task.updated_at)),
        Payload {
            hiring: Some(hiring),
            ..
        } if is_ended => (hiring.task_id, Change::Ended),
        Payload {
            hiring: Some(hiring),
            ..
        } => (hiring.task_id, Change::Given(hiring.updated_at)),
        Payload { .. } => return None,
    };
    Some(Notice { task, change })
}

/// Notification cursor: everything up to a time was received, plus the listed notices.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NoticeCursor {
    until: Timestamp,
    /// The notices with their delivery times, oldest first.
    notices: VecDeque<(Timestamp, Notice)>,
}

impl NoticeCursor {
    /// A cursor that covers everything up to `until`.
    #[must_use]
    pub const fn until(until: Timestamp) -> Self {
        Self {
            until,
            notices: VecDeque::new(),
        }
    }

    /// The time up to which every notice was received.
    #[must_use]
    pub const fn all_until(&self) -> Timestamp {
        self.until
    }

    /// Records receipt of a notice sent at `at`.
    pub fn note(&mut self, notice: Notice, at: Timestamp) {
        if !self.notices.iter().any(|(_, known)| *known == notice) {
            self.notices.push_back((at, notice));
        }
        self.until = self.until.max(at.plus_ms(-KEPT_MS));
        self.prune();
    }

    /// Merges the cursor of another connection or node.
    #[must_use]
    pub fn and(mut self, other: Self) -> Self {
        self.until = self.until.max(other.until);
        for (at, notice) in other.notices {
            if !self.notices.iter().any(|(_, known)| *known == notice) {
                self.notices.push_back((at, notice));
            }
        }
        self.notices.make_contiguous().sort_by_key(|(at, _)| *at);
        self.prune();
        self
    }

    fn prune(&mut self) {
        while self.notices.len() > KEPT_MAX {
            if let Some((at, _)) = self.notices.pop_front() {
                self.until = self.until.max(at);
            }
        }

        let known_until = self.until.plus_ms(-APART_MS);
        while self
            .notices
            .front()
            .is_some_and(|(at, _)| *at < known_until)
        {
            self.notices.pop_front();
        }
    }

    /// Whether a change made at `at` has not been received.
    #[must_use]
    pub fn is_news(&self, notice: Notice, at: Timestamp) -> bool {
        at > self.until && !self.notices.iter().any(|(_, known)| *known == notice)
    }

    /// Whether any assignment of the task was received. `given_at` is the time of the latest.
    fn knows_of(&self, task: TaskId, given_at: Timestamp) -> bool {
        let is_given =
            |notice: &Notice| notice.task == task && matches!(notice.change, Change::Given(_));
        given_at <= self.until || self.notices.iter().any(|(_, notice)| is_given(notice))
    }

    /// The notices, for a store: 25 bytes each.
    #[must_use]
    pub fn notices_to_bytes(&self) -> Vec<u8> {
        let mut bytes = Vec::with_capacity(self.notices.len() * NOTICE_BYTES);
        for (_, Notice { task, change }) in &self.notices {
            let (which, at) = change.to_parts();
            bytes.extend_from_slice(task.as_bytes());
            bytes.push(which);
            bytes.extend_from_slice(&at.to_be_bytes());
        }
        bytes
    }

    /// Restores a cursor from its stored form.
    #[must_use]
    pub fn from_parts(until: Timestamp, notices: &[u8]) -> Self {
        // Delivery times are not stored, so keep every notice as long as the newest.
        let at = until.plus_ms(KEPT_MS);
        let notices = notices.chunks_exact(NOTICE_BYTES).filter_map(|bytes| {
            let (id, change) = bytes.split_first_chunk::<16>()?;
            let (which, when) = change.split_first()?;
            let change = Change::from_parts(*which, i64::from_be_bytes(when.try_into().ok()?));
            Some((
                at,
                Notice {
                    task: TaskId::from_bytes(*id),
                    change,
                },
            ))
        });

        Self {
            until,
            notices: notices.collect(),
        }
    }
}

const NOTICE_BYTES: usize = 25;

/// Event names in delivery order, each with its subject.
pub type Events = Vec<(&'static str, About)>;

/// A task change that a recipient may have missed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TaskNews {
    pub notice: Notice,
    pub at: Timestamp,
    /// The agent that has ended the task, if one did.
    pub ended_by: Option<AgentId>,
    /// The assignment time, if this change matters only to a provider that was notified of the
    /// assignment.
    pub given_at: Option<Timestamp>,
}

impl TaskNews {
    /// Whether the cursor's owner has missed this change.
    #[must_use]
    pub fn is_new_to(&self, heard: &NoticeCursor) -> bool {
        // Skip a task that came and went before the provider learned of it.
        heard.is_news(self.notice, self.at)
            && self
                .given_at
                .is_none_or(|given_at| heard.knows_of(self.notice.task, given_at))
    }

    /// The events to send given the task's current state; none if the change is obsolete.
    #[must_use]
    pub fn events(&self, reader: Owner, task: &Task) -> Events {
        let is_provider = reader == Owner::Agent(task.provider);
        let is_so = match self.notice.change {
            // Notify a provider only while the task is pending: another of its connections may have
            // started it.
            Change::Given(at) => {
                !is_provider || (task.status == TaskStatus::Pending && task.updated_at == at)
            }
            Change::Taken(_) => !is_provider,
            Change::Ended => true,
        };
        if is_so {
            events(reader, task, self.notice.change, self.ended_by)
        } else {
            Events::new()
        }
    }

    /// The task as shown in this notice. A former provider sees none of its successor's work.
    #[must_use]
    pub fn shown(&self, task: Task) -> Task {
        let Change::Taken(at) = self.notice.change else {
            return task;
        };

        Task {
            status: TaskStatus::Pending,
            output: None,
            error: None,
            progress: None,
            input_omitted: false,
            queue: None,
            updated_at: at,
            ended_at: None,
            ..task
        }
    }
}

#[cfg(test)]
mod tests;
