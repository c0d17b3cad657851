//! Tags, which are name-value labels on a task. They are used to find tasks, to apply rules that
//! limit them, and to share workers fairly between groups of tasks.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};

use serde::de::Error;
use serde::{Deserialize, Deserializer, Serialize};

use super::{error_type, underlying_error};
use crate::agents::audience::Viewer;
use crate::agents::capability::normalized;
use crate::base::charset::without_byte_order_mark;
use crate::base::error_code::{ErrorCode, Refusal};
use crate::base::idempotency::derive_id;
use crate::base::ids::ConversationId;
use crate::base::json::Json;
use crate::step_records::record::failed_step;

pub const CAPABILITY: &str = "capability";
pub const USER: &str = "user";
pub const CONVERSATION: &str = "conversation";
/// In a seller's rules, the owner that has submitted an order.
pub const BUYER: &str = "buyer";
/// The tags that are derived from a task's other fields, and that clients cannot set.
const DERIVED_TAGS: [&str; 3] = [CAPABILITY, USER, CONVERSATION];

/// An internal tag by which the store finds ended tasks with a given type of error. Internal tag
/// names start with a space, which is not allowed in a client's tags.
pub const ERROR_TYPE: &str = " error";
/// An internal tag for the name of the step in which a task failed.
pub const FAILED_STEP: &str = " step";
/// An internal tag that links the conversation turns of one `PostChain`, in which each turn started
/// the next by posting a message.
pub const POST_CHAIN: &str = " chain";
/// An internal tag for the tasks that have asked a question with `to: "provider"`. Its value names
/// the side that was asked.
pub const ASKED_PROVIDER: &str = " asked";
/// An internal tag for the tasks whose message has returned to the mailbox. Its value is the
/// message's id.
pub const RETURNED_MESSAGE: &str = " returned";
/// An internal tag for the cleanups that have failed. Its value is empty.
pub const FAILED_CLEANUP: &str = " failed cleanup";
/// An internal tag for the tasks that were created with an agreement. Its value is the agreement's
/// id.
pub const AGREEMENT: &str = " agreement";
/// An internal tag for the tasks that have waited after a worker had run them. Its value is the id
/// of an agent that ran the task, or that the task names as an allowed worker.
pub const PARKED_FOR: &str = " parked for";

const TAGS_MAX: usize = 8;
const NAME_CHARS_MAX: usize = 64;
const VALUE_CHARS_MAX: usize = 512;

/// Tag values by name. Numbers and booleans are converted to strings.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, utoipa::ToSchema)]
pub struct Tags(BTreeMap<String, String>);

impl<'de> Deserialize<'de> for Tags {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let mut tags = Self::default();
        for (name, value) in BTreeMap::<String, Json>::deserialize(deserializer)? {
            // A `null` value usually comes from an unset variable, so it is an error. If the tag
            // were ignored instead, a task could escape its rules, and a filter would match all
            // tasks.
            let text = scalar_to_text(&value)
                .ok_or_else(|| D::Error::custom("expected each value to be a string"))?;
            tags.0.insert(name, text);
        }
        Ok(tags)
    }
}

impl FromIterator<(String, String)> for Tags {
    fn from_iter<I: IntoIterator<Item = (String, String)>>(pairs: I) -> Self {
        Self(pairs.into_iter().collect())
    }
}

/// Converts a JSON string, number or boolean to text. Returns `None` for any other value.
#[must_use]
pub fn scalar_to_text(value: &Json) -> Option<String> {
    match value.as_bytes().first()? {
        b'"' => value.parse().ok(),
        b'{' | b'[' | b'n' => None,
        _ => Some(value.as_str().to_owned()),
    }
}

fn invalid_field(field: &'static str, message: impl Into<String>) -> Refusal {
    Refusal::field(ErrorCode::InvalidPayload, field, message)
}

pub fn check_name(name: &str, field: &'static str) -> Result<(), Refusal> {
    let has_valid_characters =
        !name.contains(|letter: char| letter.is_control() || letter == '=') && name == name.trim();
    if has_valid_characters && (1..=NAME_CHARS_MAX).contains(&name.chars().count()) {
        return Ok(());
    }
    let message = format!(
        "a tag name must have 1 to {NAME_CHARS_MAX} characters. The name cannot contain `=` or control \
         characters, and cannot start or end with a space"
    );
    Err(invalid_field(field, message))
}

