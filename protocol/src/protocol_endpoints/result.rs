//! Decides how a handler's result reaches a protocol's client.
//!
//! If a task streams no text, its result is the answer. Otherwise, the result is sent beside the
//! text, in the protocol's place for data.

use super::ag_ui::AG_UI;
use super::object::Object;
use crate::base::json::Json;
use crate::streams::part::{PartKind, StreamPart};
use crate::tasks::record::{TaskOutcome, TaskStatus};

/// The name of the data part that holds a result.
pub(super) const RESULT_PART_NAME: &str = "output";
/// OpenAI's protocols have no place for data, so their responses get this additional field.
pub(super) const OPENAI_RESULT_FIELD: &str = "task_result";

pub(super) fn is_result_part(part: &StreamPart) -> bool {
    part.kind == PartKind::Data
        && part.is_own()
        && part.string("name").as_deref() == Some(RESULT_PART_NAME)
}

/// Returns the text that the task has written itself.
pub(super) fn answer_text(parts: &[StreamPart]) -> String {
    parts
        .iter()
        .filter(|part| part.is_answer_text())
        .map(StreamPart::text)
        .collect()
}

/// Returns the result of a task that has also written text. Many handlers return the text that they
/// have just written, and such a result is not repeated.
pub(super) fn result_beside_text<'a>(
    parts: &[StreamPart],
    ending: &'a TaskOutcome,
) -> Option<&'a Json> {
    let result = &ending.document;
    if ending.status != TaskStatus::Completed || result.as_str() == "null" {
        return None;
    }

    let text = answer_text(parts);
    let repeats_text = result
        .parse::<String>()
        .is_ok_and(|result| text.trim_end().ends_with(result.trim_end()));
    (!text.is_empty() && !repeats_text).then_some(result)
}

/// Removes a result that would be sent beside the text. A result from an AG-UI server behind
/// `muster connect` stays, because that server has written it for the client.
#[must_use]
pub fn without_result_beside_text(parts: &[StreamPart], ending: TaskOutcome) -> TaskOutcome {
    let has_result = |event: Object| event.kind() == "RUN_FINISHED" && event.has("result");
    let is_relayed = |part: &StreamPart| AG_UI.raw_event(part).is_some_and(has_result);
    if result_beside_text(parts, &ending).is_none() || parts.iter().any(is_relayed) {
        return ending;
    }
    TaskOutcome::completed(Json::null())
}
