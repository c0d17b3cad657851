//! The warnings about a valid rule that may not do what its owner intends.

use super::rule::Rule;
use super::rulebook::rule_applies;
use crate::base::spelling::{is_spelling_variant, is_within_one_edit};
use crate::tasks::record::Task;
use crate::tasks::record::amounts::TASKS_METER;
use crate::tasks::record::tags::{CAPABILITY, CONVERSATION, Tags, USER};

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

/// One of an owner's recent tasks.
#[derive(Clone, Debug)]
pub struct SampledTask {
    pub task: Task,
    /// The meters that the task has reported.
    pub meters: Vec<String>,
}

/// Returns the name among `used_names` of which `name` is probably a misspelling. Names that are short
/// or have digits, such as those of similar models, often differ by one character on purpose.
fn used_instead<'a>(
    name: &str,
    mut used_names: impl Iterator<Item = &'a str> + Clone,
) -> Option<&'a str> {
    if used_names.clone().any(|used| used == name) {
        return None;
    }

    let may_have_typo = name.len() >= 4 && !name.contains(|letter: char| letter.is_ascii_digit());
    used_names.find(|used| {
        is_spelling_variant(name, used) || may_have_typo && is_within_one_edit(name, used)
    })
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

    /// Returns a warning if the rule has counted nothing of these tasks, although they use a tag or
    /// a meter whose name is similar to the rule's.
    #[must_use]
    pub fn misspelling_warning(&self, sample: &[SampledTask]) -> Option<String> {
        let tags = || sample.iter().flat_map(|sampled| sampled.task.tags.iter());
        let wanted_tags = self.wanted.iter().flat_map(Tags::iter);
        for name in wanted_tags.map(|(name, _)| name).chain(self.per.as_deref()) {
            let is_built_in = [CAPABILITY, USER, CONVERSATION].contains(&name);
            if !is_built_in && let Some(used) = used_instead(name, tags().map(|(used, _)| used)) {
                return Some(format!(
                    "No recent task has the tag `{name}`, but some have `{used}`. Check the spelling."
                ));
            }
        }

        let matching_tasks = sample
            .iter()
            .filter(|sampled| rule_applies(self, &sampled.task));
        let meters = matching_tasks.flat_map(|sampled| sampled.meters.iter().map(String::as_str));
        self.meters().into_iter().find_map(|meter| {
            let used = used_instead(meter, meters.clone()).filter(|_| meter != TASKS_METER)?;
            Some(format!(
                "No recent task that matches the rule has reported `{meter}`, but some have reported \
                 `{used}`. Check the spelling."
            ))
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
    fn a_name_is_suspected_only_if_it_is_unused_and_a_similar_one_is_used() {
        for (name, used_names, expected) in [
            ("tokns", "cost tokens", Some("tokens")),
            ("orgId", "org_id", Some("org_id")),
            ("token", "token tokens", None),
            ("gpt4_tokens", "gpt5_tokens", None),
            ("images", "tokens", None),
        ] {
            assert_eq!(used_instead(name, used_names.split(' ')), expected);
        }
    }
}
