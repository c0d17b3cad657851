//! What a follower tells its encoder, and when.

use serde_json::{Value, json};

use super::*;
use crate::base::json::Json;
use crate::protocol_endpoints::fixture::*;
use crate::protocol_endpoints::object::object;

/// Writes each of the follower's calls as a sentence.
struct Recorder;

fn note(sentence: String, events: &mut Vec<Object>) {
    events.push(object! { "note": sentence });
}

fn describe(parts: &[StreamPart]) -> String {
    let content = |part: &StreamPart| {
        part.get("data")
            .map_or(part.text(), Json::as_str)
            .to_owned()
    };
    parts
        .iter()
        .map(|part| format!("{}({})", part.kind.as_str(), content(part)))
        .collect()
}

impl Encoder for Recorder {
    fn begin(&mut self, parts: &[StreamPart], is_all: bool, events: &mut Vec<Object>) {
        note(
            format!("begin with {} parts, all: {is_all}", parts.len()),
            events,
        );
    }

    fn write_part(&mut self, part: &StreamPart, events: &mut Vec<Object>) {
        note(describe(std::slice::from_ref(part)), events);
    }

    fn restart(
        &mut self,
        kept: &[StreamPart],
        discarded: &[StreamPart],
        events: &mut Vec<Object>,
    ) -> ResponseFlow {
        note(
            format!("keep {}, discard {}", describe(kept), describe(discarded)),
            events,
        );
        ResponseFlow::Continue
    }

    fn wait(
        &mut self,
        _: &[StreamPart],
        open: &[TaskQuestion],
        events: &mut Vec<Object>,
    ) -> ResponseFlow {
        note(format!("wait for {}", open[0].id), events);
        ResponseFlow::End
    }

    fn end(&mut self, _: &[StreamPart], _: &TaskOutcome, events: &mut Vec<Object>) {
        note("end".into(), events);
    }

    fn interruption_event(&self) -> Object {
        Object::default()
    }
}

fn notes(follower: &mut StreamFollower<Recorder>) -> Vec<String> {
    follower
        .take_events()
        .iter()
        .map(|event| event.text("note").into())
        .collect()
}

/// A follower that has got these outputs since its last events.
fn after_burst(outputs: &[Value]) -> StreamFollower<Recorder> {
    let mut follower = StreamFollower::new(Recorder, TaskOutput::default(), Vec::new());
    follower.take_events();
    chunks_of(outputs)
        .iter()
        .for_each(|chunk| follower.add_chunk(chunk));
    follower
}

#[test]
fn tokens_that_arrive_together_share_an_event_but_updates_of_data_do_not() {
    let data = |n: u8| json!({ "type": "data", "id": "d", "name": "n", "data": n });
    let mut follower = after_burst(&[json!("a"), json!("b"), data(1), data(2)]);
    assert_eq!(notes(&mut follower), ["text(ab)", "data(1)", "data(2)"]);
    assert_eq!(follower.next_read_after_seq(), Some(4));
}

#[test]
fn transient_data_is_shown_and_not_kept() {
    let mut follower = after_burst(&[
        json!("a"),
        json!({ "type": "data", "name": "n", "data": 1, "transient": true }),
    ]);
    assert_eq!(notes(&mut follower), ["text(a)", "data(1)"]);
    assert_eq!(describe(follower.output.parts()), "text(a)");
}

#[test]
fn a_restart_discards_what_follows_the_last_step() {
    let mut follower = after_burst(&[json!("a"), step(), json!("b"), Value::Null, json!("c")]);
    assert_eq!(
        notes(&mut follower),
        [
            "text(a)",
            "step()",
            "text(b)",
            "keep text(a)step(), discard text(b)",
            "text(c)"
        ]
    );
}

#[test]
fn a_response_ends_at_a_wait_and_takes_no_more_chunks() {
    let mut follower = after_burst(&[wait(input())]);
    assert_eq!(notes(&mut follower), ["wait()", "wait for city"]);
    assert!(follower.is_waiting);
    assert_eq!(follower.next_read_after_seq(), None);
    follower.end(&completed());
    assert_eq!(notes(&mut follower), [""; 0]);
}

#[test]
fn a_client_that_has_just_answered_is_not_asked_again_before_its_answer_arrives() {
    let outputs = [
        wait(input()),
        answered("city", json!("Oslo")),
        wait(approval()),
    ];
    let mut follower = StreamFollower::new(
        Recorder,
        output_of(&outputs[..1], None),
        vec!["city".into()],
    );

    assert_eq!(notes(&mut follower), ["begin with 1 parts, all: false"]);
    chunks_of(&outputs)[1..]
        .iter()
        .for_each(|chunk| follower.add_chunk(chunk));
    assert_eq!(notes(&mut follower), ["answer()", "wait()", "wait for ok"]);
}

#[test]
fn a_result_is_the_answer_or_follows_the_text_unless_it_repeats_the_text() {
    let ended_after = |outputs: &[Value]| {
        let mut follower = after_burst(outputs);
        follower.end(&TaskOutcome::completed(Json::from_value("returned")));
        notes(&mut follower)
    };
    assert_eq!(ended_after(&[]), ["text(returned)", "end"]);
    assert_eq!(
        ended_after(&[json!("streamed")]),
        ["text(streamed)", r#"data("returned")"#, "end"]
    );
    assert_eq!(
        ended_after(&[json!("It returned")]),
        ["text(It returned)", "end"]
    );
}

#[test]
fn a_client_of_an_ended_task_gets_all_at_once_with_a_result_for_each_call() {
    let mut follower = StreamFollower::new(
        Recorder,
        output_of(&[call("c")], Some(&failed())),
        Vec::new(),
    );
    assert_eq!(
        notes(&mut follower),
        ["begin with 2 parts, all: true", "end"]
    );
    assert_eq!(follower.output.parts()[1].kind, PartKind::ToolResult);
    assert_eq!(follower.next_read_after_seq(), None);
}
