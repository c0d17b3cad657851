//! The part of a batch that concerns several tasks at once: parents and children, and the turns of
//! conversations.
//!
//! A task's effects reach its relatives as signals, in the same transaction and before the next
//! event. A signal never ends a task, because only the streams of the tasks that events name are
//! locked. It marks the task as cancelled, and the next event about it, usually the tick that
//! follows at once, ends it.
//!
//! Cancelling a large tree therefore takes many small transactions, and any node can finish the
//! cancellation.

use std::collections::{BTreeMap, HashMap, HashSet, VecDeque};

use super::batch::{Batch, ConversationChanges};
use super::open_limits;
use crate::base::error_code::{ErrorCode, Refusal};
use crate::base::ids::{AgentId, ConversationId, TaskId};
use crate::base::time::Timestamp;
use crate::conversations::conversation::{
    Conversation, ConversationOwner, NewTurn, Placed, Position, TurnEntry, no_such_turn,
};
use crate::conversations::steering::SteeredTurn;
use crate::conversations::view::TurnChange;
use crate::limit;
use crate::limits::{Limit, Limits};
use crate::rules::open::OpenCounts;
use crate::rules::rulebook::Rulebook;
use crate::tasks::lifecycle::event::{Act, Effect, Event, Signal};
use crate::tasks::lifecycle::job::Job;
use crate::tasks::lifecycle::signals;
use crate::tasks::lifecycle::state::Phase;
use crate::tasks::record::{Task, TaskStatus};

pub(super) type Jobs = BTreeMap<TaskId, Job>;

/// What the store must read before a batch can go on.
#[derive(Debug, PartialEq, Eq)]
pub enum Missing {
    Jobs(Vec<TaskId>),
    SteeredTurn(TaskId),
}

/// The store fills in the public fields.
#[derive(Default)]
pub struct Relations {
    /// The conversations that the transaction has locked.
    pub conversations: BTreeMap<ConversationId, Conversation>,
    /// The stored turns that new ones name, as their previous one or by their key.
    pub known_turns: Vec<TurnEntry>,
    /// How many conversations the owners of new conversations have, by the owner's id and by its
    /// agent's id.
    pub counts: HashMap<[u8; 16], usize>,
    /// The version after which each new conversation begins.
    pub base_versions: HashMap<ConversationId, u64>,
    pub steered_turn: Option<SteeredTurn>,
    /// The open turns that are instructions. The store reads them only for conversations that are
    /// nearly full or get a new branch.
    pub open_instructions: HashSet<TaskId>,
    pub open_counts: OpenCounts,
    new_turns: Vec<TurnEntry>,
    moved_turns: Vec<(TaskId, TaskId)>,
    carried_instructions: Vec<(TaskId, Position)>,
    signals: VecDeque<(TaskId, Signal)>,
    /// Turns that have ended with steering messages.
    steered: Vec<TaskId>,
    requested: HashSet<TaskId>,
    funds: HashMap<AgentId, i64>,
}

fn check_below(count: usize, limit: Limit) -> Result<(), Refusal> {
    if count < limit.value {
        Ok(())
    } else {
        Err(limit.refusal(ErrorCode::LimitReached))
    }
}

/// A person who interrupts a turn does not mean a reminder that waits behind it, and has never seen
/// that.
fn is_spared(job: &Job, signal: &Signal) -> bool {
    matches!(signal, Signal::Interrupt(_))
        && matches!(job.work.phase, Phase::Held(_))
        && job.task().is_some_and(Task::is_instruction)
}

/// Whether a person's turn has come to wait behind a scheduled one, which may be far back among a
/// morning's digests.
fn delays_person(job: &Job, signal: &Signal) -> bool {
    matches!(signal, Signal::CancelIfAsking(_)) && job.task().and_then(Task::schedule).is_some()
}

