//! Finds the limits of a budget that a task's usage does not reach, because the task reports that
//! usage on another meter. Such a limit looks active, but never stops anything.

use crate::base::spelling::is_spelling_variant;
use crate::base::time::Timestamp;
use crate::rules::limit_counter::LimitBound;
use crate::rules::rulebook::AppliedLimit;
use crate::tasks::record::warnings::TaskWarning;

/// The meters on which the adapters and the relay report the use of a model.
const COST_METER: &str = "cost";
const TOKENS_METER: &str = "tokens";

/// Returns the meters on which these limits of rules set a budget. Rate limits are left out.
#[must_use]
pub fn meters_of_rule_budgets(limits: Option<Vec<AppliedLimit<'_>>>) -> Vec<String> {
    let mut meters = Vec::new();
    for limit in limits.unwrap_or_default() {
        // A rate limit is exhausted only above its maximum.
        if matches!(limit.bound, LimitBound::Use(cap) if cap.exhaustion_total == cap.max) {
            meters.push(limit.meter.to_owned());
        }
    }
    meters
}

/// Returns whether a meter counts a model's tokens or their cost.
#[must_use]
pub fn is_model_meter(meter: &str) -> bool {
    [COST_METER, TOKENS_METER].contains(&meter) || meter.ends_with("_tokens")
}

/// Returns a meter among `reported` whose usage the `limited` meter was probably meant to count.
///
/// A meter that differs by a letter does not count, because meters are often named after similar
/// models.
#[must_use]
pub fn meter_reported_instead<'a>(limited: &str, reported: &'a [String]) -> Option<&'a str> {
    let mut reported = reported.iter().map(String::as_str);
    if reported.clone().any(|meter| meter == limited) {
        return None;
    }

    let other_spelling = reported
        .clone()
        .find(|meter| is_spelling_variant(limited, meter));
    if other_spelling.is_some() {
        return other_spelling;
    }
    reported.find(|meter| limited == COST_METER && *meter == TOKENS_METER)
}

/// Returns the warning for a task that has reported the meter `reported`, but never `limited`.
#[must_use]
pub fn uncounted_usage_warning(limited: &str, reported: &str, now: Timestamp) -> TaskWarning {
    let message = format!(
        "A budget limits `{limited}`, but the task has reported `{reported}` and no `{limited}`. That \
         limit has counted none of the task's own usage."
    );
    let remedy = if (limited, reported) == (COST_METER, TOKENS_METER) {
        "Give the adapter a `cost` function, or report `cost` with the tokens. For a free model, report \
         a cost of 0. Or set the budget on `tokens`."
    } else {
        "Spell the meter the same way in the budget and in the handler."
    };
    TaskWarning::from_server("usage_missing", message, remedy, now)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_tokens_without_a_cost_and_other_spellings_are_suspected() {
        for (limited, reported, expected) in [
            ("cost", "requests tokens", Some("tokens")),
            ("cost", "cost tokens", None),
            ("cost", "requests", None),
            ("images", "tokens", None),
            ("input_tokens", "inputTokens", Some("inputTokens")),
            ("gpt4_tokens", "gpt5_tokens", None),
        ] {
            let reported: Vec<String> = reported.split(' ').map(str::to_owned).collect();
            assert_eq!(meter_reported_instead(limited, &reported), expected);
        }
    }
}
