//! The stored record of a schedule, and how it changes when the schedule is declared again, is
//! paused or becomes due.
//!
//! To *declare* a schedule is to create it, or to replace the schedule with the same name. A
//! schedule belongs to an agent, or to one of that agent's end users. The setting `spread_ms`
//! delays each schedule by a fixed offset, so that many schedules do not run at the same moment.

use serde::{Deserialize, Serialize};

use super::request::{RETENTION_MS, ScheduleDefinition};
use super::timing::ScheduleTiming;
use crate::base::error_code::Refusal;
use crate::base::idempotency::derive_id;
use crate::base::ids::{ConversationId, ScheduleId, TaskId};
use crate::base::time::{DAY_MS, Timestamp};
use crate::conversations::conversation::ConversationOwner;
use crate::rules::rule::check_name;

const RUNS_MAX: usize = 10;
/// A skipped run raises an alert only if the previous task has been open for this long. A frequent
/// schedule is expected to skip runs while its task is busy.
const QUIET_SKIPS_MS: i64 = 30 * 60_000;
/// A run raises an alert if it is still due after this long, for example because the owner's queues
/// are nearly full.
pub const QUIET_DELAY_MS: i64 = 15 * 60_000;

/// The outcome of a scheduled run.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(rename_all = "snake_case")]
#[schema(as = ScheduleOutcome)]
pub enum RunOutcome {
    /// The run created a task.
    Started,
    /// The previous run's task had not ended.
    Skipped,
    /// The run was too late, or a later run was already due.
    Missed,
    /// The run's task was rejected, for example because of a quota.
    Refused,
}

/// A scheduled or manual run.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[schema(as = ScheduleRun)]
pub struct ScheduleRun {
    pub due_at: Timestamp,
    pub outcome: RunOutcome,
    pub task_id: Option<TaskId>,
    /// The reason why the run did not create a task.
    pub reason: Option<String>,
}

impl ScheduleRun {
    #[must_use]
    pub fn without_task(due_at: Timestamp, outcome: RunOutcome, reason: impl Into<String>) -> Self {
        Self {
            due_at,
            outcome,
            task_id: None,
            reason: Some(reason.into()),
        }
    }

