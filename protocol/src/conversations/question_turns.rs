//! Shows the questions of a background child in its conversation.
//!
//! A chat shows a descendant's question as a part of the turn at the root of the descendant's tree.
//! Once that turn has ended, it takes no more parts. Muster then adds a *question turn*, which gets
//! the copies of the questions in the root's place. No worker runs a question turn. It completes when
//! its questions are closed.

use std::sync::Arc;

use super::conversation::{Conversation, NewTurn};
use super::request::{TurnBusyPolicy, TurnInput};
use crate::base::idempotency::derive_id;
use crate::base::ids::TaskId;
use crate::base::json::Json;
use crate::base::time::Timestamp;
use crate::tasks::lifecycle::event::Signal;
use crate::tasks::lifecycle::job::Job;
use crate::tasks::record::questions::{Respondent, TaskQuestion};
use crate::tasks::record::waits::TaskWaits;
use crate::tasks::record::{NOBODY, Task};

/// The hidden message of a question turn, which a model reads in the history of later turns.
const INSTRUCTION: &str = "A background task has a question for the user.";

/// Returns the descendants whose questions are open on this turn. Call this before applying an
/// event, because a turn forgets its questions when it ends.
pub fn asking_descendants(turn: &Job) -> Vec<TaskId> {
    if turn.conversation_if_turn().is_none() {
        return Vec::new();
    }

    let askers = turn.state.waits.questions().filter_map(|copy| copy.task_id);
    askers.filter(|asker| *asker != turn.id).collect()
}

/// Returns the signal that copies the open questions of `asker` for the end user, if it has any.
/// Another owner's task has none, because a seller must not add turns to a buyer's conversation.
pub fn ask_signal(asker: &Job) -> Option<Signal> {
    let links = &asker.record()?.links;
    if links.conversation.is_none() || links.foreign_ancestor_count > 0 || !asker.will_continue() {
        return None;
    }

    let mut copies: Vec<TaskQuestion> = Vec::new();
    let mut expires_at = None;
    for open in &asker.state.waits.open_questions {
        if open.expired_at.is_none() && open.question.is_answerable_by(Respondent::Client) {
            copies.push(open.question.forwarded(asker.id));
            expires_at = expires_at.max(open.expires_at);
        }
    }
    Some(Signal::Ask(copies, expires_at?))
}

/// Builds a question turn for `asker`, whose root is `ended_turn`. The new turn has that turn's
/// options, because a message that it does not read becomes an ordinary turn.
pub fn new_turn(
    ended_turn: Task,
    asker: &Job,
    conversation: &Conversation,
    now: Timestamp,
) -> Option<NewTurn> {
    let ended_record = &ended_turn.queue;
    let mut record = ended_record.for_retry(ended_turn.id, ended_turn.created_at, now);
    record.retry_of = None;
    record.is_instruction = true;
    record.schedule = None;
    record.post_chain = None;
    record.is_follow_up = false;
    record.options.policy.explicit_options.hard_deadline = false;
    record.waits = TaskWaits {
        is_question_turn: true,
        ..TaskWaits::default()
    };

    let entropy = derive_id(&[asker.id.as_bytes(), &conversation.turn_count.to_be_bytes()]);
    let id = TaskId::new(now, entropy.first_chunk().copied()?);
    let provider = if record.options.policy.has_named_provider {
        ended_turn.provider
    } else {
        NOBODY
    };
    let task = Task {
        provider,
        input: Json::from_value(&TurnInput::from_text(INSTRUCTION.into())),
        input_omitted: false,
        queue: record,
        ..ended_turn.retry(id, now)
    };

    let mut job = Job::new_task(Arc::new(task));
    job.wait_for_predecessors_if(true);
    Some(NewTurn::new(
        job,
        conversation.clone(),
        TurnBusyPolicy::Wait,
    ))
}
