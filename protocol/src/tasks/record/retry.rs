//! Builds the queue record of a retry.
//!
//! The fields that `for_retry` copies are documented on [`QueueRecord`].

use super::Task;
use super::amounts::PAID_METER;
use super::charges::Charges;
use super::cleanup::CleanupOf;
use super::last_worker::LastWorker;
use super::links::TaskLinks;
use super::queue_record::{QueueRecord, ReplayRequirements};
use super::waits::TaskWaits;
use crate::base::amount::Amount;
use crate::base::ids::TaskId;
use crate::base::time::Timestamp;

impl QueueRecord {
    /// A retry remembers at most this many of the tasks before it.
    pub const PREDECESSORS_MAX: usize = 100;

    /// Builds the record for a retry of this task. The retry has as much time until its deadline as
    /// the original had, and no delay.
    #[must_use]
    pub fn for_retry(&self, task: TaskId, created_at: Timestamp, now: Timestamp) -> Box<Self> {
        let mut options = self.options.clone();
        options.policy.deadline_at = options
            .policy
            .deadline_at
            .map(|at| now.plus_ms(at.ms_since(created_at)));

        // Every field is listed, so that the author of a new field has to decide whether a retry
        // keeps it.
        Box::new(Self {
            options,
            links: TaskLinks {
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
            app_options: self.app_options.clone(),
            agreement: self.agreement,
            handoff: None,
            trigger: self.trigger,
            restart_reason: None,
            charges: self.charges.map(|_| Charges::default()),
            refunded: Amount::ZERO,
            disputes_allowed_by: None,
            dispute: None,
            dispute_key_hash: None,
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
            possible_loss_at: None,
            warnings: Vec::new(),
            private_error: None,
            progress_owner: None,
            has_untrusted_user: false,
            retry_of: Some(task),
            first_task: None,
            key_seed: None,
            attempt: 0,
            unclaimed_attempt: None,
            has_unlimited_claim: false,
            has_plain_chunk_keys: false,
            tries: 0,
            available_at: now,
            recent_workers: Vec::new(),
            input_needed: false,
            is_dead_letter: false,
            output_restart: None,
            last_abandoned_attempt: None,
            waits: TaskWaits::default(),
            replay: None,
            continues: Vec::new(),
            continues_in_part: Vec::new(),
            is_erased: false,
            replaces: Vec::new(),
        })
    }

    /// Links this record to the task `old` that it retries.
    ///
    /// `keeps_records` says whether the retry inherits any step records (stored results of steps).
    /// `has_retry_point` says whether the caller chose the step from which to run again.
    pub fn continue_from(&mut self, old: &Task, keeps_records: bool, has_retry_point: bool) {
        let old_record = &old.queue;
        self.retry_of = Some(old.id);
        self.first_task = old.first_task().or(Some(old.id));
        self.inherit_paid_limit(old);
        // A step can register a cleanup, which is a task that runs after the step's own task has
        // ended. So the retry inherits cleanups only if it inherits steps.
        self.has_cleanups = keeps_records && old.has_cleanups();
        // Remember the worker process that ran the old task, so that the retry can prefer it.
        self.named_worker = old_record.last_worker().map(LastWorker::inherited);
        self.replay = keeps_records.then(|| ReplayRequirements {
            version: old_record.version(),
        });
        self.has_untrusted_user = old_record.has_untrusted_user;
        // These client messages were already used, so the retry must not receive them again.
        self.waits
            .answering_messages
            .clone_from(&old_record.waits.answering_messages);

        // Divide the earlier tasks, newest first, into three lists, by how much of their work the
        // retry keeps. `continues` gets the tasks that are resumed where they stopped.
        // `continues_in_part` gets the tasks that are kept only up to a chosen step. `replaces`
        // gets the tasks of which no step is kept.
        let (fully_continued_count, partly_continued_count) = match (has_retry_point, keeps_records)
        {
            (true, false) => (0, 0),
            (true, true) => (0, 1 + old.predecessors().count()),
            (false, _) => (
                1 + old_record.continues.len(),
                old_record.continues_in_part.len(),
            ),
        };

        let mut earlier_task_ids = [old.id]
            .into_iter()
            .chain(old.earlier_tasks())
            .take(Self::PREDECESSORS_MAX);
        self.continues = earlier_task_ids
            .by_ref()
            .take(fully_continued_count)
            .collect();
        self.continues_in_part = earlier_task_ids
            .by_ref()
            .take(partly_continued_count)
            .collect();
        self.replaces = earlier_task_ids.collect();
    }

    /// Gives the retry the limit on prices (`@paid`) that the task `old` ended with. That limit may
    /// have been raised while `old` ran. The retry needs the raised limit, because the prices that
    /// `old` paid also count against the retry's budget. Does nothing if the two tasks were
    /// submitted with different limits.
    fn inherit_paid_limit(&mut self, old: &Task) {
        let Some((budget, limit)) = self.options.budget.as_ref().zip(old.paid_limit()) else {
            return;
        };
        let old_configured_limit = old
            .budget()
            .and_then(|(old_budget, _)| old_budget.amounts.get(PAID_METER));
        if old_configured_limit != budget.amounts.get(PAID_METER) {
            return;
        }

        let totals = budget
            .amounts
            .iter()
            .map(|(meter, max)| (meter, if meter == PAID_METER { limit } else { max }));
        self.waits.budget.changed_totals = Some((totals.collect(), 0));
    }
}
