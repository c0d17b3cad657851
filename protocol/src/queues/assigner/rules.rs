//! Enforces the owners' concurrency, rate and spending rules while a batch assigns jobs to workers.
//!
//! Each limit has a counter in the store. The assigner first requests the counters that it needs,
//! and the store then locks and reads them. A job that would exceed a limit moves to a wait lane
//! until the limit has capacity again.
//!
//! The assigner's field `admission` holds the counters for this batch.

use std::collections::HashSet;

use super::Assigner;
use crate::base::error_code::{ErrorCode, Refusal};
use crate::base::ids::TaskId;
use crate::rules::counter_requests::CounterPurpose;
use crate::rules::limit_counter::LimitCounterId;
use crate::rules::wait_lane::WaitLane;
use crate::tasks::lifecycle::event::{JobEffect, JobEvent, Signal};
use crate::tasks::lifecycle::job::Job;
use crate::tasks::lifecycle::machine::claim_lost;
use crate::tasks::lifecycle::state::JobPhase;
use crate::tasks::position::LaneCursor;

/// Returns whether an event can give a worker a new claim, which is the right to run the job.
/// `Claim` is not the only such event. An ordinary call from a worker can revive that worker's
/// expired claim. It can also create a claim if the task is addressed to the worker's agent.
const fn can_start_claim(event: &JobEvent) -> bool {
    matches!(
        event,
        JobEvent::Claim(..) | JobEvent::WorkerCall(..) | JobEvent::AddChild { .. }
    )
}

/// Returns whether the job has become available to a provider that may run it without a claim.
fn needs_rule_slot(job: &Job) -> bool {
    let state = &job.state;
    state.policy.may_run_unclaimed
        && state.phase == JobPhase::Queued
        && !state.has_rule_slot
        && state.current_hold().is_none()
        && (job.as_created.is_some() || job.is_changed)
}

