//! A schedule as clients see it.

use serde::Serialize;

use super::request::ScheduleIfBusy;
use super::schedule::{Schedule, ScheduleRun};
use super::timing::ScheduleTiming;
use crate::base::ids::{AgentId, ScheduleId};
use crate::base::json::Json;
use crate::base::time::Timestamp;

const NEXT_TIMES: usize = 3;

/// A schedule.
#[derive(Clone, Debug, Serialize, utoipa::ToSchema)]
pub struct ScheduleView {
    pub id: ScheduleId,
    pub name: String,
    /// The client of its tasks.
    pub client_agent_id: AgentId,
    pub external_client: Option<String>,
    pub cron: Option<String>,
    pub time_zone: Option<String>,
    pub every_ms: Option<i64>,
    /// The run time of a one-time schedule, including a schedule created with `after_ms`.
    pub at: Option<Timestamp>,
    /// With `latest_ms`: the time beyond which the pending run cannot be postponed.
    pub latest_at: Option<Timestamp>,
    pub if_busy: ScheduleIfBusy,
    pub late_ms: i64,
    pub spread_ms: i64,
    pub conversation: Option<String>,
    #[schema(value_type = Object)]
    pub task: Json,
    pub paused: bool,
    /// Up to three upcoming run times. Empty while the schedule is paused. A schedule without future runs is deleted after
    /// 7 days.
    pub next_times: Vec<Timestamp>,
    /// The last ten runs, newest first.
    pub runs: Vec<ScheduleRun>,
}

impl Schedule {
    #[must_use]
    pub fn view(&self) -> ScheduleView {
        let definition = self.definition.clone();
        let mut view = ScheduleView {
            id: self.id,
            name: self.name.clone(),
            client_agent_id: self.owner.client,
            external_client: self.owner.external_client.clone(),
            cron: None,
            time_zone: None,
            every_ms: None,
            at: None,
            latest_at: self.latest_at(),
            if_busy: definition.if_busy,
            late_ms: definition.late_ms,
            spread_ms: definition.spread_ms,
            conversation: definition.conversation,
            task: definition.task,
            paused: self.is_paused,
            next_times: self.next_times().take(NEXT_TIMES).collect(),
            runs: self.runs.clone(),
        };

        match definition.timing {
            ScheduleTiming::Cron {
                expression,
                time_zone,
            } => {
                view.cron = Some(expression);
                view.time_zone = Some(time_zone);
            }
            ScheduleTiming::EveryMs(ms) => view.every_ms = Some(ms),
            ScheduleTiming::At(time) => view.at = Some(time),
        }

        view
    }
}
