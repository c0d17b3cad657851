//! Tracks the tool calls that a Chat Completions client runs for a task.
//!
//! The API is stateless, so the client returns the results in a new request that repeats all
//! earlier messages. Each call id encodes the task, and this module checks that the repeated
//! messages still match that task.

use std::collections::{BTreeSet, HashMap};

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;

use crate::base::ids::TaskId;
use crate::base::json::Json;
use crate::protocol_endpoints::history::{ChatMessage, seq_of, split_task_id};
use crate::protocol_endpoints::questions::{
    answer_as_tool_result, own_call_id, questions_in, result_text,
};
use crate::streams::part::{PartKind, StreamPart};
use crate::tasks::record::questions::{QuestionKind, fingerprint};

/// Builds a call id. `index` is the question's position among all of the task's questions. The task
/// id is in base64 because OpenAI accepts ids of at most 40 characters.
pub(super) fn call_id(task: TaskId, index: usize) -> String {
    format!("call_{}_{index}", URL_SAFE_NO_PAD.encode(task.as_bytes()))
}

/// Parses the task id and the question index from the call id of a call or a result. Earlier
/// releases wrote the task id as a UUID.
pub(super) fn parse_call_id(part: &StreamPart) -> Option<(TaskId, usize)> {
    let id = part.string("call").or_else(|| part.string("id"))?;
    let (task, index) = id.strip_prefix("call_")?.rsplit_once('_')?;
    let task = match split_task_id(task) {
        Some((task, _)) => task,
        None => TaskId::from_bytes(URL_SAFE_NO_PAD.decode(task).ok()?.try_into().ok()?),
    };
    Some((task, index.parse().ok()?))
}

/// A call that the client is asked to run.
pub(super) struct ClientCall<'a> {
    pub index: usize,
    pub question_id: String,
    pub call: &'a StreamPart,
    wait_seq: u64,
}

pub(super) fn find_client_calls(parts: &[StreamPart]) -> Vec<ClientCall<'_>> {
    let calls = parts.iter().filter(|part| part.kind == PartKind::ToolCall);
    let mut by_id: HashMap<String, &StreamPart> = calls
        .filter_map(|call| Some((call.string("id")?, call)))
        .collect();
    let mut client_calls = Vec::new();
    let mut index = 0;
    for part in parts {
        // Several calls may have the same id. A question refers to the most recent of them, so a
        // later call overwrites an earlier one here.
        if part.kind == PartKind::ToolCall {
            by_id.insert(part.string("id").unwrap_or_default(), part);
        }

        for question in questions_in(part) {
            if question.kind == QuestionKind::Tool
                && let Some(call) = own_call_id(&question).and_then(|id| by_id.get(id)).copied()
            {
                client_calls.push(ClientCall {
                    index,
                    question_id: question.id,
                    call,
                    wait_seq: seq_of(part),
                });
            }
            index += 1;
        }
    }

    client_calls
}

/// Returns a part's content in a normalized form for comparison. This is needed because clients
/// reformat JSON, trim texts, and move fields such as `cache_control`.
pub(in crate::protocol_endpoints) fn normalized_content(part: &StreamPart) -> String {
    match part.kind {
        PartKind::File => part.string("url").unwrap_or_default(),
        PartKind::ToolCall => {
            let arguments =
                serde_json::from_str(part.text()).unwrap_or_else(|_| Json::empty_object());
            format!(
                "{} {}",
                part.string("name").unwrap_or_else(|| "tool".into()),
                fingerprint(&arguments)
            )
        }
        PartKind::ToolResult => result_text(part),
        PartKind::Raw => part
            .get("event")
            .map(fingerprint)
            .unwrap_or_default()
            .to_string(),
        _ => part.text().trim().to_owned(),
    }
}

