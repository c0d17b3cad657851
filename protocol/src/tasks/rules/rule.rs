//! One rule, as its owner writes and reads it.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use serde::{Deserialize, Serialize};

use crate::base::error_code::{ErrorCode, Refusal};
use crate::base::ids::UserId;
use crate::base::json::{Json, is_default};
use crate::tasks::queues::terms::DAY_MS;
use crate::tasks::tags::{self, Tags};

const NAME_CHARS_MAX: usize = 200;
const EVERY_MS: RangeInclusive<i64> = 100..=31 * DAY_MS;

/// How much may be used within a rule's `every_ms`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(as = RuleAmounts)]
pub struct Amounts {
    /// Tasks that get their first worker.
    pub tasks: u32,
}

/// The limits for one value of a rule's `per` tag. Those that are absent are the rule's.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(default, deny_unknown_fields)]
#[schema(as = RuleException)]
pub struct Exception {
    #[serde(skip_serializing_if = "is_default")]
    pub running: Option<u32>,
    #[serde(rename = "use", skip_serializing_if = "is_default")]
    pub amounts: Option<Amounts>,
}

/// Limits an owner's queued tasks and turns in the whole cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(default, deny_unknown_fields)]
pub struct Rule {
    /// The tags that a task must have, `capability`, `user` and `conversation` among them. All tasks if absent.
    #[serde(rename = "match", skip_serializing_if = "is_default")]
    pub wanted: Option<Tags>,
    /// A tag each of whose values has the limits to itself. Tasks without that tag share them.
    #[serde(skip_serializing_if = "is_default")]
    pub per: Option<String>,
    /// How many tasks workers may have at once; 0 is a pause.
    #[serde(skip_serializing_if = "is_default")]
    pub running: Option<u32>,
    #[serde(rename = "use", skip_serializing_if = "is_default")]
    pub amounts: Option<Amounts>,
    /// The length of the sliding window for `use`, up to 31 days.
    #[serde(skip_serializing_if = "is_default")]
    pub every_ms: Option<i64>,
    /// Whether the values of `per` take turns in a queue, in place of end users.
    #[serde(skip_serializing_if = "is_default")]
    pub fair: Option<bool>,
    /// Other limits for single values of `per`.
    #[serde(skip_serializing_if = "is_default")]
    pub exceptions: Option<BTreeMap<String, Exception>>,
}

fn invalid(field: &'static str, message: impl Into<String>) -> Refusal {
    Refusal::field(ErrorCode::InvalidPayload, field, message)
}

pub fn check_name(name: &str) -> Result<(), Refusal> {
    let is_plain = !name.contains(char::is_control) && !name.trim_matches(['.', ' ']).is_empty();
    if is_plain && name.chars().count() <= NAME_CHARS_MAX {
        return Ok(());
    }
    Err(invalid("name", format!("must have 1 to {NAME_CHARS_MAX} printable characters")))
}

impl Rule {
    /// Holds all tasks that it matches.
    #[must_use]
    pub fn pause(wanted: Option<Tags>) -> Self {
        Self { wanted, running: Some(0), ..Self::default() }
    }

    /// Checks a rule, and returns it in the form that is stored.
    pub fn checked(mut self) -> Result<Self, Refusal> {
        self.wanted.iter().try_for_each(|wanted| wanted.check_wanted("match"))?;
        match &self.per {
            Some(per) => tags::check_name(per, "per")?,
            None if self.is_fair() => return Err(invalid("fair", "needs per, the tag that takes turns")),
            None if self.exceptions.is_some() => return Err(invalid("exceptions", "needs per")),
            None => {}
        }
        match (self.limits_starts(), self.every_ms) {
            (true, Some(ms)) if EVERY_MS.contains(&ms) => {}
            (true, _) => return Err(invalid("every_ms", "must be from 100 to 31 days in a rule with use")),
            (false, Some(_)) => return Err(invalid("every_ms", "needs use, such as {\"tasks\": 60}")),
            (false, None) if self.limits_running() || self.is_fair() => {}
            (false, None) => return Err(Refusal::invalid("a rule needs running, use or fair")),
        }
        let per = self.per.as_deref().unwrap_or_default();
        if let Some(exceptions) = &mut self.exceptions {
            exceptions.keys().try_for_each(|value| tags::check_value(value, "exceptions"))?;
            let pairs =
                exceptions.iter().map(|(value, limits)| (tags::comparable(per, value).into(), *limits));
            *exceptions = pairs.collect();
        }
        Ok(self)
    }

