//! Decides what an end user may do. An end user is identified by the `sub` claim of a token. One of
//! the app's agents submits tasks on the user's behalf. The backend can set fields that the user
//! must not see.
//!
//! A *target* is a capability or an agent to which the user may send turns. A request is
//! *forwarded* if the backend passed it on from an end user's page. In `IdentityProvider` and
//! `TokenIssuer`, a *provider* is not the agent that runs a task.

use std::collections::BTreeMap;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::conversation::ConversationOwner;
use super::request::{TurnInput, TurnRequest};
use crate::agents::agent::Agent;
use crate::agents::capability::has;
use crate::base::error_code::{ErrorCode, Refusal};
use crate::base::idempotency::derive_id;
use crate::base::ids::{AgentId, AppId, AppKeyId, CredentialId, UserId};
use crate::base::json::{Json, parse_object};
use crate::base::time::Timestamp;
use crate::base::unknown_fields;
use crate::limits::rate_limiter::Rate;
use crate::limits::{Limit, Limits};
use crate::tasks::record::budget::Budget;
use crate::tasks::record::queue_record::{QueueRecord, SenderSettings};
use crate::tasks::record::tags::{self, Tags};
use crate::tasks::record::{Task, TaskRequest};

const TARGETS_MAX: usize = 100;
const TURNS_PER_MINUTE_DEFAULT: u32 = 20;
const REQUESTS_MAX_DEFAULT: u32 = 500;
const TASK_BYTES_MAX: usize = 16 * 1024;
const JWKS_FIELD_BYTES_MAX: usize = 2_048;
/// A wildcard for `targets`, the list of capabilities and agents that end users may use. It allows
/// every capability.
const ANY_CAPABILITY: &str = "*";
/// The capability that a turn gets if it is sent to an agent that declares no capabilities.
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
    /// The storage limit for one user's turns and answers. Defaults to 1 GiB or an eighth of the
    /// owner's quota, whichever is lower.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub stored_bytes_max: Option<u64>,
    /// The maximum number of open turns per user. Defaults to 1,000 or an eighth of
    /// `queue.open_per_owner_max`, whichever is lower.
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
    /// The `iss` claim that the provider's tokens must have. To allow several values, separate them
    /// with commas.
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

/// Looks up a claim by a path with dots. A claim's own name may contain dots too, as a URL does, so
/// every way of splitting the path is tried.
fn claim_at(claims: &Json, path: &str) -> Option<Json> {
    let mut fields: BTreeMap<String, Json> = claims.parse().ok()?;
    let mut splits = path
        .match_indices('.')
        .map(|(at, _)| (&path[..at], &path[at + 1..]));
    fields
        .remove(path)
        .or_else(|| splits.find_map(|(name, rest)| claim_at(fields.get(name)?, rest)))
}

impl IdentityProvider {
    /// Returns the tags that are configured to come from a token's claims. A missing claim produces
    /// no tag.
    pub fn tags_from_claims(&self, claims: &Json) -> Result<Tags, String> {
        let mut pairs = Vec::new();
        for (name, path) in self.tags.iter().flatten() {
            let Some(claim) = claim_at(claims, path).filter(|claim| claim.as_str() != "null")
            else {
                continue;
            };
            let Some(value) = tags::scalar_to_text(&claim) else {
                return Err(format!(
                    "the JWT claim {path} cannot be used as a tag, because its value is an object or an array"
                ));
            };
            pairs.push((name.clone(), value));
        }

        Ok(Tags::from_iter(pairs))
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
    /// Validates the settings. The field names in errors start with `end_users.`.
    pub fn check(&self, owner: UserId, limits: &Limits) -> Result<(), Refusal> {
        let invalid =
            |field, message: String| Err(Refusal::field(ErrorCode::InvalidPayload, field, message));
        // An app without targets lets its end users start nothing.
        if !self.targets.is_empty() {
            check_targets(&self.targets, limits)
                .map_err(|refusal| refusal.for_field("end_users.targets"))?;
        }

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
            if let Some(tags) = tags {
                Tags::from_iter(tags.clone()).check("end_users.jwks.tags")?;
            }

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

        let checked =
            unknown_fields::parse_checked::<TurnRequest>(self.task_json()).and_then(|turn| {
                let task = turn.task();
                task.tags.iter().try_for_each(|tags| tags.check("tags"))?;
                QueueRecord::from_request(&task, Some(owner), Timestamp::default())
            });
        checked
            .map(drop)
            .map_err(|refusal| refusal.nested_under("end_users.task"))
    }

    fn task_json(&self) -> &str {
        self.task.as_ref().map_or("{}", Json::as_str)
    }

    /// Returns the task fields that the app applies to its end users' turns. Stored settings may
    /// have unknown fields.
    fn task_defaults(&self) -> Result<TaskRequest, Refusal> {
        Ok(parse_object::<TurnRequest>(self.task_json())?.task())
    }

    #[must_use]
    pub fn request_limit(&self) -> Limit {
        Limit {
            setting: "end_users.requests_max",
            value: self.requests_max.unwrap_or(REQUESTS_MAX_DEFAULT) as usize,
        }
    }

    #[must_use]
    pub fn turn_rate_limit(&self) -> Limit<Rate> {
        Limit {
            setting: "end_users.turns_per_minute",
            value: Rate::per_minute(self.turns_per_minute.unwrap_or(TURNS_PER_MINUTE_DEFAULT)),
        }
    }
}

/// The issuer of an end user's token. The token stops working when its issuer is removed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum TokenIssuer {
    AppKey(AppKeyId),
    /// A key of the app's agent for end users.
    AgentKey(CredentialId),
    /// An identity provider, identified by its `iss` claim.
    Provider(String),
}

