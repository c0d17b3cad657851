//! The task and conversation requests that an agent sends on its own topic, as entries of the
//! catalog from which the AsyncAPI document is generated.

use super::{EventEntry, client_request};
use crate::wire::topic::event;

const CONVERSATION_NAME_SCHEMA: &str = r#"{"type":"object","required":["conversation"],"properties":{"conversation":{"type":"string"},"external_client":{"type":"string"}}}"#;
const CONVERSATION_SCHEMA: &str =
    r#"{"type":"object","required":["id","name","title","metadata","head_task_id","version"]}"#;

pub(super) const TASK_CREATE: EventEntry = client_request(
    event::TASK_CREATE,
    "Creates a task, with the fields of POST /api/v1/tasks.",
    r#"{"type":"object","required":["capability"],"properties":{"capability":{"type":"string"},"input":{},"parent_task_id":{"type":"string","format":"uuid"},"idempotency_key":{"type":"string"},"agreement_id":{"type":"string","format":"uuid"},"up_to":{"type":["string","number"],"description":"Held in escrow for the charges of the worker. The rest is refunded."},"stream":{"type":"boolean","description":"Whether each claim of this child wakes its parked parent."}}}"#,
    r#"{"type":"object","required":["id","status"],"properties":{"id":{"type":"string","format":"uuid"},"status":{"type":"string"}}}"#,
);
pub(super) const TASK_ANSWER: EventEntry = client_request(
    event::TASK_ANSWER,
    "Answers questions, and returns the questions that are still open.",
    r#"{"type":"object","required":["task_id","answers"],"properties":{"task_id":{"type":"string","format":"uuid"},"answers":{"type":"array","items":{"type":"object","required":["question"]}},"options":{}}}"#,
    r#"{"type":"object","required":["questions"],"properties":{"questions":{"type":"array"}}}"#,
);
pub(super) const TASK_MESSAGE: EventEntry = client_request(
    event::TASK_MESSAGE,
    "Sends a message to a task's client or provider. A message from the client answers a question or steers a turn.",
    r#"{"type":"object","required":["task_id","content"],"properties":{"task_id":{"type":"string","format":"uuid"},"content":{"type":"string"}}}"#,
    r#"{"type":"object","required":["id"],"properties":{"id":{"type":"string","format":"uuid"}}}"#,
);
pub(super) const TASK_CANCEL: EventEntry = client_request(
    event::TASK_CANCEL,
    "Cancels a task and its open children.",
    r#"{"type":"object","required":["task_id"],"properties":{"task_id":{"type":"string","format":"uuid"},"reason":{"type":"string"},"descendants":{"type":"boolean"}}}"#,
    r#"{"type":"object","required":["id","status"],"properties":{"id":{"type":"string","format":"uuid"},"status":{"type":"string"}}}"#,
);
pub(super) const TASK_HISTORY: EventEntry = client_request(
    event::TASK_HISTORY,
    "Returns the turns up to a task, oldest first. Pass the cursor to get older turns.",
    r#"{"type":"object","required":["task_id"],"properties":{"task_id":{"type":"string","format":"uuid"},"limit":{"type":"integer"},"cursor":{"type":"string"}}}"#,
    r#"{"type":"object","required":["turns","cursor"],"properties":{"turns":{"type":"array"},"cursor":{"type":["string","null"]}}}"#,
);
pub(super) const CONVERSATION_SEND: EventEntry = client_request(
    event::CONVERSATION_SEND,
    "Adds a turn, with the fields of POST /api/v1/conversations/{name}/turns.",
    r#"{"type":"object","required":["conversation","message"],"properties":{"conversation":{"type":"string"},"external_client":{"type":"string"},"message":{},"capability":{"type":"string"},"key":{"type":"string"}}}"#,
    r#"{"type":"object","required":["id","status"],"properties":{"id":{"type":"string","format":"uuid"},"status":{"type":"string"}}}"#,
);
pub(super) const CONVERSATION_STOP: EventEntry = client_request(
    event::CONVERSATION_STOP,
    "Cancels a conversation's open turns. With `descendants: true`, it also cancels the open tasks that \
     any of the turns started.",
    CONVERSATION_NAME_SCHEMA,
    r#"{"type":"object","required":["cancelled"],"properties":{"cancelled":{"type":"array","items":{"type":"string","format":"uuid"}}}}"#,
);
pub(super) const CONVERSATION_LIST: EventEntry = client_request(
    event::CONVERSATION_LIST,
    "Lists conversations, with the most recently active first.",
    r#"{"type":"object","properties":{"external_client":{"type":"string"},"cursor":{"type":"string"}}}"#,
    r#"{"type":"object","required":["conversations","cursor"],"properties":{"conversations":{"type":"array"},"cursor":{"type":["string","null"]}}}"#,
);
pub(super) const CONVERSATION_GET: EventEntry = client_request(
    event::CONVERSATION_GET,
    "Shows a conversation.",
    CONVERSATION_NAME_SCHEMA,
    CONVERSATION_SCHEMA,
);
pub(super) const CONVERSATION_UPDATE: EventEntry = client_request(
    event::CONVERSATION_UPDATE,
    "Sets a conversation's title, metadata or head.",
    r#"{"type":"object","required":["conversation"],"properties":{"conversation":{"type":"string"},"external_client":{"type":"string"},"title":{"type":"string"},"metadata":{},"head_task_id":{"type":"string","format":"uuid"}}}"#,
    CONVERSATION_SCHEMA,
);
pub(super) const CONVERSATION_DELETE: EventEntry = client_request(
    event::CONVERSATION_DELETE,
    "Stops a conversation, and erases its content.",
    CONVERSATION_NAME_SCHEMA,
    r#"{"type":"object"}"#,
);