    #[must_use]
    pub fn is_fair(&self) -> bool {
        self.fair == Some(true)
    }

    fn all_exceptions(&self) -> impl Iterator<Item = &Exception> {
        self.exceptions.iter().flat_map(BTreeMap::values)
    }

    #[must_use]
    pub fn limits_running(&self) -> bool {
        self.running.is_some() || self.all_exceptions().any(|limits| limits.running.is_some())
    }

    fn limits_starts(&self) -> bool {
        self.amounts.is_some() || self.all_exceptions().any(|limits| limits.amounts.is_some())
    }

    /// The limits for a value of its `per` tag.
    #[must_use]
    pub fn limits_for(&self, value: Option<&str>) -> Exception {
        let own = value.and_then(|value| self.exceptions.as_ref()?.get(value)).copied().unwrap_or_default();
        Exception { running: own.running.or(self.running), amounts: own.amounts.or(self.amounts) }
    }
}

/// What is used of a rule: for all values of its `per` tag together, or for one.
#[derive(Clone, Copy, Debug, Default, Serialize, utoipa::ToSchema)]
pub struct RuleUse {
    /// The tasks that workers have; null if the rule does not limit those.
    pub running: Option<u64>,
    /// The tasks that wait for this rule, counted up to 10,000.
    pub held: u64,
    /// The tasks that have started within `every_ms`. For a rule with `per`, only for one value.
    pub started: Option<u32>,
}

/// The fields of a `Rule`, with its use.
#[derive(Clone, Debug, Serialize, utoipa::ToSchema)]
pub struct RuleView {
    pub name: String,
    pub owner_id: UserId,
    // The schema of `Rule` would allow no other fields.
    #[serde(flatten)]
    #[schema(value_type = BTreeMap<String, Json>)]
    pub rule: Rule,
    pub in_use: RuleUse,
}

#[cfg(test)]
mod tests {
    use super::*;

    fn checked(text: &str) -> Result<Rule, Refusal> {
        crate::base::unknown_fields::read::<Rule>(text)?.checked()
    }

    #[test]
    fn a_rule_that_would_not_do_what_it_says_is_refused() {
        for (text, word) in [
            ("{}", "running"),
            (r#"{"runing":3}"#, "running"),
            (r#"{"running":-1}"#, "running"),
            (r#"{"running":3,"then":"fail"}"#, "then"),
            (r#"{"use":{"tasks":5}}"#, "every_ms"),
            (r#"{"use":{"cost":5},"every_ms":1000}"#, "cost"),
            (r#"{"running":1,"every_ms":1000}"#, "use"),
            (r#"{"fair":true}"#, "per"),
            (r#"{"running":1,"exceptions":{"a":{"running":2}}}"#, "per"),
            (r#"{"running":1,"match":{"org":["a"]}}"#, "match"),
        ] {
            let refusal = checked(text).unwrap_err();
            assert!(refusal.sentence().contains(word), "{text}: {}", refusal.sentence());
        }
    }

    #[test]
    fn an_exception_replaces_only_the_limits_that_it_has() {
        let text = r#"{"per":"capability","running":3,"use":{"tasks":9},"every_ms":1000,"exceptions":{"Mail":{"running":5}}}"#;
        let rule = checked(text).unwrap();
        let amounts = Some(Amounts { tasks: 9 });
        assert_eq!(rule.limits_for(Some("mail")), Exception { running: Some(5), amounts });
        assert_eq!(rule.limits_for(None), Exception { running: Some(3), amounts });
    }
}