/// The identity in a verified token. A stream ticket (a short-lived credential for reading a
/// stream) stores this identity instead of the token itself.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct EndUserIdentity {
    pub app: AppId,
    pub sub: String,
    pub issuer: TokenIssuer,
    /// The earliest time at which the token can have been issued.
    #[serde(default)]
    pub issued_at: Timestamp,
    pub expires_at: Timestamp,
}

/// Returns the id under which an erasure revokes the tokens of one of an agent's end users.
#[must_use]
pub fn revocation_id(agent: AgentId, name: &str) -> CredentialId {
    let id = derive_id(&[b"end user", agent.as_bytes(), name.as_bytes()]);
    CredentialId::from_bytes(id)
}

impl EndUserIdentity {
    /// Returns the id under which per-credential limits are counted for this user.
    #[must_use]
    pub fn credential(&self) -> CredentialId {
        CredentialId::from_bytes(derive_id(&[self.app.as_bytes(), self.sub.as_bytes()]))
    }
}

#[derive(Clone, Debug)]
pub struct EndUser {
    pub identity: EndUserIdentity,
    pub settings: Arc<EndUserSettings>,
    /// The agent that the end user acts through.
    pub agent: Arc<Agent>,
    /// The capabilities and agents that the user's token allows. The user may use only those that
    /// the app allows too.
    pub targets: Option<Vec<String>>,
    pub claims: Option<Json>,
    /// The tags from the user's token.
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

    /// Returns whether the user may access this task.
    ///
    /// Two kinds of task are excluded, even if they name this user:
    ///
    /// * A child task. It inherits its end user from its parent, and the parent may belong to
    ///   another agent.
    /// * A task that is not a conversation turn, and is for a capability or agent that the user may
    ///   not use. The application's backend runs such tasks for its own purposes.
    #[must_use]
    pub fn owns(&self, task: &Task) -> bool {
        task.client == self.agent.id
            && task.external_client.as_ref() == Some(&self.identity.sub)
            && task.parent().is_none()
            && (task.conversation_if_turn().is_some() || self.may_use_target_of(task))
    }

    #[must_use]
    pub fn may_use_target_of(&self, task: &Task) -> bool {
        let has_named_provider = task.queue.options.policy.has_named_provider;
        self.may_use_target(None, &task.capability)
            || has_named_provider && self.may_use_target(Some(task.provider), &task.capability)
    }

    fn may_use_target(&self, provider: Option<AgentId>, capability: &str) -> bool {
        self.target_lists().all(|targets| match provider {
            Some(provider) => targets.iter().any(|target| target.parse() == Ok(provider)),
            None => {
                targets.iter().any(|target| target == ANY_CAPABILITY) || has(targets, capability)
            }
        })
    }

