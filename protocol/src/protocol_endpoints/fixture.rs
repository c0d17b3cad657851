//! Test helpers that simulate a worker's output, a client that follows the output, and the response
//! of a server that the relay calls.
//!
//! Tests describe a worker's *outputs* as JSON values. A string is text, an object is a part, and
//! `null` means that the worker crashed and another worker took over.

use proptest::collection::vec;
use proptest::prelude::*;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use super::follower::{Encoder, StreamFollower, TaskOutput, encode_as_sse};
use super::history::{Turn, with_unique_seqs};
use super::object::Object;
use super::relay::response::ResponseReader;
use super::relay::{RelayOutcome, RelayRequest, RelayedTask};
use crate::base::error_code::{ErrorCode, Refusal};
use crate::base::ids::{AgentId, TaskId, UserId};
use crate::base::json::Json;
use crate::base::time::Timestamp;
use crate::conversations::request::TurnRequest;
use crate::limits::Limits;
use crate::streams::chunk::{Chunk, ChunkClaim, ChunkPart, NewChunk};
use crate::streams::fold::PartFolder;
use crate::streams::log::StreamLog;
use crate::streams::part::{PartKind, StreamPart};
use crate::tasks::fixture::TaskBuilder;
use crate::tasks::lifecycle::event::{JobEvent, Signal};
use crate::tasks::lifecycle::job::Job;
use crate::tasks::record::questions::{AnsweredBy, TaskAnswer, TaskQuestion};
use crate::tasks::record::{Task, TaskOutcome, TaskRequest};

pub const TASK: TaskId = TaskId::from_bytes([0x11; 16]);
pub const TASK_ID: &str = "11111111-1111-1111-1111-111111111111";
pub const EARLIER_ID: &str = "22222222-2222-2222-2222-222222222222";
pub const PNG: &str = "data:image/png;base64,AA==";

pub fn parsed<T: DeserializeOwned>(source: impl Serialize) -> T {
    Json::from_value(&source).parse().unwrap()
}

pub fn value(source: impl Serialize) -> Value {
    parsed(source)
}

/// Parses a JSON list of parts, and gives them sequence numbers from 1.
pub fn parts(list: Value) -> Vec<StreamPart> {
    with_unique_seqs(parsed(list))
}

pub fn text(text: &str) -> Value {
    json!({ "type": "text", "text": text })
}

pub fn step() -> Value {
    json!({ "type": "step" })
}

/// Builds a complete call of the tool `pay`.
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

/// The question `city`, which asks for free input.
pub fn input() -> Value {
    json!({ "id": "city", "kind": "input", "prompt": "Which city?" })
}

pub fn completed() -> TaskOutcome {
    TaskOutcome::completed(Json::null())
}

pub fn failed() -> TaskOutcome {
    TaskOutcome::failed(Json::from_value(
        &json!({ "type": "broken", "message": "It broke." }),
    ))
}

/// Builds a task for the capability `code`, with these questions open.
pub fn task_asking(questions: Value) -> Task {
    let task = TaskBuilder::new(TASK, AgentId::from_bytes([1; 16]))
        .owned_by(Some(UserId::from_bytes([2; 16])))
        .queued(&TaskRequest::default())
        .unwrap();
    let mut job = Job::from_stored_task(task, None);
    let questions: Vec<TaskQuestion> = parsed(questions);
    if !questions.is_empty() {
        let ask = Signal::Ask(questions, Timestamp::from_unix_ms(60_000));
        job.apply(&JobEvent::Signal(ask), Timestamp::default(), 0)
            .unwrap();
    }
    job.task().unwrap().clone()
}

/// Asserts that the result is an `invalid_payload` error, and returns the name of the invalid
/// field.
#[track_caller]
pub fn invalid_field<T>(result: Result<T, Refusal>) -> String {
    let refusal = result.err().expect("a refusal");
    assert_eq!(refusal.code, ErrorCode::InvalidPayload);
    refusal.field.unwrap_or_default().into_owned()
}

/// Returns an answer's `question`, `value`, `error` and `reason` fields, without the absent ones.
pub fn answer_fields(answer: &TaskAnswer) -> Value {
    let part: Object = parsed(answer.to_stream_part(AnsweredBy::Client));
    value(part.only(&["question", "value", "error", "reason"]))
}

