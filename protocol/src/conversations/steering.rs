//! Handles unread steering messages. A steering message is an extra instruction that the client
//! sends to a running turn.
//!
//! A turn may end before its worker has read all steering messages. The unread messages are then
//! combined into one new turn, so that they are not lost. The exception is a cancelled turn, which
//! keeps the unread messages in its own history.
//!
//! A `PartFolder` combines the chunks of a task's output into complete parts.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use serde_json::json;

use super::conversation::{Conversation, NewTurn};
use super::request::{TurnBusyPolicy, TurnInput};
use crate::agents::agent::Agent;
use crate::base::amount::Amount;
use crate::base::error_code::{ErrorCode, Refusal};
use crate::base::idempotency::derive_id;
use crate::base::ids::{MessageId, TaskId};
use crate::base::json::Json;
use crate::base::time::Timestamp;
use crate::departures::require_not_removed;
use crate::streams::fold::PartFolder;
use crate::streams::part::{PartKind, StreamPart};
use crate::tasks::lifecycle::event::JobEffect;
use crate::tasks::lifecycle::job::Job;
use crate::tasks::record::payment::{EscrowState, Payment};
use crate::tasks::record::{NOBODY, Task, TaskMessage, TaskStatus};

/// Returns whether a message is a steering message, which means that it came from the client's side
/// and did not answer a question.
#[must_use]
pub fn is_steering(task: &Task, message: &TaskMessage) -> bool {
    let is_answer = task.queue.waits.answering_messages.contains(&message.id);
    let is_from_client = message
        .from_agent_id
        .map_or(message.from_user_id == task.client_owner, |agent| {
            agent == task.client
        });
    is_from_client && !is_answer
}

/// Returns whether this task keeps unread steering messages in its own history. Only a cancelled
/// turn does. For other turns, the unread messages start a new turn.
#[must_use]
pub fn keeps_unread_messages(task: &Task) -> bool {
    task.status == TaskStatus::Cancelled && task.conversation_if_turn().is_some()
}

/// Appends the unread steering messages to a task's assembled output. A message was read if the
/// output has a `message` part with its id.
///
/// The appended parts are marked `unread`, because no handler has checked their text.
pub fn append_unread_messages(output: &mut PartFolder, task: &Task, messages: &[TaskMessage]) {
    let read_ids = read_message_ids(output.parts());
    let unread = messages
        .iter()
        .filter(|message| is_steering(task, message) && !read_ids.contains(&message.id));
    let to_part = |message: &TaskMessage| {
        StreamPart::new(PartKind::Message)
            .with("id", &message.id)
            .with("unread", &true)
            .with_text(&message.content)
    };
    output.set_trailing_parts(unread.map(to_part).collect());
}

/// Returns whether the task's worker has reported a steering message that it did not read. Other
/// workers may read messages without marking them in their output.
#[must_use]
pub fn has_reported_unread_message(task: &Task) -> bool {
    let mut warnings = task.queue.warnings.iter();
    warnings.any(|warning| warning.code() == "message_unread")
}

/// Marks the steering messages that have no `message` part among the task's output `parts`.
pub fn mark_unread(messages: &mut [TaskMessage], task: &Task, parts: &[StreamPart]) {
    let read_ids = read_message_ids(parts);
    for message in messages {
        message.unread = is_steering(task, message) && !read_ids.contains(&message.id);
    }
}

fn read_message_ids(parts: &[StreamPart]) -> HashSet<MessageId> {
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
    pub messages: Vec<TaskMessage>,
    pub parts: Vec<StreamPart>,
    /// The client's available balance.
    pub balance: Amount,
    /// The agent that the turn is addressed to. This is `None` for a turn in a shared queue, whose
    /// price is checked when an agent claims it.
    pub provider: Option<Box<Agent>>,
}

