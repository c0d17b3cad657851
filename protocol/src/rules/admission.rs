//! Applies the owners' rules to queued jobs, to decide which jobs a worker may claim. This module
//! works within one batch.
//!
//! Each limit of a rule has a counter. A job that would exceed a limit moves to a wait lane,
//! together with the jobs that need the same counters. When the counter has capacity again, the
//! jobs are *admitted*, which means that they return to their normal queue.
//!
//! When a rule's budget is spent, one task may ask the owner whether to raise the budget. This
//! module calls that request a *question*.
//!
//! This module does no I/O. The store locks and reads the counters that
//! [`RuleAdmission::take_requests`] returns, and writes the [`RuleChanges`] together with the jobs.
//!
//! A limit has one of three kinds. `Running` limits the tasks that run at once, `Starts` limits the
//! tasks that start in a period, and `Use` limits a reported quantity, such as tokens. A `Use`
//! limit is a *budget* if no step may start once the limit is reached. It is a *rate limit* if
//! steps wait only after the limit has been exceeded.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::sync::Arc;

use super::counter_requests::{CounterPurpose, CounterRequest, CounterRequests};
use super::limit_counter::{
    IDLE_RETENTION_MS, LimitBound, LimitCounterId, LimitCounterRow, LimitCounterState,
};
use super::rulebook::{AppliedLimit, Rulebook, party_of_wait_lane, wait_lane_id};
use super::wait_lane::{WaitLane, distribute_jobs};
use crate::base::ids::{TaskId, UserId};
use crate::base::time::Timestamp;
use crate::tasks::lifecycle::event::{JobEffect, Signal};
use crate::tasks::lifecycle::job::{Job, QueuePlacement};
use crate::tasks::lifecycle::state::JobState;
use crate::tasks::record::TaskStatus;
use crate::tasks::record::amounts::MICROS_PER_UNIT;
use crate::tasks::record::budget::RuleQuestion;
use crate::tasks::record::queue_record::Lane;

/// The delay until the next check of a counter that has both free capacity and waiting jobs.
///
/// A counter can have both when a job has left its wait lane to use the capacity, but no worker has
/// claimed that job yet. The job may never be claimed, so the next check offers the unused capacity
/// to the next waiting job.
const RECHECK_MS: i64 = 1_000;
/// The delay until the next check of a counter that has reached its limit on running tasks.
///
/// This check is only a safety net, because a task normally frees its capacity as soon as it stops
/// running. But a task whose stored data is corrupt may fail to do so, and the check then recovers
/// the lost capacity.
const EXHAUSTED_RECHECK_MS: i64 = 60_000;
/// After a wait lane has returned a job to the normal queue, the wait lane pauses until a worker
/// claims that job. This is the longest that the pause can last.
const ADMITTED_MS_MAX: i64 = 5_000;
/// What a buyer learns instead of the name of the seller's rule that holds its task.
const SELLER_RULE_NAME: &str = "@provider";
/// The maximum number of jobs that one batch reads from wait lanes.
const ROWS_MAX: usize = 512;

/// A limit counter as the store has read it.
pub struct StoredLimitCounter {
    pub is_locked: bool,
    pub claims: u32,
    pub has_wait_lanes: bool,
    pub row: Option<LimitCounterRow>,
}

/// The changes that a batch has made to limit counters and wait lanes.
#[derive(Default)]
pub struct RuleChanges {
    /// The newly claimed tasks, each with the counters that count its claim.
    pub new_claims: BTreeMap<TaskId, Vec<LimitCounterId>>,
    pub ended_claims: Vec<TaskId>,
    /// The new row of each changed counter. `None` deletes the row.
    pub counters: Vec<(LimitCounterId, Option<LimitCounterRow>)>,
    /// The wait lanes to which this batch has added a job. If such a lane is already stored, its
    /// stored `served_at` is kept.
    pub filled_lanes: BTreeMap<Lane, WaitLane>,
    /// The wait lanes from which jobs were read. The store deletes the row of each lane that is now
    /// empty.
    pub served_lanes: BTreeMap<Lane, WaitLane>,
}

