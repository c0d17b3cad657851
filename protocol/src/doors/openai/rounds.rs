//! The calls that a client runs: their ids, and whether the client returns its earlier messages
//! unchanged.

use std::collections::{BTreeSet, HashMap};

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;

use crate::base::ids::TaskId;
use crate::base::json::Json;
use crate::doors::history::{Message, seq_of, task_in};
use crate::doors::questions::{as_result, asked_in, own_call, result_text};
use crate::streams::part::{Part, PartKind};
use crate::tasks::record::questions::{QuestionKind, fingerprint};

/// `index` counts the task's questions. OpenAI takes ids of at most 40 characters.
pub(super) fn call_id(task: TaskId, index: usize) -> String {
    format!("call_{}_{index}", URL_SAFE_NO_PAD.encode(task.as_bytes()))
}

/// The task and the index in the id of a call, or of a result's call. Earlier releases wrote the
/// task as a UUID.
pub(super) fn read_call_id(part: &Part) -> Option<(TaskId, usize)> {
    let id = part.string("call").or_else(|| part.string("id"))?;
    let (task, index) = id.strip_prefix("call_")?.rsplit_once('_')?;
    let task = match task_in(task) {
        Some((task, _)) => task,
        None => TaskId::from_bytes(URL_SAFE_NO_PAD.decode(task).ok()?.try_into().ok()?),
    };
    Some((task, index.parse().ok()?))
}

/// A call that the client is asked to run.
pub(super) struct AskedCall<'a> {
    pub index: usize,
    pub question: String,
    pub call: &'a Part,
    wait_seq: u64,
}

pub(super) fn asked_calls(parts: &[Part]) -> Vec<AskedCall<'_>> {
    let all = parts.iter().filter(|part| part.kind == PartKind::ToolCall);
    let mut by_id: HashMap<String, &Part> = all
        .filter_map(|call| Some((call.string("id")?, call)))
        .collect();
    let mut asked = Vec::new();
    let mut index = 0;
    for part in parts {
        // Of calls that share an id, a question means the last before it.
        if part.kind == PartKind::ToolCall {
            by_id.insert(part.string("id").unwrap_or_default(), part);
        }

        for question in asked_in(part) {
            let id = own_call(&question).filter(|_| question.kind == QuestionKind::Tool);
            if let Some(call) = id.and_then(|id| by_id.get(id)).copied() {
                asked.push(AskedCall {
                    index,
                    question: question.id,
                    call,
                    wait_seq: seq_of(part),
                });
            }
            index += 1;
        }
    }

    asked
}

/// What a part tells a model. Clients write JSON anew, trim texts, and move fields such as
/// `cache_control`.
pub(in crate::doors) fn content_of(part: &Part) -> String {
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

/// What a task keeps of the messages that begin it. Of an end user's context, that is the text of
/// user and assistant.
pub(super) fn substance(messages: &[Message], is_trusted: bool) -> Vec<(&str, String)> {
    let mut kept = Vec::new();
    for (place, message) in messages.iter().enumerate() {
        let role = message.role.as_str();
        let is_whole = is_trusted || place + 1 == messages.len();
        let is_kept = |part: &&Part| {
            is_whole || part.kind == PartKind::Text && matches!(role, "user" | "assistant")
        };
        let contents = message.parts.iter().filter(is_kept).map(content_of);
        kept.extend(
            contents
                .filter(|content| !content.is_empty())
                .map(|content| (role, content)),
        );
    }

    kept
}

/// A short form of the [`substance`], for a task whose input differs from what was sent.
pub(in crate::doors) fn digest_of(messages: &[Message], is_trusted: bool) -> String {
    format!(
        "{:x}",
        fingerprint(&Json::of(&substance(messages, is_trusted)))
    )
}

/// Without white space, which clients trim from each reply.
pub(in crate::doors) fn letters<'a>(parts: impl Iterator<Item = &'a Part>) -> String {
    parts
        .filter(|part| part.is_answer_text())
        .flat_map(|part| part.text().split_whitespace())
        .collect()
}

/// Whether `rounds` are the task's replies up to the wait at `wait_seq`, with the results that the
/// task has had so far.
pub(super) fn are_unchanged(
    rounds: &[Message],
    task: TaskId,
    parts: &[Part],
    wait_seq: u64,
) -> bool {
    let sent = || rounds.iter().flat_map(|message| &message.parts);
    let asked: Vec<_> = asked_calls(parts)
        .into_iter()
        .filter(|asked| asked.wait_seq <= wait_seq)
        .collect();

    let calls: BTreeSet<_> = asked
        .iter()
        .map(|asked| (Some((task, asked.index)), content_of(asked.call)))
        .collect();
    let sent_calls = sent().filter(|part| part.kind == PartKind::ToolCall);
    let has_calls = sent_calls
        .map(|call| (read_call_id(call), content_of(call)))
        .collect::<BTreeSet<_>>()
        == calls;

    let answers = parts.iter().filter(|part| part.kind == PartKind::Answer);
    let answers: HashMap<_, _> = answers
        .filter_map(|answer| Some((answer.string("question")?, answer)))
        .collect();
    let results: HashMap<_, _> = asked
        .iter()
        .filter_map(|asked| {
            Some((
                Some((task, asked.index)),
                as_result(answers.get(&asked.question)?, ""),
            ))
        })
        .collect();
    let has_results = sent()
        .filter(|part| part.kind == PartKind::ToolResult)
        .all(|result| {
            results
                .get(&read_call_id(result))
                .is_none_or(|had| result_text(had) == result_text(result))
        });

    // Many clients return only the calls. A reply may also have had text that followed its wait.
    let text = letters(sent());
    let before_wait = letters(parts.iter().filter(|part| seq_of(part) <= wait_seq));
    let has_text = text.is_empty()
        || text.starts_with(&before_wait) && letters(parts.iter()).starts_with(&text);

    rounds.iter().all(|message| message.role == "assistant") && has_calls && has_results && has_text
}
