//! Validates the request with which a client declares (creates or replaces) a schedule.
//!
//! An *agreement* is the result of a price negotiation, and `up_to` makes a task paid by usage.

use std::ops::RangeInclusive;

use jiff::tz::TimeZone;
use serde::{Deserialize, Serialize};

use super::cron::Cron;
use super::timing::ScheduleTiming;
use crate::base::amount::Amount;
use crate::base::error_code::{ErrorCode, Refusal};
use crate::base::json::{Json, given, parse_object};
use crate::base::time::{DAY_MS, Timestamp};
use crate::base::{time_zone, unknown_fields};
use crate::limit;
use crate::limits::{Limits, check_document};
use crate::tasks::record::TaskRequest;
use crate::tasks::record::tags::Tags;

/// How long a schedule is kept after its last run time. This is also the maximum lateness of a run.
///
/// Using one value for both prevents a duplicate run. Suppose that the server has deleted a
/// one-time schedule, and a program then creates the same schedule again. The run time is now older
/// than the maximum lateness, so the run does not start a second time.
pub(super) const RETENTION_MS: i64 = 7 * DAY_MS;
const TEN_YEARS_MS: i64 = 3_660 * DAY_MS;

/// The policy for a run that becomes due while the previous run's task is still open.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(rename_all = "snake_case")]
#[schema(as = ScheduleIfBusy)]
pub enum ScheduleIfBusy {
    /// Skips this run.
    Skip,
    /// Queues another task.
    Queue,
    /// Cancels the open task, and queues another.
    Interrupt,
}

/// Declares a schedule, with one of `cron`, `every_ms`, `at` and `after_ms`.
#[derive(Clone, Debug, Default, Deserialize, utoipa::ToSchema)]
pub struct ScheduleRequest {
    /// A cron expression with five fields, or six fields starting with the seconds. Shortcuts such as `@daily` also work.
    pub cron: Option<String>,
    /// An interval of a second or more. The first run is one interval from now.
    pub every_ms: Option<i64>,
    /// Runs once at this time, such as `2027-01-31T08:00:00Z`. The offset is optional if `time_zone` is set.
    pub at: Option<String>,
    /// Runs once after this delay. Repeating the request restarts the delay.
    pub after_ms: Option<i64>,
    /// Limits how long repeated requests with `after_ms` can postpone the run, measured from the first request.
    pub latest_ms: Option<i64>,
    /// For `cron` and `at`: a name such as `Europe/Berlin`. Defaults to UTC.
    #[serde(alias = "timezone")]
    pub time_zone: Option<String>,
    /// Defaults to `skip` for a recurring schedule, and to `queue` for a one-time schedule.
    pub if_busy: Option<ScheduleIfBusy>,
    /// How late a run can start, for example after an outage. Defaults to one day, and can be at most 7 days.
    pub late_ms: Option<i64>,
    /// Spreads load by delaying each schedule by a fixed offset between zero and this value. At most one day.
    pub spread_ms: Option<i64>,
    /// The conversation in which each run takes place. Each run then becomes a turn of that
    /// conversation, and the task's input is passed to the worker as an instruction. If a worker
    /// creates the schedule while running a task, this defaults to that task's conversation. Send
    /// `null` for no conversation.
    #[serde(default, deserialize_with = "given")]
    #[schema(value_type = Option<String>)]
    pub conversation: Option<Option<String>>,
    /// The task that each run submits. It must not include `key`, `parent_task_id` or `external_client`.
    #[schema(required, value_type = TaskRequest)]
    pub task: Option<Json>,
}

/// A schedule as the client declared it, with the defaults filled in.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ScheduleDefinition {
    pub timing: ScheduleTiming,
    /// Declaring the schedule again can postpone its pending run, but not beyond this time.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub latest_at: Option<Timestamp>,
    pub if_busy: ScheduleIfBusy,
    pub late_ms: i64,
    pub spread_ms: i64,
    pub conversation: Option<String>,
    pub task: Json,
    /// If a worker declared the schedule while running a task, these are that task's tags.
    pub inherited_tags: Tags,
    /// That task's limit on purchases for another owner, which also applies to the runs.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub purchase_max: Option<Amount>,
}

