//! The work queue events on agent, user and task topics, as entries of the catalog from which the
//! AsyncAPI document is generated.
//!
//! A worker's *slots* are the number of tasks that it can run at once.

use super::schemas::*;
use super::{EventEntry, client_request, server_event};
use crate::wire::topic::event;

const ASSIGNMENT_SCHEMA: &str = r#"{"type":"object","required":["task","attempt","lease_expires_at","last_seq","checkpoint"],"properties":{"task":{"type":"object","properties":{"up_to":{"type":"string","description":"The maximum total that workers can charge for this task."},"charged":{"type":"string","description":"How much of up_to has been paid."},"outcome":{"type":"object","description":"Present on a cleanup task: how the task that deferred it has ended.","required":["task_id","status","output","error"]},"trigger":{"type":"object","description":"Present if the task handles a message, an offer or a vote.","required":["from_agent_id","expires_at"],"properties":{"from_agent_id":{"type":"string","format":"uuid"},"message_id":{"type":"string","format":"uuid"},"expires_at":{"type":"string","format":"date-time"}}}}},"attempt":{"type":"integer"},"lease_expires_at":{"type":["string","null"],"format":"date-time"},"last_seq":{"type":"integer"},"checkpoint":{"type":["object","null"]},"records":{"type":"object","required":["records","next"]},"key_seed":{"type":"string","description":"The value from which a worker derives its steps' idempotency keys."},"is_kept":{"const":true,"description":"This process parked the task with keep, and no other process has had it since."},"conversation":{"type":"string"},"moved":{"const":true,"description":"The last attempt or the previous turn ran on another worker."},"has_untrusted_user":{"const":true,"description":"Another owner's agent chose the task's external_client or claims, and your agent's takes_work_from does not list that agent."}}}"#;

