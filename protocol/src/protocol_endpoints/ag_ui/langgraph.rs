//! Supports LangGraph's non-standard interrupts in AG-UI. The server asks a question with a
//! `CUSTOM` event, and the client answers in `forwardedProps.command.resume`.

use super::AG_UI;
use crate::base::json::Json;
use crate::protocol_endpoints::object::{Object, as_text, object};
use crate::protocol_endpoints::questions::questions_in;
use crate::streams::part::{PartKind, StreamPart};
use crate::tasks::record::questions::TaskQuestion;

const INTERRUPT_EVENT_NAME: &str = "on_interrupt";

/// Returns the question in a `CUSTOM` event, if the event is a LangGraph interrupt.
pub(super) fn question_from_event(event: &Object) -> Option<TaskQuestion> {
    (event.text("name") == INTERRUPT_EVENT_NAME).then(|| TaskQuestion {
        extra: AG_UI.wrap(event.only(&["type", "name", "value"])),
        ..TaskQuestion::input(INTERRUPT_EVENT_NAME.into(), event.get("value").map(as_text))
    })
}

/// Returns the original `CUSTOM` event, if the question came from a LangGraph interrupt.
pub(super) fn interrupt_event(question: &TaskQuestion) -> Option<Object> {
    Some(AG_UI.fields_in(question.extra.as_ref()))
        .filter(|event| event.kind() == "CUSTOM" && event.text("name") == INTERRUPT_EVENT_NAME)
}

pub(super) fn resume_value(options: &Object) -> Option<Json> {
    options
        .object("forwardedProps")
        .object("command")
        .get("resume")
        .cloned()
}

/// Adds the user's latest answer to the request options, where LangGraph expects it. An AG-UI
/// client puts the answer there itself, but clients of other protocols do not.
pub(super) fn with_answer(options: Object, parts: &[StreamPart]) -> Object {
    let answers_interrupt = |answer: &&StreamPart| {
        let id = answer.string("question");
        parts.iter().flat_map(questions_in).any(|question| {
            id.as_ref() == Some(&question.id) && interrupt_event(&question).is_some()
        })
    };
    let Some(answer) = parts
        .last()
        .filter(|part| part.kind == PartKind::Answer)
        .filter(answers_interrupt)
    else {
        return options;
    };

    let forwarded = options.object("forwardedProps");
    let command =
        object! { "resume": answer.get("value") }.with_defaults(forwarded.object("command"));
    options.with("forwardedProps", &forwarded.with("command", &command))
}
