//! Updates related tasks within a batch: parents and their children, and the turns of a
//! conversation.
//!
//! A change to one task reaches its relatives as a *signal*, an internal notification that is
//! applied in the same transaction, before the next event. For example, a child that ends wakes its
//! parent.
//!
//! A signal never ends a task. Ending a task requires the lock on its stream, and the batch has
//! locked only the streams of tasks that have an event. So a signal only marks the task as
//! cancelled, and the task ends at its next event. That event is usually a timer tick that follows
//! at once. Cancelling a large tree of tasks therefore takes many small transactions, and any node
//! can finish the work.
//!
//! A *steering message* is a correction that a user sends to a running turn. Editing a message
//! starts a new *branch* of the conversation.
//!
//! A conversation's `head` is the last turn of its current branch. Its `version` increases with
//! every change, so that clients can request only the changes since a version.

use std::collections::{BTreeMap, HashMap, HashSet, VecDeque};

use super::batch::{Batch, ConversationChanges};
use super::open_limits;
use crate::base::error_code::{ErrorCode, Refusal};
use crate::base::ids::{AgentId, ConversationId, TaskId};
use crate::base::time::Timestamp;
use crate::conversations::conversation::{
    Conversation, ConversationOwner, NewTurn, TurnEntry, TurnPlacement, TurnPosition, no_such_turn,
};
use crate::conversations::question_turns;
use crate::conversations::steering::SteeredTurn;
use crate::conversations::view::TurnChange;
use crate::limit;
use crate::limits::{Limit, Limits};
use crate::rules::open_tasks::OpenTaskCounts;
use crate::rules::rulebook::Rulebook;
use crate::tasks::lifecycle::event::{JobEffect, JobEvent, Signal, WorkerAction};
use crate::tasks::lifecycle::job::Job;
use crate::tasks::lifecycle::signals;
use crate::tasks::lifecycle::state::JobPhase;
use crate::tasks::record::questions::TaskQuestion;
use crate::tasks::record::{Task, TaskOutcome, TaskStatus};
use crate::tasks::repeated_key::erased_key_error;

pub(super) type JobsById = BTreeMap<TaskId, Job>;

/// The records that the store must read before the batch can continue.
#[derive(Debug, PartialEq, Eq)]
pub enum MissingRecords {
    Jobs(Vec<TaskId>),
    /// The details of a turn that has ended with unhandled steering messages.
    SteeredTurn(TaskId),
    /// The ended turn whose descendant needs a question turn. The store puts it in
    /// [`TaskRelations::ended_turn`].
    EndedTurn(TaskId),
    /// The open descendants that must get this signal. The store passes them to
    /// [`TaskRelations::send_to_all`].
    OpenDescendants(AbandonedTree, Signal),
}

/// Tells the store where to search for the descendants of a task that has just failed or was
/// cancelled.
#[derive(Debug, PartialEq, Eq)]
pub struct AbandonedTree {
    /// The task, and the earlier tasks whose children it has inherited.
    pub roots: Vec<TaskId>,
    /// The tasks that have completed in this batch, which their stored rows do not show yet.
    pub just_completed: Vec<TaskId>,
}

impl AbandonedTree {
    /// Returns `None` unless the job may have abandoned descendants.
    #[must_use]
    pub fn of<'a>(job: &Job, batch_jobs: impl Iterator<Item = &'a Job>) -> Option<Self> {
        let task = job
            .task()
            .filter(|_| job.may_have_abandoned_descendants())?;
        let completed_jobs = batch_jobs.filter(|other| other.has_just_completed());
        Some(Self {
            roots: task.predecessors().chain([task.id]).collect(),
            just_completed: completed_jobs.map(|other| other.id).collect(),
        })
    }
}

