//! Storage of owners' rules.

use async_trait::async_trait;
use muster_protocol::base::ids::UserId;
use muster_protocol::base::time::Timestamp;
use muster_protocol::rules::rule::{Rule, RuleView};
use muster_protocol::rules::rulebook::RuleSet;

use super::StoreResult;

#[async_trait]
pub trait RuleStore: Send + Sync + 'static {
    async fn rules(&self, owner: UserId) -> StoreResult<RuleSet>;

    /// Sets or deletes a rule. It counts the claims that are alive, and makes the owner's wait
    /// lanes due. `LimitReached`: the owner's rules would be too many or too large.
    async fn change_rule(
        &self,
        owner: UserId,
        name: String,
        rule: Option<Rule>,
        now: Timestamp,
    ) -> StoreResult<()>;

    /// A rule with what is used of it: by one `value` of its `per` tag, or by all.
    async fn rule_view(
        &self,
        owner: UserId,
        rule: (String, Rule),
        value: Option<String>,
        now: Timestamp,
    ) -> StoreResult<RuleView>;
}
