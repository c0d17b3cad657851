//! The allowances and wait lanes within one batch. The store locks and reads what is
//! [`Admission::take_wanted`], and writes the [`RuleChanges`] with the jobs.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::sync::Arc;

use super::allowance::{AllowanceId, AllowanceRow, AllowanceState, Bound, KEPT_IDLE_MS};
use super::rulebook::{Need, Rulebook, party_of_wait_lane, wait_lane};
use super::wait_lane::{WaitLane, share_out};
use super::wanted::{Purpose, Wanted, WantedAllowance};
use crate::base::ids::{TaskId, UserId};
use crate::base::time::Timestamp;
use crate::tasks::lifecycle::event::{Effect, Signal};
use crate::tasks::lifecycle::job::{Job, Placement};
use crate::tasks::record::TaskStatus;
use crate::tasks::record::amounts::ONE;
use crate::tasks::record::budget::RuleQuestion;
use crate::tasks::record::terms::Lane;

/// An allowance with room and waiting jobs is looked at again so soon, since an admitted job may
/// never be claimed.
const RECHECK_MS: i64 = 1_000;
/// The end of a claim makes room at once. This is for a claim whose task was damaged.
const FULL_RECHECK_MS: i64 = 60_000;
/// A wait lane admits no more jobs while its last one waits for a worker, but for no longer than
/// this.
const ADMITTED_MS_MAX: i64 = 5_000;
/// Jobs that a batch reads from wait lanes.
const ROWS_MAX: usize = 512;

/// An allowance as the store has it.
pub struct StoredAllowance {
    pub is_locked: bool,
    pub claims: u32,
    pub has_wait_lanes: bool,
    pub row: Option<AllowanceRow>,
}

/// What a batch has changed.
#[derive(Default)]
pub struct RuleChanges {
    pub new_claims: BTreeMap<TaskId, Vec<AllowanceId>>,
    pub ended_claims: Vec<TaskId>,
    /// `None` deletes the row.
    pub allowances: Vec<(AllowanceId, Option<AllowanceRow>)>,
    /// Wait lanes that have got a job. One that has a row keeps its `served_at`.
    pub filled_lanes: BTreeMap<Lane, WaitLane>,
    /// Wait lanes that were read. One without jobs loses its row.
    pub served_lanes: BTreeMap<Lane, WaitLane>,
}

impl RuleChanges {
    /// When a batch next has to look at one of these allowances.
    #[must_use]
    pub fn due_at(&self) -> Option<Timestamp> {
        self.allowances
            .iter()
            .filter_map(|(_, row)| row.as_ref()?.due_at)
            .min()
    }
}

struct Allowance {
    is_locked: bool,
    stored: Option<AllowanceRow>,
    owner: UserId,
    state: AllowanceState,
    claims: u32,
    has_wait_lanes: bool,
    /// Jobs that this batch has admitted, and that no worker has yet.
    admitted: u32,
    /// Whether the next batch could admit more, if there is room.
    has_more: bool,
}

pub struct Admission<'a> {
    rules: &'a Rulebook,
    now: Timestamp,
    needs: HashMap<TaskId, Arc<[Need<'a>]>>,
    wanted: Wanted,
    /// The rows that count the claims of the jobs that were wanted.
    stored_claims: HashSet<(AllowanceId, TaskId)>,
    allowances: BTreeMap<AllowanceId, Allowance>,
    started: HashSet<TaskId>,
    /// Wait lanes that are known to have jobs, and the allowance that each waits for.
    busy_lanes: HashMap<Lane, AllowanceId>,
    rows_left: usize,
    changes: RuleChanges,
}

fn had_claim(job: &Job) -> bool {
    matches!(&job.placement, Placement::Stored(entry) if entry.work.held().is_some())
}

fn is_for_running(need: &&Need<'_>) -> bool {
    matches!(need.bound, Bound::Running(_))
}

impl<'a> Admission<'a> {
    #[must_use]
    pub fn new(rules: &'a Rulebook, now: Timestamp) -> Self {
        Self {
            rules,
            now,
            needs: HashMap::new(),
            wanted: Wanted::default(),
            stored_claims: HashSet::new(),
            allowances: BTreeMap::new(),
            started: HashSet::new(),
            busy_lanes: HashMap::new(),
            rows_left: ROWS_MAX,
            changes: RuleChanges::default(),
        }
    }

