//! Builders for the doors' tests: a worker's output, a client that follows it, and a server's
//! response.
//!
//! A worker's *outputs* are written as JSON: a string is text, an object is a part, and `null` is
//! the loss of the worker.

use proptest::collection::vec;
use proptest::prelude::*;
use proptest::test_runner::RngSeed;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use super::follower::{Encoder, Follower, Output, encode};
use super::history::{Turn, numbered};
use super::object::Object;
use super::relay::response::ResponseReader;
use super::relay::{Claimed, Exchange, Outcome};
use crate::base::error_code::{ErrorCode, Refusal};
use crate::base::ids::{AgentId, TaskId, UserId};
use crate::base::json::Json;
use crate::base::time::Timestamp;
use crate::conversations::request::TurnRequest;
use crate::limits::Limits;
use crate::streams::chunk::{Chunk, ChunkClaim, ChunkPart, NewChunk};
use crate::streams::fold::Fold;
use crate::streams::log::StreamLog;
use crate::streams::part::{Part, PartKind};
use crate::tasks::fixture::TaskBuilder;
use crate::tasks::lifecycle::event::{Event, Signal};
use crate::tasks::lifecycle::job::Job;
use crate::tasks::record::questions::{Answer, AnsweredBy, Question};
use crate::tasks::record::{Ending, Task, TaskRequest};

pub const TASK: TaskId = TaskId::from_bytes([0x11; 16]);
pub const TASK_ID: &str = "11111111-1111-1111-1111-111111111111";
pub const EARLIER_ID: &str = "22222222-2222-2222-2222-222222222222";
pub const PNG: &str = "data:image/png;base64,AA==";

pub fn parsed<T: DeserializeOwned>(source: impl Serialize) -> T {
    Json::of(&source).parse().unwrap()
}

pub fn value(source: impl Serialize) -> Value {
    parsed(source)
}

/// The parts of a list, with seqs from 1.
pub fn parts(list: Value) -> Vec<Part> {
    numbered(parsed(list))
}

pub fn text(text: &str) -> Value {
    json!({ "type": "text", "text": text })
}

pub fn step() -> Value {
    json!({ "type": "step" })
}