    /// Builds the request for a turn's task from the app's settings and the target that the user
    /// chose, if any.
    pub fn task_request(&self, turn: &TurnRequest) -> Result<TaskRequest, Refusal> {
        // An end user may not set task options, such as a price or a budget. If the request sets
        // any, `first_term` names the first one.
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
        let app_defaults = self.settings.task_defaults()?;

        // The user may have chosen a specific agent. If so, and the app's settings name a
        // capability, use that capability instead of the one in the user's request.
        let is_capability_fixed =
            provider_agent_id.is_some() && !app_defaults.capability.is_empty();
        Ok(TaskRequest {
            capability: if is_capability_fixed {
                app_defaults.capability
            } else {
                capability
            },
            provider_agent_id,
            external_client: Some(self.identity.sub.clone()),
            tags: Some(app_defaults.tags.unwrap_or_default().with(&self.tags)),
            ..app_defaults
        })
    }

    /// Returns the tags, token claims and budget to use if a turn is later created on this user's
    /// behalf. For example, the user may send a message to a running turn. If the worker never
    /// reads that message, it becomes a new turn.
    pub fn sender_settings(&self) -> Result<SenderSettings, Refusal> {
        let request = self.settings.task_defaults()?;
        let budget = Budget::from_request(&request)?;
        Ok(SenderSettings {
            tags: Some(request.tags.unwrap_or_default().with(&self.tags)),
            claims: self.claims.clone(),
            budget,
        })
    }

    /// Checks the capability of a request that also names a specific agent. The check is needed
    /// because the owner's rules match tasks by capability. A user who could make up a capability
    /// name could evade those rules.
    pub fn check_capability(&self, capability: &str, offered: &[String]) -> Result<(), Refusal> {
        let is_default = offered.is_empty() && capability == DEFAULT_CAPABILITY;
        let is_named_by_app = offered.is_empty() && has(&self.settings.targets, capability);
        if has(offered, capability)
            || is_default
            || is_named_by_app
            || self.settings.task_defaults()?.capability == capability
        {
            return Ok(());
        }

        Err(Refusal::field(
            ErrorCode::Forbidden,
            "capability",
            "is not offered by the target agent",
        ))
    }

    /// Returns the capability and provider for a first turn that names no target. That is the app's
    /// default target, or else the only target that this user may use.
    #[must_use]
    pub fn default_target(&self) -> Option<(String, Option<AgentId>)> {
        let app_defaults = self.settings.task_defaults().ok()?;
        if !app_defaults.capability.is_empty() || app_defaults.provider_agent_id.is_some() {
            return Some((app_defaults.capability, app_defaults.provider_agent_id));
        }

        let only_target = self
            .target_lists()
            .find(|targets| matches!(targets, [only_target] if only_target != ANY_CAPABILITY))?
            .first()?;
        Some(match only_target.parse() {
            Ok(agent_id) => (String::new(), Some(agent_id)),
            Err(_) => (only_target.clone(), None),
        })
    }

    /// Iterates over the allowlists of the token and of the app. A target must be in all of them.
    fn target_lists(&self) -> impl Iterator<Item = &[String]> {
        self.targets
            .iter()
            .chain([&self.settings.targets])
            .map(Vec::as_slice)
    }

    pub fn check_target(&self, task: &TaskRequest) -> Result<(), Refusal> {
        if self.may_use_target(task.provider_agent_id, &task.capability) {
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
            "is not a capability or agent that this end user is allowed to use. The `targets` of both the \
             token and the app must list it. To set the app's, run `muster app targets APP TARGET`",
        ))
    }
}

/// When an end user edits or regenerates a turn, a new turn replaces it. The application's backend
/// may have set system messages and options on the `replaced` turn. The user's page never received
/// those fields, so it cannot send them again. This function therefore copies them into the new
/// turn's input. Returns whether the backend's options were copied.
pub fn inherit_backend_fields(input: &mut TurnInput, replaced: &Task, is_forwarded: bool) -> bool {
    let earlier = TurnInput::from_task(replaced);
    inherit_system_messages(input, &earlier);
    let may_replace =
        replaced.has_end_users_options() || is_forwarded && replaced.has_forwarded_options();

    match earlier.options {
        Some(options) if !may_replace => {
            input.options = Some(options);
            true
        }
        _ => false,
    }
}

/// Copies the system messages of a replaced turn, unless the new turn has its own.
fn inherit_system_messages(input: &mut TurnInput, earlier: &TurnInput) {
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
        input.context = Some(Json::from_value(&context));
    }
}

pub(crate) fn has_role(message: &Json, roles: [&str; 2]) -> bool {
    #[derive(Deserialize)]
    struct Message {
        role: String,
    }
    message
        .parse()
        .is_ok_and(|Message { role }| roles.contains(&role.as_str()))
}

#[cfg(test)]
mod tests;
