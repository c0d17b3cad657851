//! What the queue record of a retry keeps of the task that it continues.

use super::Task;
use super::amounts::PAID;
use super::charges::Charges;
use super::cleanup::CleanupOf;
use super::last_worker::LastWorker;
use super::links::Links;
use super::terms::{QueueRecord, Recorded};
use super::waits::Waits;
use crate::base::ids::TaskId;
use crate::base::time::Timestamp;

impl QueueRecord {
    /// A task remembers this many of the tasks that it continues.
    pub const PREDECESSORS_MAX: usize = 100;

    /// The record for a retry of the task, with the same time to its deadline and no delay.
    #[must_use]
    pub fn for_retry(&self, task: TaskId, created_at: Timestamp, now: Timestamp) -> Box<Self> {
        let mut terms = self.terms.clone();
        terms.policy.deadline_at = terms
            .policy
            .deadline_at
            .map(|at| now.plus_ms(at.ms_since(created_at)));

        // Every field is listed, so that the author of a new one has to decide whether it belongs
        // to the work or to one run of it.
        Box::new(Self {
            terms,
            links: Links {
                has_children: false,
                ..self.links.clone()
            },
            options_by: self.options_by,
            is_instruction: self.is_instruction,
            has_forwarded_options: self.has_forwarded_options,
            schedule: self.schedule.clone(),
            post_chain: self.post_chain.clone(),
            is_follow_up: self.is_follow_up,
            backend_tags: self.backend_tags.clone(),
            steering_limits: self.steering_limits.clone(),
            agreement: self.agreement,
            handoff: None,
            trigger: self.trigger,
            charges: self.charges.map(|_| Charges::default()),
            wakes_parent: self.wakes_parent,
            cleanup_of: self.cleanup_of.clone().map(|ended| {
                Box::new(CleanupOf {
                    next: None,
                    ..*ended
                })
            }),
            has_cleanups: false,
            named_worker: None,
            restored_at: None,
            retry_of: Some(task),
            attempt: 0,
            tries: 0,
            available_at: now,
            workers: Vec::new(),
            input_needed: false,
            is_dead_letter: false,
            output_restart: None,
            waits: Waits::default(),
            recorded: None,
            continues: Vec::new(),
            continues_in_part: Vec::new(),
            is_erased: false,
            replaces: Vec::new(),
        })
    }

    /// Makes this the record of a task that continues `old`. `has_from` says that the caller chose
    /// the retry point.
    pub fn continue_from(&mut self, old: &Task, keeps_records: bool, has_from: bool) {
        let earlier = old.queue.as_deref();
        self.retry_of = Some(old.id);
        self.keep_paid_limit(old);
        self.has_cleanups = keeps_records && old.has_cleanups();
        self.named_worker = earlier
            .and_then(Self::last_worker)
            .map(LastWorker::inherited);
        self.recorded = keeps_records.then(|| Recorded {
            version: earlier.and_then(Self::version),
        });
        self.waits.answering_messages = earlier
            .map(|record| record.waits.answering_messages.clone())
            .unwrap_or_default();

        let (whole, partly) = match (has_from, keeps_records) {
            (true, false) => (0, 0),
            (true, true) => (0, 1 + old.predecessors().count()),
            (false, _) => earlier.map_or((1, 0), |record| {
                (1 + record.continues.len(), record.continues_in_part.len())
            }),
        };

        let mut all = [old.id]
            .into_iter()
            .chain(old.earlier_tasks())
            .take(Self::PREDECESSORS_MAX);
        self.continues = all.by_ref().take(whole).collect();
        self.continues_in_part = all.by_ref().take(partly).collect();
        self.replaces = all.collect();
    }

    /// What `old` has paid counts for its retry too, so the retry also keeps the money that was
    /// granted to it. A continued child that asks for another limit gets that one.
    fn keep_paid_limit(&mut self, old: &Task) {
        let Some((budget, limit)) = self.terms.budget.as_ref().zip(old.paid_limit()) else {
            return;
        };
        if old.budget().and_then(|(old, _)| old.amounts.get(PAID)) != budget.amounts.get(PAID) {
            return;
        }

        let totals = budget
            .amounts
            .iter()
            .map(|(meter, max)| (meter, if meter == PAID { limit } else { max }));
        self.waits.budget.changed = Some((totals.collect(), 0));
    }
}
