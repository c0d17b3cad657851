//! The rules of all owners, and what a task needs of them.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use super::allowance::{AllowanceId, Bound, Cap};
use super::rule::{Rule, Then};
use crate::base::idempotency::id_of;
use crate::base::ids::UserId;
use crate::base::json::Json;
use crate::base::time::Timestamp;
use crate::tasks::lifecycle::job::Job;
use crate::tasks::record::Task;
use crate::tasks::record::amounts::TASKS;
use crate::tasks::record::tags::Tags;
use crate::tasks::record::terms::Lane;

/// One owner's rules, by name.
pub type RuleSet = BTreeMap<String, Rule>;

/// Wait lanes begin with these bytes, so that a walk through the lanes can leave them out.
pub const FIRST_WAIT_LANE: Lane = [
    0xFF, 0xFF, 0xFF, 0xFF, 0xFF, 0xFF, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0,
];

/// Stands for claims among the names of a rule's meters.
pub const RUNNING: &str = "";

/// The ids of the allowances of one rule and meter. They begin alike, so that the store finds them
/// as a range.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct AllowanceIds(AllowanceId);

impl AllowanceIds {
    #[must_use]
    pub fn of(owner: UserId, name: &str, rule: &Rule, meter: &str) -> Self {
        let per = rule.per.as_deref().unwrap_or_default();
        Self(id_of(&[
            owner.as_bytes(),
            name.as_bytes(),
            per.as_bytes(),
            meter.as_bytes(),
        ]))
    }

    fn ending(mut self, bytes: [u8; 16]) -> AllowanceId {
        self.0[8..].copy_from_slice(&bytes[8..]);
        self.0
    }

    #[must_use]
    pub fn for_value(self, value: Option<&str>) -> AllowanceId {
        self.ending(value.map_or([0; 16], |value| id_of(&[value.as_bytes()])))
    }

    /// The first and the last.
    #[must_use]
    pub fn range(self) -> [AllowanceId; 2] {
        [self.ending([0; 16]), self.ending([0xFF; 16])]
    }
}

/// An allowance that a task counts against.
#[derive(Clone, Copy, Debug)]
pub struct Need<'a> {
    pub allowance: AllowanceId,
    pub bound: Bound,
    pub owner: UserId,
    pub name: &'a str,
    pub meter: &'a str,
    /// Under a `fair` rule: a hash of the tag value with which the task takes turns.
    pub party: Option<[u8; 16]>,
    rule: &'a Rule,
}

/// No rule applies to a cleanup, because holding or failing it would keep a resource from being
/// released.
pub(super) fn matches(rule: &Rule, task: &Task) -> bool {
    task.cleanup().is_none()
        && rule
            .wanted
            .as_ref()
            .is_none_or(|wanted| task.has_tags(wanted))
}

/// The tag by which a task takes turns with others.
fn fair_tag<'a>(rules: &'a RuleSet, task: &Task) -> Option<&'a str> {
    let fair = rules
        .values()
        .filter(|rule| rule.is_fair() && matches(rule, task));
    fair.filter_map(|rule| rule.per.as_deref())
        .find(|per| task.tag(per).is_some())
}

