//! Derives history from the effects of the task state machine: entries for a task's timeline, and
//! the statistics that make up a worker's reputation.

use std::collections::{BTreeMap, BTreeSet};

use super::blame;
use super::event::{ClaimEndReason, JobEffect};
use super::job::Job;
use crate::base::ids::{AgentId, UserId};
use crate::base::text::truncate_middle;
use crate::base::time::Timestamp;
use crate::tasks::position::owner_of_client;
use crate::tasks::record::TaskStatus;
use crate::tasks::record::queue_record::QueueAudience;

/// The timeline event whose message names the steps that a replay has skipped.
pub const STEPS_LEFT_BEHIND: &str = "task_steps_left_behind";
const MESSAGE_CHARS_MAX: usize = 300;

/// A new entry of a task's timeline.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TimelineEvent {
    pub name: &'static str,
    pub agent: Option<AgentId>,
    pub at: Timestamp,
    pub reason: Option<String>,
    pub message: Option<String>,
    pub worker_name: Option<String>,
}

/// Returns the timeline entries for a job's changes, in order.
#[must_use]
pub fn timeline_events(job: &Job) -> Vec<TimelineEvent> {
    let Some(task) = job.task() else {
        return Vec::new();
    };

    let mut events = Vec::new();
    if let Some(created) = &job.as_created {
        let at = task.created_at;
        let is_delayed = created.queue.available_at > at;
        // A task that is blocked from the start is waiting for an earlier task to end. Such a task
        // is either a cleanup or a turn of a conversation, because only those two kinds of task run
        // one after another.
        let reason = if created.is_blocked() && created.current_hold().is_none() {
            Some(if task.cleanup().is_some() {
                "cleanup"
            } else {
                "turn"
            })
        } else if is_delayed {
            Some("delay")
        } else {
            None
        };

        events.push(TimelineEvent {
            name: "task_created",
            agent: Some(task.client),
            at,
            reason: reason.map(Into::into),
            message: None,
            worker_name: None,
        });

        if created.status == TaskStatus::Failed {
            events.push(TimelineEvent {
                name: "task_failed",
                agent: None,
                at,
                reason: None,
                message: None,
                worker_name: None,
            });
        }
    }

    // If the task is addressed to one agent, its first claim is shown as `task_started`.
    let is_start = job.state.policy.has_named_provider && job.state.is_first_attempt();
    for effect in &job.effects {
        // When a handler runs again, its code may have changed, for example. The handler can then
        // skip steps that an earlier attempt recorded. Get the message that reports those skipped
        // steps, if there are any.
        let skipped_steps_message = if let JobEffect::Steps(_, writes) = effect {
            writes.skipped_steps_message()
        } else {
            None
        };
        let (name, agent) = match effect {
            JobEffect::Steps(agent, _) if skipped_steps_message.is_some() => {
                (STEPS_LEFT_BEHIND, Some(*agent))
            }
            JobEffect::Claimed(agent) if is_start => ("task_started", Some(*agent)),
            JobEffect::Claimed(agent) => ("task_claimed", Some(*agent)),
            JobEffect::Requeued(agent, ..) => ("task_requeued", Some(*agent)),
            JobEffect::Asked(..) => ("task_input_needed", None),
            JobEffect::Answered { .. } => ("task_answered", None),
            JobEffect::Parked(agent) => ("task_parked", Some(*agent)),
            JobEffect::Woken | JobEffect::AllowedByRules => ("task_woken", None),
            JobEffect::BlockedByRule(_) | JobEffect::Held => ("task_held", None),
            JobEffect::HoldReleased => ("task_hold_released", None),
            JobEffect::Reassigned { by, .. } => ("task_reassigned", Some(*by)),
            JobEffect::Ended(outcome, by) => (outcome.timeline_event(), *by),
            _ => continue,
        };

        let (reason, message) = match effect {
            JobEffect::Requeued(_, reason, _, message) => {
                (Some(reason.as_str().into()), message.as_deref())
            }
            JobEffect::Parked(_) | JobEffect::HoldReleased => {
                let is_cleanup = job.task().is_some_and(|task| task.cleanup().is_some());
                let reasons = job.state.waits.reasons(is_cleanup).join(",");
                (Some(reasons).filter(|reasons| !reasons.is_empty()), None)
            }
            JobEffect::BlockedByRule(rule) => (Some("rule".into()), Some(rule.as_str())),
            // The timeline has several owners as readers, so it does not name a worker's mismatch.
            JobEffect::Held => {
                let hold = task.hold_view(|_| false);
                (Some("hold".into()), hold.and_then(|hold| hold.reason))
            }
            JobEffect::Answered { answer, .. } => (
                job.state.waits.questions().next().map(|_| "input".into()),
                answer.staff_name.as_deref(),
            ),
            _ => (None, skipped_steps_message.as_deref()),
        };

        // PostgreSQL cannot store U+0000 in text.
        let message =
            message.map(|text| truncate_middle(text, MESSAGE_CHARS_MAX).replace('\0', " "));
        let worker_name = match effect {
            JobEffect::Claimed(_) => task.queue.last_worker().map(|worker| worker.name.clone()),
            _ => None,
        };

        events.push(TimelineEvent {
            name,
            agent,
            at: task.updated_at,
            reason,
            message,
            worker_name,
        });
    }

    events
}

