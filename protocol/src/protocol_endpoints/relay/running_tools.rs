//! Tracks the tools that an agent server may be running. If the response fails meanwhile, the next
//! attempt has no result for such a tool, and can run it again. The next attempt also discards the
//! output after the last `step` part, so a tool counts as running until such a part follows its result.

use std::collections::HashSet;

use crate::protocol_endpoints::questions::{
    calls_without_result, own_call_id, questions_in, stored_answers,
};
use crate::streams::part::{PartKind, StreamPart};
use crate::tasks::record::questions::QuestionKind;

const CALLS_MAX: usize = 1_000;

pub struct RunningTools {
    /// The ids of the complete tool calls that have no result.
    open_calls: HashSet<String>,
    /// Whether one of those calls has received its result since the last `step` part.
    has_discardable_result: bool,
}

impl RunningTools {
    /// Starts with the approved calls in a task's output, which the next request lets the server run.
    #[must_use]
    pub fn approved_in(parts: &[StreamPart]) -> Self {
        let answers = stored_answers(parts);
        let mut approved_calls = HashSet::new();
        for question in parts.iter().flat_map(questions_in) {
            let is_approved = question.kind == QuestionKind::Approval
                && answers
                    .get(&question.id)
                    .is_some_and(|answer| answer.is_true("value"));
            if is_approved && let Some(call) = own_call_id(&question) {
                approved_calls.insert(call.to_owned());
            }
        }

        let open_calls = calls_without_result(parts)
            .into_iter()
            .filter(|call| approved_calls.contains(call))
            .collect();
        Self {
            open_calls,
            has_discardable_result: false,
        }
    }

    /// Call this for each part of the response, in order.
    pub fn track(&mut self, part: &StreamPart) {
        match part.kind {
            PartKind::ToolCall if part.is_true("done") && self.open_calls.len() < CALLS_MAX => {
                self.open_calls.extend(part.string("id"));
            }
            PartKind::ToolResult => {
                if let Some(call) = part.string("call") {
                    self.has_discardable_result |= self.open_calls.remove(&call);
                }
            }
            PartKind::Step => self.has_discardable_result = false,
            _ => {}
        }
    }

    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.open_calls.is_empty() && !self.has_discardable_result
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::protocol_endpoints::fixture::*;

    #[test]
    fn an_approved_call_runs_until_a_step_follows_its_result_and_a_denied_one_never() {
        let after = |decision| {
            let output = json!([call("c"), wait(approval()), answered("ok", json!(decision))]);
            RunningTools::approved_in(&parts(output))
        };
        assert!(after(false).is_empty());

        let mut running = after(true);
        assert!(!running.is_empty());
        running.track(&parsed(result("c", "paid")));
        assert!(!running.is_empty());
        running.track(&parsed(step()));
        assert!(running.is_empty());
    }
}
