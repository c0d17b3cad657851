//! Steering messages that a turn's worker did not take. None is lost: they become one new turn, or
//! stay in the history of a turn that was cancelled.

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

/// Whether a note is from the side of the task's client, and has answered no question.
#[must_use]
pub fn is_steering(task: &Task, note: &Note) -> bool {
    let is_answer = task
        .queue
        .as_ref()
        .is_some_and(|record| record.waits.answering_messages.contains(&note.id));
    let is_of_client = note
        .from_agent_id
        .map_or(note.from_user_id == task.client_owner, |agent| {
            agent == task.client
        });
    is_of_client && !is_answer
}

/// Whether no turn follows for the messages that this task has not taken.
#[must_use]
pub fn keeps_untaken(task: &Task) -> bool {
    task.status == TaskStatus::Cancelled && task.turn_of().is_some()
}

/// Ends a fold with the steering messages among `notes` that none of its parts names.
pub fn add_untaken(fold: &mut Fold, task: &Task, notes: &[Note]) {
    let taken = taken_in(fold.parts());
    let untaken = notes
        .iter()
        .filter(|note| is_steering(task, note) && !taken.contains(&note.id));
    let part = |note: &Note| {
        Part::new(PartKind::Message)
            .with("id", &note.id)
            .with_text(&note.content)
    };
    fold.end_with(untaken.map(part).collect());
}

fn taken_in(parts: &[Part]) -> HashSet<MessageId> {
    let messages = parts.iter().filter(|part| part.kind == PartKind::Message);
    messages
        .filter_map(|part| part.get("id")?.parse().ok())
        .collect()
}

/// What the store has of a steered turn that is ending.
#[derive(Debug)]
pub struct SteeredTurn {
    /// The turn's task as it was before its end, with its input.
    pub task: Task,
    pub notes: Vec<Note>,
    pub parts: Vec<Part>,
    /// What the turn's client could put in escrow.
    pub balance: Amount,
}

impl SteeredTurn {
    /// The turn for the messages of `ended` that no `message` part names. It is returned with their
    /// ids. `funds` pays its price.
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

        let held = payment
            .price
            .filter(|_| payment.escrow == Escrow::Held)
            .unwrap_or_default()
            .micros();
        let fits_budget = task
            .paid_limit()
            .is_none_or(|max| payment.price.unwrap_or_default().micros() <= max);
        if fits_budget && held <= *funds {
            *funds -= held;
        } else {
            // Failed and not refused, so that the message stays in the history.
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

        Some((
            NewTurn::new(
                Job::new_task(Arc::new(task)),
                conversation.clone(),
                IfBusy::Queue,
            ),
            messages,
        ))
    }

    fn untaken(&self, ended: &Job) -> Option<(Vec<MessageId>, String)> {
        let taken = taken_in(&self.parts);
        let unstored = ended.effects.iter().filter_map(Effect::note);
        let texts: HashMap<MessageId, &str> = self
            .notes
            .iter()
            .chain(unstored)
            .map(|note| (note.id, note.content.as_str()))
            .collect();

        let untaken = ended.work.steering.iter().filter(|id| !taken.contains(id));
        let (ids, untaken): (Vec<MessageId>, Vec<&str>) = untaken
            .filter_map(|id| Some((*id, *texts.get(id)?)))
            .unzip();
        (!ids.is_empty()).then(|| (ids, untaken.join("\n\n")))
    }
}

#[cfg(test)]
mod tests;