/// A whole call of the tool `pay`.
pub fn call(id: &str) -> Value {
    json!({ "type": "tool_call", "id": id, "name": "pay", "arguments": r#"{"eur":10}"#, "done": true })
}

pub fn result(call: &str, output: &str) -> Value {
    json!({ "type": "tool_result", "call": call, "output": output })
}

pub fn wait(question: Value) -> Value {
    json!({ "type": "wait", "questions": [question] })
}

pub fn answered(question: &str, value: Value) -> Value {
    json!({ "type": "answer", "question": question, "value": value })
}

/// The question `ok`, which asks to approve the call `c`.
pub fn approval() -> Value {
    json!({ "id": "ok", "kind": "approval", "call": "c" })
}

/// The question `run`, which asks the client to run the call `c`.
pub fn client_tool() -> Value {
    json!({ "id": "run", "kind": "tool", "call": "c" })
}

/// The question `city`.
pub fn input() -> Value {
    json!({ "id": "city", "kind": "input", "prompt": "Which city?" })
}

pub fn completed() -> Ending {
    Ending::completed(Json::null())
}

pub fn failed() -> Ending {
    Ending::failed(Json::of(
        &json!({ "type": "broken", "message": "It broke." }),
    ))
}

/// A queued task for the capability `code`, which shows these open questions.
pub fn task_asking(questions: Value) -> Task {
    let task = TaskBuilder::new(TASK, AgentId::from_bytes([1; 16]))
        .owned_by(Some(UserId::from_bytes([2; 16])))
        .queued(&TaskRequest::default())
        .unwrap();
    let mut job = Job::of_task(task, None);
    let questions: Vec<Question> = parsed(questions);
    if !questions.is_empty() {
        let ask = Signal::Ask(questions, Timestamp::from_unix_ms(60_000));
        job.apply(&Event::Signal(ask), Timestamp::default(), 0)
            .unwrap();
    }
    job.task().unwrap().clone()
}

/// The field that an `invalid_payload` names.
#[track_caller]
pub fn invalid_field<T>(result: Result<T, Refusal>) -> String {
    let refusal = result.err().expect("a refusal");
    assert_eq!(refusal.code, ErrorCode::InvalidPayload);
    refusal.field.unwrap_or_default().into_owned()
}

/// An answer's `question`, and its `value`, `error` and `reason` where it has them.
pub fn answer_fields(answer: &Answer) -> Value {
    let part: Object = parsed(answer.part(AnsweredBy::Client));
    value(part.only(&["question", "value", "error", "reason"]))
}

/// The input that a worker gets for a backend's request.
pub fn worker_input(request: &TurnRequest) -> Value {
    value(request.read(true, &Limits::default()).unwrap().0)
}

pub fn chunks_of(outputs: &[Value]) -> Vec<Chunk> {
    let mut log = StreamLog::default();
    let mut chunks = Vec::new();
    let mut claim = ChunkClaim {
        attempt: 1,
        resume: false,
        is_last: false,
    };

    for output in outputs {
        let mut new = NewChunk::empty();
        match output {
            Value::Null => claim.attempt += 1,
            Value::String(text) => new.content = text.clone().into(),
            part => {
                let mut part = Part::read(&Json::of(part), "part", PartKind::ALL).unwrap();
                if part.kind == PartKind::Text {
                    new.content = part.text.take().unwrap_or_default().into();
                }
                new.part = Some(ChunkPart::plain(Json::of(&part)));
            }
        }

        if !new.is_empty() {
            chunks.push(log.append(new.under(claim), Timestamp::default()));
        }
    }

    chunks
}

/// The output that a client finds after these chunks.
fn output_after(chunks: &[Chunk], ending: Option<&Ending>) -> Output {
    let mut fold = Fold::splitting();
    chunks.iter().for_each(|chunk| fold.add(chunk));
    match ending {
        Some(ending) => Output::ended(fold, ending.clone()),
        None => Output::Open(fold),
    }
}

pub fn output_of(outputs: &[Value], ending: Option<&Ending>) -> Output {
    output_after(&chunks_of(outputs), ending)
}

/// The events of a client that joins after `missed` chunks, or after the end if the task has fewer.
pub fn join(
    encoder: impl Encoder,
    outputs: &[Value],
    ending: Option<&Ending>,
    missed: usize,
) -> Vec<Value> {
    let chunks = chunks_of(outputs);
    let (past, future) = chunks.split_at(missed.min(chunks.len()));
    let output = output_after(past, ending.filter(|_| missed > chunks.len()));
    let mut follower = Follower::new(encoder, output, Vec::new());
    let mut events = follower.take();
    for chunk in future {
        follower.chunk(chunk);
        events.extend(follower.take());
    }

    if let Some(ending) = ending {
        follower.end(ending);
    }

    events.extend(follower.take());
    parsed(events)
}

/// The events of a client that gets each chunk as it is written.
pub fn follow(encoder: impl Encoder, outputs: &[Value], ending: Option<&Ending>) -> Vec<Value> {
    join(encoder, outputs, ending, 0)
}

pub fn types(events: &[Value]) -> Vec<&str> {
    events.iter().map(|event| string(&event["type"])).collect()
}

/// Empty for anything but a string.
pub fn string(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

/// A turn whose message is one text.
pub fn turn(id: &str, message: &str, output: Value) -> Turn {
    let turn = parsed(json!({ "id": id, "message": { "parts": [text(message)] } }));
    Turn {
        parts: parts(output),
        ..turn
    }
}

/// A backend's task at its first attempt.
pub fn claimed(earlier: Vec<Turn>, turn: Turn) -> Claimed {
    Claimed {
        earlier,
        turn,
        thread: "thread".into(),
        attempt: 1,
        is_of_end_user: false,
        end_user_fields: None,
    }
}

/// The task for the message `hi`, of which earlier attempts have written these parts.
pub fn claimed_after(output: Value) -> Claimed {
    claimed(Vec::new(), turn(TASK_ID, "hi", output))
}

/// Server-sent events. A string is sent as it is.
pub fn sse(events: &[Value]) -> String {
    let data = |event: &Value| {
        event
            .as_str()
            .map_or_else(|| event.to_string(), str::to_owned)
    };
    events
        .iter()
        .map(|event| format!("data: {}\n\n", data(event)))
        .collect()
}

/// The bytes that a door sends for a task that completes after these outputs.
pub fn response_of<E: Encoder>(encoder: E, outputs: &[Value]) -> Vec<u8> {
    encode::<E>(
        &parsed::<Vec<Object>>(follow(encoder, outputs, Some(&completed()))),
        true,
    )
}

/// What the relay makes of a response.
#[derive(Debug, PartialEq)]
pub struct Decoded {
    /// Folded, and without seqs.
    pub parts: Vec<Value>,
    pub outcome: Outcome,
}

impl Decoded {
    pub fn of_pieces<'a>(
        (_, decoder): Exchange,
        pieces: impl IntoIterator<Item = &'a [u8]>,
    ) -> Self {
        let mut reader = ResponseReader::new(decoder);
        let mut deltas = Vec::new();
        let outcome = pieces
            .into_iter()
            .find_map(|piece| reader.push(piece, &mut deltas));
        let outcome = outcome.unwrap_or_else(|| reader.end(&mut deltas));
        let mut parts = output_of(&parsed::<Vec<Value>>(deltas), None)
            .parts()
            .to_vec();
        parts.iter_mut().for_each(|part| part.seq = None);
        Self {
            parts: parsed(parts),
            outcome,
        }
    }

    pub fn of(exchange: Exchange, events: &[Value]) -> Self {
        Self::of_pieces(exchange, [sse(events).as_bytes()])
    }

    #[track_caller]
    pub fn questions(&self) -> Vec<Value> {
        let Outcome::Asking(questions) = &self.outcome else {
            panic!("asks nothing: {:?}", self.outcome)
        };
        parsed(questions)
    }

    /// The fields of `task.fail`.
    #[track_caller]
    pub fn failure(&self) -> Value {
        let Outcome::Failed(failure) = &self.outcome else {
            panic!("did not fail: {:?}", self.outcome)
        };
        value(failure.fields())
    }
}

/// What a person sees of an answer, in any protocol.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Transcript {
    pub text: String,
    pub reasoning: String,
    /// Each call's id and arguments.
    pub calls: Vec<(String, String)>,
    /// Each result's call and output.
    pub results: Vec<(String, String)>,
}

impl Transcript {
    /// Reads outputs or parts by the manual's rule, without a fold: a lost worker's output after
    /// its last step is gone.
    pub fn of(outputs: &[Value]) -> Self {
        let mut kept = Self::default();
        let mut all = Self::default();
        for output in outputs.iter().filter(|output| output["parent"].is_null()) {
            let field = |name: &str| string(&output[name]);
            match field("type") {
                _ if output.is_null() => all = kept.clone(),
                "" => all.text += string(output),
                "text" => all.text += field("text"),
                "reasoning" => all.reasoning += field("text"),
                "tool_call" => all.add_arguments(field("id"), field("arguments")),
                "tool_result" => all
                    .results
                    .push((field("call").into(), field("output").into())),
                "step" => kept = all.clone(),
                _ => {}
            }
        }

        all
    }

    pub fn add_arguments(&mut self, call: &str, delta: &str) {
        match self.calls.iter_mut().find(|(id, _)| id == call) {
            Some((_, arguments)) => *arguments += delta,
            None => self.calls.push((call.into(), delta.into())),
        }
    }
}

/// The outputs of a worker that gives each call a result and ends with text. With `has_losses`,
/// workers are lost at any point.
pub fn any_outputs(has_losses: bool) -> impl Strategy<Value = Vec<Value>> {
    let choices = if has_losses { 12 } else { 9_u8 };
    vec((0..choices, "[a \"\\\\\né😀]{1,3}"), 0..10).prop_map(|choices| {
        let each = choices.into_iter().enumerate().map(|(place, (choice, word))| {
            let id = format!("c{place}");
            let half = |arguments: &str| json!({ "type": "tool_call", "id": id, "name": "pay", "arguments": arguments });
            match choice {
                0 | 1 => vec![json!(word)],
                2 => vec![json!({ "type": "reasoning", "text": word })],
                3 => vec![step()],
                4 => vec![call(&id), result(&id, &word)],
                5 => vec![half(r#"{"eur":"#), json!(word), half("1}"), result(&id, &word)],
                6 => vec![json!({ "type": "data", "name": "plan", "data": word })],
                7 => vec![json!({ "type": "file", "url": PNG, "media_type": "image/png" })],
                8 => vec![
                    json!({ "type": "task", "id": id, "name": "research" }),
                    json!({ "type": "text", "parent": id, "text": word }),
                    json!({ "type": "task", "id": id, "status": "completed" }),
                ],
                9 => vec![half("{"), Value::Null],
                _ => vec![Value::Null],
            }
        });
        each.flatten().chain([json!(".")]).collect()
    })
}

/// The same cases at every run, and few enough for an unoptimised build.
pub fn seeded() -> ProptestConfig {
    ProptestConfig {
        cases: 48,
        rng_seed: RngSeed::Fixed(1),
        failure_persistence: None,
        ..ProptestConfig::default()
    }
}
