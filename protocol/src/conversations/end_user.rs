//! End users: the `sub` of a token, acting as an external client of one of an app's agents.

use std::collections::BTreeMap;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use serde_json::json;

use super::conversation::ConversationOwner;
use super::request::{TurnInput, TurnRequest};
use crate::agents::agent::Agent;
use crate::agents::capability::has;
use crate::base::error_code::{ErrorCode, Refusal};
use crate::base::idempotency::id_of;
use crate::base::ids::{AgentId, AppId, AppKeyId, CredentialId, UserId};
use crate::base::json::Json;
use crate::base::time::Timestamp;
use crate::base::unknown_fields;
use crate::limits::rate_limiter::Rate;
use crate::limits::{Limit, Limits};
use crate::tasks::record::budget::{BUDGET_SPENT, Budget};
use crate::tasks::record::tags::{self, Tags};
use crate::tasks::record::terms::{QueueRecord, SenderTerms};
use crate::tasks::record::{Ending, Task, TaskRequest, cause_of, error_type};

const TARGETS_MAX: usize = 100;
const TURNS_PER_MINUTE: u32 = 20;
const REQUESTS: u32 = 500;
const TASK_BYTES_MAX: usize = 16 * 1024;
const JWKS_FIELD_BYTES_MAX: usize = 2_048;
/// The target that stands for every capability.
const ANY_CAPABILITY: &str = "*";
/// The capability of a turn for an agent that declares none.
pub const DEFAULT_CAPABILITY: &str = "chat";

/// The settings that let an app's end users have conversations.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(deny_unknown_fields)]
pub struct EndUserSettings {
    /// The agent that submits and pays for end users' turns. It must be one of the app's `agents`.
    pub agent_id: AgentId,
    /// The capabilities and agent ids that end users can use. `*` allows every capability.
    pub targets: Vec<String>,
    /// Fields of `POST /api/v1/tasks` to apply to end users' turns.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<Object>)]
    pub task: Option<Json>,
    /// The rate limit for turns and steering messages, per user and node. Defaults to 20.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub turns_per_minute: Option<u32>,
    /// The storage limit for one user's turns and answers. Defaults to 1 GiB or an eighth of the owner's quota.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub stored_bytes_max: Option<u64>,
    /// The maximum number of open turns per user. Defaults to 1,000 or an eighth of `queue.open_per_owner_max`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub open_turns_max: Option<u64>,
    /// The maximum number of concurrent requests and event streams, per user and node. Defaults to 500.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub requests_max: Option<u32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub jwks: Option<IdentityProvider>,
}

/// An identity provider whose tokens the app accepts.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct IdentityProvider {
    /// The URL of the provider's JWK Set.
    pub url: String,
    /// The `iss` of its tokens. Commas separate alternatives.
    pub issuer: String,
    /// The required `aud` claim. If a token has no `aud`, Muster checks `azp`, or else `client_id`. Separate alternatives
    /// with commas.
    pub audience: String,
    /// A different claim to compare with `audience`, such as `azp`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub audience_claim: Option<String>,
    /// Maps tag names to the claims that supply their values, such as `{"org": "org_id"}`. Use dots for nested claims.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub tags: Option<BTreeMap<String, String>>,
}

/// A claim by its name, which may have dots itself, as a URL has.
fn claim_at(claims: &Json, path: &str) -> Option<Json> {
    let mut fields: BTreeMap<String, Json> = claims.parse().ok()?;
    let mut inner = path
        .match_indices('.')
        .map(|(at, _)| (&path[..at], &path[at + 1..]));
    fields
        .remove(path)
        .or_else(|| inner.find_map(|(name, rest)| claim_at(fields.get(name)?, rest)))
}

impl IdentityProvider {
    /// The tags that a token's claims give. A claim that is absent gives none.
    pub fn tags_of(&self, claims: &Json) -> Result<Tags, String> {
        let given = self.tags.iter().flatten().filter_map(|(name, path)| {
            let claim = claim_at(claims, path).filter(|claim| claim.as_str() != "null")?;
            let value = tags::text_of(&claim).ok_or_else(|| {
                format!(
                    "the JWT claim {path} cannot be used as a tag, because its value is an object or an array"
                )
            });
            Some(value.map(|value| (name.clone(), value)))
        });
        given.collect()
    }
}