/// Converts the messages that started a task into a form in which two requests can be compared.
/// Each part becomes a pair of its role and its normalized content.
///
/// Content that the task would not store is left out. This affects messages from an end user
/// (`is_trusted` is false): the task stores the last message in full, but keeps only the text of
/// earlier user and assistant messages.
pub(super) fn comparable_content(
    messages: &[ChatMessage],
    is_trusted: bool,
) -> Vec<(&str, String)> {
    let mut stored = Vec::new();
    for (index, message) in messages.iter().enumerate() {
        let role = message.role.as_str();
        let is_stored_fully = is_trusted || index + 1 == messages.len();
        let is_stored = |part: &&StreamPart| {
            is_stored_fully || part.kind == PartKind::Text && matches!(role, "user" | "assistant")
        };
        let contents = message
            .parts
            .iter()
            .filter(is_stored)
            .map(normalized_content);
        stored.extend(
            contents
                .filter(|content| !content.is_empty())
                .map(|content| (role, content)),
        );
    }

    stored
}

/// Returns a hash of the messages' `comparable_content`. A task does not always store its messages
/// exactly as the client sent them. In that case, later requests are compared with this hash
/// instead.
pub(in crate::protocol_endpoints) fn digest_of(
    messages: &[ChatMessage],
    is_trusted: bool,
) -> String {
    format!(
        "{:x}",
        fingerprint(&Json::from_value(&comparable_content(messages, is_trusted)))
    )
}

/// Returns the answer text without whitespace, because clients trim each message.
pub(in crate::protocol_endpoints) fn text_without_whitespace<'a>(
    parts: impl Iterator<Item = &'a StreamPart>,
) -> String {
    parts
        .filter(|part| part.is_answer_text())
        .flat_map(|part| part.text().split_whitespace())
        .collect()
}

/// Returns whether the client's copy of the task's output is accurate. `later_messages` is that
/// copy: the request's messages after those that started the task. Its text and tool calls must
/// match the task's output up to `wait_seq`. Its tool results must match those that the task has
/// already received.
pub(super) fn matches_task_history(
    later_messages: &[ChatMessage],
    task_id: TaskId,
    parts: &[StreamPart],
    wait_seq: u64,
) -> bool {
    let request_parts = || later_messages.iter().flat_map(|message| &message.parts);
    let client_calls: Vec<_> = find_client_calls(parts)
        .into_iter()
        .filter(|requested| requested.wait_seq <= wait_seq)
        .collect();

    let calls: BTreeSet<_> = client_calls
        .iter()
        .map(|requested| {
            (
                Some((task_id, requested.index)),
                normalized_content(requested.call),
            )
        })
        .collect();
    let sent_calls = request_parts().filter(|part| part.kind == PartKind::ToolCall);
    let calls_match = sent_calls
        .map(|call| (parse_call_id(call), normalized_content(call)))
        .collect::<BTreeSet<_>>()
        == calls;

    let answers = parts.iter().filter(|part| part.kind == PartKind::Answer);
    let answers: HashMap<_, _> = answers
        .filter_map(|answer| Some((answer.string("question")?, answer)))
        .collect();
    let results: HashMap<_, _> = client_calls
        .iter()
        .filter_map(|requested| {
            Some((
                Some((task_id, requested.index)),
                answer_as_tool_result(answers.get(&requested.question_id)?, ""),
            ))
        })
        .collect();
    let results_match = request_parts()
        .filter(|part| part.kind == PartKind::ToolResult)
        .all(|result| {
            results
                .get(&parse_call_id(result))
                .is_none_or(|stored_result| result_text(stored_result) == result_text(result))
        });

    // Many clients send back only the tool calls, so an empty text is accepted. Otherwise, the text
    // must include everything before the `wait` part. It may be longer, because the client may also
    // have received text that the worker wrote after that part.
    let text = text_without_whitespace(request_parts());
    let before_wait = text_without_whitespace(parts.iter().filter(|part| seq_of(part) <= wait_seq));
    let text_matches = text.is_empty()
        || text.starts_with(&before_wait)
            && text_without_whitespace(parts.iter()).starts_with(&text);

    later_messages
        .iter()
        .all(|message| message.role == "assistant")
        && calls_match
        && results_match
        && text_matches
}