/// Returns the task input that a worker receives when a backend sends this request.
pub fn worker_input(request: &TurnRequest) -> Value {
    value(request.validate(true, &Limits::default()).unwrap().0)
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
        let mut new_chunk = NewChunk::empty();
        match output {
            Value::Null => claim.attempt += 1,
            Value::String(text) => new_chunk.content = text.clone().into(),
            part => {
                let mut part =
                    StreamPart::parse(&Json::from_value(part), "part", PartKind::ALL).unwrap();
                if part.kind == PartKind::Text {
                    new_chunk.content = part.text.take().unwrap_or_default().into();
                }
                new_chunk.part = Some(ChunkPart::plain(Json::from_value(&part)));
            }
        }

        if !new_chunk.is_empty() {
            chunks.push(log.append(new_chunk.with_claim(claim), Timestamp::default()));
        }
    }

    chunks
}

/// Combines chunks into the output that a client would read.
fn output_after(chunks: &[Chunk], ending: Option<&TaskOutcome>) -> TaskOutput {
    let mut fold = PartFolder::splitting();
    for chunk in chunks {
        fold.add(chunk);
    }

    match ending {
        Some(ending) => TaskOutput::ended(fold, ending.clone()),
        None => TaskOutput::Open(fold),
    }
}

pub fn output_of(outputs: &[Value], ending: Option<&TaskOutcome>) -> TaskOutput {
    output_after(&chunks_of(outputs), ending)
}

/// Returns the events for a client that joins after the first `missed` chunks. If the task has
/// fewer chunks, the client joins after the task has ended.
pub fn join(
    encoder: impl Encoder,
    outputs: &[Value],
    ending: Option<&TaskOutcome>,
    missed: usize,
) -> Vec<Value> {
    let chunks = chunks_of(outputs);
    let (past, future) = chunks.split_at(missed.min(chunks.len()));
    let ending_at_join = if missed > chunks.len() { ending } else { None };
    let output = output_after(past, ending_at_join);

    let mut follower = StreamFollower::new(encoder, output, Vec::new());
    let mut events = follower.take_events();
    for chunk in future {
        follower.add_chunk(chunk);
        events.extend(follower.take_events());
    }

    if let Some(ending) = ending {
        follower.end(ending);
    }

    events.extend(follower.take_events());
    parsed(events)
}

/// Returns the events for a client that receives each chunk as it is written.
pub fn follow(
    encoder: impl Encoder,
    outputs: &[Value],
    ending: Option<&TaskOutcome>,
) -> Vec<Value> {
    join(encoder, outputs, ending, 0)
}

pub fn types(events: &[Value]) -> Vec<&str> {
    events.iter().map(|event| string(&event["type"])).collect()
}

