//! An intervention is a stored question to a person who uses a realtime client. It has a recipient,
//! a deadline and an optional default answer.
//!
//! A question is called *settled* once it is answered, is cancelled or expires.

use serde::{Deserialize, Serialize};
use serde_json::Value;
use utoipa::ToSchema;

use super::names::check_peer;
use super::problem::Problem;
use super::request::check_key;
use crate::base::ids::InterventionId;
use crate::base::json::{Json, given};
use crate::base::time::Timestamp;

/// How long a question may wait, in milliseconds: 30 days.
const DEADLINE_MS_MAX: u64 = 30 * 86_400_000;
/// Maximum answer options per question.
const OPTIONS_MAX: usize = 100;

pub(super) const INVALID_DEADLINE: Problem = Problem::Invalid(
    "`deadline_ms` (or `deadlineMs`) must be a whole number from 1 to 2592000000, which is 30 days.",
);
pub(super) const INVALID_OPTIONS: Problem =
    Problem::Invalid("`options` must be a list of 1 to 100 answers.");
const INVALID_DEFAULT: Problem =
    Problem::Invalid("`default` must be one of the values in `options`.");

/// A question to ask.
#[derive(Clone, Debug, Deserialize, ToSchema)]
#[schema(as = Question)]
pub struct InterventionRequest {
    /// The peer that may answer, on any of its connections.
    pub to: String,
    /// The sender's id. Defaults to `server`. A question from a peer always uses that peer's id.
    pub from: Option<String>,
    /// The question: text or any JSON.
    pub question: Json,
    /// Up to 100 permitted answers; any answer is accepted when absent.
    pub options: Option<Vec<Json>>,
    /// How long the question stays open, in milliseconds. At most 30 days.
    #[serde(alias = "deadlineMs")]
    pub deadline_ms: u64,
    /// The answer that applies if the deadline passes.
    #[serde(default, deserialize_with = "given")]
    pub default: Option<Json>,
    /// Idempotency key, 1 to 128 characters: a repeat returns the same question.
    #[serde(default, rename = "idempotencyKey", alias = "idempotency_key")]
    pub key: Option<String>,
}

/// The status of a question.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
#[schema(as = Status)]
pub enum InterventionStatus {
    /// The intervention may be answered.
    #[default]
    Open,
    /// The peer has answered.
    Answered,
    /// The deadline passed and the default applies.
    Default,
    /// The deadline passed without a default.
    Expired,
    /// The asker cancelled it.
    Cancelled,
}

/// A question that was asked.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct Intervention {
    /// Its id.
    pub id: InterventionId,
    /// The current status.
    pub status: InterventionStatus,
    /// The peer that can answer.
    pub to: String,
    /// The sender of the question.
    pub from: String,
    /// The question: text or any JSON.
    pub question: Json,
    /// The permitted answers.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub options: Option<Vec<Json>>,
    /// The answer that applies if the deadline passes.
    #[serde(
        default,
        skip_serializing_if = "Option::is_none",
        deserialize_with = "given"
    )]
    pub default: Option<Json>,
    /// When it was asked, in milliseconds since 1970.
    pub ts: i64,
    /// The deadline for answering.
    pub deadline: i64,
    /// The answer.
    #[serde(
        default,
        skip_serializing_if = "Option::is_none",
        deserialize_with = "given"
    )]
    pub answer: Option<Json>,
    /// When it was settled.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub settled: Option<i64>,
}

/// Compares JSON by value.
fn is_same_json(a: &Json, b: &Json) -> bool {
    a == b || matches!((a.parse::<Value>(), b.parse::<Value>()), (Ok(a), Ok(b)) if a == b)
}

