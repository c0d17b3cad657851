//! Where a batch asks the owners' rules: before a claim, after its end, and for the jobs in wait
//! lanes.

use std::collections::HashSet;

use super::Assigner;
use crate::base::error_code::{ErrorCode, Refusal};
use crate::base::ids::TaskId;
use crate::rules::allowance::AllowanceId;
use crate::rules::wait_lane::WaitLane;
use crate::rules::wanted::Purpose;
use crate::tasks::lifecycle::event::{Event, Signal};
use crate::tasks::lifecycle::job::Job;
use crate::tasks::lifecycle::machine::claim_lost;
use crate::tasks::lifecycle::state::Phase;
use crate::tasks::position::Place;

/// A call begins a claim if the last has expired, or if the task names its provider.
const fn may_claim(event: &Event) -> bool {
    matches!(
        event,
        Event::Claim(..) | Event::Call(..) | Event::AddChild { .. }
    )
}

impl Assigner<'_> {
    /// Asks for the allowances that the events about these jobs need.
    pub fn want_allowances_for_events(&mut self, jobs: &[Job]) {
        if self.admission.rules().sets.is_empty() {
            return;
        }

        let claiming = self
            .batch
            .events
            .iter()
            .filter(|(_, event)| may_claim(event));
        let claiming: HashSet<TaskId> = claiming.map(|(id, _)| *id).collect();
        for job in jobs
            .iter()
            .filter(|job| claiming.contains(&job.id) && !job.work.status().is_final())
        {
            if !self.admission.has_claim(job) {
                self.admission.want(job, Purpose::Decide);
            }
        }

        // Allowances that are locked in one go are locked in the same order on all nodes.
        if self.admission.has_wanted() {
            let claimed = jobs.iter().filter(|job| job.work.held().is_some());
            claimed
                .chain(self.batch.additions())
                .for_each(|job| self.admission.want(job, Purpose::Decide));
        }
    }

    /// Asks for the allowances of the claims that the events have ended, of the rules' questions,
    /// and of the new jobs.
    pub fn want_allowances_after_events(&mut self) {
        for job in self.jobs.values().chain(&self.batch.new_jobs) {
            let has_asked = job.work.waits.budget.rule_question.is_some();
            if has_asked || self.admission.may_leave_tickets(job) {
                self.admission.want(job, Purpose::Change);
            } else if job.as_created.is_some() || self.admission.has_lost_claim(job) {
                self.admission.want(job, Purpose::Decide);
            }
        }
    }

    /// Counts the room that the events have made.
    pub fn count_new_room(&mut self) {
        for job in self.jobs.values() {
            self.admission.close_question(job);
            if self.admission.may_leave_tickets(job) {
                self.admission.release_tickets(job);
            }
            if self.admission.has_lost_claim(job) {
                self.admission.count_lost_claim(job);
            }
        }
    }

    pub(super) fn expire_needless_questions(&mut self) {
        for job in self
            .jobs
            .values_mut()
            .filter(|job| !job.work.status().is_final())
        {
            if self.admission.asks_needlessly(job) {
                job.take_signal(Signal::ExpireRuleQuestion, self.batch.now);
            }
        }
    }

    pub fn want_allowances_for_rows(&mut self, rows: &[(Place, Option<Job>)]) {
        rows.iter()
            .filter_map(|(_, job)| job.as_ref())
            .for_each(|job| self.admission.want(job, Purpose::Choose));
    }

    /// Treats the rows whose allowances another transaction has as if they were locked. Returns the
    /// position of the first.
    pub fn skip_undecidable(&mut self, rows: &mut [(Place, Option<Job>)]) -> Option<i64> {
        let mut first = None;
        for ((position, _), job) in rows {
            if job.take_if(|job| !self.admission.can_decide(job)).is_some() {
                first.get_or_insert(*position);
            }
        }
        first
    }

    /// Refuses an event that would give its worker a claim for which a rule has no room.
    pub(super) fn check_rules(&mut self, id: TaskId, event: &Event) -> Result<(), Refusal> {
        let Some(job) = self
            .jobs
            .get_mut(&id)
            .filter(|job| may_claim(event) && job.work.held().is_none())
        else {
            return Ok(());
        };

        let is_counted = self.admission.has_claim(job) || job.work.status().is_final();
        let Some(full) = self.admission.full_for(job).filter(|_| !is_counted) else {
            return Ok(());
        };

        // Any other refusal comes first, and a result needs no room.
        let mut tried = job.clone();
        if tried.apply(event, self.batch.now, 0).is_err() || tried.work.held().is_none() {
            return Ok(());
        }
        if tried.work.attempt == job.work.attempt {
            return Err(claim_lost(job.work.attempt));
        }

        // A named provider that was sent the task is at work already.
        if !matches!(event, Event::Claim(..)) && !job.is_limited() {
            return Ok(());
        }

        // A named provider is then sent the task again when it is admitted.
        if job.work.phase == Phase::Queued {
            job.take_signal(self.admission.limit(job, full), self.batch.now);
        }
        Err(Refusal::new(ErrorCode::HeldByRule).with("rule", full.name))
    }

    /// Moves a queued job to its wait lane if a rule has no room for it. Returns whether it has.
    pub(super) fn limit(&mut self, job: &mut Job) -> bool {
        let is_new = job.as_created.is_some();
        let full = if is_new {
            self.admission.full_for_new(job)
        } else {
            self.admission.full_for(job)
        };
        let Some(full) = full else { return false };

        // It was the first of its wait lane, and another job has taken the room that it was
        // admitted for.
        job.goes_first = job.work.waits.rule.is_some();
        job.take_signal(self.admission.limit(job, full), self.batch.now);
        true
    }

    /// Chooses among the first wait lanes of an allowance, and says how many rows to read from
    /// each.
    pub fn choose_wait_lanes(
        &mut self,
        id: AllowanceId,
        mut lanes: Vec<WaitLane>,
    ) -> Vec<(WaitLane, usize)> {
        let has_left = |id: &mut TaskId| {
            self.jobs
                .get(id)
                .is_some_and(|job| job.work.phase != Phase::Queued)
        };
        for lane in &mut lanes {
            lane.admitted.take_if(has_left);
        }
        self.admission.choose(id, lanes)
    }

    /// Admits the rows at a wait lane's front for which the rules have room.
    pub fn serve_wait_lane(
        &mut self,
        lane: WaitLane,
        limit: usize,
        mut rows: Vec<(Place, Option<Job>)>,
    ) {
        if self.skip_undecidable(&mut rows).is_some() {
            return self.admission.postpone(&lane);
        }

        let stored = rows.into_iter().filter_map(|(_, job)| job);
        // The batch may have a newer state of a job.
        let mut jobs: Vec<Job> = stored
            .map(|job| self.jobs.get(&job.id).cloned().unwrap_or(job))
            .collect();
        jobs.retain(|job| job.work.phase == Phase::Limited(lane.lane));

        let signals: Vec<Signal> = self.admission.serve(lane, limit, &jobs);
        for (mut job, signal) in jobs.into_iter().zip(signals) {
            job.take_signal(signal, self.batch.now);
            self.jobs.insert(job.id, job);
        }
    }
}