/// The conversations and pending signals of one batch. The store fills in the public fields.
#[derive(Default)]
pub struct TaskRelations {
    /// The conversations that the transaction has locked.
    pub conversations: BTreeMap<ConversationId, Conversation>,
    /// The stored turns that new turns refer to, either as their predecessor or by idempotency key.
    pub referenced_turns: Vec<TurnEntry>,
    /// The idempotency keys of new turns that erased turns had.
    pub erased_turn_keys: HashSet<[u8; 16]>,
    /// The number of conversations that an owner or an agent already has. For each conversation
    /// that this batch creates, the map has two counts. One is for the conversation's owner,
    /// usually an end user. The other is for the agent that submits the conversation's tasks.
    pub conversation_counts: HashMap<[u8; 16], usize>,
    /// The initial version number of each new conversation. Its first change gets the next number.
    pub base_versions: HashMap<ConversationId, u64>,
    pub steered_turn: Option<SteeredTurn>,
    pub ended_turn: Option<Task>,
    /// The open turns that are instructions. The store reads them only for conversations that are
    /// nearly full or get a new branch.
    pub open_instructions: HashSet<TaskId>,
    pub open_counts: OpenTaskCounts,
    new_turns: Vec<TurnEntry>,
    moved_turns: Vec<(TaskId, TaskId)>,
    carried_instructions: Vec<(TaskId, TurnPosition)>,
    /// The signals that have not been delivered yet, each with its recipient.
    signals: VecDeque<(TaskId, Signal)>,
    /// The turns that have ended with unhandled steering messages, which may become a follow-up
    /// turn.
    steered_turn_ids: Vec<TaskId>,
    /// The background children that may have questions which no open turn shows.
    unseen_asker_ids: Vec<TaskId>,
    /// The tasks that have ended, and may have open descendants below a completed child.
    abandoning_task_ids: Vec<TaskId>,
    /// The tasks that the store has already been asked to read.
    requested_task_ids: HashSet<TaskId>,
    /// The balance, in millionths, that each client has left to pay for follow-up turns.
    balances: HashMap<AgentId, i64>,
}

fn check_below_limit(count: usize, limit: Limit) -> Result<(), Refusal> {
    if count < limit.value {
        Ok(())
    } else {
        Err(limit.refusal(ErrorCode::LimitReached))
    }
}

/// Returns whether a job ignores this signal. A user's new message can interrupt, and so cancel,
/// the conversation's open turns. A waiting instruction, such as a reminder, ignores the
/// interruption. The user has not seen that instruction, and so cannot have meant to cancel it.
fn ignores_signal(job: &Job, signal: &Signal) -> bool {
    matches!(signal, Signal::Interrupt(_))
        && matches!(job.state.phase, JobPhase::BehindEarlierTask(_))
        && job.task().is_some_and(Task::is_instruction)
}

/// Returns whether this job is a scheduled turn that a user is now waiting for. When a user sends a
/// new message, each open turn of the conversation receives the signal `CancelIfAskingOrHeld`. The user's
/// message cannot be answered until those turns have ended.
///
/// The caller moves such a scheduled turn to the front of its queue. Otherwise, the user could wait
/// behind many other scheduled tasks.
fn delays_user_turn(job: &Job, signal: &Signal) -> bool {
    matches!(signal, Signal::CancelIfAskingOrHeld(_))
        && job.task().and_then(Task::schedule).is_some()
}

/// Rejects a turn that would recreate a deleted conversation. Such a turn arrives if a task posts a
/// message, or a client retries a turn, just as the conversation is deleted. Deleting a
/// conversation also cancels its tasks. So it is safe to accept a task's message as long as that
/// task has not ended and is not being cancelled.
fn check_not_recreating_conversation(
    jobs: &JobsById,
    turn: &NewTurn,
    conversation_exists: bool,
) -> Result<(), Refusal> {
    if turn
        .poster
        .is_some_and(|poster| !jobs.get(&poster).is_some_and(Job::will_continue))
    {
        return Err(Refusal::with_message(
            ErrorCode::TaskNotActive,
            "the message was not added to the conversation, because the task that sent it has ended or is \
             being cancelled",
        ));
    }

    if !conversation_exists && turn.job.task().is_some_and(Task::is_retry) {
        return Err(ErrorCode::NotFound.into());
    }

    Ok(())
}

impl TaskRelations {
    /// Requests the jobs among `ids` that are not loaded. Each job is requested only once, because
    /// a job that does not exist would otherwise be requested forever.
    fn request_jobs(&mut self, jobs: &JobsById, mut ids: Vec<TaskId>) -> Option<MissingRecords> {
        ids.retain(|id| !jobs.contains_key(id) && self.requested_task_ids.insert(*id));
        (!ids.is_empty()).then_some(MissingRecords::Jobs(ids))
    }

