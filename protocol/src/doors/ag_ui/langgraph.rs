//! Supports LangGraph's non-standard interrupts in AG-UI. The server asks a question with a
//! `CUSTOM` event, and the client answers in `forwardedProps.command.resume`.

use super::AG_UI;
use crate::base::json::Json;
use crate::doors::object::{Object, as_text, object};
use crate::doors::questions::asked_in;
use crate::streams::part::{Part, PartKind};
use crate::tasks::record::questions::Question;

const EVENT: &str = "on_interrupt";

/// Returns the question in a `CUSTOM` event, if the event is a LangGraph interrupt.
pub(super) fn question(event: &Object) -> Option<Question> {
    (event.text("name") == EVENT).then(|| Question {
        extra: AG_UI.wrap(event.only(&["type", "name", "value"])),
        ..Question::input(EVENT.into(), event.get("value").map(as_text))
    })
}

/// Returns the original `CUSTOM` event, if the question came from a LangGraph interrupt.
pub(super) fn event(question: &Question) -> Option<Object> {
    Some(AG_UI.fields_in(question.extra.as_ref()))
        .filter(|event| event.kind() == "CUSTOM" && event.text("name") == EVENT)
}

pub(super) fn answer_in(options: &Object) -> Option<Json> {
    options
        .object("forwardedProps")
        .object("command")
        .get("resume")
        .cloned()
}

/// Adds the turn's newest answer to the options. The options lack the answer if it was sent through
/// another protocol.
pub(super) fn with_answer(options: Object, parts: &[Part]) -> Object {
    let answers_interrupt = |answer: &&Part| {
        let id = answer.string("question");
        parts
            .iter()
            .flat_map(asked_in)
            .any(|question| id.as_ref() == Some(&question.id) && event(&question).is_some())
    };
    let Some(answer) = parts
        .last()
        .filter(|part| part.kind == PartKind::Answer)
        .filter(answers_interrupt)
    else {
        return options;
    };

    let forwarded = options.object("forwardedProps");
    let command = object! { "resume": answer.get("value") }.or(forwarded.object("command"));
    options.with("forwardedProps", &forwarded.with("command", &command))
}
