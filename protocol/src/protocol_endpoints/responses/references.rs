//! Replaces each `item_reference` in a Responses API request with the item that it refers to, which
//! comes from an earlier response.

use std::collections::HashMap;

use super::encoder::ResponseEncoder;
use super::head::ResponseHead;
use super::ids::{APPROVAL_ID, CALL_ITEM_ID, MESSAGE_ID, PROMPT_ID, REASONING_ID};
use super::rounds::{QuestionRound, respondent_of, rounds_in};
use crate::base::error_code::{ErrorCode, Refusal};
use crate::base::ids::TaskId;
use crate::protocol_endpoints::follower::TaskOutput;
use crate::protocol_endpoints::object::{Object, invalid_field_error, object};
use crate::tasks::record::Task;

/// The maximum number of references in one request. Resolving a single reference can require
/// reading a task's whole output, so many references would be expensive.
const REFERENCES_MAX: usize = 1_000;
const ADVICE: &str = "Replace each reference with the full item. Some client libraries do this for you \
    if you set `store: false`";

/// A request's input while its references are being replaced.
pub struct ReferenceResolver {
    input: Vec<Object>,
    unresolved: Vec<ItemReference>,
    /// The total size of the items that have replaced references so far.
    pub added_bytes: usize,
}

struct ItemReference {
    /// The index in the request's input.
    input_index: usize,
    id: String,
    task_id: TaskId,
    /// The number in the item's id. If `is_question` is true, this is the index of a question.
    /// Otherwise, it is the sequence number of a part.
    number: usize,
    is_question: bool,
}

impl ItemReference {
    fn parse(index: usize, id: &str) -> Option<Self> {
        // If a restart made the encoder write an item a second time, the new item's id has a
        // numeric suffix. The suffix is removed here.
        let suffixed = id
            .rsplit_once('-')
            .filter(|(_, suffix)| suffix.parse::<usize>().is_ok());
        let id = suffixed.map_or(id, |(id, _)| id);
        let part_item = MESSAGE_ID.parse(id).or_else(|| REASONING_ID.parse(id));
        let (task, number) = part_item.or_else(|| {
            [PROMPT_ID, CALL_ITEM_ID, APPROVAL_ID]
                .into_iter()
                .find_map(|id_format| id_format.parse(id))
        })?;

        Some(Self {
            input_index: index,
            id: id.to_owned(),
            task_id: task,
            number,
            is_question: part_item.is_none(),
        })
    }

    /// Returns the number of the task's response that contains the item.
    fn response_number(&self, rounds: &[QuestionRound<'_>]) -> usize {
        let found = rounds.iter().position(|round| {
            if self.is_question {
                round
                    .questions
                    .iter()
                    .any(|asked| asked.index == self.number)
            } else {
                round.wait_seq > self.number as u64
            }
        });
        found.unwrap_or(rounds.len())
    }
}

fn not_found(index: usize) -> Refusal {
    let message = format!("the item was not found, or its response has expired. {ADVICE}");
    Refusal::with_message(ErrorCode::NotFound, message).for_field(format!("input[{index}].id"))
}

fn is_reference(item: &Object) -> bool {
    item.kind() == "item_reference" || !item.has("type") && !item.has("role") && item.has("id")
}

impl ReferenceResolver {
    /// Returns `None` if the request has no references.
    pub fn find(body: &Object) -> Result<Option<Self>, Refusal> {
        let input = body.objects("input");
        let mut unresolved = Vec::new();
        for (index, item) in input
            .iter()
            .enumerate()
            .filter(|(_, item)| is_reference(item))
        {
            unresolved.push(
                ItemReference::parse(index, &item.text("id")).ok_or_else(|| not_found(index))?,
            );
        }

        if unresolved.len() > REFERENCES_MAX {
            return Err(invalid_field_error(
                "input",
                &format!("must have at most {REFERENCES_MAX} item references. {ADVICE}"),
            ));
        }

        Ok((!unresolved.is_empty()).then_some(Self {
            input,
            unresolved,
            added_bytes: 0,
        }))
    }

    /// Returns the next task to pass to [`Self::resolve`], and the error to report if the client
    /// cannot read that task.
    #[must_use]
    pub fn next_task(&self) -> Option<(TaskId, Refusal)> {
        self.unresolved
            .first()
            .map(|reference| (reference.task_id, not_found(reference.input_index)))
    }

    /// Replaces all references to one task.
    pub fn resolve(&mut self, task: &Task, output: &TaskOutput) -> Result<(), Refusal> {
        let rounds = rounds_in(output.parts(), respondent_of(task));
        let mut responses: HashMap<usize, Vec<Object>> = HashMap::new();
        let task_references: Vec<ItemReference> = self
            .unresolved
            .extract_if(.., |reference| reference.task_id == task.id)
            .collect();

        for reference in task_references {
            let number = reference.response_number(&rounds);
            let items = responses.entry(number).or_insert_with(|| {
                ResponseEncoder::silent(ResponseHead::for_task(task, number))
                    .into_response(output)
                    .objects("output")
            });
            let item = match items.iter().find(|item| item.text("id") == reference.id) {
                Some(item) => item.clone(),
                // The client may refer to reasoning that was streamed to it, but was discarded when
                // the task ran again. An empty item replaces the reference, so that the request
                // does not fail.
                None if REASONING_ID.parse(&reference.id).is_some() => {
                    object! { "type": "reasoning" }
                }
                None => return Err(not_found(reference.input_index)),
            };
            self.added_bytes += item.estimated_bytes();
            self.input[reference.input_index] = item;
        }

        Ok(())
    }

    #[must_use]
    pub fn into_input(self) -> Vec<Object> {
        self.input
    }
}
