//! A row in the admin list of schedules.

use serde::Serialize;
use serde_json::json;
use utoipa::ToSchema;

use super::AgentRef;
use crate::base::ids::ConversationId;
use crate::base::json::Json;
use crate::base::json_display::one_line_preview;
use crate::schedules::schedule::Schedule;
use crate::schedules::timing::ScheduleTiming;
use crate::schedules::view::ScheduleView;

const PREVIEW_CHARS: usize = 80;

/// A schedule in a list. Its `task` is shortened to two fields, `capability` and
/// `provider_agent_id`.
#[derive(Clone, Debug, Serialize, ToSchema)]
pub struct ScheduleRow {
    #[serde(flatten)]
    pub view: ScheduleView,
    pub client: AgentRef,
    /// `active`, `paused`, or `ended` if the schedule has no future runs.
    pub status: String,
    /// A description in words of when the schedule runs.
    pub timing: String,
    /// The first words of its task's input.
    pub preview: String,
    /// The schedule's conversation. Null if no conversation has been created for the schedule.
    pub conversation_id: Option<ConversationId>,
}

impl ScheduleRow {
    #[must_use]
    pub fn new(schedule: &Schedule, conversation_id: Option<ConversationId>) -> Self {
        // A damaged schedule is listed too, so that it can be deleted.
        let task = schedule.definition.task_request().unwrap_or_default();
        let target =
            json!({ "capability": task.capability, "provider_agent_id": task.provider_agent_id });
        let status = match schedule.next_time {
            _ if schedule.is_paused => "paused",
            Some(_) => "active",
            None => "ended",
        };

        Self {
            view: ScheduleView {
                task: Json::from_value(&target),
                ..schedule.view()
            },
            client: schedule.owner.client.into(),
            status: status.into(),
            timing: describe_timing(&schedule.definition.timing),
            preview: task
                .input
                .map(|input| one_line_preview(input.as_str(), PREVIEW_CHARS))
                .unwrap_or_default(),
            conversation_id,
        }
    }
}

fn describe_timing(timing: &ScheduleTiming) -> String {
    match timing {
        ScheduleTiming::Cron {
            expression,
            time_zone,
        } => {
            let times =
                describe_daily_cron(expression).unwrap_or_else(|| format!("cron {expression}"));
            format!("{times} ({time_zone})")
        }
        ScheduleTiming::EveryMs(ms) => format!("every {}", format_exact_duration(*ms)),
        ScheduleTiming::At(time) => format!("once at {time}"),
    }
}

/// Puts a simple cron expression into words, such as "daily at 09:00". The expression must run once
/// a day, either on all days or from Monday to Friday. Returns `None` for other expressions,
/// because they are clearer in cron syntax.
fn describe_daily_cron(expression: &str) -> Option<String> {
    let expression = expression.to_lowercase();
    let fields: Vec<&str> = expression.split_whitespace().collect();
    let (minute, hour, days) = match fields[..] {
        [minute, hour, "*", "*", "*"] => (minute, hour, "daily"),
        [minute, hour, "*", "*", "1-5" | "mon-fri"] => (minute, hour, "Monday to Friday"),
        _ => return None,
    };

    Some(format!(
        "{days} at {:02}:{:02}",
        hour.parse::<u8>().ok()?,
        minute.parse::<u8>().ok()?
    ))
}

fn format_exact_duration(mut ms: i64) -> String {
    let mut parts = Vec::new();
    for (unit, unit_ms) in [
        ("d", 86_400_000),
        ("h", 3_600_000),
        ("min", 60_000),
        ("s", 1_000),
        ("ms", 1),
    ] {
        if ms >= unit_ms {
            parts.push(format!("{} {unit}", ms / unit_ms));
            ms %= unit_ms;
        }
    }

    parts.join(" ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_timing_is_put_into_words_only_where_they_are_exact() {
        let cron = |expression: &str| ScheduleTiming::Cron {
            expression: expression.into(),
            time_zone: "UTC".into(),
        };

        for (timing, words) in [
            (cron("5 8 * * *"), "daily at 08:05 (UTC)"),
            (cron("30 17 * * MON-FRI"), "Monday to Friday at 17:30 (UTC)"),
            (cron("0 8,20 * * *"), "cron 0 8,20 * * * (UTC)"),
            (cron("0 8 1 * 1-5"), "cron 0 8 1 * 1-5 (UTC)"),
            (cron("0 8 * * * *"), "cron 0 8 * * * * (UTC)"),
            (ScheduleTiming::EveryMs(3_600_000), "every 1 h"),
            (
                ScheduleTiming::EveryMs(86_490_500),
                "every 1 d 1 min 30 s 500 ms",
            ),
        ] {
            assert_eq!(describe_timing(&timing), words);
        }
    }
}