impl InterventionRequest {
    /// Validates the question and opens an intervention.
    ///
    /// # Errors
    /// Fails if a peer id is invalid or a field is out of bounds.
    pub fn ask(
        self,
        from: &str,
        id: InterventionId,
        now: Timestamp,
    ) -> Result<Intervention, Problem> {
        let Self {
            to,
            question,
            options,
            deadline_ms,
            default,
            key,
            ..
        } = self;
        check_peer(&to)?;
        check_peer(from)?;
        key.as_deref().map(check_key).transpose()?;

        let is_permitted = |default: &Json| {
            options
                .as_ref()
                .is_none_or(|options| options.iter().any(|option| is_same_json(option, default)))
        };

        if !(1..=DEADLINE_MS_MAX).contains(&deadline_ms) {
            return Err(INVALID_DEADLINE);
        }

        if options
            .as_ref()
            .is_some_and(|options| options.is_empty() || options.len() > OPTIONS_MAX)
        {
            return Err(INVALID_OPTIONS);
        }

        if default
            .as_ref()
            .is_some_and(|default| !is_permitted(default))
        {
            return Err(INVALID_DEFAULT);
        }

        let ts = now.unix_ms();
        let deadline = ts + i64::try_from(deadline_ms).unwrap_or(i64::MAX);
        let status = InterventionStatus::Open;
        let from = from.to_owned();
        Ok(Intervention {
            id,
            status,
            to,
            from,
            question,
            options,
            default,
            ts,
            deadline,
            answer: None,
            settled: None,
        })
    }
}

impl Intervention {
    /// Returns whether both put the same question, with the same options, to the same peer.
    #[must_use]
    pub fn asks_the_same_as(&self, other: &Self) -> bool {
        // A client that serializes its question again may change the order of the fields.
        let content = |asked: &Self| {
            let content = Json::from_value(&(&asked.question, &asked.options));
            content.parse::<serde_json::Value>().ok()
        };
        self.to == other.to && content(self) == content(other)
    }

    /// Builds the substitute for an open question whose stored text is damaged. The substitute can
    /// expire, which ends the wait for it. It has no default answer, because that is unknown.
    #[must_use]
    pub fn damaged(id: InterventionId, to: String, deadline: Timestamp) -> Self {
        Self {
            id,
            status: InterventionStatus::Open,
            to,
            from: "server".to_owned(),
            question: Json::null(),
            options: None,
            default: None,
            ts: deadline.unix_ms(),
            deadline: deadline.unix_ms(),
            answer: None,
            settled: None,
        }
    }

    /// Applies a peer's answer, and returns the updated intervention. Returns `None` if the peer
    /// has already given the same answer.
    ///
    /// # Errors
    /// Fails if the question is for another peer or is already settled, or if the answer is not
    /// among its options.
    pub fn answer(
        &self,
        answered_by: &str,
        answer: Json,
        now: Timestamp,
    ) -> Result<Option<Self>, Problem> {
        if self.to != answered_by {
            return Err(Problem::NoQuestion);
        }

        if self.status == InterventionStatus::Answered
            && self
                .answer
                .as_ref()
                .is_some_and(|previous| is_same_json(previous, &answer))
        {
            // The peer has sent the same answer again, probably because the first acknowledgement
            // was lost.
            return Ok(None);
        }

        if self.status != InterventionStatus::Open || now.unix_ms() >= self.deadline {
            return Err(Problem::AlreadyAnswered);
        }

        if self
            .options
            .as_ref()
            .is_some_and(|options| !options.iter().any(|option| is_same_json(option, &answer)))
        {
            return Err(Problem::NoSuchOption);
        }

        Ok(Some(self.settled(
            InterventionStatus::Answered,
            Some(answer),
            now,
        )))
    }

    /// Settles the intervention at its deadline, with the default answer if there is one.
    #[must_use]
    pub fn expire(&self, now: Timestamp) -> Self {
        let status = if self.default.is_some() {
            InterventionStatus::Default
        } else {
            InterventionStatus::Expired
        };
        self.settled(status, self.default.clone(), now)
    }

    /// Cancels the question on behalf of its sender.
    #[must_use]
    pub fn cancel(&self, now: Timestamp) -> Self {
        self.settled(InterventionStatus::Cancelled, None, now)
    }

    fn settled(&self, status: InterventionStatus, answer: Option<Json>, now: Timestamp) -> Self {
        Self {
            status,
            answer,
            settled: Some(now.unix_ms()),
            ..self.clone()
        }
    }

    /// Encodes an `intervention` frame while the question is open, and an `intervention_reply`
    /// frame afterwards.
    #[must_use]
    pub fn frame(&self) -> Json {
        #[derive(Serialize)]
        struct Settled<'a> {
            r#type: &'static str,
            id: InterventionId,
            status: InterventionStatus,
            to: &'a str,
            #[serde(skip_serializing_if = "Option::is_none")]
            answer: Option<&'a Json>,
            ts: Option<i64>,
        }

