//! What an outsider reads of a task's output.
//!
//! A worker writes its output for the task's readers, so they get all of it. The server adds the
//! task's questions and answers, as `wait` and `answer` parts. A question with `to: "owner"` is for
//! the staff of the client's owner. An outsider learns only that it was asked, and that it was answered.

use serde::Deserialize;
use serde_json::value::RawValue;

use super::errors::error_of_other_worker;
use crate::base::json::Json;
use crate::conversations::view::{AssembledOutput, TurnView};
use crate::streams::chunk::ChunkHeader;
use crate::streams::part::{PartKind, StreamPart};
use crate::tasks::record::questions::{Respondent, TaskQuestion};

/// The fields of a staff member's answer that a reader needs in order to follow the stream.
const SHOWN_ANSWER_FIELDS: [&str; 5] = ["by", "ends_step", "question", "task_id", "to"];
/// Output without this text has no part for staff, and need not be parsed.
const STAFF_MARKER: &str = r#""to":"owner""#;

/// Returns a question as an outsider sees it.
#[must_use]
pub fn question_for_outsider(question: TaskQuestion) -> TaskQuestion {
    if question.is_answerable_by(Respondent::Client) {
        return question;
    }

    let TaskQuestion {
        id,
        kind,
        call,
        prompt: _,
        schema: _,
        default: _,
        to,
        extra: _,
        ends_step,
        task_id,
    } = question;
    TaskQuestion {
        kind,
        call,
        to,
        ends_step,
        task_id,
        ..TaskQuestion::input(id, None)
    }
}

/// Applies [`question_for_outsider`] to each question.
#[must_use]
pub fn questions_for_outsider(questions: Vec<TaskQuestion>) -> Vec<TaskQuestion> {
    questions.into_iter().map(question_for_outsider).collect()
}

/// Reduces a part to what an outsider sees of it.
pub fn reduce_part(part: &mut StreamPart) {
    if part.kind == PartKind::Wait {
        let questions = part.get("questions").and_then(|list| list.parse().ok());
        let shown = questions_for_outsider(questions.unwrap_or_default());
        part.set("questions", &shown);
    }

    if part.kind == PartKind::Answer && part.get("to").is_some() {
        let mut shown = StreamPart::new(PartKind::Answer);
        for name in SHOWN_ANSWER_FIELDS {
            shown = shown.with_some(name, part.get(name));
        }
        shown.seq = part.seq;
        *part = shown;
    }
}

/// Returns the body of a chunk as an outsider receives it.
#[must_use]
pub fn chunk_for_outsider(body: &Json) -> Json {
    #[derive(Deserialize)]
    struct Body<'a> {
        #[serde(borrow)]
        part: &'a RawValue,
    }

    if !ChunkHeader::parse(body).kind.is_written_by_server() {
        return body.clone();
    }
    let text = body.as_str();
    let Ok(Body { part: encoded }) = serde_json::from_str(text) else {
        return body.clone();
    };
    let Ok(mut part) = serde_json::from_str::<StreamPart>(encoded.get()) else {
        return body.clone();
    };
    reduce_part(&mut part);

    // Only the part is replaced, because the header fields must stay at the front of the body.
    let shown = text.replacen(encoded.get(), Json::from_value(&part).as_str(), 1);
    Json::from_trusted_bytes(shown.into())
}

fn parts_for_outsider(parts: Json) -> Json {
    if !parts.as_str().contains(STAFF_MARKER) {
        return parts;
    }

    let mut shown: Vec<StreamPart> = parts.parse().unwrap_or_default();
    shown.iter_mut().for_each(reduce_part);
    Json::from_value(&shown)
}

/// Returns a task's assembled output as an outsider receives it.
#[must_use]
pub fn output_for_outsider(output: AssembledOutput) -> AssembledOutput {
    let AssembledOutput { parts, last_seq } = output;
    AssembledOutput {
        parts: parts_for_outsider(parts),
        last_seq,
    }
}

/// Returns a turn of a buyer's conversation for a seller that has not run this turn. The seller needs
/// the conversation's messages and answers for its own turn.
#[must_use]
pub fn turn_for_seller(turn: TurnView) -> TurnView {
    let TurnView {
        id,
        conversation_id,
        previous_task_id,
        siblings,
        status,
        error,
        message,
        is_instruction,
        options,
        context,
        parts,
        questions,
        is_waiting_for_budget,
        is_held,
        last_seq,
        created_at,
        existed,
    } = turn;
    TurnView {
        id,
        conversation_id,
        previous_task_id,
        siblings,
        status,
        error: error.as_ref().map(error_of_other_worker),
        message,
        is_instruction,
        options,
        context,
        parts: parts.map(parts_for_outsider),
        questions: questions_for_outsider(questions),
        is_waiting_for_budget,
        is_held,
        last_seq,
        created_at,
        existed,
    }
}
