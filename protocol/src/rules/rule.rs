//! Defines and validates a rule, which limits the concurrency or usage of an owner's tasks.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;

use jiff::civil::Date;
use jiff::tz::TimeZone;
use serde::{Deserialize, Serialize};

use super::window::UsagePeriod;
use crate::base::error_code::{ErrorCode, Refusal};
use crate::base::ids::UserId;
use crate::base::json::{Json, is_default};
use crate::base::time::{DAY_MS, Timestamp};
use crate::base::time_zone;
use crate::tasks::record::amounts::{MeterAmounts, TASKS_METER};
use crate::tasks::record::tags::{self, Tags};

const NAME_CHARS_MAX: usize = 200;
/// A rule must have fewer meters than this.
const METERS_MAX: usize = 32;
const EVERY_MS: RangeInclusive<i64> = 100..=31 * DAY_MS;

/// A period that begins at midnight.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(rename_all = "snake_case")]
#[schema(as = RulePeriod)]
pub enum RulePeriod {
    Day,
    Month,
}

/// The action to take when a rule's budget is spent.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(rename_all = "snake_case")]
#[schema(as = RuleThen)]
pub enum SpentBudgetAction {
    Wait,
    Fail,
    /// The tasks wait. The first of them asks the owner to raise the budget by its original amount.
    Ask,
}

/// The limits for one value of a rule's `per` tag. Omitted limits default to the rule's limits.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(default, deny_unknown_fields)]
#[schema(as = RuleException)]
pub struct RuleException {
    #[serde(skip_serializing_if = "is_default")]
    pub running: Option<u32>,
    #[serde(skip_serializing_if = "is_default")]
    pub open: Option<u32>,
    #[serde(rename = "use", skip_serializing_if = "is_default")]
    pub amounts: Option<MeterAmounts>,
}

/// Limits an owner's tasks and turns in the whole cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(default, deny_unknown_fields)]
pub struct Rule {
    /// The tags that a task must have for the rule to apply. You can also use `capability`, `user` and `conversation`. By
    /// default, the rule applies to all tasks.
    #[serde(rename = "match", skip_serializing_if = "is_default")]
    pub wanted: Option<Tags>,
    /// Applies the limits separately to each value of this tag. Tasks without the tag share one set of limits.
    #[serde(skip_serializing_if = "is_default")]
    pub per: Option<String>,
    /// The maximum number of tasks running at once. Set it to 0 to pause the matching tasks.
    #[serde(skip_serializing_if = "is_default")]
    pub running: Option<u32>,
    /// How many submitted tasks may be open at once, not counting children. A further submission is rejected with
    /// `open_limit_reached`.
    #[serde(skip_serializing_if = "is_default")]
    pub open: Option<u32>,
    /// The maximum amount of each meter per period. The meter `tasks` counts each task when it first starts.
    #[serde(rename = "use", skip_serializing_if = "is_default")]
    pub amounts: Option<MeterAmounts>,
    /// The length of the sliding window for `use`, up to 31 days.
    #[serde(skip_serializing_if = "is_default")]
    pub every_ms: Option<i64>,
    /// A calendar period to use instead of a sliding window.
    #[serde(skip_serializing_if = "is_default")]
    pub every: Option<RulePeriod>,
    /// For `every`: a name such as `Europe/Berlin`. Defaults to UTC.
    #[serde(skip_serializing_if = "is_default")]
    pub time_zone: Option<String>,
    /// What happens when an amount in `use` is used up. Setting this field makes `use` a budget: no
    /// step starts once the limit is reached. Without this field, `use` is a rate limit: steps wait
    /// only after the limit has been exceeded.
    #[serde(skip_serializing_if = "is_default")]
    pub then: Option<SpentBudgetAction>,
    /// Whether tasks with different values of the `per` tag take turns in the queue. By default,
    /// the tasks of different end users take turns.
    #[serde(skip_serializing_if = "is_default")]
    pub fair: Option<bool>,
    /// Overrides the limits for specific values of `per`.
    #[serde(skip_serializing_if = "is_default")]
    pub exceptions: Option<BTreeMap<String, RuleException>>,
}

fn invalid(field: &'static str, message: impl Into<String>) -> Refusal {
    Refusal::field(ErrorCode::InvalidPayload, field, message)
}