    #[must_use]
    pub const fn rules(&self) -> &'a Rulebook {
        self.rules
    }

    /// All that a job counts against; `None` if its owner has no rules.
    fn all_needs(&mut self, job: &Job) -> Option<Arc<[Need<'a>]>> {
        if let Some(known) = self.needs.get(&job.id) {
            return Some(known.clone());
        }
        let needs = self.rules.needs(job.task()?, self.now)?;
        Some(self.needs.entry(job.id).or_insert(needs.into()).clone())
    }

    /// What a job needs for its next claim. Only the first is a start, and a budget that fails
    /// holds nothing.
    fn next_needs(&mut self, job: &Job) -> Vec<Need<'a>> {
        let Some(all) = self.all_needs(job) else {
            return Vec::new();
        };
        let holds = |need: &&Need<'_>| match need.bound {
            Bound::Running(_) => true,
            Bound::Starts(_) => job.work.attempt == 0,
            Bound::Use(cap) => !cap.fails,
        };
        all.iter().filter(holds).copied().collect()
    }

    /// Whether any of a job's rules is a budget, and not only a rate.
    pub fn has_rule_budget(&mut self, job: &Job) -> bool {
        let is_budget =
            |need: &Need<'_>| matches!(need.bound, Bound::Use(cap) if cap.spent_at == cap.max);
        self.all_needs(job)
            .is_some_and(|needs| needs.iter().any(is_budget))
    }

    /// Whether this batch has read all allowances of a job's meters, and none of them is spent.
    pub fn has_room_in_meters(&mut self, job: &Job) -> bool {
        let Some(needs) = self.all_needs(job) else {
            return true;
        };

        needs.iter().all(|need| match need.bound {
            Bound::Use(cap) => {
                cap.spent_at > 0
                    && self
                        .allowances
                        .get(&need.allowance)
                        .is_some_and(|known| !known.state.is_spent(self.now))
            }
            _ => true,
        })
    }

    // Loading

    /// Asks for the allowances that decide about a job's next claim, or that count its last.
    pub fn want(&mut self, job: &Job, purpose: Purpose) {
        // A budget that fails decides nothing here, but a claim that says it has room saves the
        // worker a request.
        for need in self
            .all_needs(job)
            .filter(|_| !had_claim(job))
            .iter()
            .flat_map(|needs| needs.iter())
        {
            if need.bound.fails() && !self.allowances.contains_key(&need.allowance) {
                self.wanted.add(WantedAllowance::new(
                    need.allowance,
                    need.owner,
                    Some(need.bound),
                    Purpose::Choose,
                ));
            }
        }

        for need in self.next_needs(job) {
            if is_for_running(&&need) && had_claim(job) {
                self.wanted.claims.insert(job.id);
            }

            let wanted =
                WantedAllowance::new(need.allowance, need.owner, Some(need.bound), purpose);
            match self.allowances.get_mut(&need.allowance) {
                Some(known) if known.is_locked || !wanted.needs_lock => {
                    known.state.bound = wanted.bound
                }
                _ => self.wanted.add(wanted),
            }
        }
    }

    /// Asks for allowances that are due.
    pub fn want_due(&mut self, due: Vec<(AllowanceId, UserId)>) {
        for (id, owner) in due {
            if !self
                .allowances
                .get(&id)
                .is_some_and(|known| known.is_locked)
            {
                self.wanted
                    .add(WantedAllowance::new(id, owner, None, Purpose::Choose));
            }
        }
    }

    #[must_use]
    pub fn has_wanted(&self) -> bool {
        !self.wanted.is_empty()
    }

    pub fn take_wanted(&mut self) -> Wanted {
        std::mem::take(&mut self.wanted)
    }

    #[must_use]
    pub fn has_allowances(&self) -> bool {
        !self.allowances.is_empty()
    }

    /// Whether all allowances that decide about a job's next claim were read.
    pub fn can_decide(&mut self, job: &Job) -> bool {
        self.next_needs(job)
            .iter()
            .all(|need| self.allowances.contains_key(&need.allowance))
    }

    /// Takes an allowance that was read. Returns whether it holds jobs back. If so, it counts only
    /// under its lock, and is otherwise wanted again.
    pub fn add(&mut self, wanted: WantedAllowance, stored: StoredAllowance) -> bool {
        let StoredAllowance {
            is_locked,
            claims,
            has_wait_lanes,
            row,
        } = stored;
        let mut state = row
            .as_ref()
            .map(|row| row.state.clone())
            .unwrap_or_default();

        let earlier = self.allowances.remove(&wanted.id);
        state.bound = wanted
            .bound
            .or(earlier.and_then(|earlier| earlier.state.bound))
            .or(state.bound);
        let holds_jobs = has_wait_lanes || state.is_spent(self.now);
        if holds_jobs && !is_locked && wanted.bound.is_some_and(Bound::fails) {
            return false;
        }

        if holds_jobs && !is_locked {
            self.wanted.add(WantedAllowance {
                needs_lock: true,
                ..wanted
            });
        } else {
            let owner = wanted.owner;
            let allowance = Allowance {
                is_locked,
                stored: row,
                owner,
                state,
                claims,
                has_wait_lanes,
                admitted: 0,
                has_more: false,
            };
            self.allowances.insert(wanted.id, allowance);
        }

        holds_jobs
    }

    pub fn add_claims(&mut self, claims: Vec<(AllowanceId, TaskId)>) {
        self.stored_claims.extend(claims);
    }

    // Claims

    /// An allowance that was not read has no room, so that a mistake holds a task and exceeds no
    /// rule.
    fn room(&self, id: AllowanceId) -> u32 {
        let room = |known: &Allowance| {
            known
                .state
                .room(known.claims, self.now)
                .saturating_sub(known.admitted)
        };
        self.allowances.get(&id).map_or(0, room)
    }

    /// Whether the allowances count a claim on the job.
    #[must_use]
    pub fn has_claim(&self, job: &Job) -> bool {
        had_claim(job) || self.changes.new_claims.contains_key(&job.id)
    }

    /// The first of a job's allowances that has no room for its next claim.
    pub fn full_for(&mut self, job: &Job) -> Option<Need<'a>> {
        let needs = self.next_needs(job);
        needs
            .into_iter()
            .find(|need| self.room(need.allowance) == 0 && !self.has_yet_to_ask(job, need))
    }

    /// Whether a job was chosen to ask for an allowance, and lost its node and its worker before it
    /// did.
    fn has_yet_to_ask(&self, job: &Job, need: &Need<'_>) -> bool {
        let asked = self
            .allowances
            .get(&need.allowance)
            .and_then(|known| known.state.asked(self.now));
        asked.is_some_and(|asked| {
            asked.task == job.id && !job.work.waits.has_asked(&asked.question().id)
        })
    }

    /// Tells a job's allowances if its question has got a yes, or has ended with the job.
    pub fn close_question(&mut self, job: &Job) {
        let (question, is_yes) = match &job.work.waits.budget.rule_question {
            Some(RuleQuestion::Granted(id)) => (id, true),
            Some(RuleQuestion::Open(id, _)) if job.work.waits.open.is_empty() => (id, false),
            _ => return,
        };
        for need in self.next_needs(job) {
            let known = self.allowances.entry(need.allowance);
            known.and_modify(|known| known.state.close_question(question, is_yes, self.now));
        }
    }

    /// Whether a job has an open question whose rule was changed.
    pub fn asks_needlessly(&mut self, job: &Job) -> bool {
        let Some(RuleQuestion::Open(id, until)) = &job.work.waits.budget.rule_question else {
            return false;
        };
        let needs = self.next_needs(job);
        let may_await = |need: &Need<'_>| {
            self.allowances
                .get(&need.allowance)
                .is_none_or(|known| known.state.awaits(id, self.now))
        };
        *until > self.now && !needs.iter().any(may_await)
    }

    /// Like [`Self::full_for`]. A new job also waits behind those that need the same.
    pub fn full_for_new(&mut self, job: &Job) -> Option<Need<'a>> {
        self.full_for(job).or_else(|| {
            let needs = Some(self.next_needs(job)).filter(|_| !self.busy_lanes.is_empty())?;
            let awaited = self.busy_lanes.get(&wait_lane(job.lane, needs.iter()))?;
            needs.into_iter().find(|need| need.allowance == *awaited)
        })
    }

    /// Counts a claim that has just begun, if one has.
    pub fn count_claim(&mut self, job: &Job) {
        let Some(needs) = self
            .all_needs(job)
            .filter(|needs| !needs.is_empty() && !job.is_direct())
        else {
            return;
        };

        let had_started =
            matches!(&job.placement, Placement::Stored(entry) if entry.work.attempt > 0);
        let was_claimed = job
            .effects
            .iter()
            .any(|effect| matches!(effect, Effect::Claimed(_)));
        let is_start = was_claimed && !had_started && self.started.insert(job.id);
        let is_new_claim = job.work.held().is_some() && !self.has_claim(job);

        for need in needs.iter() {
            let Some(known) = self.allowances.get_mut(&need.allowance) else {
                continue;
            };
            match need.bound {
                Bound::Running(_) if is_new_claim => known.claims += 1,
                Bound::Starts(cap) if is_start => {
                    known.state.window.add(ONE, self.now, cap.period, self.now)
                }
                _ => {}
            }
        }

        if is_new_claim {
            let counted = needs
                .iter()
                .filter(is_for_running)
                .map(|need| need.allowance);
            self.changes.new_claims.insert(job.id, counted.collect());
        }
    }

    /// Whether a job has lost a claim that the store may count. A damaged job, which is cancelled,
    /// knows neither whether it had one nor which rules it matched.
    pub fn has_lost_claim(&mut self, job: &Job) -> bool {
        let Some(needs) = self.all_needs(job).filter(|_| job.work.held().is_none()) else {
            return false;
        };
        self.has_claim(job) && needs.iter().any(|need| is_for_running(&need))
            || job.has_just_ended() && job.work.status() == TaskStatus::Cancelled
    }

    /// Whether a job has just ended in a way that may have left one of its requests waiting in
    /// `acquire`.
    pub fn may_leave_tickets(&mut self, job: &Job) -> bool {
        let was_stopped = job.has_just_ended()
            && job.work.status() != TaskStatus::Completed
            && job.work.attempt > 0;
        was_stopped
            && self
                .next_needs(job)
                .iter()
                .any(|need| matches!(need.bound, Bound::Use(_)))
    }

    pub fn release_tickets(&mut self, job: &Job) {
        for need in self.next_needs(job) {
            self.allowances
                .entry(need.allowance)
                .and_modify(|Allowance { state, .. }| {
                    state
                        .line
                        .release_tickets(&mut state.ticket_owners, job.id, self.now)
                });
        }
    }

    pub fn count_lost_claim(&mut self, job: &Job) {
        let counted = self.changes.new_claims.remove(&job.id).unwrap_or_else(|| {
            self.changes.ended_claims.push(job.id);
            let needed = self.next_needs(job).into_iter().map(|need| need.allowance);
            needed
                .filter(|id| self.stored_claims.contains(&(*id, job.id)))
                .collect()
        });

        for id in counted {
            self.allowances
                .entry(id)
                .and_modify(|known| known.claims = known.claims.saturating_sub(1));
        }
    }

    // Wait lanes

    /// The signal that moves a job to its wait lane, because of this allowance.
    pub fn limit(&mut self, job: &Job, full: Need<'a>) -> Signal {
        let needs = self.next_needs(job);
        let lane = wait_lane(job.lane, needs.iter());
        let party = party_of_wait_lane(&needs);
        let Need {
            allowance, owner, ..
        } = full;
        let row = WaitLane {
            lane,
            owner,
            allowance,
            party,
            position: 0,
            served_at: self.now,
            admitted: None,
        };

        self.changes.filled_lanes.insert(lane, row);
        self.changes
            .served_lanes
            .entry(lane)
            .and_modify(|served| served.wait_for(allowance));
        self.wait_for(row);
        Signal::Limit {
            lane,
            rule: full.name.to_owned(),
        }
    }

    fn wait_for(&mut self, row: WaitLane) {
        self.busy_lanes.insert(row.lane, row.allowance);
        self.allowances
            .entry(row.allowance)
            .and_modify(|known| known.has_wait_lanes = true);
    }

    /// The allowances that have room for jobs which wait.
    #[must_use]
    pub fn with_room(&self) -> Vec<AllowanceId> {
        let waiting = self
            .allowances
            .iter()
            .filter(|(_, known)| known.has_wait_lanes);
        waiting
            .map(|(id, _)| *id)
            .filter(|id| self.room(*id) > 0)
            .collect()
    }

    /// Chooses among the first wait lanes of an allowance, and says how many jobs to read from
    /// each.
    pub fn choose(&mut self, id: AllowanceId, mut lanes: Vec<WaitLane>) -> Vec<(WaitLane, usize)> {
        self.busy_lanes
            .extend(lanes.iter().map(|row| (row.lane, id)));
        lanes.retain(|row| {
            row.admitted.is_none() || self.now.ms_since(row.served_at) > ADMITTED_MS_MAX
        });
        let rows = (self.room(id) as usize).min(self.rows_left);
        let chosen = share_out(&lanes, rows);
        self.allowances
            .entry(id)
            .and_modify(|known| known.has_more = chosen.len() < lanes.len());
        self.rows_left -= chosen.iter().map(|(_, share)| share).sum::<usize>();
        chosen
    }

    /// Leaves a wait lane that was chosen to the next batch.
    pub fn postpone(&mut self, row: &WaitLane) {
        self.allowances
            .entry(row.allowance)
            .and_modify(|known| known.has_more = true);
    }

    /// Decides about the first jobs of a wait lane, of which `limit` were asked for. Returns a
    /// signal for each that leaves.
    pub fn serve(&mut self, mut row: WaitLane, limit: usize, jobs: &[Job]) -> Vec<Signal> {
        let served = row.allowance;
        let mut signals = Vec::new();
        self.busy_lanes.remove(&row.lane);
        row.served_at = self.now;
        row.admitted = None;

        for job in jobs {
            let needs = self.next_needs(job);
            let signal = match self.full_for(job) {
                None => {
                    row.admitted = Some(job.id).filter(|_| !needs.is_empty());
                    for need in needs {
                        self.allowances
                            .entry(need.allowance)
                            .and_modify(|known| known.admitted += 1);
                    }
                    Signal::Admit
                }
                Some(full) if wait_lane(job.lane, needs.iter()) == row.lane => {
                    row.wait_for(full.allowance);
                    break;
                }
                Some(full) => self.limit(job, full),
            };
            signals.push(signal);
        }

        if signals.len() < jobs.len() || jobs.len() == limit {
            self.wait_for(row);
        }

        self.allowances
            .entry(served)
            .and_modify(|known| known.has_more = true);
        self.changes.served_lanes.insert(row.lane, row);
        signals
    }

    fn due_at(&self, id: AllowanceId, known: &Allowance) -> Option<Timestamp> {
        // An earlier time stays, so that most batches leave the row as it is.
        let kept = known
            .stored
            .as_ref()
            .and_then(|row| row.due_at)
            .filter(|kept| *kept > self.now);

        let room = self.room(id);
        let at = match known.state.bound {
            _ if !known.has_wait_lanes && known.claims > 0 => self.now.plus_ms(KEPT_IDLE_MS),
            _ if !known.has_wait_lanes => known.state.ends_at(self.now).or(kept)?,
            _ if room > 0 && known.has_more => return Some(self.now),
            _ if room > 0 || known.admitted > 0 => self.now.plus_ms(RECHECK_MS),
            Some(Bound::Running(max)) if max > 0 => self.now.plus_ms(FULL_RECHECK_MS),
            _ => known.state.opens_at(self.now)?,
        };
        Some(kept.map_or(at, |kept| kept.min(at)))
    }

    #[must_use]
    pub fn finish(mut self) -> RuleChanges {
        let mut rows = Vec::new();
        for (id, known) in self.allowances.iter().filter(|(_, known)| known.is_locked) {
            let due_at = self.due_at(*id, known);
            // An outdated question would count again if the rule were changed back.
            let state = AllowanceState {
                asked: known.state.asked(self.now),
                ..known.state.clone()
            };

            let row = AllowanceRow {
                owner: known.owner,
                state,
                due_at,
                claims: Some(known.claims),
            };
            let row = (known.has_wait_lanes || due_at.is_some()).then_some(row);
            if row != known.stored {
                rows.push((*id, row));
            }
        }

        let served: BTreeSet<Lane> = self.changes.served_lanes.keys().copied().collect();
        self.changes
            .filled_lanes
            .retain(|lane, _| !served.contains(lane));
        RuleChanges {
            allowances: rows,
            ..self.changes
        }
    }
}