/// The party of the wait lane for these needs. Without a rule that has `per`, all parties share
/// that lane and take turns in it.
#[must_use]
pub fn party_of_wait_lane(needs: &[Need<'_>]) -> Option<[u8; 16]> {
    needs.iter().find(|need| need.rule.per.is_some())?.party
}

/// What a task needs of one of its owner's rules.
#[must_use]
pub fn needs_of<'a>(name: &'a str, rule: &'a Rule, task: &Task, now: Timestamp) -> Vec<Need<'a>> {
    let Some(owner) = task.client_owner.filter(|_| matches(rule, task)) else {
        return Vec::new();
    };

    let value = rule.per.as_ref().and_then(|per| task.tag(per));
    let value = value.as_deref();

    // A value without a limit is counted too, so that a limit which it gets later finds its claims.
    let running = rule
        .limits_running()
        .then(|| Bound::Running(rule.running_for(value).unwrap_or(u32::MAX)));
    let period = rule.period(now);
    let capped = rule
        .amounts_for(value)
        .into_iter()
        .filter_map(|(meter, max)| {
            let is_rate = rule.then.is_none() && meter != TASKS;
            let cap = Cap {
                max,
                period: period?,
                spent_at: max + i64::from(is_rate),
                fails: rule.then == Some(Then::Fail),
                // A yes would add nothing to a limit of 0.
                asks: rule.then == Some(Then::Ask) && max > 0,
            };

            Some((
                meter,
                if meter == TASKS {
                    Bound::Starts(cap)
                } else {
                    Bound::Use(cap)
                },
            ))
        });

    let need = |(meter, bound)| {
        let allowance = AllowanceIds::of(owner, name, rule, meter).for_value(value);
        Need {
            allowance,
            bound,
            owner,
            name,
            meter,
            party: None,
            rule,
        }
    };

    running
        .map(|bound| (RUNNING, bound))
        .into_iter()
        .chain(capped)
        .map(need)
        .collect()
}

/// The wait lane for the jobs of a lane that have these needs. It depends on what the rules match,
/// so a job in a wait lane from before a change shows that the others there may differ from it.
#[must_use]
pub fn wait_lane<'a>(lane: Lane, needs: impl Iterator<Item = &'a Need<'a>>) -> Lane {
    let mut described = Vec::from(lane);
    for need in needs {
        described.extend(need.allowance);
        described.extend(Json::of(&need.rule.wanted).as_bytes());
    }
    let mut id = id_of(&[&described]);
    id[..6].copy_from_slice(&FIRST_WAIT_LANE[..6]);
    id
}

/// The rules of all owners, as of one version.
#[derive(Clone, Debug, Default)]
pub struct Rulebook {
    pub version: i64,
    pub sets: HashMap<UserId, Arc<RuleSet>>,
}

impl Rulebook {
    /// All that a task counts against; `None` if its owner has no rules.
    #[must_use]
    pub fn needs(&self, task: &Task, now: Timestamp) -> Option<Vec<Need<'_>>> {
        let rules = self.sets.get(&task.client_owner?)?;
        let party = fair_tag(rules, task)
            .and_then(|name| task.tag(name))
            .map(|value| id_of(&[value.as_bytes()]));
        let needs = rules
            .iter()
            .flat_map(|(name, rule)| needs_of(name, rule, task, now));
        Some(needs.map(|need| Need { party, ..need }).collect())
    }

    /// The rate rules of a user whose agent works on another owner's task. They see only the task's
    /// capability, because its client could use other tags to avoid a rule, or to use up the
    /// allowance of one of that user's customers.
    #[must_use]
    pub fn needs_of_seller(
        &self,
        seller: UserId,
        task: &Task,
        now: Timestamp,
    ) -> Option<Vec<Need<'_>>> {
        let untagged = Task {
            tags: Tags::default(),
            external_client: None,
            queue: None,
            ..task.clone()
        };

        let mut needs = self.needs(
            &Task {
                client_owner: Some(seller),
                ..untagged
            },
            now,
        )?;
        needs.retain(|need| need.rule.then.is_none());
        Some(needs)
    }

    /// The rules of a job's owner, with its task.
    fn of<'j>(&self, job: &'j Job) -> Option<(&RuleSet, &'j Task)> {
        let task = job.task()?;
        Some((self.sets.get(&task.client_owner?)?, task))
    }

    /// Notes on a new job the tag by which it takes turns with others.
    pub fn set_fair_tag(&self, job: &mut Job) {
        let Some((rules, task)) = self.of(job) else {
            return;
        };
        job.work.fair_tag = fair_tag(rules, task).map(str::to_owned);
    }
}
