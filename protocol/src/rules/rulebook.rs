//! Holds the rules of all owners, and finds the limits that apply to a task.
//!
//! A limit applies either to the number of running tasks, or to a meter. Each limit has one counter
//! for each value of the rule's `per` tag.
//!
//! A task that would exceed a limit moves from its lane to a wait lane. Under a `fair` rule, tasks
//! with the same tag value form a *party*, and the parties are served round-robin.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use super::limit_counter::{LimitBound, LimitCounterId, UsageCap};
use super::rule::{Rule, SpentBudgetAction};
use crate::base::idempotency::derive_id;
use crate::base::ids::UserId;
use crate::base::json::Json;
use crate::base::time::Timestamp;
use crate::tasks::lifecycle::job::Job;
use crate::tasks::record::Task;
use crate::tasks::record::amounts::TASKS_METER;
use crate::tasks::record::queue_record::{Lane, QueueRecord};
use crate::tasks::record::tags::{BUYER, Tags, side_tag_value};

/// One owner's rules, by name.
pub type RuleSet = BTreeMap<String, Rule>;

/// The lowest id of a wait lane. The ids of all wait lanes start with the same six bytes, so a
/// query over the normal lanes can exclude the wait lanes.
pub const FIRST_WAIT_LANE: Lane = [
    0xFF, 0xFF, 0xFF, 0xFF, 0xFF, 0xFF, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0,
];

/// A counter's id is derived from the name of a meter, such as `tokens`. A counter of running tasks
/// has no meter, so it uses this name instead.
pub const RUNNING_TASKS_METER: &str = "";

/// The ids of all counters for one rule and meter. The ids share a prefix, so the store can read
/// them as a range.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct LimitCounterIds(LimitCounterId);

impl LimitCounterIds {
    #[must_use]
    pub fn new(owner: UserId, name: &str, rule: &Rule, meter: &str) -> Self {
        let per = rule.per.as_deref().unwrap_or_default();
        Self(derive_id(&[
            owner.as_bytes(),
            name.as_bytes(),
            per.as_bytes(),
            meter.as_bytes(),
        ]))
    }

    fn with_suffix(mut self, bytes: [u8; 16]) -> LimitCounterId {
        self.0[8..].copy_from_slice(&bytes[8..]);
        self.0
    }

    #[must_use]
    pub fn for_value(self, value: Option<&str>) -> LimitCounterId {
        self.with_suffix(value.map_or([0; 16], |value| derive_id(&[value.as_bytes()])))
    }

    /// Returns the lowest and the highest possible id.
    #[must_use]
    pub fn range(self) -> [LimitCounterId; 2] {
        [self.with_suffix([0; 16]), self.with_suffix([0xFF; 16])]
    }
}

/// A limit that applies to a task, and the counter that tracks the limit.
#[derive(Clone, Copy, Debug)]
pub struct AppliedLimit<'a> {
    pub counter_id: LimitCounterId,
    pub bound: LimitBound,
    pub owner: UserId,
    pub rule_name: &'a str,
    pub meter: &'a str,
    /// Under a `fair` rule, a hash of the tag value by which the task is grouped.
    pub party: Option<[u8; 16]>,
    rule: &'a Rule,
}

/// Returns whether a rule applies to a task. No rule applies to a cleanup task, which is a task
/// that releases a resource after another task has ended. If a rule delayed or failed the cleanup,
/// the resource might never be released.
pub(super) fn rule_applies(rule: &Rule, task: &Task) -> bool {
    task.cleanup().is_none()
        && rule
            .wanted
            .as_ref()
            .is_none_or(|required_tags| task.has_tags(required_tags))
}

/// Returns the name of the tag by which a `fair` rule groups this task, if any.
fn fair_tag<'a>(rules: &'a RuleSet, task: &Task) -> Option<&'a str> {
    let fair_rules = rules
        .values()
        .filter(|rule| rule.is_fair() && rule_applies(rule, task));
    fair_rules
        .filter_map(|rule| rule.per.as_deref())
        .find(|per| task.tag(per).is_some())
}

/// Returns the party that a wait lane belongs to. A *wait lane* is a queue of blocked jobs that all
/// have the same `limits`. A *party* is a group of jobs, such as one customer's, that takes turns
/// with other groups.
///
/// If no limit comes from a rule with a `per` tag, the jobs of all parties share one wait lane.
/// That lane belongs to no single party, so the result is `None`.
#[must_use]
pub fn party_of_wait_lane(limits: &[AppliedLimit<'_>]) -> Option<[u8; 16]> {
    limits.iter().find(|limit| limit.rule.per.is_some())?.party
}

/// Returns the limits that one rule of the task's owner puts on the task.
#[must_use]
pub fn limits_from_rule<'a>(
    name: &'a str,
    rule: &'a Rule,
    task: &Task,
    now: Timestamp,
) -> Vec<AppliedLimit<'a>> {
    let Some(owner) = task.client_owner else {
        return Vec::new();
    };
    if !rule_applies(rule, task) {
        return Vec::new();
    }

    let tag_value = rule.per.as_ref().and_then(|per| task.tag(per));
    let tag_value = tag_value.as_deref();

    // A rule may limit running tasks for only some values of its tag. Count the tasks with other
    // values too, against a limit of `u32::MAX`. The count is then correct if a real limit is added
    // later.
    let running_bound = rule
        .limits_running()
        .then(|| LimitBound::Running(rule.running_for(tag_value).unwrap_or(u32::MAX)));

    let period = rule.period(now);
    let usage_bounds = rule
        .amounts_for(tag_value)
        .into_iter()
        .filter_map(|(meter, max)| {
            // Without `then`, the limit is a rate limit, which blocks steps only once usage exceeds
            // `max`. With `then`, it is a budget, which blocks steps as soon as usage reaches
            // `max`.
            let is_rate = rule.then.is_none() && meter != TASKS_METER;
            let cap = UsageCap {
                max,
                period: period?,
                exhaustion_total: max + i64::from(is_rate),
                fails_tasks: rule.then == Some(SpentBudgetAction::Fail),
                // With a limit of 0, an approval would grant nothing.
                asks_owner: rule.then == Some(SpentBudgetAction::Ask) && max > 0,
            };

            let bound = if meter == TASKS_METER {
                LimitBound::Starts(cap)
            } else {
                LimitBound::Use(cap)
            };
            Some((meter, bound))
        });

    let to_applied_limit = |(meter, bound)| {
        let counter_id = LimitCounterIds::new(owner, name, rule, meter).for_value(tag_value);
        AppliedLimit {
            counter_id,
            bound,
            owner,
            rule_name: name,
            meter,
            party: None,
            rule,
        }
    };

    running_bound
        .map(|bound| (RUNNING_TASKS_METER, bound))
        .into_iter()
        .chain(usage_bounds)
        .map(to_applied_limit)
        .collect()
}