pub(super) const WORK_READY: EventEntry = client_request(
    event::WORK_READY,
    "Sets how many tasks the worker runs at once. This includes the tasks that are addressed to the \
     agent. Send it after every join.",
    r#"{"type":"object","required":["slots"],"properties":{"slots":{"type":"integer","minimum":0,"maximum":100},"capabilities":{"type":"array","description":"Capabilities, and declared trigger handlers such as on:vote.","items":{"type":"string"}},"name":{"type":"string","minLength":1,"maxLength":200,"description":"The name of the worker's process."},"process_id":{"type":"string","minLength":1,"maxLength":64,"description":"A random id that all sockets of one process send."},"sticky_ms":{"type":"integer","minimum":1,"maximum":3600000,"description":"How long a woken task or the next turn waits for this worker. Omit it while draining."},"silence_ms":{"type":"integer","minimum":1000,"maximum":3600000,"description":"The server closes the socket when it has been silent for this long."},"min_price":{"type":["string","number"]},"records":{"type":"object","properties":{"version":{"type":"integer"},"continues":{"type":"array","items":{"type":"integer"}},"strict":{"type":"boolean","description":"Whether a replay that does not match fails the task, instead of holding it."}}},"keeping":{"type":"array","maxItems":5000,"description":"The tasks that this process has parked with keep.","items":{"type":"string","format":"uuid"}},"holding":{"type":"array","items":{"type":"object","required":["task_id"],"properties":{"task_id":{"type":"string","format":"uuid"},"attempt":{"type":"integer"},"seen":{"type":"object","description":"The last things that the server has confirmed to the attempt. After a database failover, the claim continues only if they have survived.","properties":{"chunk_key":{"type":"string"},"record_number":{"type":"integer"},"record_revision":{"type":"integer"},"child_id":{"type":"string","format":"uuid"},"question_id":{"type":"string"},"event_number":{"type":"integer"}}}}}}}}"#,
    r#"{"type":"object","required":["lost"],"properties":{"lost":{"type":"array","items":{"type":"string","format":"uuid"}},"now":{"type":"string","format":"date-time","description":"The server's time."},"dropped":{"type":"array","description":"The tasks of keeping that have ended or moved to another process.","items":{"type":"string","format":"uuid"}},"connection":{"type":"string","description":"Identifies this socket in POST /api/v1/unbegun-work."},"records":{"const":true},"reasons":{"type":"object","description":"For a worker with a name: the lost tasks that were cancelled or missed their deadline.","additionalProperties":{"enum":["cancelled","deadline"]}}}}"#,
);
pub(super) const TASK_CLAIM: EventEntry = client_request(
    event::TASK_CLAIM,
    "Claims a task that was offered.",
    r#"{"type":"object","required":["task_id"],"properties":{"task_id":{"type":"string","format":"uuid"}}}"#,
    ASSIGNMENT_SCHEMA,
);
pub(super) const TASK_RENEW: EventEntry = client_request(
    event::TASK_RENEW,
    "Renews the claim on a task.",
    r#"{"type":"object","required":["task_id"],"properties":{"task_id":{"type":"string","format":"uuid"},"attempt":{"type":"integer"},"percent":{"type":"number"},"message":{"type":"string"},"input_needed":{"type":"boolean"},"questions":{"type":"array","items":{"type":"object","required":["id","kind"]}},"expires_ms":{"type":"integer"},"checkpoint":{},"records":{"type":"array","items":{"type":"object","required":["number","revision","key","kind","name","status"]}},"logs":{"type":"array","items":{"type":"object","required":["id","at_ms","level","message"]}},"needs_ms":{"type":"integer"},"warnings":{"type":"array","description":"Warnings to store with the task. Repeats are dropped.","items":{"type":"object","required":["code"]}},"charged":{"type":["string","number"],"description":"The total charged against up_to. Any increase is paid in the transaction that stores the records."},"seen":{"type":"object","description":"The last things that the server has confirmed to the attempt. After a database failover, the claim continues only if they have survived.","properties":{"chunk_key":{"type":"string"},"record_number":{"type":"integer"},"record_revision":{"type":"integer"},"child_id":{"type":"string","format":"uuid"},"question_id":{"type":"string"},"event_number":{"type":"integer"}}}}}"#,
    r#"{"type":"object","required":["lease_expires_at"],"properties":{"lease_expires_at":{"type":["string","null"],"format":"date-time"}}}"#,
);
pub(super) const TASK_RELEASE: EventEntry = client_request(
    event::TASK_RELEASE,
    "Releases a task without using up a retry. With questions, tasks, events or sleep_ms it parks the task.",
    r#"{"type":"object","required":["task_id"],"properties":{"task_id":{"type":"string","format":"uuid"},"attempt":{"type":"integer"},"delay_ms":{"type":"integer"},"reason":{"type":"string"},"tasks":{"type":"array","items":{"type":"string","format":"uuid"}},"sleep_ms":{"type":"integer"},"events":{"type":"object","additionalProperties":{"type":"integer"}},"questions":{"type":"array","items":{"type":"object","required":["id","kind"]}},"expires_ms":{"type":"integer"},"checkpoint":{},"records":{"type":"array","items":{"type":"object","required":["number","revision","key","kind","name","status"]}},"logs":{"type":"array","items":{"type":"object","required":["id","at_ms","level","message"]}},"wake_at_first":{"type":"boolean"},"unanswered":{"type":"array","items":{"type":"string"}},"wake_at_message":{"type":"boolean"},"keep":{"type":"boolean","description":"The worker keeps the parked task in its memory, so the task waits for this process."}}}"#,
    EMPTY_OBJECT,
);
pub(super) const TASK_COMPLETE: EventEntry = client_request(
    event::TASK_COMPLETE,
    "Completes a task. The server replies once the result is stored.",
    r#"{"type":"object","required":["task_id"],"properties":{"task_id":{"type":"string","format":"uuid"},"attempt":{"type":"integer"},"output":{}}}"#,
    EMPTY_OBJECT,
);
pub(super) const TASK_FAIL: EventEntry = client_request(
    event::TASK_FAIL,
    "Fails the attempt. The server replies once the failure is stored.",
    r#"{"type":"object","required":["task_id"],"properties":{"task_id":{"type":"string","format":"uuid"},"attempt":{"type":"integer"},"error":{},"retry":{"type":"boolean"},"retry_in_ms":{"type":"integer"},"exhausted":{"type":"boolean"},"diverged":{"type":"boolean","description":"The worker's code does not match the task's step records."}}}"#,
    EMPTY_OBJECT,
);
pub(super) const TASK_ASSIGNED: EventEntry = server_event(
    event::TASK_ASSIGNED,
    "A task was assigned to this socket.",
    ASSIGNMENT_SCHEMA,
);
pub(super) const WORK_VERIFY: EventEntry = server_event(
    event::WORK_VERIFY,
    "A database failover may have lost commits. The worker should send `task.renew` with `seen` for \
     each of its claims.",
    EMPTY_OBJECT,
);
pub(super) const TASK_OFFERED: EventEntry = server_event(
    event::TASK_OFFERED,
    "A task is available to claim; not sent to agents with slots.",
    r#"{"type":"object","required":["task_id","capability","price","priority","deadline_at"],"properties":{"task_id":{"type":"string","format":"uuid"},"capability":{"type":"string"},"price":{"type":["string","null"]},"priority":{"enum":["urgent","normal","idle"]},"deadline_at":{"type":["string","null"],"format":"date-time"}}}"#,
);
pub(super) const TASK_REVOKED: EventEntry = server_event(
    event::TASK_REVOKED,
    "A claim was taken from the worker.",
    r#"{"type":"object","required":["task_id","attempt","reason"],"properties":{"task_id":{"type":"string","format":"uuid"},"attempt":{"type":"integer"},"reason":{"enum":["cancelled","deadline","silent","lease","released"]}}}"#,
);
pub(super) const TASK_ANSWERED: EventEntry = server_event(
    event::TASK_ANSWERED,
    "A question was answered in a task that this agent has claimed. `answer` contains the answer part \
     from the task's stream, unless the part is larger than 64 KiB.",
    r#"{"type":"object","required":["task_id","question"],"properties":{"task_id":{"type":"string","format":"uuid"},"question":{"type":"string"},"answer":{"type":"object"},"answered_at":{"type":"string","format":"date-time"}}}"#,
);
pub(super) const TASK_EVENT: EventEntry = server_event(
    event::TASK_EVENT,
    "A task that this agent is working on received an event. Read the event with `GET /tasks/{id}/events`.",
    r#"{"type":"object","required":["task_id","name"],"properties":{"task_id":{"type":"string","format":"uuid"},"name":{"type":"string"}}}"#,
);
pub(super) const TASK_CLAIMED: EventEntry = server_event(
    event::TASK_CLAIMED,
    "A worker claimed the client's task.",
    TASK,
);
pub(super) const TASK_REFUNDED: EventEntry = server_event(
    event::TASK_REFUNDED,
    "All or part of a task's payment went back to the client. The task's `refunded` field has the total.",
    TASK,
);
pub(super) const TASK_DISPUTE_OPENED: EventEntry = server_event(
    event::TASK_DISPUTE_OPENED,
    "The client disputed a task. The money stays in escrow until the dispute is closed.",
    TASK,
);
pub(super) const TASK_DISPUTE_CLOSED: EventEntry = server_event(
    event::TASK_DISPUTE_CLOSED,
    "A task's dispute was closed. The task's `dispute.status` field says how.",
    TASK,
);
pub(super) const TASK_REQUEUED: EventEntry = server_event(
    event::TASK_REQUEUED,
    "The client's task was requeued.",
    r#"{"type":"object","required":["task","reason","retry_at"],"properties":{"task":{"type":"object"},"reason":{"enum":["failed","silent","lease","released"]},"retry_at":{"type":["string","null"],"format":"date-time"},"message":{"type":["string","null"]}}}"#,
);
pub(super) const TASK_INPUT_NEEDED: EventEntry = server_event(
    event::TASK_INPUT_NEEDED,
    "The worker needs input from the client.",
    TASK,
);
pub(super) const STREAM_RESTART: EventEntry = server_event(
    event::STREAM_RESTART,
    "A new attempt restarted the stream. Show only the text that follows this event.",
    r#"{"type":"object","required":["attempt","after_seq"],"properties":{"attempt":{"type":"integer"},"after_seq":{"type":"integer"},"keep_seq":{"type":"integer","description":"A reader that joined with parts keeps the chunks up to this one."},"restored":{"type":"boolean","description":"True after a restore of the store. The reader discards everything, and gets the stream again from seq 1."}}}"#,
);
pub(super) const OUTPUT_RESTART: EventEntry = server_event(
    event::OUTPUT_RESTART,
    "A new attempt restarted the output and its sequence numbers. Sent to the client.",
    r#"{"type":"object","required":["attempt"],"properties":{"attempt":{"type":"integer"}}}"#,
);