pub fn check_name(name: &str) -> Result<(), Refusal> {
    let is_plain = !name.contains(char::is_control) && !name.trim_matches(['.', ' ']).is_empty();
    if is_plain && name.chars().count() <= NAME_CHARS_MAX {
        return Ok(());
    }
    Err(invalid(
        "name",
        format!("must have 1 to {NAME_CHARS_MAX} printable characters"),
    ))
}

impl Rule {
    /// Returns a rule that pauses all tasks with these tags.
    #[must_use]
    pub fn pause(required_tags: Option<Tags>) -> Self {
        Self {
            wanted: required_tags,
            running: Some(0),
            ..Self::default()
        }
    }

    /// Validates the rule, and returns it in the normalised form that is stored.
    pub fn validated(mut self) -> Result<Self, Refusal> {
        self.wanted
            .iter()
            .try_for_each(|required_tags| required_tags.check_filter("match"))?;
        match &self.per {
            Some(per) => tags::check_name(per, "per")?,
            None if self.is_fair() => {
                return Err(invalid(
                    "fair",
                    "this option requires a tag name in the `per` field. For example, `per: \"org\"` shares \
                     workers fairly between organisations",
                ));
            }
            None if self.exceptions.is_some() => {
                return Err(invalid(
                    "exceptions",
                    "is allowed only when the `per` field is set. For example, to make an exception for \
                     the tag `org=acme`, add `per: \"org\"`",
                ));
            }
            None => {}
        }

        self.check_usage_limits()?;
        if let Some(name) = &self.time_zone {
            let zone = time_zone::parse(name)?;
            if self.zone().is_none() {
                // The stored name must be one that every node can look up.
                self.time_zone = zone.iana_name().map(str::to_owned);
            }
        }

        let per = self.per.as_deref().unwrap_or_default();
        if let Some(exceptions) = &mut self.exceptions {
            exceptions
                .keys()
                .try_for_each(|tag_value| tags::check_value(tag_value, "exceptions"))?;
            let pairs = exceptions.iter().map(|(tag_value, limits)| {
                (
                    tags::normalized_value(per, tag_value).into(),
                    limits.clone(),
                )
            });
            *exceptions = pairs.collect();
        }

        Ok(self)
    }

    #[must_use]
    pub fn is_fair(&self) -> bool {
        self.fair == Some(true)
    }

    fn all_exceptions(&self) -> impl Iterator<Item = &RuleException> {
        self.exceptions.iter().flat_map(BTreeMap::values)
    }

    #[must_use]
    pub fn limits_running(&self) -> bool {
        self.running.is_some() || self.all_exceptions().any(|limits| limits.running.is_some())
    }

    #[must_use]
    pub fn limits_open(&self) -> bool {
        self.open.is_some() || self.all_exceptions().any(|limits| limits.open.is_some())
    }

    fn all_amounts(&self) -> impl Iterator<Item = &MeterAmounts> {
        self.amounts
            .iter()
            .chain(self.all_exceptions().flat_map(|limits| &limits.amounts))
    }

    /// Returns the meters that the rule or any of its exceptions limits.
    #[must_use]
    pub fn meters(&self) -> BTreeSet<&str> {
        self.all_amounts()
            .flat_map(MeterAmounts::iter)
            .map(|(meter, _)| meter)
            .collect()
    }