    /// If the event makes a task ask questions, requests the task's ancestors from the store. A
    /// task's questions also count against the limits of the top-level task in its tree, so
    /// [`Self::check_limits`] needs the ancestors.
    pub(super) fn missing_for_event(
        &mut self,
        jobs: &JobsById,
        task_id: TaskId,
        event: &JobEvent,
    ) -> Option<MissingRecords> {
        event.questions().first()?;
        self.request_jobs(jobs, jobs.get(&task_id)?.record()?.links.ancestors.clone())
    }

    /// Requests the open turns that a new turn may cancel. [`Self::add_turn`] needs them only if a
    /// rule limits open tasks.
    pub(super) fn missing_for_turn(
        &mut self,
        jobs: &JobsById,
        turn: &NewTurn,
    ) -> Option<MissingRecords> {
        if self.open_counts.is_empty() || turn.cannot_be_resent {
            return None;
        }
        self.request_jobs(
            jobs,
            self.conversations
                .get(&turn.conversation.id)?
                .open_turns
                .clone(),
        )
    }

    pub(super) fn check_limits(
        &self,
        jobs: &JobsById,
        job: &Job,
        event: &JobEvent,
        limits: &Limits,
    ) -> Result<(), Refusal> {
        let Some(task) = job.task().filter(|task| !task.status.is_final()) else {
            return Ok(());
        };

        match event {
            JobEvent::WorkerCall(worker, _, WorkerAction::Wait(wait))
                if worker.agent == task.provider =>
            {
                let new_questions = job.state.waits.new_questions(&wait.questions);
                if new_questions.is_empty() {
                    return Ok(());
                }

                let root = job
                    .record()
                    .and_then(|record| jobs.get(&record.links.root()?));
                root.into_iter().chain([job]).try_for_each(|job| {
                    job.state
                        .waits
                        .check_question_limits(&new_questions, limits)
                })?;
                new_questions
                    .iter()
                    .try_for_each(TaskQuestion::check_schema)
            }
            JobEvent::AddChild { .. } | JobEvent::AddRetriedChild(_) => check_below_limit(
                job.state.open_children.len(),
                limit!(limits, open_children_max),
            ),
            JobEvent::Message(..) => {
                check_below_limit(
                    job.state.steering_messages.len() + job.state.waits.answering_messages.len(),
                    limit!(limits, notes_per_task_max),
                )?;
                // Check the conversation's length now, while the message can still be rejected. A
                // steering message is a user's correction to a running turn. If that turn ends
                // without handling the message, the message becomes a new turn, and it is then too
                // late to return an error.
                let conversation = task
                    .conversation_if_turn()
                    .and_then(|id| self.conversations.get(&id));
                conversation.map_or(Ok(()), |conversation| conversation.check_length(limits))
            }
            _ => Ok(()),
        }
    }

    /// Applies an event to a job, and queues the resulting signals for related tasks.
    pub(super) fn apply_event(
        &mut self,
        job: &mut Job,
        event: &JobEvent,
        batch: &Batch,
    ) -> Result<(), Refusal> {
        let earlier_effect_count = job.effects.len();
        let asking_descendants = question_turns::asking_descendants(job);
        let result = job.apply(event, batch.now, batch.jitter);

        if job.state.status() == TaskStatus::Completed {
            self.unseen_asker_ids.extend(asking_descendants);
        }

        for effect in &job.effects[earlier_effect_count..] {
            self.signals.extend(signals::caused_by(job, effect));
            if matches!(effect, JobEffect::Ended(..)) && job.may_have_abandoned_descendants() {
                self.abandoning_task_ids.push(job.id);
            }

            if let JobEffect::Ended(outcome, _) = effect
                && let Some(conversation) = job
                    .conversation_if_turn()
                    .and_then(|id| self.conversations.get_mut(&id))
            {
                let next_turn = conversation.end_turn(job.id, job.may_leave_cleanups(), batch.now);
                self.signals.extend(next_turn);
                if outcome.status != TaskStatus::Cancelled
                    && !job.state.steering_messages.is_empty()
                    && !conversation.is_deleted
                {
                    self.steered_turn_ids.push(job.id);
                }
            }
        }

        result
    }