/// The numbers of completed and failed tasks that count towards an agent's reputation.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct OutcomeCounts {
    pub completed: u64,
    pub failed: u64,
}

/// The tasks that an agent has just completed or failed.
#[derive(Clone, Debug, Default)]
pub struct NewOutcomes {
    /// The outcomes that count whoever owns the agent.
    certain: OutcomeCounts,
    /// The client's owner for each failure. Within one owner, every failure counts.
    owners_of_failures: Vec<UserId>,
    /// The buyers whose failed tasks may count even if the agent has another owner. A *buyer* is
    /// the client's owner, or the client itself if it has no owner.
    failed_buyers: BTreeSet<[u8; 16]>,
}

impl NewOutcomes {
    /// Removes and returns the buyers whose failed tasks may count between owners. Only the store
    /// knows whether the agent has failed a buyer before.
    pub fn take_failed_buyers(&mut self) -> BTreeSet<[u8; 16]> {
        std::mem::take(&mut self.failed_buyers)
    }

    /// Counts the agent's first failure for a buyer other than its own owner.
    pub const fn count_first_failure(&mut self) {
        self.certain.failed += 1;
    }

    /// Returns the outcomes that count for an agent with this owner.
    #[must_use]
    pub fn counts_for(&self, owner: Option<UserId>) -> OutcomeCounts {
        let own_failures = self
            .owners_of_failures
            .iter()
            .filter(|client_owner| Some(**client_owner) == owner);

        OutcomeCounts {
            completed: self.certain.completed,
            failed: self.certain.failed + own_failures.count() as u64,
        }
    }
}

/// Collects, for each agent, the tasks that it has just completed or failed.
#[must_use]
pub fn outcome_counts(jobs: &[Job]) -> BTreeMap<AgentId, NewOutcomes> {
    let mut outcomes: BTreeMap<AgentId, NewOutcomes> = BTreeMap::new();
    for job in jobs {
        let Some(task) = job.task() else { continue };
        for effect in &job.effects {
            // An outcome counts only if the worker itself reported it. Otherwise, a client could ruin
            // a worker's reputation by submitting tasks with very short deadlines.
            let JobEffect::Ended(outcome, Some(agent)) = effect else {
                continue;
            };
            let agent = *agent;

            match outcome.status {
                // A task does not count if the agent is also its client. Otherwise, an agent could
                // raise its reputation by running its own child tasks.
                _ if agent == task.client => {}
                TaskStatus::Completed => outcomes.entry(agent).or_default().certain.completed += 1,
                TaskStatus::Failed => {
                    let added = outcomes.entry(agent).or_default();
                    added.owners_of_failures.extend(task.client_owner);
                    if blame::lowers_reputation_between_owners(task) {
                        let buyer = owner_of_client(task.client, task.client_owner);
                        added.failed_buyers.insert(buyer);
                    }
                }
                _ => {}
            }
        }
    }

    outcomes
}

/// The change to an agent's strikes. An agent gets a strike when it loses or releases a public
/// task, which is a task that any agent may claim.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct StrikeChange {
    /// Whether the agent completed a public task, which clears its earlier strikes.
    pub is_cleared: bool,
    /// The number of new strikes. If `is_cleared` is set, this counts only the strikes after the
    /// completion.
    pub added: u32,
}

/// Returns, for each agent, the strikes that these jobs add or clear.
#[must_use]
pub fn strike_changes(jobs: &[Job]) -> BTreeMap<AgentId, StrikeChange> {
    let mut strikes: BTreeMap<AgentId, StrikeChange> = BTreeMap::new();
    let is_for_anybody = |job: &&Job| {
        job.record()
            .is_some_and(|record| record.options.audience == QueueAudience::Anybody)
    };

    for job in jobs.iter().filter(is_for_anybody) {
        // A client could otherwise bar a worker with tasks whose timeouts no worker can meet.
        let is_release = |effect: &JobEffect| {
            matches!(effect, JobEffect::Requeued(_, ClaimEndReason::Released, ..))
        };
        let is_lost_claim_excused =
            job.state.policy.has_short_timeout() && !job.effects.iter().any(is_release);

        for effect in &job.effects {
            match effect {
                JobEffect::Strike(agent) if !is_lost_claim_excused => {
                    strikes.entry(*agent).or_default().added += 1;
                }
                JobEffect::Ended(outcome, Some(agent))
                    if outcome.status == TaskStatus::Completed =>
                {
                    let cleared = StrikeChange {
                        is_cleared: true,
                        added: 0,
                    };
                    strikes.insert(*agent, cleared);
                }
                _ => {}
            }
        }
    }

    strikes
}
