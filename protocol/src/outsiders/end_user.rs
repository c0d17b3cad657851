//! What an end user sees of a task and its messages.
//!
//! The *backend* is the application's server. It can set fields that are only for the worker: an
//! *instruction*, which is a hidden message, the *options*, and the system messages of the *context*.

use super::errors::error_for_outsider;
use super::output::question_for_outsider;
use crate::base::json::Json;
use crate::conversations::end_user::has_role;
use crate::conversations::request::TurnInput;
use crate::tasks::record::payment::Payment;
use crate::tasks::record::queue_record::QueueRecord;
use crate::tasks::record::tags::Tags;
use crate::tasks::record::task_hold::TaskHold;
use crate::tasks::record::waits::OpenQuestion;
use crate::tasks::record::{NOBODY, Task, TaskMessage};

/// Returns the copy of a task from which every view for its end user is built.
#[must_use]
pub fn task_for_end_user(task: Task) -> Task {
    let input = shown_input(&task);
    let Task {
        id,
        status,
        client,
        client_owner,
        provider,
        capability,
        input: _,
        input_omitted: _,
        output,
        error,
        max_price: _,
        external_client,
        metadata: _,
        claims: _,
        tags: _,
        hiring: _,
        payment: _,
        created_at,
        updated_at,
        ended_at,
        progress,
        queue,
    } = task;

    Task {
        id,
        status,
        client,
        client_owner,
        provider,
        capability,
        input,
        input_omitted: false,
        output,
        error: error.as_ref().map(error_for_outsider),
        max_price: None,
        external_client,
        metadata: None,
        claims: None,
        tags: Tags::default(),
        hiring: None,
        payment: Payment::default(),
        created_at,
        updated_at,
        ended_at,
        progress,
        queue: shown_record(*queue),
    }
}

fn shown_input(task: &Task) -> Json {
    if !task.has_chat_input() {
        return Json::null();
    }

    let input = TurnInput::from_task(task);
    // A message that only repeats the last imported message may be a system message.
    let shows_message = !input.repeats_context() && !task.is_instruction();
    let TurnInput {
        text,
        message,
        options,
        context,
    } = input;
    Json::from_value(&TurnInput {
        text: if shows_message { text } else { String::new() },
        message: message.filter(|_| shows_message),
        options: options.filter(|_| task.has_end_users_options()),
        context: context.as_ref().map(shown_context),
    })
}

/// Returns the user's and the assistant's messages from a list of imported messages.
fn shown_context(context: &Json) -> Json {
    let mut messages: Vec<Json> = context.parse().unwrap_or_default();
    messages.retain(|message| has_role(message, ["user", "assistant"]));
    Json::from_value(&messages)
}

fn shown_record(record: QueueRecord) -> Box<QueueRecord> {
    let mut shown = QueueRecord::for_named_provider(NOBODY, record.available_at, None);
    shown.attempt = record.attempt;
    shown.links = record.links;
    shown.retry_of = record.retry_of;
    shown.input_needed = record.input_needed;
    shown.is_dead_letter = record.is_dead_letter;
    shown.is_instruction = record.is_instruction;
    shown.waits.is_blocked = record.waits.is_blocked;
    shown.waits.task_hold = record.waits.task_hold.map(|hold| {
        Box::new(TaskHold {
            since: hold.since,
            cause: None,
        })
    });
    // A turn's view derives from these two whether the turn waits for a larger budget.
    shown.options.budget = record.options.budget;
    shown.waits.budget.stopped_tasks = record.waits.budget.stopped_tasks;

    for open in record.waits.open_questions {
        shown.waits.open_questions.push(OpenQuestion {
            question: question_for_outsider(open.question),
            expires_at: open.expires_at,
            expired_at: open.expired_at,
        });
    }
    shown
}

/// Returns those messages about a task that its end user may read.
#[must_use]
pub fn messages_for_end_user(task: &Task, messages: Vec<TaskMessage>) -> Vec<TaskMessage> {
    let staff_answers = &task.queue.waits.staff_answers;

    let mut shown = Vec::new();
    for message in messages {
        let TaskMessage {
            id,
            from_agent_id,
            from_user_id: _,
            content,
            inserted_at,
            unread,
        } = message;
        if staff_answers.contains(&id) {
            continue;
        }

        shown.push(TaskMessage {
            id,
            from_agent_id,
            from_user_id: None,
            content,
            inserted_at,
            unread,
        });
    }
    shown
}
