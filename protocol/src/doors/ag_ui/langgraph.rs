//! LangGraph's own form of an interrupt: a `CUSTOM` event asks, and `forwardedProps.command.resume`
//! answers.

use super::AG_UI;
use crate::base::json::Json;
use crate::doors::object::{Object, as_text, object};
use crate::doors::questions::asked_in;
use crate::streams::part::{Part, PartKind};
use crate::tasks::record::questions::Question;

const EVENT: &str = "on_interrupt";

/// The question of a `CUSTOM` event that is LangGraph's interrupt.
pub(super) fn question(event: &Object) -> Option<Question> {
    (event.text("name") == EVENT).then(|| Question {
        extra: AG_UI.wrap(event.only(&["type", "name", "value"])),
        ..Question::input(EVENT.into(), event.get("value").map(as_text))
    })
}

/// The `CUSTOM` event of a question that LangGraph has asked.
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

/// Adds a turn's newest answer to the options, which lack an answer that came through another door.
pub(super) fn with_answer(options: Object, parts: &[Part]) -> Object {
    let is_meant = |answer: &&Part| {
        let id = answer.string("question");
        parts
            .iter()
            .flat_map(asked_in)
            .any(|question| id.as_ref() == Some(&question.id) && event(&question).is_some())
    };
    let Some(answer) = parts
        .last()
        .filter(|part| part.kind == PartKind::Answer)
        .filter(is_meant)
    else {
        return options;
    };

    let forwarded = options.object("forwardedProps");
    let command = object! { "resume": answer.get("value") }.or(forwarded.object("command"));
    options.with("forwardedProps", &forwarded.with("command", &command))
}