pub fn check_value(value: &str, field: &'static str) -> Result<(), Refusal> {
    if value.chars().count() <= VALUE_CHARS_MAX && !value.contains('\0') {
        return Ok(());
    }
    Err(invalid_field(
        field,
        format!(
            "a tag value must have at most {VALUE_CHARS_MAX} characters, and must not contain U+0000"
        ),
    ))
}

/// Normalises a tag's value, so that it can be compared with the result of [`super::Task::tag`].
#[must_use]
pub fn normalized_value<'a>(name: &str, value: &'a str) -> Cow<'a, str> {
    if name == CAPABILITY {
        normalized(value).into()
    } else {
        value.into()
    }
}

/// Returns the key by which the store finds the tasks that have a tag.
#[must_use]
pub fn tag_id(name: &str, value: &str) -> [u8; 16] {
    derive_id(&[b"tag", name.as_bytes(), value.as_bytes()])
}

/// Returns the value of [`ASKED_PROVIDER`] for the viewer's side.
#[must_use]
pub fn side_tag_value(viewer: &Viewer) -> String {
    match (viewer.owner, viewer.agent) {
        (Some(owner), _) => owner.to_string(),
        (None, Some(agent)) => agent.to_string(),
        (None, None) => String::new(),
    }
}

/// Returns the keys by which the store finds a task that ended with this error.
#[must_use]
pub fn error_tag_ids(error: &Json) -> BTreeSet<[u8; 16]> {
    let types = [error_type(error), error_type(&underlying_error(error))]
        .into_iter()
        .flatten();
    let step = failed_step(error).map(|name| tag_id(FAILED_STEP, &name));
    types
        .map(|name| tag_id(ERROR_TYPE, &name))
        .chain(step)
        .collect()
}

/// Removes the quotes from one value in a comma-separated list of `name=value` pairs. Returns
/// `None` if the value looks malformed. That is the case if it seems to contain a second tag, as in
/// `acme plan=pro`, or if its closing quote is missing.
fn unquote_list_value(text: &str) -> Option<&str> {
    for quote in ['"', '\''] {
        let inside = text
            .strip_prefix(quote)
            .and_then(|rest| rest.strip_suffix(quote));
        if inside.is_some_and(|inside| !inside.contains(quote)) {
            return inside;
        }
    }

    let is_separator = |letter: char| letter.is_whitespace() || matches!(letter, ';' | '&');
    let has_another_tag = text
        .split_once('=')
        .is_some_and(|(before, _)| before.contains(is_separator));
    let has_unclosed_quote = text
        .strip_prefix('"')
        .is_some_and(|rest| !rest.contains('"'));
    (!has_another_tag && !has_unclosed_quote).then_some(text)
}

impl Tags {
    /// Parses a JSON object, or a comma-separated list of `name=value` pairs.
    pub fn parse(text: &str, field: &'static str) -> Result<Self, Refusal> {
        let invalid_format = || {
            invalid_field(
                field,
                "must be comma-separated name=value pairs, or a JSON object of strings",
            )
        };

        let text = without_byte_order_mark(text).trim();
        if text.starts_with('{') {
            return serde_json::from_str(text).map_err(|_| invalid_format());
        }

        let mut pairs: Vec<(&str, String)> = Vec::new();
        for piece in text.trim_end_matches(',').split(',') {
            match (piece.split_once('='), pairs.last_mut()) {
                (Some((name, value)), _) => pairs.push((name, value.to_owned())),
                // The comma is part of a value, as in `org=Acme, Inc.`
                (None, Some((_, value))) => value.extend([",", piece]),
                (None, None) => return Err(invalid_format()),
            }
        }

        let mut tags = Self::default();
        for (name, value) in &pairs {
            let message = "is ambiguous, because it is unclear where a tag's value ends. Separate \
                name=value pairs with commas, or send a JSON object";
            let value =
                unquote_list_value(value.trim()).ok_or_else(|| invalid_field(field, message))?;
            tags.0.insert(name.trim().to_owned(), value.to_owned());
        }

        if tags.0.len() < pairs.len() {
            Err(invalid_field(
                field,
                "must not contain the same tag name twice",
            ))
        } else {
            Ok(tags)
        }
    }

    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    #[must_use]
    pub fn get(&self, name: &str) -> Option<&str> {
        self.0.get(name).map(String::as_str)
    }

    pub fn iter(&self) -> impl Iterator<Item = (&str, &str)> + Clone {
        self.0
            .iter()
            .map(|(name, value)| (name.as_str(), value.as_str()))
    }