    #[must_use]
    pub fn refused(due_at: Timestamp, refusal: &Refusal) -> Self {
        // `ScheduleRun` has no place for the refusal's `field`, so make sure that the message names
        // the field. Most messages already start with the field's name.
        let refusal = match refusal.field.clone() {
            Some(field) => refusal.clone().for_field(field),
            None => refusal.clone(),
        };
        let reason = format!(
            "{}: {}",
            refusal.code.reason(),
            refusal.message_or_default()
        );
        Self::without_task(due_at, RunOutcome::Refused, reason)
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Schedule {
    pub id: ScheduleId,
    pub owner: ConversationOwner,
    pub name: String,
    pub definition: ScheduleDefinition,
    /// The next run time, without the offset that `spread_ms` adds.
    pub next_time: Option<Timestamp>,
    pub is_paused: bool,
    /// The most recent runs, newest first.
    pub runs: Vec<ScheduleRun>,
    /// The most recent task that the schedule has created.
    pub last_task: Option<TaskId>,
    /// Increases with each change. The first version is derived from the creation time, so a
    /// schedule that is deleted and recreated never reuses a version.
    pub version: i64,
    pub updated_at: Timestamp,
}

/// Derives a schedule's id from its owner and name. Fails if the name is invalid.
pub fn schedule_id(owner: &ConversationOwner, name: &str) -> Result<ScheduleId, Refusal> {
    check_name(name)?;
    Ok(ScheduleId::from_bytes(derive_id(&[
        b"schedule",
        &owner.id(),
        name.as_bytes(),
    ])))
}

/// Derives the id of a schedule that is named within one of its owner's conversations. Fails if
/// either name is invalid.
pub fn schedule_id_in_conversation(
    owner: &ConversationOwner,
    conversation: &str,
    name: &str,
) -> Result<ScheduleId, Refusal> {
    check_name(name)?;
    let conversation_id = owner
        .conversation_id(conversation)
        .map_err(|refusal| refusal.for_field("conversation"))?;
    Ok(ScheduleId::from_bytes(derive_id(&[
        b"conversation schedule",
        conversation_id.as_bytes(),
        name.as_bytes(),
    ])))
}

impl Schedule {
    pub fn new(
        id: ScheduleId,
        owner: ConversationOwner,
        name: String,
        definition: ScheduleDefinition,
        now: Timestamp,
    ) -> Result<Self, Refusal> {
        if let Some(conversation) = &definition.conversation {
            owner
                .conversation_id(conversation)
                .map_err(|refusal| refusal.for_field("conversation"))?;
        }

        let mut schedule = Self {
            id,
            next_time: definition.timing.first_time(now),
            is_paused: false,
            runs: Vec::new(),
            last_task: None,
            version: now.unix_ms() * 1_000,
            updated_at: now,
            owner,
            name,
            definition,
        };

        // A run that is already too late is recorded as missed now, so that the client sees this in
        // the response.
        if schedule
            .next_due_at()
            .is_some_and(|due_at| schedule.is_too_late(due_at, now))
        {
            schedule.advance(now);
        }

        Ok(schedule)
    }

    #[must_use]
    pub fn conversation(&self) -> Option<ConversationId> {
        self.owner
            .conversation_id(self.definition.conversation.as_ref()?)
            .ok()
    }

    /// Returns this schedule's fixed offset within `spread_ms`, which is derived from its id.
    fn spread_offset_ms(&self) -> i64 {
        let hash = self
            .id
            .as_bytes()
            .first_chunk()
            .copied()
            .map_or(0, i64::from_be_bytes);
        hash.checked_rem_euclid(self.definition.spread_ms)
            .unwrap_or(0)
    }

    fn next_due_at(&self) -> Option<Timestamp> {
        Some(self.next_time?.plus_ms(self.spread_offset_ms()))
    }

    fn is_too_late(&self, due_at: Timestamp, now: Timestamp) -> bool {
        now.ms_since(due_at) > self.definition.late_ms
    }

    /// Returns when a node must next process the schedule: to run it, or to delete it if it has no
    /// runs left.
    #[must_use]
    pub fn due_at(&self) -> Option<Timestamp> {
        match self.next_due_at() {
            Some(_) if self.is_paused => None,
            Some(due_at) => Some(due_at),
            None => Some(self.updated_at.plus_ms(RETENTION_MS)),
        }
    }

    #[must_use]
    pub fn has_expired(&self, now: Timestamp) -> bool {
        self.next_time.is_none() && self.due_at().is_some_and(|due_at| due_at <= now)
    }

    /// Returns the upcoming run times. There are none while the schedule is paused.
    pub fn next_times(&self) -> impl Iterator<Item = Timestamp> {
        let first = if self.is_paused { None } else { self.next_time };
        let times = std::iter::successors(first, |last| {
            self.definition.timing.next_after(*last, *last)
        });
        times.map(|time| time.plus_ms(self.spread_offset_ms()))
    }

    /// Returns the latest time to which the pending run can be postponed. A client postpones the
    /// run by declaring the schedule again with `after_ms`.
    ///
    /// Returns `None` if there is no such limit, if the run has started, or if the schedule is
    /// paused.
    #[must_use]
    pub fn latest_at(&self) -> Option<Timestamp> {
        if self.next_time.is_none() || self.is_paused {
            return None;
        }
        self.definition.latest_at
    }

    /// Returns whether the time `latest_at` has come, so that the pending run cannot be postponed
    /// any further.
    #[must_use]
    pub fn is_overdue(&self, now: Timestamp) -> bool {
        self.latest_at()
            .is_some_and(|latest| latest.plus_ms(self.spread_offset_ms()) <= now)
    }

    /// Applies a new declaration, and returns whether anything has changed. The next run time
    /// changes only if the timing does.
    pub fn redeclare(&mut self, declared: &Self) -> bool {
        if self.definition == declared.definition {
            return false;
        }

        let latest_at = self
            .latest_at()
            .zip(declared.latest_at())
            .map(|(current, new)| current.min(new));
        if self.definition.timing != declared.definition.timing {
            self.next_time = declared.next_time;
            for missed_run in &declared.runs {
                self.record_run(missed_run.clone(), declared.updated_at);
            }
        }

        self.definition = declared.definition.clone();
        // Declaring the schedule again postpones its pending run, but not beyond the `latest_at`
        // that was set before.
        if let Some(latest_at) = latest_at
            && let Some(requested_time) = declared.next_time
        {
            let time = requested_time.min(latest_at);
            self.next_time = Some(time);
            self.definition.timing = ScheduleTiming::At(time);
            self.definition.latest_at = Some(latest_at);
        }

        self.updated_at = declared.updated_at;
        true
    }

    /// Pauses or resumes the schedule. A repeating schedule skips the runs that were due during the
    /// pause.
    pub fn set_paused(&mut self, is_paused: bool, now: Timestamp) {
        let timing = &self.definition.timing;
        if self.is_paused && !is_paused && timing.repeats() {
            let from = now.plus_ms(-self.spread_offset_ms());
            self.next_time = self.next_time.and_then(|next| {
                if next > from {
                    Some(next)
                } else {
                    timing.next_after(from, next)
                }
            });
        }

        self.is_paused = is_paused;
        self.updated_at = now;
    }

    /// Advances past all run times that are due. Returns the newest of those times, unless it is
    /// too late to run. The other times are recorded as missed.
    pub fn advance(&mut self, now: Timestamp) -> Option<Timestamp> {
        let offset_ms = self.spread_offset_ms();
        let until = now.plus_ms(-offset_ms);
        if self.is_paused {
            return None;
        }

        let first_due = self.next_time.filter(|next| *next <= until)?;
        let last_due = self.definition.timing.last_time_until(first_due, until);
        self.next_time = self.definition.timing.next_after(last_due, first_due);
        self.updated_at = now;

        if first_due < last_due {
            let reason = "a newer time had come, so all times until that one were left out";
            self.record_run(
                ScheduleRun::without_task(first_due.plus_ms(offset_ms), RunOutcome::Missed, reason),
                now,
            );
        }

        let due_at = last_due.plus_ms(offset_ms);
        if self.is_too_late(due_at, now) {
            self.record_run(
                ScheduleRun::without_task(
                    due_at,
                    RunOutcome::Missed,
                    "the run was overdue by more than late_ms",
                ),
                now,
            );
            return None;
        }

        Some(due_at)
    }

    /// Returns a seed that is the same whenever this task is created for this time.
    #[must_use]
    pub fn key_seed_for_run(&self, due_at: Timestamp) -> TaskId {
        TaskId::from_bytes(derive_id(&[
            self.id.as_bytes(),
            &due_at.unix_ms().to_be_bytes(),
            self.definition.task.as_bytes(),
        ]))
    }

    /// Returns the time until which the schedule counts as failing, which is a day after it last
    /// lost a run. A paused schedule does not count.
    #[must_use]
    pub fn failing_until(&self) -> Option<Timestamp> {
        if self.is_paused {
            return None;
        }

        // A run is found to be missed only later, when the next run is recorded.
        let mut next_run_at = None;
        for run in &self.runs {
            let lost_at = match (run.outcome, next_run_at) {
                (RunOutcome::Missed | RunOutcome::Refused, None) => Some(self.updated_at),
                (RunOutcome::Skipped, None) if self.is_blocked_for_long(run) => Some(run.due_at),
                (RunOutcome::Missed, Some(_)) => next_run_at,
                (RunOutcome::Refused, Some(_)) => Some(run.due_at),
                (RunOutcome::Started | RunOutcome::Skipped, _) => None,
            };
            if let Some(lost_at) = lost_at {
                return Some(lost_at.plus_ms(DAY_MS));
            }
            next_run_at = Some(run.due_at);
        }

        None
    }

    /// Returns whether the task that caused this skip is old. A task's id begins with its creation time.
    fn is_blocked_for_long(&self, skipped_run: &ScheduleRun) -> bool {
        let oldest_quiet_id = TaskId::new(skipped_run.due_at.plus_ms(-QUIET_SKIPS_MS), [0; 10]);
        self.last_task.is_some_and(|task| task < oldest_quiet_id)
    }

    pub fn record_run(&mut self, run: ScheduleRun, now: Timestamp) {
        self.last_task = run.task_id.or(self.last_task);
        self.runs.insert(0, run);
        self.runs.truncate(RUNS_MAX);
        self.updated_at = now;
    }
}

#[cfg(test)]
mod tests;