pub fn check_targets(targets: &[String], limits: &Limits) -> Result<(), Refusal> {
    let chars_max = limits
        .capability_chars_max
        .max(uuid::fmt::Hyphenated::LENGTH);
    let is_valid = |target: &String| (1..=chars_max).contains(&target.chars().count());
    if (1..=TARGETS_MAX).contains(&targets.len()) && targets.iter().all(is_valid) {
        return Ok(());
    }

    Err(Refusal::field(
        ErrorCode::InvalidPayload,
        "targets",
        format!("must have 1 to {TARGETS_MAX} capabilities or agent ids"),
    ))
}

impl EndUserSettings {
    /// Errors name their field below `end_users`.
    pub fn check(&self, owner: UserId, limits: &Limits) -> Result<(), Refusal> {
        let invalid =
            |field, message: String| Err(Refusal::field(ErrorCode::InvalidPayload, field, message));
        check_targets(&self.targets, limits)
            .map_err(|refusal| refusal.named("end_users.targets"))?;

        for (field, limit) in [
            (
                "end_users.turns_per_minute",
                self.turns_per_minute.map(u64::from),
            ),
            ("end_users.stored_bytes_max", self.stored_bytes_max),
            ("end_users.open_turns_max", self.open_turns_max),
            ("end_users.requests_max", self.requests_max.map(u64::from)),
        ] {
            if limit == Some(0) {
                return invalid(field, "must be at least 1".into());
            }
        }

        if let Some(IdentityProvider {
            url,
            issuer,
            audience,
            audience_claim,
            tags,
        }) = &self.jwks
        {
            tags.iter()
                .try_for_each(|tags| Tags::from_iter(tags.clone()).check("end_users.jwks.tags"))?;
            for (field, text) in [
                ("end_users.jwks.url", Some(url)),
                ("end_users.jwks.issuer", Some(issuer)),
                ("end_users.jwks.audience", Some(audience)),
                ("end_users.jwks.audience_claim", audience_claim.as_ref()),
            ] {
                if text.is_some_and(|text| !(1..=JWKS_FIELD_BYTES_MAX).contains(&text.len())) {
                    return invalid(
                        field,
                        format!("must have 1 to {JWKS_FIELD_BYTES_MAX} bytes"),
                    );
                }
            }
        }

        if self
            .task
            .as_ref()
            .is_some_and(|task| task.as_bytes().len() > TASK_BYTES_MAX)
        {
            return invalid(
                "end_users.task",
                format!("must have at most {TASK_BYTES_MAX} bytes of JSON"),
            );
        }

        let checked = self.task().and_then(|task| {
            task.tags.iter().try_for_each(|tags| tags.check("tags"))?;
            QueueRecord::requested(&task, Some(owner), Timestamp::default())
        });
        checked
            .map(drop)
            .map_err(|refusal| refusal.below("end_users.task"))
    }

    fn task(&self) -> Result<TaskRequest, Refusal> {
        Ok(
            unknown_fields::read::<TurnRequest>(self.task.as_ref().map_or("{}", Json::as_str))?
                .task(),
        )
    }

    /// Whether a node of an earlier release can read the settings.
    #[must_use]
    pub fn has_only_released_fields(&self) -> bool {
        let has_shares =
            self.stored_bytes_max.or(self.open_turns_max).is_some() || self.requests_max.is_some();
        let has_tags = self
            .task()
            .is_ok_and(|task| task.tags.is_some() || task.budget.is_some());
        let is_released = |provider: &IdentityProvider| {
            provider.audience_claim.is_none() && provider.tags.is_none()
        };
        !has_shares && !has_tags && self.jwks.as_ref().is_none_or(is_released)
    }

    #[must_use]
    pub fn requests(&self) -> Limit {
        Limit {
            setting: "end_users.requests_max",
            value: self.requests_max.unwrap_or(REQUESTS) as usize,
        }
    }

    #[must_use]
    pub fn rate(&self) -> Limit<Rate> {
        Limit {
            setting: "end_users.turns_per_minute",
            value: Rate::per_minute(self.turns_per_minute.unwrap_or(TURNS_PER_MINUTE)),
        }
    }
}

/// Who vouches for an end user. The user's token stops working when its issuer is removed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Issuer {
    AppKey(AppKeyId),
    /// A key of the app's agent for end users.
    AgentKey(CredentialId),
    /// An identity provider, by its `iss`.
    Provider(String),
}

/// What a verified token says about its bearer. A stream ticket keeps the identity in place of the token.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Identity {
    pub app: AppId,
    pub sub: String,
    pub issuer: Issuer,
    pub expires_at: Timestamp,
}

