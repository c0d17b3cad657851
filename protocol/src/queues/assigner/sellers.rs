//! Applies a seller's rules to the tasks that other owners submit to the seller's agents.
//!
//! A task that is addressed to the seller waits for those rules as it does for its client's. A task
//! in a shared queue must stay available to other sellers, so the seller's workers just leave it.

use std::collections::BTreeSet;

use super::Assigner;
use crate::base::ids::{AgentId, UserId};
use crate::rules::counter_requests::CounterPurpose;
use crate::tasks::lifecycle::job::Job;
use crate::tasks::lifecycle::state::JobPhase;
use crate::tasks::position::LANE_START;

fn is_in_shared_queue(job: &Job) -> bool {
    job.record()
        .is_some_and(|record| record.options.audience.is_shared())
}

/// Returns a copy of the job to which the rules of `seller` apply.
fn sold_by(job: &Job, seller: UserId) -> Job {
    let mut job = job.clone();
    job.state.seller = Some(seller);
    job
}

impl Assigner<'_> {
    /// Returns the owner of a candidate agent, unless that owner has also submitted the job.
    pub(super) fn seller_of(&self, agent: AgentId, job: &Job) -> Option<UserId> {
        let owner = self.candidates.get(&agent)?.agent.owner?;
        (job.task()?.client_owner != Some(owner)).then_some(owner)
    }

    /// Records the seller to which a queued job is addressed, so that the job can wait for its rules.
    pub(super) fn note_named_seller(&self, job: &mut Job) {
        let provider = job.task().map(|task| task.provider);
        if job.state.phase == JobPhase::Queued && !job.state.has_rule_slot {
            job.state.seller = provider
                .filter(|_| job.state.policy.has_named_provider)
                .and_then(|provider| self.seller_of(provider, job));
        }
    }

    /// Returns the sellers with rules whose workers may claim the job in this batch.
    fn possible_sellers(&self, job: &Job) -> BTreeSet<UserId> {
        let rules = &self.admission.rules().rules_by_owner;
        let Some(task) = job.task().filter(|_| !rules.is_empty()) else {
            return BTreeSet::new();
        };

        let is_shared = is_in_shared_queue(job);
        self.candidates
            .keys()
            .filter(|agent| is_shared || **agent == task.provider)
            .filter_map(|agent| self.seller_of(*agent, job))
            .filter(|seller| rules.contains_key(seller))
            .collect()
    }

    /// Requests the counters that decide whether a worker of this batch may claim the job.
    pub fn request_counters_for_claim(&mut self, job: &Job, purpose: CounterPurpose) {
        self.admission.request_counters(job, purpose);
        for seller in self.possible_sellers(job) {
            self.admission
                .request_counters(&sold_by(job, seller), purpose);
        }
    }

    /// Returns the sellers whose rules do not let them claim a job from a shared queue now.
    pub(super) fn limited_sellers(&mut self, job: &Job) -> BTreeSet<UserId> {
        if !is_in_shared_queue(job) {
            return BTreeSet::new();
        }

        let mut sellers = self.possible_sellers(job);
        sellers.retain(|seller| {
            let job = sold_by(job, *seller);
            self.admission.exhausted_limit(&job).is_some()
        });
        sellers
    }

    /// Lets the workers of a seller look again at the tasks that they have left in a shared queue,
    /// because one of their claims from that queue has ended.
    pub(super) fn revisit_shared_queues(&mut self) {
        let rules = &self.admission.rules().rules_by_owner;
        for job in self.jobs.values() {
            let has_seller_rules = job
                .state
                .seller
                .is_some_and(|seller| rules.contains_key(&seller));
            if has_seller_rules && is_in_shared_queue(job) && self.admission.has_lost_claim(job) {
                self.result
                    .lowest_queued_positions
                    .insert(job.lane, LANE_START.0);
            }
        }
    }
}
