//! The warnings about a valid rule that may not do what its owner intends.

use super::rule::Rule;
use crate::base::spelling::{is_spelling_variant, is_within_one_edit};
use crate::tasks::record::amounts::TASKS_METER;
use crate::tasks::record::tags::{CAPABILITY, CONVERSATION, Tags, USER, normalized_value};

/// Returns the built-in tag of which `name` is probably a misspelling.
fn intended_tag(name: &str) -> Option<&'static str> {
    let is_misspelling_of = |tag: &&str| {
        // Too many real words are one typo away from a name as short as `user`.
        let is_typo = *tag != USER && is_within_one_edit(name, tag);
        name != *tag && (is_typo || is_spelling_variant(name, tag))
    };
    [CAPABILITY, USER, CONVERSATION]
        .into_iter()
        .find(is_misspelling_of)
}

impl Rule {
    /// Returns warnings about the settings of a rule, whenever the rule is shown.
    #[must_use]
    pub fn warnings(&self) -> Vec<String> {
        let mut warnings = Vec::new();
        let matched_names = self
            .wanted
            .iter()
            .flat_map(Tags::iter)
            .map(|(name, _)| name);
        for name in matched_names.chain(self.per.as_deref()) {
            if let Some(tag) = intended_tag(name) {
                warnings.push(format!(
                    "The rule uses the tag `{name}`, which a task has only if you set it. Did you mean the \
                     built-in tag `{tag}`?"
                ));
            }
        }
        warnings
    }

    /// Returns a warning if replacing the `stored` rule with this one grants a budget again. Usage is
    /// counted separately for each `per` tag.
    #[must_use]
    pub fn reset_warning(&self, stored: &Self) -> Option<String> {
        let is_budget = self.then.is_some() || self.every.is_some();
        let keeps_meter = !self.meters().is_disjoint(&stored.meters());
        (is_budget && keeps_meter && self.per != stored.per).then(|| {
            "The rule's `per` tag has changed, so the usage that the rule has counted so far in this period \
             no longer counts."
                .to_owned()
        })
    }

    /// Returns whether the rule seems to limit the tasks that other owners submit to the owner's
    /// agents, although it does not. Only the rate limits on reported usage apply to those tasks. A
    /// rule that matches anything but a capability is clearly about the owner's own tasks.
    #[must_use]
    pub fn seems_to_limit_orders(&self) -> bool {
        let has_other_limit = self.limits_running()
            || self.limits_open()
            || self.then.is_some()
            || self.meters().contains(TASKS_METER);
        let mut matched_tags = self.wanted.iter().flat_map(Tags::iter);
        has_other_limit && matched_tags.all(|(name, _)| name == CAPABILITY)
    }

    /// Returns a warning if the rule matches one of the capabilities for which other owners have
    /// submitted tasks. Call this only if the rule [seems to limit them](Self::seems_to_limit_orders).
    #[must_use]
    pub fn orders_warning(&self, ordered_capabilities: &[String]) -> Option<String> {
        let wanted = self.wanted.as_ref().and_then(|tags| tags.get(CAPABILITY));
        let is_matched = |ordered: &String| {
            wanted.is_none_or(|wanted| {
                normalized_value(CAPABILITY, wanted) == normalized_value(CAPABILITY, ordered)
            })
        };
        ordered_capabilities.iter().any(is_matched).then(|| {
            "Your agents have open tasks from other owners, and this rule does not pause, count or budget \
             such tasks. Only a rate limit on reported usage applies to them. To limit those tasks, lower \
             your workers' concurrency or stop the workers."
                .to_owned()
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rule(text: &str) -> Rule {
        serde_json::from_str(text).unwrap()
    }

    #[test]
    fn only_a_near_spelling_of_a_built_in_tag_is_reported() {
        for name in [
            "capabilty",
            "Capability",
            "capabilities",
            "users",
            "converstion",
        ] {
            assert!(intended_tag(name).is_some(), "{name}");
        }
        for name in ["capability", "user", "user_id", "uber", "conversion", "org"] {
            assert_eq!(intended_tag(name), None, "{name}");
        }

        let misspelt = rule(r#"{"match":{"capabilty":"a"},"per":"users","running":1}"#);
        assert_eq!(misspelt.warnings().len(), 2);
    }

    #[test]
    fn a_rule_seems_to_limit_orders_unless_it_is_a_rate_limit_or_matches_a_tag() {
        assert!(rule(r#"{"running":0}"#).seems_to_limit_orders());
        assert!(rule(r#"{"use":{"cost":5},"every":"day","then":"fail"}"#).seems_to_limit_orders());
        assert!(!rule(r#"{"use":{"tokens":5},"every_ms":1000}"#).seems_to_limit_orders());
        assert!(!rule(r#"{"match":{"org":"a"},"running":0}"#).seems_to_limit_orders());
    }
}