impl Identity {
    /// The id under which the limits of a credential count.
    #[must_use]
    pub fn credential(&self) -> CredentialId {
        CredentialId::from_bytes(id_of(&[self.app.as_bytes(), self.sub.as_bytes()]))
    }
}

#[derive(Clone, Debug)]
pub struct EndUser {
    pub identity: Identity,
    pub settings: Arc<EndUserSettings>,
    /// The agent that the end user acts through.
    pub agent: Arc<Agent>,
    /// Narrows the app's targets.
    pub targets: Option<Vec<String>>,
    pub claims: Option<Json>,
    /// Those of the user's token.
    pub tags: Tags,
}

impl EndUser {
    #[must_use]
    pub fn owner(&self) -> ConversationOwner {
        ConversationOwner {
            client: self.agent.id,
            external_client: Some(self.identity.sub.clone()),
        }
    }

    /// An end user owns no child task, since a child inherits its external client from a task that may be another agent's.
    /// A task outside their conversations and targets is the backend's own business about them.
    #[must_use]
    pub fn owns(&self, task: &Task) -> bool {
        task.client == self.agent.id
            && task.external_client.as_ref() == Some(&self.identity.sub)
            && task.parent().is_none()
            && (task.turn_of().is_some() || self.lists_target_of(task))
    }

    #[must_use]
    pub fn lists_target_of(&self, task: &Task) -> bool {
        let is_named = task
            .queue
            .as_ref()
            .is_none_or(|record| record.terms.policy.is_named);
        self.lists(None, &task.capability)
            || is_named && self.lists(Some(task.provider), &task.capability)
    }

    fn lists(&self, provider: Option<AgentId>, capability: &str) -> bool {
        self.target_lists().all(|targets| match provider {
            Some(provider) => targets.iter().any(|target| target.parse() == Ok(provider)),
            None => {
                targets.iter().any(|target| target == ANY_CAPABILITY) || has(targets, capability)
            }
        })
    }

    /// The request for a turn's task: the app's terms, and the user's target if they name one.
    pub fn task(&self, turn: &TurnRequest) -> Result<TaskRequest, Refusal> {
        if let Some(field) = turn.first_term() {
            return Err(Refusal::field(
                ErrorCode::Forbidden,
                field,
                "cannot be set by an end user",
            ));
        }

        let TaskRequest {
            capability,
            provider_agent_id,
            ..
        } = turn.task();
        let terms = self.settings.task()?;

        // If the target is an agent, the capability is a term like any other.
        let is_fixed = provider_agent_id.is_some() && !terms.capability.is_empty();
        Ok(TaskRequest {
            capability: if is_fixed {
                terms.capability
            } else {
                capability
            },
            provider_agent_id,
            external_client: Some(self.identity.sub.clone()),
            tags: Some(terms.tags.unwrap_or_default().with(&self.tags)),
            ..terms
        })
    }

    /// What a turn gets that this user causes without sending one.
    pub fn terms(&self) -> Result<SenderTerms, Refusal> {
        let request = self.settings.task()?;
        let budget = Budget::requested(&request)?;
        Ok(SenderTerms {
            tags: Some(request.tags.unwrap_or_default().with(&self.tags)),
            claims: self.claims.clone(),
            budget,
        })
    }

    /// Checks the capability that the user names beside an agent's id. With any other name they could avoid the owner's rules.
    pub fn check_capability(&self, capability: &str, offered: &[String]) -> Result<(), Refusal> {
        let is_default = offered.is_empty() && capability == DEFAULT_CAPABILITY;
        let is_named_by_app = offered.is_empty() && has(&self.settings.targets, capability);
        if has(offered, capability)
            || is_default
            || is_named_by_app
            || self.settings.task()?.capability == capability
        {
            return Ok(());
        }

        Err(Refusal::field(
            ErrorCode::Forbidden,
            "capability",
            "is not offered by the target agent",
        ))
    }

    /// The target of a first turn that names none: the app's usual one, or the only one that this user has.
    #[must_use]
    pub fn default_target(&self) -> Option<(String, Option<AgentId>)> {
        let usual = self.settings.task().ok()?;
        if !usual.capability.is_empty() || usual.provider_agent_id.is_some() {
            return Some((usual.capability, usual.provider_agent_id));
        }

        let only = self
            .target_lists()
            .find(|targets| matches!(targets, [only] if only != ANY_CAPABILITY))?
            .first()?;
        Some(only.parse().map_or_else(
            |_| (only.clone(), None),
            |agent| (String::new(), Some(agent)),
        ))
    }

