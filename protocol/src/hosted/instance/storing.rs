//! Persists an instance's changes. Host frames apply in order, and those after a change wait for
//! its commit, so no client sees what a crash could undo. Changes that accumulate meanwhile share
//! the next transaction.

use std::collections::VecDeque;

use super::queue::Source;
use super::starting::RETRY_MS;
use super::{Instance, Phase, Reread};
use crate::base::idempotency;
use crate::base::idempotency::Hash;
use crate::base::json::Json;
use crate::hosted::client::LARGE_STATE_BYTES;
use crate::hosted::event::Event;
use crate::hosted::frame::{HostRequest, InstanceFrame, StopReason, ToHost};
use crate::hosted::relay::Failure;
use crate::hosted::storage::{Answer, Change, Command, Job, Outcome, Pages};

/// Host frames that are not yet applied.
#[derive(Debug, Default)]
pub(super) struct UnappliedFrames {
    /// Each with its size in bytes.
    frames: VecDeque<(InstanceFrame, usize)>,
    bytes: usize,
    /// Number of leading frames in the current transaction.
    saving: usize,
    /// Number of leading frames that are committed.
    saved: usize,
    /// A multi-frame change that is still incomplete.
    partial: Pages,
}

impl UnappliedFrames {
    pub const fn bytes(&self) -> usize {
        self.bytes
    }

    pub fn is_empty(&self) -> bool {
        self.frames.is_empty()
    }

    pub fn push(&mut self, mut spoken: InstanceFrame, bytes: usize) {
        let mut bytes = bytes + size_of::<InstanceFrame>();
        if let InstanceFrame::Pages { pages, more } = &mut spoken {
            self.partial.merge(std::mem::take(pages));
            if *more {
                return;
            }
            *pages = std::mem::take(&mut self.partial);
            bytes = bytes.max(pages.put.len() * crate::hosted::PAGE_BYTES);
        }

        if matches!(spoken, InstanceFrame::State { from: None, .. }) {
            self.drop_superseded_state();
        }

        self.bytes += bytes;
        self.frames.push_back((spoken, bytes));
    }

    fn drop_superseded_state(&mut self) {
        let is_large_state = |(frame, bytes): &mut (InstanceFrame, usize)| {
            matches!(frame, InstanceFrame::State { .. }) && *bytes > LARGE_STATE_BYTES
        };
        if self.frames.len() > self.saving + self.saved
            && let Some((_, bytes)) = self.frames.pop_back_if(is_large_state)
        {
            self.bytes -= bytes;
        }
    }

    fn pop(&mut self) -> Option<InstanceFrame> {
        let (spoken, bytes) = self.frames.pop_front()?;
        self.bytes -= bytes;
        self.saved = self.saved.saturating_sub(1);
        if self.frames.is_empty() {
            self.frames = VecDeque::new();
        }
        Some(spoken)
    }

    /// Merges all changes up to the next frame that needs its own store operation.
    fn gather(&mut self) -> Change {
        let mut change = Change::default();
        for (spoken, _) in &mut self.frames {
            match spoken {
                InstanceFrame::State { value, .. } => change.state = Some(value.clone()),
                InstanceFrame::Pages { pages, .. } => change
                    .pages
                    .get_or_insert_default()
                    .merge(std::mem::take(pages)),
                InstanceFrame::Ask(_, HostRequest::Store(_)) | InstanceFrame::Stopped => break,
                _ => {}
            }
            self.saving += 1;
        }

        change
    }
}

pub(super) fn hash(state: Option<&Json>) -> Option<Hash> {
    state.map(|state| idempotency::hash(&[state.as_bytes()]))
}

impl Instance {
    pub(super) fn hear(&mut self, spoken: InstanceFrame, bytes: usize) {
        self.run.heard_bytes += bytes;
        if matches!(self.run.phase, Phase::Claiming | Phase::Lost) {
            return;
        }
        self.run.held.push(spoken, bytes);
        if self.run.held.bytes > self.limits.hosted_unstored_bytes_max {
            self.abandon_start();
        }
    }

    /// Applies held frames up to the first uncommitted change.
    pub(super) fn catch_up(&mut self) {
        while let Some((next, _)) = self.run.held.frames.front() {
            let needs_store = matches!(
                next,
                InstanceFrame::State { .. }
                    | InstanceFrame::Pages { .. }
                    | InstanceFrame::Ask(_, HostRequest::Store(_))
            );
            if needs_store && self.run.held.saved == 0 && !self.run.is_deleted {
                if !self.is_busy {
                    let job = match next {
                        InstanceFrame::Ask(_, HostRequest::Store(command)) => {
                            Job::Command(self.run.epoch, self.complete(command.clone()))
                        }
                        _ => Job::Save(self.run.epoch, self.run.held.gather()),
                    };
                    self.ask_store(job);
                }
                return;
            }

            if let Some(spoken) = self.run.held.pop() {
                self.act(spoken);
            }
        }
    }