    /// Validates the tags of a filter or a rule, which may include the derived tags such as
    /// `capability`.
    pub fn check_filter(&self, field: &'static str) -> Result<(), Refusal> {
        if self
            .0
            .get(CONVERSATION)
            .is_some_and(|id| id.parse::<ConversationId>().is_err())
        {
            return Err(invalid_field(
                field,
                "must identify a conversation by its id, not by its name. Every turn has this id in \
                 its `conversation_id` field",
            ));
        }

        let own_tag_count = self
            .iter()
            .filter(|(name, _)| !DERIVED_TAGS.contains(name))
            .count();
        if own_tag_count > TAGS_MAX {
            return Err(invalid_field(
                field,
                format!(
                    "a task can have at most {TAGS_MAX} tags, including the tags inherited from its parent"
                ),
            ));
        }

        self.iter()
            .try_for_each(|(name, value)| check_name(name, field).and(check_value(value, field)))
    }

    /// Validates the tags of a new task.
    pub fn check(&self, field: &'static str) -> Result<(), Refusal> {
        match self.iter().find(|(name, _)| DERIVED_TAGS.contains(name)) {
            Some((name, _)) => Err(invalid_field(
                field,
                format!("cannot set `{name}`, because Muster sets that tag automatically"),
            )),
            None => self.check_filter(field),
        }
    }

    /// Adds `others` to these tags, replacing any tags with the same names.
    #[must_use]
    pub fn with(mut self, others: &Self) -> Self {
        self.0.extend(others.0.clone());
        self
    }

    /// Adds the parent's tags to a child's tags. A child may not change an inherited tag, because
    /// it could then escape the rules that limit its parent.
    pub fn inherit_from(self, parent: &Self) -> Result<Self, Refusal> {
        match parent
            .iter()
            .find(|(name, value)| self.0.get(*name).is_some_and(|own| own != value))
        {
            Some((name, _)) => Err(invalid_field(
                "tags",
                format!(
                    "cannot change `{name}`, because that tag is inherited from the parent task"
                ),
            )),
            None => Ok(self.with(parent)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::ids::{AgentId, TaskId};
    use crate::tasks::fixture::TaskBuilder;
    use crate::tasks::record::Task;

    fn tags(text: &str) -> Tags {
        Tags::parse(text, "tags").unwrap()
    }

    #[test]
    fn tags_are_read_as_people_write_them() {
        for (text, json) in [
            ("org=acme", r#"{"org":"acme"}"#),
            (
                "org = Acme, Inc., plan=a=b",
                r#"{"org":"Acme, Inc.","plan":"a=b"}"#,
            ),
            (
                r#"{"id":12345678901234567890,"vip":true}"#,
                r#"{"id":"12345678901234567890","vip":"true"}"#,
            ),
        ] {
            assert_eq!(Json::from_value(&tags(text)).as_str(), json);
        }

        for text in [
            "acme",
            "org=a,org=b",
            r#"{"org":["a"]}"#,
            r#"{"org":null}"#,
            "{org",
        ] {
            assert_eq!(
                Tags::parse(text, "tags").unwrap_err().field.as_deref(),
                Some("tags"),
                "{text}"
            );
        }
    }

    #[test]
    fn a_task_gets_no_implied_tag_and_at_most_eight() {
        let many = |count| {
            (0..count)
                .map(|n| (format!("t{n}"), String::new()))
                .collect::<Tags>()
        };
        assert!(many(8).check("tags").is_ok() && many(9).check("tags").is_err());
        assert!(many(8).with(&tags("user=ada")).check_filter("tags").is_ok());

        for text in [
            "user=ada",
            "capability=a",
            "conversation=a",
            r#"{"":"a"}"#,
            r#"{"a":"\u0000"}"#,
        ] {
            assert!(tags(text).check("tags").is_err(), "{text}");
        }
    }

    #[test]
    fn a_child_adds_to_its_parents_tags_and_changes_none() {
        assert_eq!(
            tags("a=1,b=2").inherit_from(&tags("a=1,c=3")),
            Ok(tags("a=1,b=2,c=3"))
        );
        assert!(tags("a=2").inherit_from(&tags("a=1")).is_err());
    }

    #[test]
    fn a_task_has_its_capability_in_any_case_and_its_user() {
        let agent = AgentId::from_bytes([1; 16]);
        let task = TaskBuilder::new(TaskId::from_bytes([1; 16]), agent).for_provider(agent);
        let task = Task {
            external_client: Some("ada".into()),
            tags: tags("org=acme"),
            ..task
        };
        assert!(task.has_tags(&tags("capability=Code,user=ada,org=acme")));
        assert!(!task.has_tags(&tags("org=Acme")) && !task.has_tags(&tags("conversation=a")));
    }
}
