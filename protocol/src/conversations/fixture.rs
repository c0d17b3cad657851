//! Builders for the tests of conversations.

use std::sync::Arc;

use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;

use super::conversation::{Conversation, NewTurn};
use super::request::{TurnBusyPolicy, TurnInput};
use crate::base::error_code::{ErrorCode, Refusal};
use crate::base::ids::{AgentId, ConversationId, TaskId, UserId};
use crate::base::json::Json;
use crate::base::time::Timestamp;
use crate::tasks::fixture::TaskBuilder;
use crate::tasks::lifecycle::event::{JobEvent, WorkerIdentity};
use crate::tasks::lifecycle::job::Job;
use crate::tasks::record::{Task, TaskRequest};

pub const CLIENT: AgentId = AgentId::from_bytes([0xc1; 16]);
pub const WORKER: WorkerIdentity = WorkerIdentity {
    agent: AgentId::from_bytes([0xa0; 16]),
    socket: None,
};

pub fn parsed<T: DeserializeOwned>(source: impl Serialize) -> T {
    Json::from_value(&source).parse().unwrap()
}

pub fn value(source: impl Serialize) -> Value {
    parsed(source)
}

/// Returns the code of an error, and the field that it names.
#[track_caller]
pub fn refusal<T>(result: Result<T, Refusal>) -> (ErrorCode, String) {
    let refusal = result.err().expect("a refusal");
    (refusal.code, refusal.field.unwrap_or_default().into_owned())
}

pub fn invalid_payload(field: &str) -> (ErrorCode, String) {
    (ErrorCode::InvalidPayload, field.into())
}

pub const fn id(number: u8) -> TaskId {
    TaskId::from_bytes([number; 16])
}

/// Builds a task without a named provider, whose input is the message `hi`.
pub fn task(number: u8) -> Task {
    let task = TaskBuilder::new(id(number), CLIENT)
        .owned_by(Some(UserId::from_bytes([2; 16])))
        .queued(&TaskRequest::default())
        .unwrap();
    Task {
        input: Json::from_value(&TurnInput::from_text("hi".into())),
        ..task
    }
}

pub fn empty_conversation() -> Conversation {
    Conversation::new(
        ConversationId::from_bytes([0xcc; 16]),
        "chat",
        &task(1),
        "hi",
    )
}

pub fn new_turn(task: Task, if_busy: TurnBusyPolicy) -> NewTurn {
    NewTurn {
        job: Job::new_task(Arc::new(task)),
        conversation: empty_conversation(),
        previous: None,
        if_busy,
        cannot_be_resent: false,
        poster: None,
        followers: None,
        has_context: false,
        key: None,
        message_fingerprint: 0,
        message_id: None,
    }
}

/// Appends a turn after the conversation's current last turn.
pub fn append(conversation: &mut Conversation, task: Task) -> Job {
    conversation
        .append(&new_turn(task, TurnBusyPolicy::Queue), conversation.head)
        .0
}

#[track_caller]
pub fn apply(job: &mut Job, event: JobEvent) {
    job.apply(&event, Timestamp::default(), 0).unwrap();
}