    /// Adds context that the store lacks: the running one-shot timer.
    fn complete(&self, mut command: Command) -> Command {
        if let Command::Schedule(wish) = &mut command {
            wish.ending = self
                .running_timer()
                .filter(|timer| !timer.is_recurring())
                .map(|timer| timer.id.clone());
        }
        command
    }

    /// Handles a store job's result. No start begins during a job, so it belongs to the current
    /// start, if any.
    pub(super) fn stored(&mut self, outcome: Outcome) {
        self.is_busy = false;
        match outcome {
            Outcome::Claimed(claimed) => self.claimed(*claimed),
            Outcome::Written => self.run.held.saved = std::mem::take(&mut self.run.held.saving),
            Outcome::Answered(answer) => self.answered(&answer),
            Outcome::Read(row) => self.compare(row),
            Outcome::Fenced => {
                self.abandon_start();
                // Back off, so that two nodes that both claim ownership do not fence each other in
                // a tight loop.
                self.retry_at_ms = self.now_ms + RETRY_MS;
            }
            Outcome::OverQuota => {
                self.end_start();
                self.refuse_all(
                    Failure::NotRun,
                    "the agent cannot be created, because the owner's stored data has reached its quota",
                );
            }
            Outcome::Full => {
                self.end_start();
                self.refuse_all(
                    Failure::NotRun,
                    "this class has reached its limit of agent instances. Delete unused \
                 instances, or ask the operator to raise the limit",
                );
            }
            Outcome::Away => {
                if self.run.phase == Phase::Claiming {
                    self.end_start();
                }
                if self.doubt == Reread::Reading {
                    self.doubt = Reread::Raised;
                }
                self.retry_at_ms = self.now_ms + RETRY_MS;
            }
        }
    }

    fn answered(&mut self, answer: &Answer) {
        let Some(InstanceFrame::Ask(question, HostRequest::Store(command))) = self.run.held.pop()
        else {
            return;
        };

        self.tell(&ToHost::answer(question, answer));
        let changed = match command {
            _ if answer.is_err() => return,
            Command::Delete => return self.deleted(),
            Command::Cancel(id) => Some(id),
            Command::Schedule(wish) => wish.id,
            Command::Schedules(..) => None,
        };

        // The changed timer may already be queued, especially if it woke the instance.
        let Some(id) = changed else { return };

        for waiting in self.queue.extract(
            |waiting| matches!(&waiting.event, Event::Timer(firing) if firing.timer.id == id),
        ) {
            self.refuse(
                &waiting,
                Failure::NotRun,
                "the timer was changed while it was waiting to run, so this run was skipped".into(),
            );
        }
    }

    fn deleted(&mut self) {
        self.run.is_deleted = true;
        self.run.state = None;
        self.dismiss_deleted();
        if matches!(self.run.phase, Phase::Starting | Phase::Awake) {
            self.stop(StopReason::Deleted);
        }
    }

    pub(super) fn dismiss_deleted(&mut self) {
        const WHY: &str = "the agent was deleted";
        self.dismiss_all(1001, WHY);
        let void = self.queue.extract(|waiting| {
            matches!(
                (&waiting.source, &waiting.event),
                (Source::Client(..), _) | (_, Event::Timer(_))
            )
        });
        void.iter()
            .for_each(|waiting| self.refuse(waiting, Failure::NotRun, WHY.into()));
    }

    /// Sends the state to stale clients, first reading it from the store if it is in doubt or not
    /// loaded.
    pub(super) fn resolve_doubt(&mut self) {
        if self.doubt == Reread::None && !self.stale.is_empty() {
            if self.run.phase == Phase::Claiming {
                self.doubt = Reread::Raised;
            } else {
                let stale = std::mem::take(&mut self.stale);
                self.show(stale, self.run.state.clone());
            }
        }

        if self.doubt == Reread::Raised && !self.is_busy && self.now_ms >= self.retry_at_ms {
            self.doubt = Reread::Reading;
            self.ask_store(Job::Read);
        }
    }

    fn compare(&mut self, row: Option<(u64, Option<Json>)>) {
        let (epoch, state) = row.unwrap_or_default();
        if self.doubt != Reread::Reading {
            // A client that joined during the read may have seen a newer state.
            return;
        }

        self.doubt = Reread::None;
        if self.placement.is_none() {
            self.show_stored(state);
        } else if epoch != self.run.epoch && !self.run.is_deleted {
            self.abandon_start();
        }
    }

    /// Sends a freshly read state to stale clients, or to all if it has changed.
    pub(super) fn show_stored(&mut self, state: Option<Json>) {
        let mut stale = std::mem::take(&mut self.stale);
        let stored = hash(state.as_ref());
        if std::mem::replace(&mut self.shown, stored) != stored {
            stale.extend(self.clients.keys());
        }
        self.show(stale, state);
    }
}