impl RuleChanges {
    /// Returns the earliest time at which one of the changed counters must be checked again.
    #[must_use]
    pub fn due_at(&self) -> Option<Timestamp> {
        self.counters
            .iter()
            .filter_map(|(_, row)| row.as_ref()?.due_at)
            .min()
    }
}

/// A limit counter that this batch has read, with the batch's changes.
struct LoadedCounter {
    is_locked: bool,
    stored: Option<LimitCounterRow>,
    owner: UserId,
    state: LimitCounterState,
    claims: u32,
    has_wait_lanes: bool,
    /// The number of jobs that this batch has moved from wait lanes back to their normal queues,
    /// and that no worker has claimed yet.
    admitted: u32,
    /// Whether more jobs may be waiting than this batch has looked at. If so, the next batch should
    /// continue, provided that the counter has capacity.
    has_more: bool,
}

pub struct RuleAdmission<'a> {
    rules: &'a Rulebook,
    now: Timestamp,
    /// A cache of the limits that apply to each task with each seller.
    limits_by_task: HashMap<(TaskId, Option<UserId>), Arc<[AppliedLimit<'a>]>>,
    requests: CounterRequests,
    /// The claims that the store had already counted, as pairs of a counter and a task.
    stored_claims: HashSet<(LimitCounterId, TaskId)>,
    counters: BTreeMap<LimitCounterId, LoadedCounter>,
    /// The tasks whose first start this batch has counted.
    started_tasks: HashSet<TaskId>,
    /// The wait lanes that are known to contain jobs, each with the counter that it waits for.
    occupied_wait_lanes: HashMap<Lane, LimitCounterId>,
    rows_left: usize,
    changes: RuleChanges,
}

fn is_running(state: &JobState) -> bool {
    state.active_claim().is_some() || state.has_rule_slot
}

/// Returns whether the job counted as running before this batch began.
fn had_claim(job: &Job) -> bool {
    matches!(&job.placement, QueuePlacement::Stored(entry) if is_running(&entry.state))
}

fn is_concurrency_limit(applied_limit: &&AppliedLimit<'_>) -> bool {
    matches!(applied_limit.bound, LimitBound::Running(_))
}

impl<'a> RuleAdmission<'a> {
    #[must_use]
    pub fn new(rules: &'a Rulebook, now: Timestamp) -> Self {
        Self {
            rules,
            now,
            limits_by_task: HashMap::new(),
            requests: CounterRequests::default(),
            stored_claims: HashSet::new(),
            counters: BTreeMap::new(),
            started_tasks: HashSet::new(),
            occupied_wait_lanes: HashMap::new(),
            rows_left: ROWS_MAX,
            changes: RuleChanges::default(),
        }
    }