/// A deletion cancels the poster and removes the conversation. A post or a retry that was on its
/// way must not create it again.
fn check_source(jobs: &Jobs, turn: &NewTurn, conversation_exists: bool) -> Result<(), Refusal> {
    let is_open = |job: &Job| !job.work.status().is_final() && job.work.cancellation.is_none();
    if turn
        .poster
        .is_some_and(|poster| !jobs.get(&poster).is_some_and(is_open))
    {
        return Err(Refusal::saying(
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

impl Relations {
    /// Asks once for the jobs among `ids` that are not loaded.
    fn request(&mut self, jobs: &Jobs, mut ids: Vec<TaskId>) -> Option<Missing> {
        ids.retain(|id| !jobs.contains_key(id) && self.requested.insert(*id));
        (!ids.is_empty()).then_some(Missing::Jobs(ids))
    }

    /// What [`Self::check_limits`] needs: questions must also fit the root.
    pub(super) fn missing_for(
        &mut self,
        jobs: &Jobs,
        id: TaskId,
        event: &Event,
    ) -> Option<Missing> {
        event.questions().first()?;
        self.request(jobs, jobs.get(&id)?.record()?.links.ancestors.clone())
    }

    /// Under a limit on open tasks, [`Self::add_turn`] needs the turns that a new one may replace.
    pub(super) fn missing_for_turn(&mut self, jobs: &Jobs, turn: &NewTurn) -> Option<Missing> {
        if self.open_counts.is_empty() || turn.cannot_be_resent {
            return None;
        }
        self.request(
            jobs,
            self.conversations.get(&turn.conversation.id)?.open.clone(),
        )
    }

    pub(super) fn check_limits(
        &self,
        jobs: &Jobs,
        job: &Job,
        event: &Event,
        limits: &Limits,
    ) -> Result<(), Refusal> {
        let Some(task) = job.task().filter(|task| !task.status.is_final()) else {
            return Ok(());
        };

        match event {
            Event::Call(worker, _, Act::Wait(wait)) if worker.agent == task.provider => {
                let new = job.work.waits.unasked(&wait.questions);
                if new.is_empty() {
                    return Ok(());
                }
                let root = job
                    .record()
                    .and_then(|record| jobs.get(&record.links.root()?));
                root.into_iter()
                    .chain([job])
                    .try_for_each(|job| job.work.waits.check_room(&new, limits))
            }
            Event::AddChild { .. } | Event::AddRetriedChild(_) => {
                check_below(job.work.children.len(), limit!(limits, open_children_max))
            }
            Event::Message(..) => {
                check_below(
                    job.work.steering.len() + job.work.waits.answering_messages.len(),
                    limit!(limits, notes_per_task_max),
                )?;
                // A steering message may later become a turn, and that turn cannot be refused any
                // more.
                let conversation = task.turn_of().and_then(|id| self.conversations.get(&id));
                conversation.map_or(Ok(()), |conversation| conversation.check_length(limits))
            }
            _ => Ok(()),
        }
    }

    /// Applies an event, and notes what its effects mean for other tasks.
    pub(super) fn apply(
        &mut self,
        job: &mut Job,
        event: &Event,
        batch: &Batch,
    ) -> Result<(), Refusal> {
        let earlier = job.effects.len();
        let answer = job.apply(event, batch.now, batch.chance);
        for effect in &job.effects[earlier..] {
            self.signals.extend(signals::of_effect(job, effect));
            if let Effect::Ended(ending, _) = effect
                && let Some(conversation) =
                    job.turn_of().and_then(|id| self.conversations.get_mut(&id))
            {
                self.signals.extend(
                    conversation
                        .end_turn(job.id)
                        .map(|next| (next, Signal::Begin)),
                );
                if ending.status != TaskStatus::Cancelled
                    && !job.work.steering.is_empty()
                    && !conversation.is_deleted
                {
                    self.steered.push(job.id);
                }
            }
        }

        answer
    }

    /// Delivers signals until none is left, or the store must read something.
    pub(super) fn deliver(&mut self, jobs: &mut Jobs, batch: &Batch) -> Option<Missing> {
        if let Some(steered) = self.steered_turn.take() {
            self.add_follow_up(jobs, steered, batch.now);
        }

        while !self.signals.is_empty() {
            if let Some(missing) =
                self.request(jobs, self.signals.iter().map(|(id, _)| *id).collect())
            {
                return Some(missing);
            }

            for (id, signal) in std::mem::take(&mut self.signals) {
                if let Some(job) = jobs.get_mut(&id).filter(|job| !is_spared(job, &signal)) {
                    if delays_person(job, &signal) {
                        job.move_to_front();
                    }
                    let _never_refused = self.apply(job, &Event::Signal(signal), batch);
                }
            }
        }

        self.steered.pop().map(Missing::SteeredTurn)
    }

    fn add_follow_up(
        &mut self,
        jobs: &mut Jobs,
        steered: SteeredTurn,
        now: Timestamp,
    ) -> Option<()> {
        let ended = jobs.get_mut(&steered.task.id)?;
        let conversation = self.conversations.get(&ended.turn_of()?)?;
        let funds = self
            .funds
            .entry(steered.task.client)
            .or_insert(steered.balance.micros());
        let (turn, messages) = steered.follow_up(ended, conversation, funds, now)?;
        ended.settle_messages(messages);
        self.append(jobs, &turn, conversation.head);
        Some(())
    }

    fn find_turn(&self, is_wanted: impl Fn(&&TurnEntry) -> bool) -> Option<&TurnEntry> {
        self.known_turns
            .iter()
            .chain(&self.new_turns)
            .find(is_wanted)
    }

    pub(super) fn add_turn(
        &mut self,
        jobs: &mut Jobs,
        turn: &NewTurn,
        limits: &Limits,
        rules: &Rulebook,
    ) -> Result<Placed, Refusal> {
        let stored = self.conversations.get(&turn.conversation.id);
        check_source(jobs, turn, stored.is_some())?;
        let conversation = stored.unwrap_or(&turn.conversation);
        if conversation.is_deleted {
            return Err(Refusal::saying(
                ErrorCode::ConversationBusy,
                "the conversation is being deleted",
            ));
        }

        if let Some(first) = turn
            .key
            .and_then(|key| self.find_turn(|known| known.key == Some(key)))
        {
            let mismatch = || {
                Refusal::field(
                    ErrorCode::IdempotencyMismatch,
                    "key",
                    "is already in use for a turn with a different message. Use a new key for each \
                     new message",
                )
            };

            let is_same = first.message_fingerprint == turn.message_fingerprint;
            return is_same
                .then_some(Placed::Repeated(first.position.task))
                .ok_or_else(mismatch);
        }

        let previous = match turn.previous {
            None => conversation.head,
            Some(None) => None,
            Some(Some(task)) => {
                let named = self.find_turn(|known| {
                    known.position.task == task && known.conversation == conversation.id
                });
                Some(
                    named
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
        let instructions = conversation.open.iter().filter(is_instruction).count();
        let mut signals = conversation.admit(turn, previous, instructions, limits)?;

        // An edit ends its branch, but a result that has not been told yet belongs to the whole
        // conversation.
        let is_carried = |(id, signal): &mut (TaskId, Signal)| {
            matches!(signal, Signal::Cancel(_))
                && conversation.open.first() != Some(id)
                && self.open_instructions.contains(id)
        };
        let carried: Vec<TaskId> = signals
            .extract_if(.., is_carried)
            .map(|(id, _)| id)
            .collect();

        let signalled = signals
            .iter()
            .filter_map(|(id, signal)| Some((jobs.get(id)?, signal)));
        let signalled = signalled.filter(|(job, signal)| !is_spared(job, signal));
        open_limits::check_turn(&self.open_counts, rules, turn, signalled)?;
        let is_first = conversation.turn_count == 0;
        let may_have_siblings =
            !is_first && previous.map(|previous| previous.task) != Some(conversation.last_turn);
        if is_first {
            self.count_conversation(&turn.conversation.owner, limits)?;
        }

        let superseded = signals.iter().map(|(task, _)| *task).collect();
        self.signals.extend(signals);
        self.append(jobs, turn, previous);
        open_limits::count_turn(&mut self.open_counts, rules, jobs, turn.job.id);
        if let Some(conversation) = self.conversations.get_mut(&turn.conversation.id) {
            self.carried_instructions.extend(
                carried
                    .into_iter()
                    .filter_map(|id| Some((id, conversation.move_to_end(id)?))),
            );
        }

        Ok(Placed::Added {
            may_have_siblings,
            superseded,
        })
    }

    fn count_conversation(
        &mut self,
        owner: &ConversationOwner,
        limits: &Limits,
    ) -> Result<(), Refusal> {
        let count = |id| self.counts.get(&id).copied().unwrap_or(0);
        check_below(
            count(*owner.client.as_bytes()),
            limit!(limits, conversations_per_agent_max),
        )?;
        if owner.external_client.is_some() {
            check_below(
                count(owner.id()),
                limit!(limits, conversations_per_end_user_max),
            )?;
        }

        for id in owner.counted_as() {
            *self.counts.entry(id).or_default() += 1;
        }
        Ok(())
    }

    fn append(&mut self, jobs: &mut Jobs, turn: &NewTurn, previous: Option<Position>) {
        let base_version = self
            .base_versions
            .get(&turn.conversation.id)
            .copied()
            .unwrap_or(0);
        let new = || turn.conversation.clone().after_version(base_version);
        let conversation = self
            .conversations
            .entry(turn.conversation.id)
            .or_insert_with(new);
        let (job, entry) = conversation.append(turn, previous);
        self.moved_turns
            .extend(turn.followers.map(|followers| (followers.first, job.id)));
        jobs.insert(job.id, job);
        self.new_turns.push(entry);
    }

    /// The conversation that must be locked before a job is claimed, if it is not yet.
    #[must_use]
    pub fn missing_conversation(&self, job: &Job) -> Option<ConversationId> {
        job.turn_of()
            .filter(|id| !self.conversations.contains_key(id))
    }

    /// Gives each change of a turn its version.
    pub(super) fn finish(mut self, jobs: &Jobs, now: Timestamp) -> ConversationChanges {
        let mut changes = ConversationChanges::default();
        let before: Vec<u64> = self
            .conversations
            .values()
            .map(|conversation| conversation.version)
            .collect();

        let mut add = |job: &Job| {
            let conversation = self.conversations.get_mut(&job.turn_of()?)?;
            changes
                .turns
                .extend(TurnChange::of_job(job, conversation, now));
            Some(conversation.version)
        };

        for job in jobs.values().filter(|job| job.as_created.is_none()) {
            add(job);
        }

        for entry in &mut self.new_turns {
            entry.version = jobs
                .get(&entry.position.task)
                .and_then(&mut add)
                .unwrap_or(0);
        }

        // Devices learn of a head that is not the newest turn as they learn of a patch.
        let followed = self
            .carried_instructions
            .iter()
            .map(|(_, previous)| &previous.task);

        for new in self
            .moved_turns
            .iter()
            .map(|(_, retry)| retry)
            .chain(followed)
        {
            let conversation = jobs
                .get(new)
                .and_then(|job| self.conversations.get_mut(&job.turn_of()?));
            conversation
                .into_iter()
                .for_each(|changed| changed.patched_version = changed.next_version(now));
        }

        for (conversation, version) in self.conversations.into_values().zip(before) {
            if version == conversation.base_version {
                changes.created.push(conversation);
            } else if version != conversation.version {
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
