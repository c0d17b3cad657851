//! Handles unread steering messages. A steering message is an extra instruction that the client
//! sends to a running turn (the task that answers one chat message).
//!
//! If the turn ends before its worker has read them, the messages are not lost. They become one new
//! turn, or they stay in the history if the turn was cancelled.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use serde_json::json;

use super::conversation::{Conversation, NewTurn};
use super::request::{IfBusy, TurnInput};
use crate::base::amount::Amount;
use crate::base::error_code::ErrorCode;
use crate::base::idempotency::id_of;
use crate::base::ids::{MessageId, TaskId};
use crate::base::json::Json;
use crate::base::time::Timestamp;
use crate::streams::fold::Fold;
use crate::streams::part::{Part, PartKind};
use crate::tasks::lifecycle::event::Effect;
use crate::tasks::lifecycle::job::Job;
use crate::tasks::record::payment::{Escrow, Payment};
use crate::tasks::record::{NOBODY, Note, Task, TaskStatus};

/// Returns whether a message is a steering message, which means that it came from the client's side
/// and did not answer a question.
#[must_use]
pub fn is_steering(task: &Task, message: &Note) -> bool {
    let is_answer = task
        .queue
        .as_ref()
        .is_some_and(|record| record.waits.answering_messages.contains(&message.id));
    let is_from_client = message
        .from_agent_id
        .map_or(message.from_user_id == task.client_owner, |agent| {
            agent == task.client
        });
    is_from_client && !is_answer
}

/// Returns whether this task's unread messages stay in its history instead of becoming a new turn.
#[must_use]
pub fn keeps_untaken(task: &Task) -> bool {
    task.status == TaskStatus::Cancelled && task.turn_of().is_some()
}

/// Appends the unread steering messages to a task's assembled output. A message was read if the
/// output has a `message` part with its id.
pub fn add_untaken(output: &mut Fold, task: &Task, messages: &[Note]) {
    let read_ids = taken_in(output.parts());
    let unread = messages
        .iter()
        .filter(|message| is_steering(task, message) && !read_ids.contains(&message.id));
    let to_part = |message: &Note| {
        Part::new(PartKind::Message)
            .with("id", &message.id)
            .with_text(&message.content)
    };
    output.end_with(unread.map(to_part).collect());
}

fn taken_in(parts: &[Part]) -> HashSet<MessageId> {
    let messages = parts.iter().filter(|part| part.kind == PartKind::Message);
    messages
        .filter_map(|part| part.get("id")?.parse().ok())
        .collect()
}

/// The stored data of a turn that received steering messages and is now ending.
#[derive(Debug)]
pub struct SteeredTurn {
    /// The turn's task as it was before it ended, including its input.
    pub task: Task,
    pub notes: Vec<Note>,
    pub parts: Vec<Part>,
    /// The client's available balance.
    pub balance: Amount,
}

impl SteeredTurn {
    /// Builds a new turn from the unread steering messages of `ended`, and returns it with the
    /// messages' ids. The new turn's price is subtracted from `funds`. Returns `None` if all
    /// messages were read.
    pub fn follow_up(
        self,
        ended: &Job,
        conversation: &Conversation,
        funds: &mut i64,
        now: Timestamp,
    ) -> Option<(NewTurn, Vec<MessageId>)> {
        let (messages, text) = self.untaken(ended)?;
        let old = self.task;
        let input = TurnInput {
            options: TurnInput::of_task(&old).options,
            ..TurnInput::of_text(text)
        };

        let mut record = ended.record()?.for_retry(old.id, old.created_at, now);
        record.retry_of = None;
        record.is_instruction = false;
        record.schedule = None;
        record.post_chain = None;
        record.steering_limits = None;
        record.is_follow_up = true;

        let id = TaskId::new(now, id_of(&[old.id.as_bytes()]).first_chunk().copied()?);
        let provider = if record.terms.policy.is_named {
            old.provider
        } else {
            NOBODY
        };

        let payment = old.payment;
        let mut task = Task {
            provider,
            payment,
            input: Json::of(&input),
            queue: Some(record),
            ..old.retry(id, now)
        };

        if let Some(sender) = &ended.work.steered_by {
            sender.apply_to(&mut task);
        }

        let escrow_micros = if payment.escrow == Escrow::Held {
            payment.price.unwrap_or_default().micros()
        } else {
            0
        };
        let fits_budget = task
            .paid_limit()
            .is_none_or(|max| payment.price.unwrap_or_default().micros() <= max);
        if fits_budget && escrow_micros <= *funds {
            *funds -= escrow_micros;
        } else {
            // The turn is created as failed instead of being rejected, so that the message stays in
            // the history.
            let code = if fits_budget {
                ErrorCode::InsufficientBalance
            } else {
                ErrorCode::BudgetSpent
            };

            task.status = TaskStatus::Failed;
            task.error = Some(Json::of(
                &json!({ "type": code.reason(), "message": code.meaning() }),
            ));
            task.ended_at = Some(now);
            task.payment = Payment::default();
        }

        let job = Job::new_task(Arc::new(task));
        Some((
            NewTurn::new(job, conversation.clone(), IfBusy::Queue),
            messages,
        ))
    }

    /// Returns the ids of the unread steering messages, and their texts joined together.
    fn untaken(&self, ended: &Job) -> Option<(Vec<MessageId>, String)> {
        let read_ids = taken_in(&self.parts);
        let unstored = ended.effects.iter().filter_map(Effect::note);
        let texts: HashMap<MessageId, &str> = self
            .notes
            .iter()
            .chain(unstored)
            .map(|message| (message.id, message.content.as_str()))
            .collect();

        let unread = ended
            .work
            .steering
            .iter()
            .filter(|id| !read_ids.contains(id));
        let (ids, unread): (Vec<MessageId>, Vec<&str>) =
            unread.filter_map(|id| Some((*id, *texts.get(id)?))).unzip();
        (!ids.is_empty()).then(|| (ids, unread.join("\n\n")))
    }
}

#[cfg(test)]
mod tests;