    /// Delivers signals until none is left, or until the store must read more records.
    pub(super) fn deliver_signals(
        &mut self,
        jobs: &mut JobsById,
        batch: &Batch,
    ) -> Option<MissingRecords> {
        if let Some(steered) = self.steered_turn.take() {
            self.add_follow_up(jobs, steered, batch);
        }

        loop {
            if self.signals.is_empty()
                && let Some(missing) = self.show_unseen_questions(jobs, batch)
            {
                return Some(missing);
            }
            if self.signals.is_empty() {
                break;
            }

            if let Some(missing) =
                self.request_jobs(jobs, self.signals.iter().map(|(id, _)| *id).collect())
            {
                return Some(missing);
            }

            for (id, signal) in std::mem::take(&mut self.signals) {
                // The store does not load a task that has ended in an earlier batch.
                if let Signal::Ask(copies, _) = &signal
                    && jobs
                        .get(&id)
                        .is_none_or(|root| root.state.status().is_final())
                {
                    let asker = copies.first().and_then(|copy| copy.task_id);
                    self.unseen_asker_ids.extend(asker);
                }
                self.apply_signal(jobs, id, signal, batch);
            }
        }

        if let Some(job) = self.abandoning_task_ids.pop().and_then(|id| jobs.get(&id))
            && let Some(tree) = AbandonedTree::of(job, jobs.values())
        {
            let signal = job.signal_for_descendant(TaskOutcome::ANCESTOR_ENDED);
            return Some(MissingRecords::OpenDescendants(tree, signal));
        }
        self.steered_turn_ids.pop().map(MissingRecords::SteeredTurn)
    }

    pub fn send_to_all(&mut self, receivers: Vec<TaskId>, signal: &Signal) {
        let signals = receivers.into_iter().map(|id| (id, signal.clone()));
        self.signals.extend(signals);
    }

    /// Copies the questions of background children to their question turns, which are added if
    /// necessary.
    fn show_unseen_questions(
        &mut self,
        jobs: &mut JobsById,
        batch: &Batch,
    ) -> Option<MissingRecords> {
        while let Some(&asker_id) = self.unseen_asker_ids.last() {
            let earlier_turn = jobs
                .get(&asker_id)
                .and_then(|asker| asker.state.waits.question_turn);
            let needed_ids = earlier_turn.into_iter().chain([asker_id]).collect();
            if let Some(missing) = self.request_jobs(jobs, needed_ids) {
                return Some(missing);
            }

            if let Some(asker) = jobs.get(&asker_id)
                && let Some(signal) = question_turns::ask_signal(asker)
            {
                let is_open = |turn: &TaskId| jobs.get(turn).is_some_and(Job::will_continue);
                if let Some(turn) = earlier_turn.filter(is_open) {
                    self.apply_signal(jobs, turn, signal, batch);
                } else if let Some(ended_turn) = self.ended_turn.take() {
                    self.add_question_turn(jobs, ended_turn, asker_id, signal, batch);
                } else if let Some(root) = asker.task().and_then(Task::root) {
                    return Some(MissingRecords::EndedTurn(root));
                }
            }
            self.unseen_asker_ids.pop();
        }
        None
    }

    fn add_question_turn(
        &mut self,
        jobs: &mut JobsById,
        ended_turn: Task,
        asker_id: TaskId,
        questions: Signal,
        batch: &Batch,
    ) -> Option<()> {
        let conversation = self
            .conversations
            .get(&ended_turn.conversation_if_turn()?)?;
        if conversation.is_deleted || conversation.check_length(&batch.limits).is_err() {
            return None;
        }

        let asker = jobs.get_mut(&asker_id)?;
        let turn = question_turns::new_turn(ended_turn, asker, conversation, batch.now)?;
        asker.set_question_turn(turn.job.id, batch.now);

        let is_next = conversation.open_turns.is_empty();
        self.append_turn(jobs, &turn, conversation.head);
        self.apply_signal(jobs, turn.job.id, questions, batch);
        if is_next {
            self.apply_signal(jobs, turn.job.id, Signal::PredecessorsEnded, batch);
        }
        Some(())
    }

    fn apply_signal(&mut self, jobs: &mut JobsById, id: TaskId, signal: Signal, batch: &Batch) {
        if let Some(job) = jobs
            .get_mut(&id)
            .filter(|job| !ignores_signal(job, &signal))
        {
            if delays_user_turn(job, &signal) {
                job.move_to_front();
            }
            // The state machine never rejects a signal.
            let _ = self.apply_event(job, &JobEvent::Signal(signal), batch);
        }
    }