    fn check_usage_limits(&self) -> Result<(), Refusal> {
        self.all_amounts()
            .try_for_each(|amounts| amounts.check_rule_limits("use"))?;
        let meters = self.meters();
        if self.time_zone.is_some() && self.every.is_none() {
            return Err(invalid(
                "time_zone",
                "is allowed only when `every` is \"day\" or \"month\"",
            ));
        }

        if matches!(
            self.then,
            Some(SpentBudgetAction::Fail | SpentBudgetAction::Ask)
        ) && meters.contains(TASKS_METER)
        {
            return Err(invalid(
                "then",
                "a rule that limits the task count supports only the value \"wait\"",
            ));
        }

        if self.then == Some(SpentBudgetAction::Ask) && self.every_ms.is_some() {
            return Err(invalid(
                "then",
                "the value \"ask\" requires a daily or monthly limit. Replace `every_ms` with `every: \
                 \"day\"` or `every: \"month\"`",
            ));
        }

        match (meters.len(), self.every_ms, self.every) {
            (0, None, None)
                if self.then.is_none()
                    && (self.limits_running() || self.limits_open() || self.is_fair()) =>
            {
                Ok(())
            }
            (0, None, None) if self.then.is_some() => Err(Refusal::invalid(
                "the `then` field applies only to usage limits. Add a limit in the `use` field",
            )),
            (0, None, None) => Err(Refusal::invalid(
                "a rule must set at least one of these fields: `running`, `open`, `use`, `fair`",
            )),
            (0, ..) => Err(invalid(
                "use",
                "is missing. Set the `use` field to the limit for each period, such as {\"tasks\": 60}",
            )),
            (METERS_MAX.., ..) => Err(invalid(
                "use",
                "the rule has too many meters. Remove some meters from the rule's `use` or `exceptions` \
                 field",
            )),
            (_, Some(ms), None) if EVERY_MS.contains(&ms) => Ok(()),
            (_, None, Some(_)) => Ok(()),
            (_, None, None) => Err(invalid(
                "every_ms",
                "is missing. A usage limit needs a period, so set `every_ms` or `every`",
            )),
            (_, Some(_), Some(_)) => Err(invalid(
                "every_ms",
                "cannot be used together with the `every` field",
            )),
            _ => Err(invalid(
                "every_ms",
                "must be between 100 milliseconds and 31 days",
            )),
        }
    }

    fn zone(&self) -> Option<TimeZone> {
        self.time_zone
            .as_ref()
            .map_or(Some(TimeZone::UTC), |name| TimeZone::get(name.trim()).ok())
    }

    /// Returns the period over which usage is currently added up, or `None` if the rule does not
    /// limit usage.
    #[must_use]
    pub fn period(&self, now: Timestamp) -> Option<UsagePeriod> {
        let Some(every) = self.every else {
            return self.every_ms.map(UsagePeriod::Sliding);
        };

        // Fall back to UTC, because a later version of the time zone database may no longer have
        // the stored zone name.
        let zone = self.zone().unwrap_or(TimeZone::UTC);
        let today = jiff::Timestamp::from_millisecond(now.unix_ms())
            .ok()?
            .to_zoned_datetime(zone.clone())
            .date();

        let (first_day, last_day) = if every == RulePeriod::Day {
            (today, today)
        } else {
            (today.first_of_month(), today.last_of_month())
        };
        let midnight_ms = |day: Date| {
            Some(
                day.to_zoned_datetime(zone.clone())
                    .ok()?
                    .timestamp()
                    .as_millisecond(),
            )
        };

        Some(UsagePeriod::Calendar(
            midnight_ms(first_day)?,
            midnight_ms(last_day.tomorrow().ok()?)?,
        ))
    }

    fn exception_for(&self, tag_value: Option<&str>) -> Option<&RuleException> {
        self.exceptions.as_ref()?.get(tag_value?)
    }

    /// Returns the limit on running tasks for one value of the rule's `per` tag.
    #[must_use]
    pub fn running_for(&self, tag_value: Option<&str>) -> Option<u32> {
        self.exception_for(tag_value)
            .and_then(|exception| exception.running)
            .or(self.running)
    }

    /// Returns the limit on open tasks for one value of the rule's `per` tag.
    #[must_use]
    pub fn open_for(&self, tag_value: Option<&str>) -> Option<u32> {
        self.exception_for(tag_value)
            .and_then(|exception| exception.open)
            .or(self.open)
    }

    /// Returns the limit on each meter, in millionths, for one value of the rule's `per` tag.
    #[must_use]
    pub fn amounts_for(&self, tag_value: Option<&str>) -> BTreeMap<&str, i64> {
        let exception = self
            .exception_for(tag_value)
            .and_then(|exception| exception.amounts.as_ref());
        self.amounts
            .iter()
            .chain(exception)
            .flat_map(MeterAmounts::iter)
            .collect()
    }
}