/// Returns the string, or `""` for any other JSON value.
pub fn string(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

/// Builds a conversation turn whose user message is a single text.
pub fn turn(id: &str, message: &str, output: Value) -> Turn {
    let turn = parsed(json!({ "id": id, "message": { "parts": [text(message)] } }));
    Turn {
        parts: parts(output),
        ..turn
    }
}

/// Builds the first attempt of a task that a backend has submitted.
pub fn claimed(earlier: Vec<Turn>, turn: Turn) -> RelayedTask {
    RelayedTask {
        earlier_turns: earlier,
        turn,
        thread_id: "thread".into(),
        attempt: 1,
        is_from_end_user: false,
        allowed_end_user_options: None,
    }
}

/// Builds a task for the message `hi`, whose earlier attempts have written the parts in `output`.
pub fn claimed_after(output: Value) -> RelayedTask {
    claimed(Vec::new(), turn(TASK_ID, "hi", output))
}

/// Formats values as server-sent events. A string is sent without quotes.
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

/// Returns the bytes that a protocol endpoint sends for a task that completes after these outputs.
pub fn response_of<E: Encoder>(encoder: E, outputs: &[Value]) -> Vec<u8> {
    encode_as_sse::<E>(
        &parsed::<Vec<Object>>(follow(encoder, outputs, Some(&completed()))),
        true,
    )
}

/// The result of decoding a server's response in the relay.
#[derive(Debug, PartialEq)]
pub struct DecodedResponse {
    /// The complete parts, without sequence numbers.
    pub parts: Vec<Value>,
    pub outcome: RelayOutcome,
}

impl DecodedResponse {
    pub fn from_byte_slices<'a>(
        (_, decoder): RelayRequest,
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
        for part in &mut parts {
            part.seq = None;
        }

        Self {
            parts: parsed(parts),
            outcome,
        }
    }

    pub fn from_events(exchange: RelayRequest, events: &[Value]) -> Self {
        Self::from_byte_slices(exchange, [sse(events).as_bytes()])
    }

    #[track_caller]
    pub fn questions(&self) -> Vec<Value> {
        let RelayOutcome::NeedsAnswers(questions) = &self.outcome else {
            panic!("asks nothing: {:?}", self.outcome)
        };
        parsed(questions)
    }

    /// Returns the fields of the `task.fail` request that the relay would send.
    #[track_caller]
    pub fn failure(&self) -> Value {
        let RelayOutcome::Failed(failure) = &self.outcome else {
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
    /// The id of each result's call, and the result's output.
    pub results: Vec<(String, String)>,
}

impl Transcript {
    /// Builds the expected transcript without using the code under test. As the manual specifies, a
    /// crashed worker's output after its last `step` part is discarded.
    pub fn from_outputs(outputs: &[Value]) -> Self {
        let mut at_last_step = Self::default();
        let mut transcript = Self::default();
        for output in outputs.iter().filter(|output| output["parent"].is_null()) {
            let field = |name: &str| string(&output[name]);
            match field("type") {
                _ if output.is_null() => transcript = at_last_step.clone(),
                "" => transcript.text += string(output),
                "text" => transcript.text += field("text"),
                "reasoning" => transcript.reasoning += field("text"),
                "tool_call" => transcript.add_arguments(field("id"), field("arguments")),
                "tool_result" => transcript
                    .results
                    .push((field("call").into(), field("output").into())),
                "step" => at_last_step = transcript.clone(),
                _ => {}
            }
        }

        transcript
    }

    pub fn add_arguments(&mut self, call: &str, delta: &str) {
        match self.calls.iter_mut().find(|(id, _)| id == call) {
            Some((_, arguments)) => *arguments += delta,
            None => self.calls.push((call.into(), delta.into())),
        }
    }
}

/// Generates random outputs of a worker. Every tool call gets a result, and the last output is
/// text. If `has_crashes` is true, crashes can occur at any point.
pub fn any_outputs(has_crashes: bool) -> impl Strategy<Value = Vec<Value>> {
    let choices = if has_crashes { 12 } else { 9_u8 };
    vec((0..choices, "[a \"\\\\\né😀]{1,3}"), 0..10).prop_map(|choices| {
        let groups = choices.into_iter().enumerate().map(|(index, (choice, word))| {
            let id = format!("c{index}");
            let partial_call = |arguments: &str| json!({ "type": "tool_call", "id": id, "name": "pay", "arguments": arguments });
            match choice {
                0 | 1 => vec![json!(word)],
                2 => vec![json!({ "type": "reasoning", "text": word })],
                3 => vec![step()],
                4 => vec![call(&id), result(&id, &word)],
                5 => vec![partial_call(r#"{"eur":"#), json!(word), partial_call("1}"), result(&id, &word)],
                6 => vec![json!({ "type": "data", "name": "plan", "data": word })],
                7 => vec![json!({ "type": "file", "url": PNG, "media_type": "image/png" })],
                8 => vec![
                    json!({ "type": "task", "id": id, "name": "research" }),
                    json!({ "type": "text", "parent": id, "text": word }),
                    json!({ "type": "task", "id": id, "status": "completed" }),
                ],
                9 => vec![partial_call("{"), Value::Null],
                _ => vec![Value::Null],
            }
        });
        groups.flatten().chain([json!(".")]).collect()
    })
}

/// Uses few enough cases for an unoptimised build.
pub fn quick_config() -> ProptestConfig {
    ProptestConfig {
        cases: 48,
        failure_persistence: None,
        ..ProptestConfig::default()
    }
}