        if self.status == InterventionStatus::Open {
            let mut frame = br#"{"type":"intervention","#.to_vec();
            frame.extend_from_slice(&Json::from_value(self).as_bytes()[1..]);
            return Json::from_trusted_bytes(frame.into());
        }

        let Self {
            id,
            status,
            to,
            answer,
            settled,
            ..
        } = self;

        let r#type = "intervention_reply";
        Json::from_value(&Settled {
            r#type,
            id: *id,
            status: *status,
            to,
            answer: answer.as_ref(),
            ts: *settled,
        })
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn at(ms: i64) -> Timestamp {
        Timestamp::from_unix_ms(1_000 + ms)
    }

    fn ask(more: Value) -> Result<Intervention, Problem> {
        let mut question = json!({ "to": "ada", "question": "Pay?", "deadline_ms": 100 });
        question
            .as_object_mut()
            .unwrap()
            .extend(more.as_object().unwrap().clone());
        let question: InterventionRequest = serde_json::from_value(question).unwrap();
        question.ask("agent", InterventionId::from_bytes([2; 16]), at(0))
    }

    fn json(value: Value) -> Json {
        Json::from_value(&value)
    }

    #[test]
    fn what_is_out_of_bounds_is_not_asked() {
        for (more, problem) in [
            (json!({}), None),
            (json!({ "to": "" }), Some(Problem::InvalidPeerId)),
            (json!({ "deadline_ms": 0 }), Some(INVALID_DEADLINE)),
            (
                json!({ "deadline_ms": 2_592_000_001_u64 }),
                Some(INVALID_DEADLINE),
            ),
            (json!({ "options": [] }), Some(INVALID_OPTIONS)),
            (json!({ "options": ["yes", null], "default": null }), None),
            (
                json!({ "options": ["yes", "no"], "default": "maybe" }),
                Some(INVALID_DEFAULT),
            ),
            (json!({ "idempotencyKey": "" }), check_key("").err()),
        ] {
            assert_eq!(ask(more.clone()).err(), problem, "{more}");
        }
    }

    #[test]
    fn it_is_answered_once_by_whom_it_was_asked() {
        let asked = ask(json!({ "options": ["yes", { "only": 1 }] })).unwrap();
        let answer = |asked: &Intervention, by, answer, ms| asked.answer(by, json(answer), at(ms));
        assert_eq!(
            answer(&asked, "eve", json!("yes"), 1),
            Err(Problem::NoQuestion)
        );

        assert_eq!(
            answer(&asked, "ada", json!("maybe"), 1),
            Err(Problem::NoSuchOption)
        );
        assert_eq!(
            answer(&asked, "ada", json!("yes"), 100),
            Err(Problem::AlreadyAnswered)
        );

        let spaced = Json::from_trusted_bytes(br#"{ "only" : 1 }"#.to_vec().into());
        let answered = asked.answer("ada", spaced, at(99)).unwrap().unwrap();
        assert_eq!(
            (answered.status, answered.settled),
            (InterventionStatus::Answered, Some(1_099))
        );

        assert_eq!(
            answer(&answered, "ada", json!({ "only": 1 }), 500),
            Ok(None)
        );
        assert_eq!(
            answer(&answered, "ada", json!("yes"), 2),
            Err(Problem::AlreadyAnswered)
        );
    }

    #[test]
    fn at_its_end_the_default_counts() {
        let ended = |more| {
            let ended = ask(more).unwrap().expire(at(100));
            (ended.status, ended.answer)
        };
        assert_eq!(ended(json!({})), (InterventionStatus::Expired, None));
        assert_eq!(
            ended(json!({ "default": null })),
            (InterventionStatus::Default, Some(Json::null()))
        );

        let asked = ask(json!({})).unwrap();
        assert_eq!(asked.cancel(at(1)).status, InterventionStatus::Cancelled);
        let frame: Value = asked.frame().parse().unwrap();
        assert_eq!(
            (&frame["type"], &frame["question"]),
            (&json!("intervention"), &json!("Pay?"))
        );

        let frame: Value = asked.expire(at(100)).frame().parse().unwrap();
        assert_eq!(
            (&frame["type"], &frame["status"]),
            (&json!("intervention_reply"), &json!("expired"))
        );
    }
}