/// Returns the task against which a seller's rules are matched. It has only the tags `capability` and
/// `buyer`. A buyer could otherwise choose tags that avoid a rule, or that use up the limit of another
/// customer.
#[must_use]
pub fn as_seen_by_seller(task: &Task, seller: UserId) -> Task {
    let buyer = side_tag_value(&task.client_viewer());
    Task {
        client_owner: Some(seller),
        tags: Tags::from_iter([(BUYER.to_owned(), buyer)]),
        external_client: None,
        queue: QueueRecord::for_named_provider(task.provider, task.created_at, None),
        ..task.clone()
    }
}

/// Returns the id of the wait lane for the jobs of `lane` that have these limits.
///
/// The id also depends on each rule's `match` tags, so changing a rule can change the id. The
/// caller uses this to detect changed rules. It recomputes the id for a waiting job, and compares
/// the result with the id of the job's current wait lane. If the two differ, a rule has changed,
/// and the jobs in that lane may no longer all have the same limits.
#[must_use]
pub fn wait_lane_id<'a>(lane: Lane, limits: impl Iterator<Item = &'a AppliedLimit<'a>>) -> Lane {
    let mut hash_input = Vec::from(lane);
    for limit in limits {
        hash_input.extend(limit.counter_id);
        hash_input.extend(Json::from_value(&limit.rule.wanted).as_bytes());
    }

    let mut id = derive_id(&[&hash_input]);
    id[..6].copy_from_slice(&FIRST_WAIT_LANE[..6]);
    id
}

/// The rules of all owners, as of one version.
#[derive(Clone, Debug, Default)]
pub struct Rulebook {
    pub version: i64,
    pub rules_by_owner: HashMap<UserId, Arc<RuleSet>>,
}

impl Rulebook {
    /// Returns all limits that apply to a task, or `None` if its owner has no rules.
    #[must_use]
    pub fn limits_for(&self, task: &Task, now: Timestamp) -> Option<Vec<AppliedLimit<'_>>> {
        let rules = self.rules_by_owner.get(&task.client_owner?)?;
        let party = fair_tag(rules, task)
            .and_then(|name| task.tag(name))
            .map(|value| derive_id(&[value.as_bytes()]));
        let limits = rules
            .iter()
            .flat_map(|(name, rule)| limits_from_rule(name, rule, task, now));
        Some(
            limits
                .map(|limit| AppliedLimit { party, ..limit })
                .collect(),
        )
    }

    /// Returns whether a rule of the task's owner limits how many such tasks may run or start.
    #[must_use]
    pub fn limits_running(&self, task: &Task, now: Timestamp) -> bool {
        let limits = self.limits_for(task, now).unwrap_or_default();
        limits
            .iter()
            .any(|limit| !matches!(limit.bound, LimitBound::Use(_)))
    }

    /// Returns the limits that a seller's rules put on a task. A seller is a user whose agent works
    /// on another owner's task.
    #[must_use]
    pub fn seller_limits_for(
        &self,
        seller: UserId,
        task: &Task,
        now: Timestamp,
    ) -> Option<Vec<AppliedLimit<'_>>> {
        let mut limits = self.limits_for(&as_seen_by_seller(task, seller), now)?;
        // The question would go to the buyer, so the task waits for the seller's budget instead.
        for limit in &mut limits {
            if let LimitBound::Use(cap) | LimitBound::Starts(cap) = &mut limit.bound {
                cap.asks_owner = false;
            }
        }
        Some(limits)
    }

    /// Returns the rules of a job's owner, and the job's task.
    fn rules_and_task<'j>(&self, job: &'j Job) -> Option<(&RuleSet, &'j Task)> {
        let task = job.task()?;
        Some((self.rules_by_owner.get(&task.client_owner?)?, task))
    }

    /// If a `fair` rule groups this new job by a tag, stores the name of that tag in the job.
    pub fn set_fair_tag(&self, job: &mut Job) {
        let Some((rules, task)) = self.rules_and_task(job) else {
            return;
        };
        job.state.fair_tag = fair_tag(rules, task).map(str::to_owned);
    }
}
