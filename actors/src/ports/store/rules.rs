//! Storage of rules, which limit the concurrency and usage of an owner's tasks.
//!
//! A rule applies to the tasks that have certain tags. If it has a `per` tag, each value of that
//! tag gets its own limit.

use std::sync::Arc;

use async_trait::async_trait;
use muster_protocol::base::ids::UserId;
use muster_protocol::base::time::Timestamp;
use muster_protocol::rules::rule::{Rule, RuleView};
use muster_protocol::rules::rulebook::{RuleSet, Rulebook};
use muster_protocol::rules::warnings::SampledTask;

use super::StoreResult;

#[async_trait]
pub trait RuleStore: Send + Sync + 'static {
    async fn rules(&self, owner: UserId) -> StoreResult<RuleSet>;

    /// Sets a rule, or deletes it if `rule` is `None`. Tasks that are already running are counted
    /// against the new rule, and the owner's waiting tasks are checked again. Fails with
    /// `LimitReached` if the owner's rules would be too many or too large.
    async fn change_rule(
        &self,
        owner: UserId,
        name: String,
        rule: Option<Rule>,
        now: Timestamp,
    ) -> StoreResult<()>;

    /// Returns the rules of all owners.
    async fn rulebook(&self) -> StoreResult<Arc<Rulebook>>;
    /// Returns a sample of the owner's newest tasks, against which the spelling of rules is checked.
    async fn recent_tasks(&self, owner: UserId) -> StoreResult<Vec<SampledTask>>;

    /// Returns a rule with its current usage. A rule with a `per` tag has a separate limit for each
    /// value of that tag, such as each customer. Pass `value` to get the usage for one value
    /// instead of the total.
    async fn rule_view(
        &self,
        owner: UserId,
        rule: (String, Rule),
        value: Option<String>,
        now: Timestamp,
    ) -> StoreResult<RuleView>;
}