/// A rule's current usage, either in total or for one value of its `per` tag.
#[derive(Clone, Debug, Default, Serialize, utoipa::ToSchema)]
pub struct RuleUse {
    /// The number of running tasks. Null if the rule has no `running` limit.
    pub running: Option<u64>,
    /// The number of open submitted tasks. Absent if the rule has no `open` limit.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub open: Option<u64>,
    /// The tasks that wait for this rule, counted up to 10,000.
    pub held: u64,
    /// The amounts used in the current period. If the rule has a `per` tag, the amounts are
    /// reported only for one value of that tag, and not in the rule's total.
    pub used: Option<MeterAmounts>,
}

/// The fields of a `Rule`, with its current usage.
#[derive(Clone, Debug, Serialize, utoipa::ToSchema)]
pub struct RuleView {
    pub name: String,
    pub owner_id: UserId,
    // The schema of `Rule` forbids additional fields, so it cannot be used for a flattened field.
    #[serde(flatten)]
    #[schema(value_type = BTreeMap<String, Json>)]
    pub rule: Rule,
    pub in_use: RuleUse,
    /// Warnings about a rule that may not behave as intended. Some appear only when you set the rule.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<String>,
}

#[cfg(test)]
mod tests {
    use super::*;

    fn checked(text: &str) -> Result<Rule, Refusal> {
        crate::base::unknown_fields::parse_checked::<Rule>(text)?.validated()
    }

    #[test]
    fn a_rule_that_would_not_do_what_it_says_is_refused() {
        for (text, word) in [
            ("{}", "running"),
            (r#"{"runing":3}"#, "running"),
            (r#"{"running":-1}"#, "running"),
            (r#"{"running":3,"then":"fail"}"#, "then"),
            (r#"{"use":{"tasks":5}}"#, "every_ms"),
            (
                r#"{"use":{"cost":5},"every_ms":1000,"every":"day"}"#,
                "every_ms",
            ),
            (
                r#"{"use":{"cost":5},"every":"day","time_zone":"Berlin"}"#,
                "time_zone",
            ),
            (
                r#"{"use":{"cost":5},"every":"day","time_zone":"EST"}"#,
                "America/New_York",
            ),
            (r#"{"use":{"tasks":5},"every":"day","then":"fail"}"#, "then"),
            (
                r#"{"use":{"cost":5},"every_ms":1000,"then":"ask"}"#,
                "month",
            ),
            (r#"{"running":1,"every_ms":1000}"#, "use"),
            (r#"{"fair":true}"#, "per"),
            (r#"{"running":1,"exceptions":{"a":{"running":2}}}"#, "per"),
            (r#"{"running":1,"match":{"org":["a"]}}"#, "match"),
        ] {
            let refusal = checked(text).unwrap_err();
            assert!(
                refusal.message_or_default().contains(word),
                "{text}: {}",
                refusal.message_or_default()
            );
        }
    }

    #[test]
    fn an_exception_replaces_only_the_limits_that_it_has() {
        let text = r#"{"per":"capability","running":3,"use":{"tasks":9},"every_ms":1000,"exceptions":{"Mail":{"running":5}}}"#;
        let rule = checked(text).unwrap();
        assert_eq!(
            [Some("mail"), None].map(|value| rule.running_for(value)),
            [Some(5), Some(3)]
        );
        assert_eq!(rule.amounts_for(Some("mail")), rule.amounts_for(None));
    }

    #[test]
    fn a_day_or_month_follows_its_zone_through_a_change_of_the_clocks() {
        let at = |text| Timestamp::parse(text).unwrap();
        for (every, zone, now, from, to) in [
            (
                "day",
                "europe/berlin",
                "2026-03-29T12:00Z",
                "2026-03-28T23:00Z",
                "2026-03-29T22:00Z",
            ),
            (
                "day",
                "America/Santiago",
                "2026-09-06T12:00Z",
                "2026-09-06T04:00Z",
                "2026-09-07T03:00Z",
            ),
            (
                "month",
                "America/New_York",
                "2026-04-01T03:00Z",
                "2026-03-01T05:00Z",
                "2026-04-01T04:00Z",
            ),
        ] {
            let rule = checked(&format!(
                r#"{{"use":{{"cost":1}},"every":"{every}","time_zone":"{zone}"}}"#
            ));
            let period = UsagePeriod::Calendar(at(from).unix_ms(), at(to).unix_ms());
            assert_eq!(rule.unwrap().period(at(now)), Some(period), "{zone}");
        }
    }
}
