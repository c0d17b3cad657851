//! The step records and log lines that a worker sends. The worker sends them either with an output
//! chunk, or with a request to renew or release its task.

use serde::{Deserialize, Serialize};

use super::log::NewLogLine;
use super::record::{StepRecord, StepStatus};
use crate::base::error_code::{ErrorCode, Refusal};
use crate::base::error_truncation::truncate_error;
use crate::base::json::{Json, is_default};
use crate::base::text::truncate_middle;
use crate::limit;
use crate::limits::Limits;

const NAME_CHARS_MAX: usize = 200;
const LEVEL_CHARS_MAX: usize = 16;
const MESSAGE_CHARS_MAX: usize = 4_000;
/// The maximum number of skipped steps that a timeline entry lists by name.
const LISTED_STEPS_MAX: usize = 5;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct StepWrites {
    #[serde(skip_serializing_if = "is_default")]
    pub records: Vec<StepRecord>,
    #[serde(skip_serializing_if = "is_default")]
    pub logs: Vec<NewLogLine>,
}

fn shorten(text: &mut String, chars_max: usize) {
    if text.len() > chars_max {
        *text = truncate_middle(text, chars_max).into_owned();
    }
}

fn check_record(record: &mut StepRecord, limits: &Limits) -> Result<(), Refusal> {
    shorten(&mut record.name, NAME_CHARS_MAX);
    let records_error = |code, message: &str| Refusal::field(code, "records", message);
    let limit = limit!(limits, steps_per_task_max);
    if record.number as usize > limit.value {
        return Err(records_error(
            ErrorCode::LimitReached,
            "the task has too many step records. Move some steps into child tasks",
        )
        .with_limit(&limit));
    }

    let limit = limit!(limits, step_result_bytes_max);
    if let Some(bytes) = record.result.as_ref().map(|result| result.as_bytes().len())
        && bytes > limit.value
    {
        let message = format!("has a result that is too large, with {bytes} bytes of JSON");
        return Err(records_error(ErrorCode::InvalidPayload, &message).with_limit(&limit));
    }

    if record.parent.is_some_and(|parent| parent >= record.number) {
        return Err(records_error(
            ErrorCode::InvalidPayload,
            "a step record's `number` must be greater than the number of its parent record (`parent`)",
        ));
    }

    record.error = record
        .error
        .take()
        .map(|error: Json| truncate_error(error, limits.task_error_bytes_max));
    Ok(())
}

impl StepWrites {
    /// Validates the records and log lines of a request, and truncates long texts. Returns `None`
    /// if there are none.
    pub fn from_request(
        records: Option<Vec<StepRecord>>,
        logs: Option<Vec<NewLogLine>>,
        limits: &Limits,
    ) -> Result<Option<Self>, Refusal> {
        let mut writes = Self {
            records: records.unwrap_or_default(),
            logs: logs.unwrap_or_default(),
        };
        for record in &mut writes.records {
            check_record(record, limits)?;
        }

        // Only the newest lines are stored.
        let excess_lines = writes
            .logs
            .len()
            .saturating_sub(limits.log_lines_per_task_max);
        writes.logs.drain(..excess_lines);

        for line in &mut writes.logs {
            shorten(&mut line.level, LEVEL_CHARS_MAX);
            shorten(&mut line.message, MESSAGE_CHARS_MAX);
            if let Some(step_name) = &mut line.step {
                shorten(step_name, NAME_CHARS_MAX);
            }
        }

        Ok(Some(writes).filter(|writes| !is_default(writes)))
    }

    /// Iterates over the JSON values that a replay gets back from the records.
    pub fn documents(&self) -> impl Iterator<Item = &Json> {
        self.records
            .iter()
            .flat_map(|record| [&record.result, &record.state, &record.output])
            .flatten()
    }

    #[must_use]
    pub fn record_bytes(&self) -> usize {
        self.records.iter().map(StepRecord::bytes).sum()
    }

    #[must_use]
    pub fn bytes(&self) -> usize {
        let log_bytes: usize = self.logs.iter().map(|line| line.message.len()).sum();
        self.record_bytes() + log_bytes
    }

    /// Iterates over the operations that the handler no longer needs, because a concurrent branch
    /// finished first. The server withdraws their questions, and cancels their child tasks.
    pub fn withdrawn(&self) -> impl Iterator<Item = &StepRecord> {
        self.records
            .iter()
            .filter(|record| record.status == StepStatus::Withdrawn)
    }

    /// When a handler runs again, it may skip steps that it recorded earlier. Returns a sentence
    /// that lists those steps, or `None` if there are none.
    #[must_use]
    pub fn skipped_steps_message(&self) -> Option<String> {
        let records = self.records.iter().filter(|record| record.left_behind);
        let names: Vec<String> = records.map(|record| format!("'{}'", record.name)).collect();
        let named = names[..names.len().min(LISTED_STEPS_MAX)].join(", ");
        match names.len().saturating_sub(LISTED_STEPS_MAX) {
            _ if names.is_empty() => None,
            0 => Some(format!("the replay did not reach {named}")),
            more => Some(format!("the replay did not reach {named} and {more} more")),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn refusal_of(record: StepRecord) -> String {
        let limits = Limits {
            steps_per_task_max: 10,
            step_result_bytes_max: 4,
            ..Limits::default()
        };
        StepWrites::from_request(Some(vec![record]), None, &limits)
            .unwrap_err()
            .message_or_default()
            .to_owned()
    }

    #[test]
    fn a_refusal_names_the_limit_that_a_record_is_beyond() {
        let first = StepRecord {
            number: 1,
            ..StepRecord::default()
        };
        assert!(
            refusal_of(StepRecord {
                number: 11,
                ..first.clone()
            })
            .contains("steps_per_task_max")
        );

        let large = StepRecord {
            result: Some(Json::from_value("large")),
            ..first.clone()
        };
        assert!(refusal_of(large).contains("step_result_bytes_max"));
        assert!(
            refusal_of(StepRecord {
                parent: Some(1),
                ..first
            })
            .contains("its parent record")
        );
    }

    #[test]
    fn a_result_of_null_differs_from_none() {
        let read = |more| {
            let text = format!(
                r#"{{"number":1,"revision":1,"key":"k","kind":"step","name":"n","status":"completed"{more}}}"#
            );
            serde_json::from_str::<StepRecord>(&text).unwrap().result
        };
        assert_eq!(
            (read(""), read(r#","result":null"#)),
            (None, Some(Json::null()))
        );
    }

    #[test]
    fn a_timeline_names_the_first_records_that_were_left_behind() {
        let record = |name: u8| StepRecord {
            name: name.to_string(),
            left_behind: true,
            ..StepRecord::default()
        };
        let said = |count| {
            StepWrites {
                records: (0..count).map(record).collect(),
                logs: Vec::new(),
            }
            .skipped_steps_message()
        };

        assert_eq!(said(0), None);
        assert_eq!(
            said(7).unwrap(),
            "the replay did not reach '0', '1', '2', '3', '4' and 2 more"
        );
    }
}
