//! The service that creates, reads and deletes an owner's rules, which limit the concurrency and
//! usage of the owner's tasks. The queues enforce the rules.
//!
//! A rule applies to the tasks that have certain tags. If it has a `per` tag, each value of that
//! tag gets its own limit, for example one for each customer.

use std::sync::Arc;

use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::base::ids::UserId;
use muster_protocol::rules::rule::{self, Rule, RuleView};
use muster_protocol::tasks::record::tags::normalized_value;
use muster_store::StoreError;

use crate::context::Context;
use crate::queues::Queues;

pub struct RuleService {
    pub(crate) context: Arc<Context>,
    pub(crate) queues: Arc<Queues>,
}

impl RuleService {
    /// Creates or replaces a rule. The view also warns if the change resets the rule's usage.
    pub async fn set(&self, owner: UserId, name: String, rule: Rule) -> Result<RuleView, Refusal> {
        rule::check_name(&name)?;
        let rule = rule.validated()?;

        let stored = self.context.store.rules(owner).await?.remove(&name);
        let mut warnings = Vec::from_iter(
            stored
                .as_ref()
                .and_then(|stored| rule.reset_warning(stored)),
        );

        // Skip the write if the rule is unchanged. That is common, because programs declare their
        // rules at every start. A write is expensive, because every node must then repeat its next
        // queue transaction with the new rules.
        if stored.as_ref() != Some(&rule) {
            self.change_rule(owner, name.clone(), Some(rule.clone()))
                .await?;
        }

        let mut view = self.view_rule(owner, (name, rule), None).await?;
        view.warnings.append(&mut warnings);
        Ok(view)
    }

    pub async fn delete(&self, owner: UserId, name: String) -> Result<(), Refusal> {
        self.context
            .store
            .rules(owner)
            .await?
            .get(&name)
            .ok_or(ErrorCode::NotFound)?;
        self.change_rule(owner, name, None).await
    }

    pub async fn get(
        &self,
        owner: UserId,
        name: &str,
        tag_value: Option<&str>,
    ) -> Result<RuleView, Refusal> {
        let (name, rule) = self
            .context
            .store
            .rules(owner)
            .await?
            .remove_entry(name)
            .ok_or(ErrorCode::NotFound)?;

        let tag_value = match (&rule.per, tag_value) {
            (None, Some(_)) => {
                return Err(Refusal::field(
                    ErrorCode::InvalidPayload,
                    "value",
                    "this field selects a tag value, but the rule has no `per` tag. Omit the field",
                ));
            }
            (per, tag_value) => per
                .as_ref()
                .zip(tag_value)
                .map(|(per, tag_value)| normalized_value(per, tag_value).into_owned()),
        };

        self.view_rule(owner, (name, rule), tag_value).await
    }

    pub async fn list(&self, owner: UserId) -> Result<Vec<RuleView>, Refusal> {
        let mut views = Vec::new();
        for rule in self.context.store.rules(owner).await? {
            views.push(self.view_rule(owner, rule, None).await?);
        }
        Ok(views)
    }

    async fn view_rule(
        &self,
        owner: UserId,
        rule: (String, Rule),
        value: Option<String>,
    ) -> Result<RuleView, Refusal> {
        let store = &self.context.store;
        let now = self.context.environment.now();
        let mut view = store.rule_view(owner, rule, value, now).await?;
        let sample = store.recent_tasks(owner).await?;
        view.warnings.extend(view.rule.misspelling_warning(&sample));
        Ok(view)
    }

    async fn change_rule(
        &self,
        owner: UserId,
        name: String,
        rule: Option<Rule>,
    ) -> Result<(), Refusal> {
        let result = self
            .context
            .store
            .change_rule(owner, name, rule, self.context.environment.now())
            .await;
        if matches!(result, Err(StoreError::LimitReached)) {
            let message = "an owner can have at most 100 rules, totalling 1 MiB. Delete or combine some \
                rules";
            return Err(Refusal::with_message(ErrorCode::LimitReached, message));
        }

        // The change may allow waiting tasks to run.
        self.queues.sweep_soon();
        Ok(result?)
    }
}