    fn target_lists(&self) -> impl Iterator<Item = &[String]> {
        self.targets
            .iter()
            .chain([&self.settings.targets])
            .map(Vec::as_slice)
    }

    pub fn check_target(&self, task: &TaskRequest) -> Result<(), Refusal> {
        if self.lists(task.provider_agent_id, &task.capability) {
            return Ok(());
        }

        let field = if task.provider_agent_id.is_some() {
            "provider_agent_id"
        } else {
            "capability"
        };
        Err(Refusal::field(
            ErrorCode::Forbidden,
            field,
            "is not a capability or agent that this end user is allowed to use",
        ))
    }
}

/// A task as end users get it, without what the backend has set for the worker.
#[must_use]
pub fn without_backend_fields(mut task: Task) -> Task {
    if let Some(record) = &mut task.queue {
        record.schedule = None;
    }

    let input = if task.has_message() {
        let mut input = TurnInput::of_task(&task);
        if input.repeats_context() || task.is_instruction() {
            input.text = String::new();
            input.message = None;
        }

        let options = input.options.filter(|_| task.has_end_users_options());
        Json::of(&TurnInput {
            options,
            context: input.context.map(|context| what_was_said(&context)),
            ..input
        })
    } else {
        Json::null()
    };

    let error = task.error.as_ref().map(general_error);
    Task {
        input,
        input_omitted: false,
        error,
        tags: Tags::default(),
        ..task
    }
}

/// Gives an end user's turn what the backend has set in the turn that it replaces, since the page never had that.
/// Returns whether the options are now the backend's.
pub fn keep_backend_fields(input: &mut TurnInput, replaced: &Task, is_forwarded: bool) -> bool {
    let earlier = TurnInput::of_task(replaced);
    keep_system_messages(input, &earlier);
    let may_replace =
        replaced.has_end_users_options() || is_forwarded && replaced.has_forwarded_options();
    let options = earlier.options.filter(|_| !may_replace);
    let has_options = options.is_some();
    input.options = options.or(input.options.take());
    has_options
}

/// Carries the system messages of a replaced turn over, unless the new turn has its own.
fn keep_system_messages(input: &mut TurnInput, earlier: &TurnInput) {
    let messages_of = |context: &Option<Json>| -> Vec<Json> {
        context
            .as_ref()
            .and_then(|context| context.parse().ok())
            .unwrap_or_default()
    };

    let is_system = |message: &Json| has_role(message, ["system", "developer"]);
    let mut context = messages_of(&earlier.context);
    let sent = messages_of(&input.context);
    context.retain(is_system);
    if !context.is_empty() && !sent.iter().any(is_system) {
        context.extend(sent);
        input.context = Some(Json::of(&context));
    }
}

fn has_role(message: &Json, roles: [&str; 2]) -> bool {
    #[derive(Deserialize)]
    struct Message {
        role: String,
    }
    message
        .parse()
        .is_ok_and(|Message { role }| roles.contains(&role.as_str()))
}

/// The messages of a context that a page would show.
fn what_was_said(context: &Json) -> Json {
    let mut messages: Vec<Json> = context.parse().unwrap_or_default();
    messages.retain(|message| has_role(message, ["user", "assistant"]));
    Json::of(&messages)
}

/// An ending as end users get it.
#[must_use]
pub fn general_ending(ending: Ending) -> Ending {
    let (_, error) = ending.documents();
    Ending {
        document: error.map(general_error).unwrap_or(ending.document),
        ..ending
    }
}

/// An error as end users get it: only its type stays, since a worker may have put anything into the other fields.
#[must_use]
pub fn general_error(error: &Json) -> Json {
    #[derive(Deserialize)]
    struct Error {
        details: Details,
    }
    #[derive(Deserialize)]
    struct Details {
        user_message: String,
    }

    let Ok(Error { details }) = cause_of(error).parse() else {
        return bare_error(error);
    };

    Json::of(
        &json!({ "type": error_type(error).unwrap_or("failed".into()), "message": details.user_message }),
    )
}

/// An error without anything that a worker has written, except its type.
#[must_use]
pub fn bare_error(error: &Json) -> Json {
    let kind = error_type(error).unwrap_or("failed".into());
    let message = match kind.as_str() {
        "cancelled" | "superseded" => "The answer was stopped.",
        BUDGET_SPENT => "The spending limit has been reached.",
        _ => "The answer could not be completed.",
    };
    Json::of(&json!({ "type": kind, "message": message }))
}

#[cfg(test)]
mod tests;