fn invalid(field: &'static str, message: impl Into<String>) -> Refusal {
    Refusal::field(ErrorCode::InvalidPayload, field, message)
}

fn is_utc(zone: &TimeZone) -> bool {
    matches!(zone.iana_name(), Some("UTC" | "Etc/UTC"))
}

fn check_range(field: &'static str, ms: i64, range: RangeInclusive<i64>) -> Result<i64, Refusal> {
    if range.contains(&ms) {
        return Ok(ms);
    }
    Err(invalid(
        field,
        format!("must be from {} to {}", range.start(), range.end()),
    ))
}

impl ScheduleRequest {
    /// Validates the request. Returns the definition, and the parsed request for its task.
    pub fn into_definition(
        self,
        inherited_tags: Tags,
        now: Timestamp,
        limits: &Limits,
    ) -> Result<(ScheduleDefinition, TaskRequest), Refusal> {
        let timing = self.timing(now)?;
        let latest_at = self.latest_at(now)?;
        let task = self.task.ok_or_else(|| {
            invalid(
                "task",
                "is missing. Set the `task` field to the task to run, such as {\"capability\": \
             \"digest\"}",
            )
        })?;
        check_document(&task, "task", limit!(limits, schedule_task_bytes_max))?;

        let default_if_busy = if timing.repeats() {
            ScheduleIfBusy::Skip
        } else {
            ScheduleIfBusy::Queue
        };
        let definition = ScheduleDefinition {
            if_busy: self.if_busy.unwrap_or(default_if_busy),
            late_ms: check_range(
                "late_ms",
                self.late_ms.unwrap_or(DAY_MS),
                1_000..=RETENTION_MS,
            )?,
            spread_ms: check_range("spread_ms", self.spread_ms.unwrap_or(0), 0..=DAY_MS)?,
            conversation: self.conversation.flatten(),
            timing,
            latest_at,
            task,
            inherited_tags,
            purchase_max: None,
        };

        // Only a new definition is checked for unknown fields, so that a stored one keeps running.
        let task = unknown_fields::parse_checked::<TaskRequest>(definition.task.as_str())
            .and_then(|_| definition.task_request())
            .and_then(|task| task.check(limits).map(|()| task));
        Ok((
            definition,
            task.map_err(|refusal| refusal.nested_under("task"))?,
        ))
    }

    fn zone(&self) -> Result<TimeZone, Refusal> {
        let zone = time_zone::parse(self.time_zone.as_deref().unwrap_or("UTC"))?;
        if self.after_ms.is_some() && !is_utc(&zone) {
            return Err(invalid(
                "time_zone",
                "does not apply to a delay (`after_ms`). Remove it, or set `at` to run at a local time",
            ));
        }
        Ok(zone)
    }

    fn latest_at(&self, now: Timestamp) -> Result<Option<Timestamp>, Refusal> {
        let Some(ms) = self.latest_ms else {
            return Ok(None);
        };

        if self.after_ms.is_none_or(|after_ms| ms < after_ms) {
            return Err(invalid(
                "latest_ms",
                "must be used together with `after_ms`, and must not be less than `after_ms`",
            ));
        }

        let latest_ms = check_range("latest_ms", ms, 0..=TEN_YEARS_MS)?;
        Ok(Some(now.plus_ms(latest_ms)))
    }