impl SteeredTurn {
    /// Builds a new turn from the unread steering messages of `ended`, and returns it with the
    /// messages' ids. The new turn's price is subtracted from `funds`. Returns `None` if all
    /// messages were read.
    pub fn into_follow_up_turn(
        self,
        ended: &Job,
        conversation: &Conversation,
        funds: &mut i64,
        is_ledger_required: bool,
        now: Timestamp,
    ) -> Option<(NewTurn, Vec<MessageId>)> {
        let (messages, text) = self.unread_messages(ended)?;
        let old = self.task;
        let input = TurnInput {
            options: TurnInput::from_task(&old).options,
            ..TurnInput::from_text(text)
        };

        // Copy the ended turn's queue options, as a retry would. Then clear the fields that say
        // where the ended turn came from, because the new turn comes from the client's messages.
        let mut record = ended.record()?.for_retry(old.id, old.created_at, now);
        record.retry_of = None;
        record.is_instruction = false;
        record.schedule = None;
        record.post_chain = None;
        record.steering_limits = None;
        record.is_follow_up = true;

        let id = TaskId::new(now, derive_id(&[old.id.as_bytes()]).first_chunk().copied()?);
        let provider = if record.options.policy.has_named_provider {
            old.provider
        } else {
            NOBODY
        };

        let payment = old.payment;
        let mut task = Task {
            provider,
            payment,
            input: Json::from_value(&input),
            queue: record,
            ..old.retry(id, now)
        };

        // An end user's text must not pass as the backend's, or escape that user's budget. So the
        // turn belongs to the end user if any of its messages does.
        let sender = match &ended.state.earlier_end_user_steering {
            Some((message, end_user)) if messages.contains(message) => Some(end_user),
            _ => ended.state.steered_by.as_ref(),
        };
        if let Some(sender) = sender {
            sender.apply_to(&mut task);
        }

        if let Err(refusal) = pay_for(&task, self.provider.as_deref(), is_ledger_required, funds) {
            // Create the turn as a failed turn instead of dropping it, so that the message stays in
            // the history.
            task.status = TaskStatus::Failed;
            task.error = Some(Json::from_value(
                &json!({ "type": refusal.code.reason(), "message": refusal.message_or_default() }),
            ));
            task.ended_at = Some(now);
            task.payment = Payment::default();
        }

        let job = Job::new_task(Arc::new(task));
        Some((
            NewTurn::new(job, conversation.clone(), TurnBusyPolicy::Queue),
            messages,
        ))
    }

    /// Returns the ids of the unread steering messages, and their texts joined together.
    fn unread_messages(&self, ended: &Job) -> Option<(Vec<MessageId>, String)> {
        let read_ids = read_message_ids(&self.parts);
        // Messages that arrived in this transaction are not in the store yet.
        let unstored = ended.effects.iter().filter_map(JobEffect::task_message);
        let texts: HashMap<MessageId, &str> = self
            .messages
            .iter()
            .chain(unstored)
            .map(|message| (message.id, message.content.as_str()))
            .collect();

        let unread = ended
            .state
            .steering_messages
            .iter()
            .filter(|id| !read_ids.contains(id));
        let (ids, unread): (Vec<MessageId>, Vec<&str>) =
            unread.filter_map(|id| Some((*id, *texts.get(id)?))).unzip();
        (!ids.is_empty()).then(|| (ids, unread.join("\n\n")))
    }
}

/// Subtracts a follow-up turn's escrow from `funds`. The turn offers the same price as the turn
/// before it, but is a new order. So the provider must still sell the capability at that price,
/// which must fit the budget's limit on payments (`paid_limit`), and be covered by the funds.
fn pay_for(
    task: &Task,
    provider: Option<&Agent>,
    is_ledger_required: bool,
    funds: &mut i64,
) -> Result<(), Refusal> {
    if let Some(provider) = provider {
        require_not_removed(
            provider,
            &task.capability,
            &task.client_viewer(),
            "capability",
        )?;
    }
    if provider.is_some_and(|provider| !task.pays_enough(provider, is_ledger_required)) {
        return Err(Refusal::with_message(
            ErrorCode::InvalidAmount,
            "The provider now asks for more than the price of the previous turn. Send the message \
             again with the provider's current price.",
        ));
    }

    let price_micros = task.payment.price.unwrap_or_default().micros();
    if task.paid_limit().is_some_and(|max| price_micros > max) {
        return Err(Refusal::new(ErrorCode::BudgetSpent));
    }

    let escrow_micros = if task.payment.escrow == EscrowState::Held {
        price_micros
    } else {
        0
    };
    if escrow_micros > *funds {
        return Err(Refusal::new(ErrorCode::InsufficientBalance));
    }

    *funds -= escrow_micros;
    Ok(())
}

#[cfg(test)]
mod tests;