    /// Turns the unhandled steering messages of an ended turn into a new turn.
    fn add_follow_up(
        &mut self,
        jobs: &mut JobsById,
        steered: SteeredTurn,
        batch: &Batch,
    ) -> Option<()> {
        let ended_job = jobs.get_mut(&steered.task.id)?;
        let conversation = self.conversations.get(&ended_job.conversation_if_turn()?)?;
        let balance = self
            .balances
            .entry(steered.task.client)
            .or_insert(steered.balance.micros());

        let (turn, messages) = steered.into_follow_up_turn(
            ended_job,
            conversation,
            balance,
            batch.is_ledger_required,
            batch.now,
        )?;
        ended_job.mark_messages_consumed(messages);
        self.append_turn(jobs, &turn, conversation.head);
        Some(())
    }

    fn find_turn(&self, predicate: impl Fn(&&TurnEntry) -> bool) -> Option<&TurnEntry> {
        self.referenced_turns
            .iter()
            .chain(&self.new_turns)
            .find(predicate)
    }

    /// Adds a new turn to its conversation, which is created if this is its first turn.
    pub(super) fn add_turn(
        &mut self,
        jobs: &mut JobsById,
        turn: &NewTurn,
        limits: &Limits,
        rules: &Rulebook,
    ) -> Result<TurnPlacement, Refusal> {
        let stored = self.conversations.get(&turn.conversation.id);
        check_not_recreating_conversation(jobs, turn, stored.is_some())?;
        let conversation = stored.unwrap_or(&turn.conversation);
        if conversation.is_deleted {
            return Err(Refusal::with_message(
                ErrorCode::ConversationBusy,
                "the conversation is being deleted",
            ));
        }

        if let Some(original_turn) = turn
            .key
            .and_then(|key| self.find_turn(|entry| entry.key == Some(key)))
        {
            let mismatch = || {
                Refusal::field(
                    ErrorCode::IdempotencyMismatch,
                    "key",
                    "is already in use for a turn with a different message. Use a new key for each \
                     new message",
                )
            };

            if original_turn.message_fingerprint != turn.message_fingerprint {
                return Err(mismatch());
            }
            return Ok(TurnPlacement::Repeated(original_turn.position.task));
        }

        if turn
            .key
            .is_some_and(|key| self.erased_turn_keys.contains(&key))
        {
            return Err(erased_key_error());
        }

        // `None` appends the turn to the current branch, and `Some(None)` starts a branch at the
        // very beginning of the conversation.
        let previous = match turn.previous {
            None => conversation.head,
            Some(None) => None,
            Some(Some(task)) => {
                let requested_turn = self.find_turn(|entry| {
                    entry.position.task == task && entry.conversation == conversation.id
                });
                Some(
                    requested_turn
                        .ok_or_else(|| no_such_turn("previous_task_id"))?
                        .position,
                )
            }
        };

        let is_instruction = |id: &&TaskId| {
            self.open_instructions.contains(*id)
                || jobs
                    .get(*id)
                    .and_then(Job::task)
                    .is_some_and(Task::is_instruction)
        };
        let instruction_count = conversation
            .open_turns
            .iter()
            .filter(is_instruction)
            .count();
        let mut signals = conversation.check_new_turn(turn, previous, instruction_count, limits)?;

        // Editing a message starts a new branch of the conversation, and cancels the open turns of
        // the old branch. A waiting instruction, such as a reminder, is not cancelled. It concerns
        // the entire conversation, so it moves to the new branch.
        let is_carried_over = |(id, signal): &mut (TaskId, Signal)| {
            matches!(signal, Signal::Cancel(_))
                && conversation.open_turns.first() != Some(id)
                && self.open_instructions.contains(id)
        };
        let carried_task_ids: Vec<TaskId> = signals
            .extract_if(.., is_carried_over)
            .map(|(id, _)| id)
            .collect();

        let signalled_jobs = signals
            .iter()
            .filter_map(|(id, signal)| Some((jobs.get(id)?, signal)));
        let signalled_jobs = signalled_jobs.filter(|(job, signal)| !ignores_signal(job, signal));
        open_limits::check_turn(&self.open_counts, rules, turn, signalled_jobs)?;

        let is_first = conversation.turn_count == 0;
        let may_have_siblings =
            !is_first && previous.map(|previous| previous.task) != Some(conversation.last_turn);
        if is_first {
            self.count_conversation(&turn.conversation.owner, limits)?;
        }

        let superseded = signals.iter().map(|(task, _)| *task).collect();
        self.signals.extend(signals);
        self.append_turn(jobs, turn, previous);
        open_limits::count_turn(&mut self.open_counts, rules, jobs, turn.job.id);

        if let Some(conversation) = self.conversations.get_mut(&turn.conversation.id) {
            self.carried_instructions.extend(
                carried_task_ids
                    .into_iter()
                    .filter_map(|id| Some((id, conversation.move_to_end(id)?))),
            );
        }

        Ok(TurnPlacement::Added {
            may_have_siblings,
            superseded,
        })
    }