    fn timing(&self, now: Timestamp) -> Result<ScheduleTiming, Refusal> {
        let zone = self.zone()?;
        match (&self.cron, self.every_ms, &self.at, self.after_ms) {
            (Some(expression), None, None, None) => {
                let time_zone = zone.iana_name().unwrap_or("UTC").to_owned();
                let cron = Cron::parse(expression, zone.clone())?;
                cron.check_steps()?;
                let expression = cron
                    .with_both_day_fields()
                    .unwrap_or_else(|| expression.trim().to_owned());

                let first_run = Cron::parse(&expression, zone)?.next_after(now);
                first_run.ok_or_else(|| invalid("cron", "the expression never matches, because the specified day does not exist in the specified months"))?;
                Ok(ScheduleTiming::Cron {
                    expression,
                    time_zone,
                })
            }
            (None, Some(_), None, None) if !is_utc(&zone) => Err(invalid(
                "time_zone",
                "cannot be used with an interval, which measures elapsed time. To run at a fixed local time, use `cron`",
            )),
            (None, Some(ms), None, None) => {
                check_range("every_ms", ms, 1_000..=TEN_YEARS_MS).map(ScheduleTiming::EveryMs)
            }
            (None, None, Some(time), None) => {
                let parse_local_time = || {
                    let time: jiff::civil::DateTime =
                        self.time_zone.as_ref().and(time.trim().parse().ok())?;
                    Some(Timestamp::from_unix_ms(
                        zone.to_timestamp(time).ok()?.as_millisecond(),
                    ))
                };

                let message = "must be a time such as 2027-01-31T08:00:00Z, or 2027-01-31T08:00 if you also set \
                     `time_zone`";
                let time = Timestamp::parse(time.trim()).ok().or_else(parse_local_time);
                time.map(ScheduleTiming::At)
                    .ok_or_else(|| invalid("at", message))
            }
            (None, None, None, Some(ms)) => {
                let after_ms = check_range("after_ms", ms, 0..=TEN_YEARS_MS)?;
                Ok(ScheduleTiming::At(now.plus_ms(after_ms)))
            }
            _ => Err(Refusal::invalid(
                "a schedule must set exactly one of `cron`, `every_ms`, `at` and `after_ms`",
            )),
        }
    }
}

impl ScheduleDefinition {
    /// Returns a definition to use in place of a stored definition that cannot be parsed. A
    /// schedule with this definition runs once, and that run fails with an error. The error tells
    /// the schedule's owner that the stored data is corrupt.
    #[must_use]
    pub fn damaged() -> Self {
        Self {
            timing: ScheduleTiming::At(Timestamp::default()),
            latest_at: None,
            if_busy: ScheduleIfBusy::Queue,
            late_ms: RETENTION_MS,
            spread_ms: 0,
            conversation: None,
            task: Json::null(),
            inherited_tags: Tags::default(),
            purchase_max: None,
        }
    }

    /// Parses and validates the request for a run's task. The end user is not filled in.
    pub fn task_request(&self) -> Result<TaskRequest, Refusal> {
        if self.task == Json::null() {
            return Err(Refusal::invalid(
                "the stored schedule is damaged. Create the schedule again with the same name",
            ));
        }

        let task: TaskRequest = parse_object(self.task.as_str())?;
        if task.key.is_some() || task.parent_task_id.is_some() {
            let field = if task.key.is_some() {
                "key"
            } else {
                "parent_task_id"
            };
            return Err(invalid(
                field,
                "cannot be used in a schedule, because each run creates an independent task",
            ));
        }

        if task.agreement_id.is_some() {
            return Err(invalid(
                "agreement_id",
                "cannot be used in a schedule, because an agreement pays for only one task",
            ));
        }

        if task.up_to.is_some() {
            return Err(invalid(
                "up_to",
                "cannot be used in a schedule. Schedule an unpaid task instead. In that task's handler, \
                 submit the paid task with `up_to`",
            ));
        }

        if task.external_client.is_some() {
            return Err(invalid(
                "external_client",
                "cannot be set inside a schedule's `task` field. Move `external_client` to the query \
                 string of the request's URL",
            ));
        }

        let is_empty = task
            .input
            .as_ref()
            .is_none_or(|input| ["null", "\"\""].contains(&input.as_str()));
        if self.conversation.is_some() && is_empty {
            return Err(invalid(
                "input",
                "is missing. Each run of this schedule adds a turn to the conversation, so set `input` \
                 to the instruction that the agent should follow",
            ));
        }

        let tags = task
            .tags
            .unwrap_or_default()
            .inherit_from(&self.inherited_tags)?;
        Ok(TaskRequest {
            tags: Some(tags),
            ..task
        })
    }
}

/// Pauses or resumes a schedule.
#[derive(Clone, Copy, Debug, Deserialize, utoipa::ToSchema)]
pub struct SchedulePatch {
    /// A paused schedule stays paused when it is declared again.
    pub paused: bool,
}
