//! The transitions that end a job.

use serde::Serialize;

use super::Step;
use crate::base::ids::AgentId;
use crate::base::json::Json;
use crate::step_records::record::failed_step;
use crate::tasks::lifecycle::event::{Effect, Reason};
use crate::tasks::lifecycle::state::{FailedAttempt, Phase};
use crate::tasks::record::{Ending, TaskStatus};

/// The error of a job that ran out of tries or time.
#[derive(Serialize)]
struct DeadLetter<'a> {
    #[serde(rename = "type")]
    kind: &'a str,
    message: String,
    details: Details<'a>,
}

#[derive(Serialize)]
struct Details<'a> {
    tries: &'a [FailedAttempt],
    #[serde(skip_serializing_if = "Option::is_none")]
    last_error: Option<&'a Json>,
    /// The step that the last try failed in.
    #[serde(skip_serializing_if = "Option::is_none")]
    step: Option<String>,
    /// The rule that held the task at its deadline.
    #[serde(skip_serializing_if = "Option::is_none")]
    rule: Option<&'a str>,
}

impl Step<'_> {
    pub(super) fn give_up(&mut self, kind: &str, why: &str, by: Option<AgentId>) {
        let rule = self.work.waits.holding_rule();
        let why = rule.map_or_else(
            || why.to_owned(),
            |rule| format!("{why} while the task was waiting for capacity under the rule '{rule}'"),
        );
        let message = match self.work.tries.last() {
            Some(FailedAttempt {
                attempt,
                agent_id,
                last_heard_at,
                message,
                ..
            }) => {
                format!(
                    "{why}. In attempt {attempt}, agent {agent_id} (last seen at {last_heard_at}) {message}"
                )
            }
            None => match &self.work.refusal {
                Some(refusal) => {
                    format!("{why}. Before that, the provider's output was rejected: {refusal}")
                }
                None if self.work.phase == Phase::Parked => {
                    format!("{why} while the task was parked")
                }
                None if rule.is_some() => why,
                None => format!("{why} while no worker was running the task"),
            },
        };

        let last_error = self.work.last_error.as_ref();
        let has_failed = self
            .work
            .tries
            .last()
            .is_some_and(|used| used.reason == Reason::Failed);
        let step = last_error.filter(|_| has_failed).and_then(failed_step);
        let details = Details {
            tries: &self.work.tries,
            last_error,
            step,
            rule,
        };

        let error = Json::of(&DeadLetter {
            kind,
            message,
            details,
        });
        self.end(Ending::failed(error), by);
        self.effects.push(Effect::DeadLetter);
    }

    pub(super) fn end(&mut self, ending: Ending, by: Option<AgentId>) {
        let status = ending.status;
        let review_ms = self.work.policy.review_ms;
        self.work.input_needed = false;
        self.end_waits();
        self.effects.push(Effect::Ended(ending, by));
        if status == TaskStatus::Completed && review_ms > 0 {
            self.work.phase = Phase::InReview(self.now.plus_ms(review_ms));
        } else {
            self.settle(status);
        }
    }

    pub(super) fn settle(&mut self, status: TaskStatus) {
        self.work.phase = Phase::Ended(status);
        self.effects.push(Effect::Settle);
    }
}