    fn count_conversation(
        &mut self,
        owner: &ConversationOwner,
        limits: &Limits,
    ) -> Result<(), Refusal> {
        let count = |id| self.conversation_counts.get(&id).copied().unwrap_or(0);
        check_below_limit(
            count(*owner.client.as_bytes()),
            limit!(limits, conversations_per_agent_max),
        )?;
        if owner.external_client.is_some() {
            check_below_limit(
                count(owner.id()),
                limit!(limits, conversations_per_end_user_max),
            )?;
        }

        for id in owner.counter_ids() {
            *self.conversation_counts.entry(id).or_default() += 1;
        }
        Ok(())
    }

    fn append_turn(&mut self, jobs: &mut JobsById, turn: &NewTurn, previous: Option<TurnPosition>) {
        let base_version = self
            .base_versions
            .get(&turn.conversation.id)
            .copied()
            .unwrap_or(0);
        let new_conversation = || turn.conversation.clone().after_version(base_version);
        let conversation = self
            .conversations
            .entry(turn.conversation.id)
            .or_insert_with(new_conversation);

        let (job, entry) = conversation.append(turn, previous);
        self.moved_turns
            .extend(turn.followers.map(|followers| (followers.first, job.id)));
        jobs.insert(job.id, job);
        self.new_turns.push(entry);
    }

    /// Returns the conversation that must be locked before this job can be claimed, unless it is
    /// locked already.
    #[must_use]
    pub fn missing_conversation(&self, job: &Job) -> Option<ConversationId> {
        job.conversation_if_turn()
            .filter(|id| !self.conversations.contains_key(id))
    }

    /// Assigns a conversation version to each change of a turn, and returns all changes.
    pub(super) fn finish(mut self, jobs: &JobsById, now: Timestamp) -> ConversationChanges {
        let mut changes = ConversationChanges::default();
        let initial_versions: Vec<u64> = self
            .conversations
            .values()
            .map(|conversation| conversation.version)
            .collect();

        let mut record_turn_change = |job: &Job| {
            let conversation = self.conversations.get_mut(&job.conversation_if_turn()?)?;
            changes
                .turns
                .extend(TurnChange::from_job(job, conversation, now));
            Some(conversation.version)
        };

        for job in jobs.values().filter(|job| job.as_created.is_none()) {
            record_turn_change(job);
        }

        for entry in &mut self.new_turns {
            entry.version = jobs
                .get(&entry.position.task)
                .and_then(&mut record_turn_change)
                .unwrap_or(0);
        }

        // After turns were moved, the conversation no longer ends with its newest turn. Raise
        // `patched_version`, so that clients reload the conversation and see the new last turn.
        let new_predecessors = self
            .carried_instructions
            .iter()
            .map(|(_, previous)| &previous.task);

        for task_id in self
            .moved_turns
            .iter()
            .map(|(_, retry)| retry)
            .chain(new_predecessors)
        {
            let conversation = jobs
                .get(task_id)
                .and_then(|job| self.conversations.get_mut(&job.conversation_if_turn()?));
            if let Some(conversation) = conversation {
                conversation.patched_version = conversation.next_version(now);
            }
        }

        for (conversation, initial_version) in
            self.conversations.into_values().zip(initial_versions)
        {
            if initial_version == conversation.base_version {
                changes.created.push(conversation);
            } else if initial_version != conversation.version {
                changes.updated.push(conversation);
            }
        }

        ConversationChanges {
            new_turns: self.new_turns,
            moved_turns: self.moved_turns,
            carried_instructions: self.carried_instructions,
            ..changes
        }
    }
}