    #[must_use]
    pub const fn rules(&self) -> &'a Rulebook {
        self.rules
    }

    /// Returns all limits that apply to a job, or `None` if neither its owner nor its seller has rules.
    fn all_limits(&mut self, job: &Job) -> Option<Arc<[AppliedLimit<'a>]>> {
        let key = (job.id, job.state.seller);
        if let Some(cached) = self.limits_by_task.get(&key) {
            return Some(cached.clone());
        }

        let task = job.task()?;
        let mut applied_limits = self.rules.limits_for(task, self.now);
        if let Some(seller) = job.state.seller
            && let Some(seller_limits) = self.rules.seller_limits_for(seller, task, self.now)
        {
            let without_name = |mut limit: AppliedLimit<'a>| {
                limit.rule_name = SELLER_RULE_NAME;
                limit
            };
            let all_limits = applied_limits.get_or_insert_default();
            all_limits.extend(seller_limits.into_iter().map(without_name));
        }

        let applied_limits: Arc<[AppliedLimit<'a>]> = applied_limits?.into();
        self.limits_by_task.insert(key, applied_limits.clone());
        Some(applied_limits)
    }

    /// Returns the limits that can keep a worker from claiming the job next time.
    ///
    /// Two kinds of limit are left out. A limit on task starts is left out after the job's first
    /// attempt, because only that attempt counts as a start. A budget is left out if it is set to
    /// fail tasks, because such a budget never makes a task wait.
    fn limits_for_next_claim(&mut self, job: &Job) -> Vec<AppliedLimit<'a>> {
        let Some(all_limits) = self.all_limits(job) else {
            return Vec::new();
        };
        let can_delay = |applied_limit: &&AppliedLimit<'_>| match applied_limit.bound {
            LimitBound::Running(_) => true,
            LimitBound::Starts(_) => job.state.attempt == 0,
            LimitBound::Use(cap) => !cap.fails_tasks,
        };
        all_limits.iter().filter(can_delay).copied().collect()
    }

    /// Returns whether any rule gives the job a budget, as opposed to only a rate limit.
    pub fn has_rule_budget(&mut self, job: &Job) -> bool {
        // `exhaustion_total` is the usage at which steps stop. For a rate limit, it is above `max`.
        let is_budget = |applied_limit: &AppliedLimit<'_>| matches!(applied_limit.bound, LimitBound::Use(cap) if cap.exhaustion_total == cap.max);
        self.all_limits(job)
            .is_some_and(|applied_limits| applied_limits.iter().any(is_budget))
    }

    /// Returns whether this batch has read all of the job's usage counters, and none of them is
    /// exhausted.
    pub fn has_usage_capacity(&mut self, job: &Job) -> bool {
        let Some(applied_limits) = self.all_limits(job) else {
            return true;
        };

        applied_limits
            .iter()
            .all(|applied_limit| match applied_limit.bound {
                LimitBound::Use(cap) => {
                    cap.exhaustion_total > 0
                        && self
                            .counters
                            .get(&applied_limit.counter_id)
                            .is_some_and(|counter| !counter.state.is_spent(self.now))
                }
                _ => true,
            })
    }

    // Loading counters

    /// Requests the counters that decide whether a job may be claimed, or that count its current
    /// claim.
    pub fn request_counters(&mut self, job: &Job, purpose: CounterPurpose) {
        // Some budgets are set to fail tasks instead of delaying them. Such a budget has no say in
        // whether the job may be claimed, but read its counter anyway. If some of the budget is
        // left, the server can say so when it hands the job to a worker, which saves the worker a
        // request.
        if let Some(applied_limits) = self.all_limits(job)
            && !had_claim(job)
        {
            for applied_limit in applied_limits.iter() {
                if applied_limit.bound.fails_tasks()
                    && !self.counters.contains_key(&applied_limit.counter_id)
                {
                    self.requests.add(CounterRequest::new(
                        applied_limit.counter_id,
                        applied_limit.owner,
                        Some(applied_limit.bound),
                        CounterPurpose::ChooseJobs,
                    ));
                }
            }
        }

        for applied_limit in self.limits_for_next_claim(job) {
            if is_concurrency_limit(&&applied_limit) && had_claim(job) {
                self.requests.claimed_tasks.insert(job.id);
            }

            let request = CounterRequest::new(
                applied_limit.counter_id,
                applied_limit.owner,
                Some(applied_limit.bound),
                purpose,
            );
            match self.counters.get_mut(&applied_limit.counter_id) {
                Some(counter) if counter.is_locked || !request.needs_lock => {
                    counter.state.bound = request.bound
                }
                _ => self.requests.add(request),
            }
        }
    }

    /// Requests the counters whose periodic check is due.
    pub fn request_due_counters(&mut self, due_counters: Vec<(LimitCounterId, UserId)>) {
        for (counter_id, owner) in due_counters {
            if !self
                .counters
                .get(&counter_id)
                .is_some_and(|counter| counter.is_locked)
            {
                self.requests.add(CounterRequest::new(
                    counter_id,
                    owner,
                    None,
                    CounterPurpose::ChooseJobs,
                ));
            }
        }
    }

    #[must_use]
    pub fn has_requests(&self) -> bool {
        !self.requests.is_empty()
    }

    pub fn take_requests(&mut self) -> CounterRequests {
        std::mem::take(&mut self.requests)
    }

    #[must_use]
    pub fn has_counters(&self) -> bool {
        !self.counters.is_empty()
    }

    /// Returns whether all counters that decide about the job's next claim have been read.
    pub fn has_all_counters_for(&mut self, job: &Job) -> bool {
        self.limits_for_next_claim(job)
            .iter()
            .all(|applied_limit| self.counters.contains_key(&applied_limit.counter_id))
    }

    /// Adds a counter that the store has read. Returns whether the counter is blocking jobs, which
    /// is the case if its limit is reached or if jobs are waiting for it.
    ///
    /// The batch may use a blocking counter only while it holds the counter's lock. If the store
    /// read such a counter without a lock, this function requests the counter again, this time with
    /// a lock.
    pub fn add_counter(&mut self, request: CounterRequest, stored: StoredLimitCounter) -> bool {
        let StoredLimitCounter {
            is_locked,
            claims,
            has_wait_lanes,
            row,
        } = stored;
        let mut state = row
            .as_ref()
            .map(|row| row.state.clone())
            .unwrap_or_default();

        let previous = self.counters.remove(&request.id);
        state.bound = request
            .bound
            .or(previous.and_then(|previous| previous.state.bound))
            .or(state.bound);

        let blocks_jobs = has_wait_lanes || state.is_spent(self.now);
        // A budget that fails its tasks never delays a claim, so its counter is not worth locking.
        if blocks_jobs && !is_locked && request.bound.is_some_and(LimitBound::fails_tasks) {
            return false;
        }

        if blocks_jobs && !is_locked {
            self.requests.add(CounterRequest {
                needs_lock: true,
                ..request
            });
        } else {
            let owner = request.owner;
            let loaded_counter = LoadedCounter {
                is_locked,
                stored: row,
                owner,
                state,
                claims,
                has_wait_lanes,
                admitted: 0,
                has_more: false,
            };
            self.counters.insert(request.id, loaded_counter);
        }

        blocks_jobs
    }

    pub fn add_claims(&mut self, claims: Vec<(LimitCounterId, TaskId)>) {
        self.stored_claims.extend(claims);
    }

    // Counting claims

    /// Returns how many more jobs a counter allows.
    ///
    /// The counter must already have been read from the store. If a bug has left the counter
    /// unread, the result is 0, so that the bug delays a task instead of letting the task exceed a
    /// limit.
    fn capacity(&self, counter_id: LimitCounterId) -> u32 {
        let remaining = |counter: &LoadedCounter| {
            counter
                .state
                .capacity(counter.claims, self.now)
                .saturating_sub(counter.admitted)
        };
        self.counters.get(&counter_id).map_or(0, remaining)
    }

    /// Returns whether the counters currently include a claim on this job.
    #[must_use]
    pub fn has_claim(&self, job: &Job) -> bool {
        had_claim(job) || self.changes.new_claims.contains_key(&job.id)
    }

    /// Returns the first of the job's limits that has no capacity for the job's next claim.
    pub fn exhausted_limit(&mut self, job: &Job) -> Option<AppliedLimit<'a>> {
        let applied_limits = self.limits_for_next_claim(job);
        applied_limits.into_iter().find(|applied_limit| {
            self.capacity(applied_limit.counter_id) == 0 && !self.has_yet_to_ask(job, applied_limit)
        })
    }

    /// Returns whether this job was chosen to ask the owner for a higher budget, but has not asked
    /// yet. That happens if the job's worker and node were lost just after the job was chosen. The
    /// job must then be allowed to run again, so that it can ask.
    fn has_yet_to_ask(&self, job: &Job, applied_limit: &AppliedLimit<'_>) -> bool {
        let question = self
            .counters
            .get(&applied_limit.counter_id)
            .and_then(|counter| counter.state.open_question(self.now));
        question.is_some_and(|question| {
            question.task == job.id && !job.state.waits.has_asked(&question.question().id)
        })
    }

    /// The job may have asked the owner for a higher budget. If that question has ended, with or
    /// without approval, records the outcome in the job's counters.
    pub fn close_question(&mut self, job: &Job) {
        let (question_id, is_approved) = match &job.state.waits.budget.rule_question {
            Some(RuleQuestion::Granted(id)) => (id, true),
            Some(RuleQuestion::Open(id, _)) if job.state.waits.open_questions.is_empty() => {
                (id, false)
            }
            _ => return,
        };

        for applied_limit in self.limits_for_next_claim(job) {
            let counter = self.counters.entry(applied_limit.counter_id);
            counter.and_modify(|counter| {
                counter
                    .state
                    .close_question(question_id, is_approved, self.now)
            });
        }
    }

    /// Returns whether the job's open request for a higher budget has become pointless, because the
    /// rule has changed and no counter awaits the answer.
    pub fn has_obsolete_question(&mut self, job: &Job) -> bool {
        let Some(RuleQuestion::Open(question_id, expires_at)) =
            &job.state.waits.budget.rule_question
        else {
            return false;
        };

        let applied_limits = self.limits_for_next_claim(job);
        let may_await_answer = |applied_limit: &AppliedLimit<'_>| {
            self.counters
                .get(&applied_limit.counter_id)
                .is_none_or(|counter| counter.state.awaits_answer_to(question_id, self.now))
        };
        *expires_at > self.now && !applied_limits.iter().any(may_await_answer)
    }

    /// Works like [`Self::exhausted_limit`], but a new job must also wait if older jobs with the
    /// same limits are waiting.
    pub fn exhausted_limit_for_new_job(&mut self, job: &Job) -> Option<AppliedLimit<'a>> {
        self.exhausted_limit(job).or_else(|| {
            let applied_limits = self.limits_for_next_claim(job);
            if self.occupied_wait_lanes.is_empty() {
                return None;
            }

            let counter_id = self
                .occupied_wait_lanes
                .get(&wait_lane_id(job.lane, applied_limits.iter()))?;
            applied_limits
                .into_iter()
                .find(|applied_limit| applied_limit.counter_id == *counter_id)
        })
    }

    /// If a worker has just claimed the job, adds the claim to the job's counters. The job's first
    /// claim also counts as a task start.
    pub fn count_claim(&mut self, job: &Job) {
        let Some(applied_limits) = self.all_limits(job) else {
            return;
        };
        if applied_limits.is_empty() {
            return;
        }

        let had_started = matches!(&job.placement, QueuePlacement::Stored(entry) if entry.state.attempt > 0 || entry.state.has_rule_slot);
        let was_claimed = job
            .effects
            .iter()
            .any(|effect| matches!(effect, JobEffect::Claimed(_)));
        let is_first_start = (was_claimed || job.state.has_rule_slot)
            && !had_started
            && self.started_tasks.insert(job.id);
        let is_new_claim = is_running(&job.state) && !self.has_claim(job);

        for applied_limit in applied_limits.iter() {
            let Some(counter) = self.counters.get_mut(&applied_limit.counter_id) else {
                continue;
            };
            match applied_limit.bound {
                LimitBound::Running(_) if is_new_claim => counter.claims += 1,
                LimitBound::Starts(cap) if is_first_start => {
                    counter
                        .state
                        .window
                        .add(MICROS_PER_UNIT, self.now, cap.period, self.now)
                }
                _ => {}
            }
        }

        if is_new_claim {
            let counter_ids = applied_limits
                .iter()
                .filter(is_concurrency_limit)
                .map(|applied_limit| applied_limit.counter_id);
            self.changes
                .new_claims
                .insert(job.id, counter_ids.collect());
        }
    }

    /// Returns whether the job has stopped running, but may still be counted as running in a stored
    /// counter.
    ///
    /// The result is also `true` for every job that has just been cancelled. One reason for a
    /// cancellation is that the job's stored data is corrupt. In that case nobody knows whether the
    /// job was running, so it is safer to assume that it was.
    pub fn has_lost_claim(&mut self, job: &Job) -> bool {
        let Some(applied_limits) = self.all_limits(job) else {
            return false;
        };
        if is_running(&job.state) {
            return false;
        }

        let had_counted_claim = self.has_claim(job)
            && applied_limits
                .iter()
                .any(|applied_limit| is_concurrency_limit(&applied_limit));
        let was_just_cancelled =
            job.has_just_ended() && job.state.status() == TaskStatus::Cancelled;
        had_counted_claim || was_just_cancelled
    }

    /// Returns whether the job has just failed or been cancelled while its worker may have been
    /// waiting to acquire an amount, such as tokens.
    pub fn may_have_pending_acquires(&mut self, job: &Job) -> bool {
        let was_stopped = job.has_just_ended()
            && job.state.status() != TaskStatus::Completed
            && job.state.attempt > 0;
        was_stopped
            && self
                .limits_for_next_claim(job)
                .iter()
                .any(|applied_limit| matches!(applied_limit.bound, LimitBound::Use(_)))
    }

    /// Removes the job's pending requests to acquire amounts, so that they do not delay other
    /// tasks.
    pub fn cancel_pending_acquires(&mut self, job: &Job) {
        for applied_limit in self.limits_for_next_claim(job) {
            if let Some(LoadedCounter { state, .. }) =
                self.counters.get_mut(&applied_limit.counter_id)
            {
                state
                    .acquire_queue
                    .remove_task_tickets(&mut state.ticket_owners, job.id, self.now);
            }
        }
    }

    /// Subtracts the job's ended claim from the counters that included it.
    pub fn count_lost_claim(&mut self, job: &Job) {
        let counter_ids = self.changes.new_claims.remove(&job.id).unwrap_or_else(|| {
            self.changes.ended_claims.push(job.id);
            let applicable_ids = self
                .limits_for_next_claim(job)
                .into_iter()
                .map(|applied_limit| applied_limit.counter_id);
            applicable_ids
                .filter(|counter_id| self.stored_claims.contains(&(*counter_id, job.id)))
                .collect()
        });

        for counter_id in counter_ids {
            self.counters
                .entry(counter_id)
                .and_modify(|counter| counter.claims = counter.claims.saturating_sub(1));
        }
    }

    // Wait lanes

    /// Records that the job's wait lane is waiting for `exhausted_limit`. Returns the signal that
    /// moves the job to that wait lane.
    pub fn move_to_wait_lane(&mut self, job: &Job, exhausted_limit: AppliedLimit<'a>) -> Signal {
        let applied_limits = self.limits_for_next_claim(job);
        let lane = wait_lane_id(job.lane, applied_limits.iter());
        // A party is a group of wait lanes, such as one customer's. Parties are served round-robin.
        let party = party_of_wait_lane(&applied_limits);
        let AppliedLimit {
            counter_id, owner, ..
        } = exhausted_limit;
        let row = WaitLane {
            lane,
            owner,
            counter_id,
            party,
            position: 0,
            served_at: self.now,
            admitted: None,
        };

        self.changes.filled_lanes.insert(lane, row);
        self.changes
            .served_lanes
            .entry(lane)
            .and_modify(|served| served.wait_for(counter_id));
        self.register_wait_lane(row);
        Signal::BlockedByRule {
            lane,
            rule: exhausted_limit.rule_name.to_owned(),
        }
    }

    fn register_wait_lane(&mut self, row: WaitLane) {
        self.occupied_wait_lanes.insert(row.lane, row.counter_id);
        self.counters
            .entry(row.counter_id)
            .and_modify(|counter| counter.has_wait_lanes = true);
    }

    /// Returns the counters that have both waiting jobs and capacity.
    #[must_use]
    pub fn counters_with_capacity(&self) -> Vec<LimitCounterId> {
        let with_waiting_jobs = self
            .counters
            .iter()
            .filter(|(_, counter)| counter.has_wait_lanes);
        with_waiting_jobs
            .map(|(id, _)| *id)
            .filter(|id| self.capacity(*id) > 0)
            .collect()
    }

    /// Chooses which wait lanes may release jobs now that a counter has capacity, and how many jobs
    /// to read from each lane. `lanes` are the first lanes that are waiting for the counter.
    pub fn choose_wait_lanes(
        &mut self,
        counter_id: LimitCounterId,
        mut lanes: Vec<WaitLane>,
    ) -> Vec<(WaitLane, usize)> {
        self.occupied_wait_lanes
            .extend(lanes.iter().map(|row| (row.lane, counter_id)));
        lanes.retain(|row| {
            row.admitted.is_none() || self.now.ms_since(row.served_at) > ADMITTED_MS_MAX
        });

        let row_budget = (self.capacity(counter_id) as usize).min(self.rows_left);
        let chosen = distribute_jobs(&lanes, row_budget);

        self.counters
            .entry(counter_id)
            .and_modify(|counter| counter.has_more = chosen.len() < lanes.len());
        self.rows_left -= chosen.iter().map(|(_, row_count)| row_count).sum::<usize>();
        chosen
    }

    /// Leaves a chosen wait lane for the next batch.
    pub fn postpone(&mut self, row: &WaitLane) {
        self.counters
            .entry(row.counter_id)
            .and_modify(|counter| counter.has_more = true);
    }

    /// Moves the first jobs of a wait lane back to their normal queue, as far as the rules allow.
    /// `row_limit` is the number of jobs that the store was asked to read. Returns one signal for
    /// each job that leaves the wait lane.
    pub fn admit_from_wait_lane(
        &mut self,
        mut row: WaitLane,
        row_limit: usize,
        jobs: &[Job],
    ) -> Vec<Signal> {
        let served_counter_id = row.counter_id;
        let mut signals = Vec::new();
        self.occupied_wait_lanes.remove(&row.lane);
        row.served_at = self.now;
        row.admitted = None;

        for job in jobs {
            let applied_limits = self.limits_for_next_claim(job);
            let signal = match self.exhausted_limit(job) {
                None => {
                    row.admitted = if applied_limits.is_empty() {
                        None
                    } else {
                        Some(job.id)
                    };
                    for applied_limit in applied_limits {
                        self.counters
                            .entry(applied_limit.counter_id)
                            .and_modify(|counter| counter.admitted += 1);
                    }
                    Signal::AllowedByRules
                }
                Some(exhausted_limit)
                    if wait_lane_id(job.lane, applied_limits.iter()) == row.lane =>
                {
                    row.wait_for(exhausted_limit.counter_id);
                    break;
                }
                // The rules have changed since the job began to wait, so the job belongs in another
                // wait lane.
                Some(exhausted_limit) => self.move_to_wait_lane(job, exhausted_limit),
            };
            signals.push(signal);
        }

        let may_have_more_jobs = signals.len() < jobs.len() || jobs.len() == row_limit;
        if may_have_more_jobs {
            self.register_wait_lane(row);
        }

        self.counters
            .entry(served_counter_id)
            .and_modify(|counter| counter.has_more = true);
        self.changes.served_lanes.insert(row.lane, row);
        signals
    }

    /// Returns when a counter must be checked next, or `None` if no check is needed.
    fn due_at(&self, counter_id: LimitCounterId, counter: &LoadedCounter) -> Option<Timestamp> {
        // If the stored check time is earlier than the new one, keep the stored time. An early
        // check does no harm, and most batches then do not have to rewrite the counter's row.
        let stored_due_at = counter
            .stored
            .as_ref()
            .and_then(|row| row.due_at)
            .filter(|stored_due_at| *stored_due_at > self.now);

        let capacity = self.capacity(counter_id);
        let due_at = match counter.state.bound {
            _ if !counter.has_wait_lanes && counter.claims > 0 => {
                self.now.plus_ms(IDLE_RETENTION_MS)
            }
            _ if !counter.has_wait_lanes => counter.state.expires_at(self.now).or(stored_due_at)?,
            _ if capacity > 0 && counter.has_more => return Some(self.now),
            _ if capacity > 0 || counter.admitted > 0 => self.now.plus_ms(RECHECK_MS),
            Some(LimitBound::Running(max)) if max > 0 => self.now.plus_ms(EXHAUSTED_RECHECK_MS),
            _ => counter.state.next_capacity_at(self.now)?,
        };
        Some(stored_due_at.map_or(due_at, |stored_due_at| stored_due_at.min(due_at)))
    }

    #[must_use]
    pub fn finish(mut self) -> RuleChanges {
        let mut rows = Vec::new();
        for (id, counter) in self
            .counters
            .iter()
            .filter(|(_, counter)| counter.is_locked)
        {
            let due_at = self.due_at(*id, counter);
            // Forget a request for a higher budget if the request has expired or the rule's limit
            // has changed. Otherwise, changing the limit back would make the old request valid
            // again.
            let state = LimitCounterState {
                question: counter.state.open_question(self.now),
                ..counter.state.clone()
            };

            let row = LimitCounterRow {
                owner: counter.owner,
                state,
                due_at,
                claims: Some(counter.claims),
            };
            let is_row_needed = counter.has_wait_lanes || due_at.is_some();
            let row = is_row_needed.then_some(row);
            if row != counter.stored {
                rows.push((*id, row));
            }
        }

        let served_lanes: BTreeSet<Lane> = self.changes.served_lanes.keys().copied().collect();
        self.changes
            .filled_lanes
            .retain(|lane, _| !served_lanes.contains(lane));
        RuleChanges {
            counters: rows,
            ..self.changes
        }
    }
}