impl Assigner<'_> {
    /// Requests the limit counters that are needed to apply the batch's events to these jobs.
    pub fn request_counters_for_events(&mut self, jobs: &[Job]) {
        if self.admission.rules().rules_by_owner.is_empty() {
            return;
        }

        let claim_events = self
            .batch
            .events
            .iter()
            .filter(|(_, event)| can_start_claim(event));
        let claimable_task_ids: HashSet<TaskId> =
            claim_events.map(|(task_id, _)| *task_id).collect();
        for job in jobs {
            let may_be_claimed =
                claimable_task_ids.contains(&job.id) && !job.state.status().is_final();
            if may_be_claimed && !self.admission.has_claim(job) {
                self.request_counters_for_claim(job, CounterPurpose::DecideOnJob);
            }
        }

        // The store locks the counters of one request in a fixed order, which prevents deadlocks
        // between transactions. If this transaction locked more counters with a second request, its
        // locks could end up out of order. So when any counter must be locked now, also request the
        // counters that the batch will need later.
        if self.admission.has_requests() {
            let claimed_jobs = jobs.iter().filter(|job| job.state.active_claim().is_some());
            for job in claimed_jobs {
                self.admission
                    .request_counters(job, CounterPurpose::DecideOnJob);
            }
            for job in self.batch.added_jobs() {
                self.request_counters_for_claim(job, CounterPurpose::DecideOnJob);
            }
        }
    }

    /// Requests the limit counters of new jobs, of jobs whose claim has just ended, and of jobs
    /// that have asked their owner to raise a rule's budget.
    pub fn request_counters_after_events(&mut self) {
        let jobs = std::mem::take(&mut self.jobs);
        for job in jobs.values().chain(&self.batch.new_jobs) {
            let has_budget_question = job.state.waits.budget.rule_question.is_some();
            if has_budget_question || self.admission.may_have_pending_acquires(job) {
                self.admission.request_counters(job, CounterPurpose::Change);
            } else if job.as_created.is_some() {
                self.request_counters_for_claim(job, CounterPurpose::DecideOnJob);
            } else if needs_rule_slot(job) || self.admission.has_lost_claim(job) {
                self.admission
                    .request_counters(job, CounterPurpose::DecideOnJob);
            }
        }
        self.jobs = jobs;
    }

    /// Updates the limit counters with the capacity that the batch's events have freed.
    pub fn release_freed_capacity(&mut self) {
        self.revisit_shared_queues();
        for job in self.jobs.values() {
            self.admission.close_question(job);
            if self.admission.may_have_pending_acquires(job) {
                self.admission.cancel_pending_acquires(job);
            }
            if self.admission.has_lost_claim(job) {
                self.admission.count_lost_claim(job);
            }
        }
    }

    /// Expires the requests to raise a rule's budget that have become obsolete, because the rule
    /// has changed.
    pub(super) fn expire_obsolete_questions(&mut self) {
        for job in self
            .jobs
            .values_mut()
            .filter(|job| !job.state.status().is_final())
        {
            if self.admission.has_obsolete_question(job) {
                job.apply_signal(Signal::ExpireRuleQuestion, self.batch.now);
            }
        }
    }

    pub fn request_counters_for_rows(&mut self, rows: &mut [(LaneCursor, Option<Job>)]) {
        for job in rows.iter_mut().filter_map(|(_, job)| job.as_mut()) {
            self.note_named_seller(job);
            self.request_counters_for_claim(job, CounterPurpose::ChooseJobs);
        }
    }

    /// Counts the tasks that are about to be sent to a provider which may run them without a claim. A
    /// task that would exceed a limit waits instead.
    pub(super) fn give_rule_slots(&mut self) {
        let mut jobs = std::mem::take(&mut self.jobs);
        for job in jobs.values_mut().filter(|job| needs_rule_slot(job)) {
            let is_limited = job
                .task()
                .is_some_and(|task| self.admission.rules().limits_running(task, self.batch.now));
            if !is_limited || !self.admission.has_all_counters_for(job) {
                continue;
            }

            // A job that has just left a wait lane already has its share of the capacity.
            let is_admitted = job.effects.contains(&JobEffect::AllowedByRules);
            if is_admitted || !self.move_to_wait_lane_if_limited(job) {
                job.state.has_rule_slot = true;
                self.admission.count_claim(job);
            }
        }
        self.jobs = jobs;
    }

    /// Skips the queue rows that cannot be checked against the rules now. A row cannot be checked
    /// if another transaction has locked one of its job's limit counters. The row's job is replaced
    /// with `None`, so the assigner treats the row as if the job itself were locked. Returns the
    /// queue position of the first skipped row.
    pub fn skip_rows_with_locked_counters(
        &mut self,
        rows: &mut [(LaneCursor, Option<Job>)],
    ) -> Option<i64> {
        let mut first_skipped = None;
        for ((position, _), job) in rows {
            if job
                .take_if(|job| !self.admission.has_all_counters_for(job))
                .is_some()
            {
                first_skipped.get_or_insert(*position);
            }
        }
        first_skipped
    }

    /// Rejects an event if it would give a worker a claim, but a rule's limit has no capacity for
    /// that claim.
    pub(super) fn check_rules(&mut self, task_id: TaskId, event: &JobEvent) -> Result<(), Refusal> {
        let Some(job) = self
            .jobs
            .get_mut(&task_id)
            .filter(|job| can_start_claim(event) && job.state.active_claim().is_none())
        else {
            return Ok(());
        };

        let is_counted = self.admission.has_claim(job) || job.state.status().is_final();
        let Some(exhausted_limit) = self.admission.exhausted_limit(job) else {
            return Ok(());
        };
        if is_counted {
            return Ok(());
        }

        // Find out whether the event needs any of the limit's capacity, by applying the event to a
        // copy of the job. An event that fails anyway needs no capacity. Neither does an event
        // after which no worker is running the job, such as a completion.
        let mut trial_job = job.clone();
        if trial_job.apply(event, self.batch.now, 0).is_err()
            || trial_job.state.active_claim().is_none()
        {
            return Ok(());
        }
        // The event would revive an expired claim, but the limit has no capacity for that claim.
        if trial_job.state.attempt == job.state.attempt {
            return Err(claim_lost(job.state.attempt));
        }

        // A task that is addressed to one agent may have been sent straight to that agent, without
        // a claim. The agent is then already working on the task, so allow its calls even though
        // the limit is full.
        if !matches!(event, JobEvent::Claim(..)) && !job.is_blocked_by_rule() {
            return Ok(());
        }

        // Move the job to a wait lane, where it stays until the limit has capacity. If the task is
        // addressed to one agent, it is sent to that agent again after the wait.
        // A seller's limit must not keep a task in a shared queue from other sellers.
        let is_open_to_others = !job.state.policy.has_named_provider && job.state.seller.is_some();
        if job.state.phase == JobPhase::Queued && !is_open_to_others {
            job.apply_signal(
                self.admission.move_to_wait_lane(job, exhausted_limit),
                self.batch.now,
            );
        }
        Err(Refusal::new(ErrorCode::HeldByRule).with_detail("rule", exhausted_limit.rule_name))
    }

    /// Moves a queued job to its wait lane if the job would exceed a rule's limit. Returns whether
    /// the job was moved.
    pub(super) fn move_to_wait_lane_if_limited(&mut self, job: &mut Job) -> bool {
        if job.state.has_rule_slot {
            return false;
        }

        let is_new = job.as_created.is_some();
        let exhausted_limit = if is_new {
            self.admission.exhausted_limit_for_new_job(job)
        } else {
            self.admission.exhausted_limit(job)
        };
        let Some(exhausted_limit) = exhausted_limit else {
            return false;
        };

        // If the job has waited for a rule before, put it at the front of the wait lane. It had
        // already reached the front once, but another job used the free capacity first.
        job.goes_first = job.state.waits.rule.is_some();
        job.apply_signal(
            self.admission.move_to_wait_lane(job, exhausted_limit),
            self.batch.now,
        );
        true
    }

    /// Chooses which of a limit counter's wait lanes to serve, and how many rows to read from each
    /// lane.
    pub fn choose_wait_lanes(
        &mut self,
        counter_id: LimitCounterId,
        mut lanes: Vec<WaitLane>,
    ) -> Vec<(WaitLane, usize)> {
        let has_left_queue = |task_id: &mut TaskId| {
            self.jobs
                .get(task_id)
                .is_some_and(|job| job.state.phase != JobPhase::Queued)
        };
        // A wait lane is a queue of jobs that wait for a limit. `admitted` is the last job that the
        // lane released to a normal queue. The lane releases no more jobs while the admitted job is
        // still waiting for a worker. If the admitted job has left its normal queue, clear
        // `admitted`, so that the lane can release the next job.
        for lane in &mut lanes {
            lane.admitted.take_if(has_left_queue);
        }

        self.admission.choose_wait_lanes(counter_id, lanes)
    }

    /// Moves the jobs at the front of a wait lane back to their normal queue, as far as the rules
    /// allow.
    pub fn serve_wait_lane(
        &mut self,
        wait_lane: WaitLane,
        row_limit: usize,
        mut rows: Vec<(LaneCursor, Option<Job>)>,
    ) {
        if self.skip_rows_with_locked_counters(&mut rows).is_some() {
            return self.admission.postpone(&wait_lane);
        }

        let stored_jobs = rows.into_iter().filter_map(|(_, job)| job);
        // If this batch has already changed a job, the changed job replaces the stored one.
        let mut jobs: Vec<Job> = stored_jobs
            .map(|job| self.jobs.get(&job.id).cloned().unwrap_or(job))
            .collect();
        jobs.retain(|job| job.state.phase == JobPhase::BlockedByRule(wait_lane.lane));

        let signals: Vec<Signal> = self
            .admission
            .admit_from_wait_lane(wait_lane, row_limit, &jobs);
        for (mut job, signal) in jobs.into_iter().zip(signals) {
            job.apply_signal(signal, self.batch.now);
            self.jobs.insert(job.id, job);
        }
    }
}
