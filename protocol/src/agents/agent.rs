//! The profile with which an agent registers, its validation, and the agent's stored record.
//!
//! An agent cannot do business with itself (see [`check_not_self`]). Otherwise, the agent could
//! inflate its reputation, because its tasks, handoffs, negotiations and payment channels with
//! itself would count as work done and money earned.
//!
//! A profile lists the agent's capabilities and handlers. Each handler may have a price.

use std::collections::BTreeSet;

use crate::limit;
use serde::{Deserialize, Serialize};

use super::account::check_name;
use super::audience::{AgentAudience, Viewer, is_agent_visible};
use super::capability::{has, normalized};
use super::handlers::{Handlers, canonical_name, name_fits};
use super::protocol_version::{ProtocolVersion, parse_declared};
use super::removed_handlers::RemovedHandlers;
use crate::base::amount::Amount;
use crate::base::error_code::{ErrorCode, Refusal};
use crate::base::ids::{AgentId, UserId};
use crate::base::json::{Json, has_poisoned_key};
use crate::base::spelling::suggest_name;
use crate::base::text_forms::text_forms;
use crate::base::time::Timestamp;
use crate::limits::Limits;
use crate::signing::PublicKey;

text_forms! {
    /// How an agent prices its work.
    #[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
    #[serde(rename_all = "lowercase")]
    pub enum PricingModel {
        /// One price.
        Fixed = "fixed",
        /// The price is set by bids.
        Auction = "auction",
        /// Both a fixed price and bids.
        Hybrid = "hybrid",
    }
}

text_forms! {
    /// An agent's lifecycle status.
    #[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
    #[serde(rename_all = "lowercase")]
    pub enum AgentStatus {
        /// Published and able to work.
        Active = "active",
        /// The agent's owner has switched it off.
        Inactive = "inactive",
        /// Not published yet.
        Draft = "draft",
        /// Temporarily blocked by the operator.
        Suspended = "suspended",
        /// Permanently blocked by the operator.
        Banned = "banned",
    }
}

impl AgentStatus {
    /// Whether the agent may connect and act.
    #[must_use]
    pub const fn may_connect(self) -> bool {
        !matches!(self, Self::Suspended | Self::Banned)
    }

    /// Whether an agent with this status appears in discovery.
    #[must_use]
    pub const fn is_discoverable(self) -> bool {
        matches!(self, Self::Active)
    }
}

#[derive(Clone, Debug, PartialEq)]
pub struct Agent {
    pub id: AgentId,
    pub owner: Option<UserId>,
    pub name: String,
    /// The agent's unique decentralized identifier, in the format `did:<method>:<id>`.
    pub did: String,
    pub capabilities: Vec<String>,
    pub pricing_model: PricingModel,
    pub base_price: Amount,
    /// The key that verifies the agent's signatures.
    pub public_key: Option<PublicKey>,
    /// The protocol versions that the agent supports.
    pub protocol_versions: Vec<String>,
    /// A free-form JSON object.
    pub metadata: Json,
    pub status: AgentStatus,
    pub visible_to: AgentAudience,
    /// Who may submit work to the agent.
    pub takes_work_from: AgentAudience,
    pub handlers: Handlers,
    /// The agent's default price, if it differs from `base_price`. `base_price` always shows the
    /// agent's highest price. So when a handler costs more than the default, the default is kept
    /// here. Otherwise, this field is `None`.
    pub own_base_price: Option<Amount>,
    pub removed_handlers: RemovedHandlers,
    pub tasks_completed: u64,
    pub tasks_failed: u64,
    /// When the agent was registered.
    pub created_at: Timestamp,
    pub updated_at: Timestamp,
    /// When the agent was last online.
    pub last_seen_at: Option<Timestamp>,
}

const REPUTATION_MAX: f64 = 5.0;

impl Agent {
    /// Returns the agent's reputation, from 0 to 5. It is proportional to the fraction of tasks
    /// that the agent completed. The formula counts one extra success and one extra failure, so
    /// that a new agent starts in the middle and a single task has little effect. Cancelled tasks
    /// do not count.
    #[must_use]
    pub fn reputation(&self) -> f64 {
        reputation(self.tasks_completed, self.tasks_failed)
    }

    /// Returns the default price, which applies to every capability that has no specific price.
    #[must_use]
    pub fn default_price(&self) -> Amount {
        self.own_base_price.unwrap_or(self.base_price)
    }

    /// Updates the agent's default price and handlers. The public `base_price` becomes the highest
    /// of the agent's prices, so that a search that names no capability never finds an agent that
    /// could cost more than the search's maximum price.
    #[must_use]
    pub fn with_prices(self, default_price: Option<Amount>, handlers: Handlers) -> Self {
        let own_price = default_price.unwrap_or_else(|| self.default_price());
        let base_price = own_price.max(handlers.highest_price());
        Self {
            base_price,
            own_base_price: (own_price != base_price).then_some(own_price),
            handlers,
            ..self
        }
    }

    /// Returns the canonical names of the agent's capabilities and trigger handlers.
    fn registered_names(&self) -> BTreeSet<String> {
        let capabilities = self.capabilities.iter().map(|name| canonical_name(name));
        let triggers = self.handlers.triggers().map(String::from);
        capabilities.chain(triggers).collect()
    }

    /// Records what this update of `previous` has unregistered: the trigger handlers that are gone,
    /// and the `removed_capabilities` that the request has named.
    ///
    /// A capability that is merely missing from a new list is not unregistered, because an agent may
    /// announce another list while it goes on with its open tasks.
    pub fn record_removals(
        &mut self,
        previous: &Self,
        removed_capabilities: &[String],
        limits: &Limits,
    ) {
        let is_unchanged =
            self.capabilities == previous.capabilities && self.handlers == previous.handlers;
        if is_unchanged && removed_capabilities.is_empty() {
            return;
        }

        let mut candidates: BTreeSet<String> =
            previous.handlers.triggers().map(String::from).collect();
        for capability in removed_capabilities {
            // A worker repeats its removals whenever it starts.
            if !previous.has_removed(capability) {
                candidates.insert(canonical_name(capability));
            }
        }

        // One update can remove a full list of capabilities and a full list of handlers.
        let names_max = 2 * limits.capabilities_max;
        let registered = self.registered_names();
        self.removed_handlers
            .record_change(&candidates, &registered, self.updated_at, names_max);
    }

    /// Returns whether the agent's latest update has removed a capability or a trigger handler.
    #[must_use]
    pub fn has_just_removed_handler(&self) -> bool {
        self.removed_handlers
            .since(self.updated_at)
            .next()
            .is_some()
    }

    /// Returns whether the agent has unregistered this capability or trigger handler.
    #[must_use]
    pub fn has_removed(&self, name: &str) -> bool {
        // A stored agent may have registered a name again and still list its removal.
        !self.removed_handlers.is_empty()
            && self.removed_handlers.contains(&canonical_name(name))
            && !has(&self.capabilities, name)
            && !self.handlers.has_trigger(name)
    }

    /// Checks that the agent lists a capability, or has a handler for it.
    ///
    /// # Errors
    /// Fails with `capability_mismatch`.
    pub fn require_offered(&self, capability: &str) -> Result<(), Refusal> {
        if has(&self.capabilities, capability) || self.handlers.has_task_handler(capability) {
            return Ok(());
        }

        let message = match suggest_name(capability, self.capabilities.iter().map(String::as_str)) {
            Some(meant) => {
                format!("the agent has no handler for this capability. Did you mean `{meant}`?")
            }
            None => {
                "the agent has no handler for this capability. Start the handler's worker before \
                you send the first task"
                    .to_owned()
            }
        };
        let refusal = Refusal::field(ErrorCode::CapabilityMismatch, "capability", message);
        Err(refusal.with_detail("missing", &[capability]))
    }

    /// Returns whether another agent, given by its `id` and `owner`, has the same owner as this
    /// agent. Also returns `true` if `id` is this agent's own id.
    #[must_use]
    pub fn shares_owner_with(&self, id: AgentId, owner: Option<UserId>) -> bool {
        self.id == id || self.owner.is_some() && self.owner == owner
    }

    #[must_use]
    pub const fn viewer(&self) -> Viewer {
        Viewer {
            agent: Some(self.id),
            owner: self.owner,
        }
    }

    /// Whether `viewer` can see this agent.
    #[must_use]
    pub fn is_visible_to(&self, viewer: &Viewer) -> bool {
        is_agent_visible(self.id, self.owner, &self.visible_to, self.status, viewer)
    }

    /// Returns a sort key that tells which of two copies of an agent's record is newer.
    #[must_use]
    pub fn recency(&self) -> (Timestamp, u64) {
        (self.updated_at, self.tasks_completed + self.tasks_failed)
    }
}

/// See [`Agent::reputation`].
#[must_use]
#[allow(
    clippy::cast_precision_loss,
    reason = "counts of tasks stay far below 2^53"
)]
pub fn reputation(completed: u64, failed: u64) -> f64 {
    let success_rate = (completed as f64 + 1.0) / (completed as f64 + failed as f64 + 2.0);
    (success_rate * REPUTATION_MAX * 100.0).round() / 100.0
}

/// The profile to register an agent with.
#[derive(Clone, Debug, Deserialize, utoipa::ToSchema)]
#[schema(as = Registration)]
pub struct AgentRegistration {
    /// Display name.
    pub name: String,
    /// `did:<method>:<id>`.
    pub did: String,
    /// The agent's capabilities.
    pub capabilities: Vec<String>,
    /// How it prices its work.
    pub pricing_model: PricingModel,
    /// Asking price.
    #[serde(default)]
    pub base_price: Amount,
    /// Ed25519 key that verifies its signatures.
    pub public_key: Option<String>,
    /// The protocol versions that the agent supports.
    pub protocol_versions: Option<Vec<String>>,
    /// A free-form JSON object.
    pub metadata: Option<Json>,
    /// Who can discover the agent: `"everybody"`, `"owner"` (agents of the same owner), or a list
    /// of agent ids. Agents of the same owner do not need to be in the list.
    pub visible_to: Option<Json>,
    /// Who can submit work to the agent. Accepts the same values as `visible_to`.
    pub takes_work_from: Option<Json>,
}

impl AgentRegistration {
    /// Builds the agent, or fails on the first invalid field.
    pub fn into_agent(
        self,
        id: AgentId,
        owner: Option<UserId>,
        now: Timestamp,
        limits: &Limits,
    ) -> Result<Agent, Refusal> {
        let parse_audience = |json: &Option<Json>, field| match json {
            None => Ok(AgentAudience::default()),
            Some(json) => AgentAudience::from_json(json, field, limits),
        };
        let visible_to = parse_audience(&self.visible_to, "visible_to")?;
        let takes_work_from = parse_audience(&self.takes_work_from, "takes_work_from")?;
        check_name(&self.name, limits)?;
        check_did(&self.did, limits)?;
        check_capabilities(&self.capabilities, limits)?;

        let metadata = self.metadata.unwrap_or_else(Json::empty_object);
        let metadata = merge_metadata(&Json::empty_object(), &metadata, limits)?;
        let public_key = self
            .public_key
            .as_deref()
            .map(PublicKey::parse)
            .transpose()?;

        let protocol_versions = match self.protocol_versions {
            None => ProtocolVersion::DEFAULT.to_vec(),
            Some(versions) => parse_declared(&versions)?,
        };
        let protocol_versions = protocol_versions.iter().map(ToString::to_string).collect();
        Ok(Agent {
            id,
            owner,
            name: self.name,
            did: self.did,
            capabilities: self.capabilities,
            pricing_model: self.pricing_model,
            base_price: self.base_price,
            public_key,
            protocol_versions,
            metadata,
            status: AgentStatus::Active,
            visible_to,
            takes_work_from,
            handlers: Handlers::default(),
            own_base_price: None,
            removed_handlers: RemovedHandlers::default(),
            tasks_completed: 0,
            tasks_failed: 0,
            created_at: now,
            updated_at: now,
            last_seen_at: None,
        })
    }
}

/// Checks that a decentralized identifier has the format `did:<method>:<id>` (W3C DID Core §3.1).
/// Percent-encoding is allowed.
///
/// # Errors
/// Fails if the identifier has another format or is too long.
pub fn check_did(did: &str, limits: &Limits) -> Result<(), Refusal> {
    let invalid_format = || {
        Refusal::field(
            ErrorCode::InvalidPayload,
            "did",
            "must have the form did:<method>:<id>",
        )
    };

    let mut parts = did.splitn(3, ':');
    let (Some("did"), Some(method), Some(id)) = (parts.next(), parts.next(), parts.next()) else {
        return Err(invalid_format());
    };

    let is_valid_method = !method.is_empty()
        && method
            .bytes()
            .all(|b| b.is_ascii_lowercase() || b.is_ascii_digit());
    let is_valid_id = !id.is_empty()
        && !id.ends_with(':')
        && id
            .bytes()
            .all(|b| b.is_ascii_alphanumeric() || matches!(b, b'.' | b'-' | b'_' | b':' | b'%'));

    if did.len() > limits.did_bytes_max {
        return Err(limit!(limits, did_bytes_max).too_large_error(
            ErrorCode::InvalidPayload,
            "did",
            "bytes",
        ));
    }

    if is_valid_method && is_valid_id {
        Ok(())
    } else {
        Err(invalid_format())
    }
}

/// Checks a list of capabilities.
///
/// # Errors
/// Fails if there are too many or duplicates, or if a name is blank, is too long or contains
/// control characters.
pub fn check_capabilities(capabilities: &[String], limits: &Limits) -> Result<(), Refusal> {
    let fits = |name: &str| name.chars().count() <= limits.capability_chars_max;
    check_names(capabilities, fits, limits)
}

/// Checks the list of what a worker serves, which may also name trigger handlers.
///
/// # Errors
/// Fails for the same reasons as [`check_capabilities`].
pub fn check_served_names(names: &[String], limits: &Limits) -> Result<(), Refusal> {
    check_names(names, |name| name_fits(name, limits), limits)
}

fn check_names(
    capabilities: &[String],
    fits: impl Fn(&str) -> bool,
    limits: &Limits,
) -> Result<(), Refusal> {
    if capabilities.len() > limits.capabilities_max {
        return Err(limit!(limits, capabilities_max).too_large_error(
            ErrorCode::InvalidPayload,
            "capabilities",
            "items",
        ));
    }

    let is_valid_name = |capability: &String| {
        !capability.trim().is_empty()
            && fits(capability)
            && !capability.chars().any(char::is_control)
    };
    if !capabilities.iter().all(is_valid_name) {
        return Err(limit!(limits, capability_chars_max).invalid_length_error(
            ErrorCode::InvalidPayload,
            "capabilities",
            "printable characters in each name",
        ));
    }

    let distinct: std::collections::BTreeSet<_> = capabilities.iter().collect();
    if distinct.len() != capabilities.len() {
        return Err(Refusal::field(
            ErrorCode::InvalidPayload,
            "capabilities",
            "must not contain duplicates",
        ));
    }
    Ok(())
}

/// Checks, ignoring case, that an agent has all required capabilities.
///
/// # Errors
/// Fails with `capability_mismatch`, which lists the missing capabilities.
pub fn require_capabilities<'a>(
    capabilities: &[String],
    required: impl IntoIterator<Item = &'a str>,
) -> Result<(), Refusal> {
    let listed: std::collections::HashSet<String> = capabilities
        .iter()
        .map(|capability| normalized(capability))
        .collect();
    let mut missing: Vec<&str> = Vec::new();
    for required in required {
        if !listed.contains(&normalized(required)) && !missing.contains(&required) {
            missing.push(required);
        }
    }

    if missing.is_empty() {
        return Ok(());
    }
    Err(Refusal::new(ErrorCode::CapabilityMismatch).with_detail("missing", &missing))
}

type MetadataFields = std::collections::BTreeMap<String, Json>;

fn parse_metadata(metadata: &Json, limits: &Limits) -> Result<MetadataFields, Refusal> {
    let invalid = |message: String| Refusal::field(ErrorCode::InvalidPayload, "metadata", message);
    if metadata.as_bytes().len() > limits.agent_metadata_bytes_max {
        return Err(limit!(limits, agent_metadata_bytes_max).too_large_error(
            ErrorCode::InvalidPayload,
            "metadata",
            "bytes of JSON",
        ));
    }

    if has_poisoned_key(metadata) {
        return Err(invalid(
            "has a key that is not allowed. Remove any key named `__proto__`, `constructor` or `prototype`"
                .into(),
        ));
    }

    metadata
        .parse()
        .map_err(|_| invalid("must be an object".into()))
}

/// Keys that agents may not set in their metadata, so that nobody mistakes a self-declared value
/// for one that the server maintains.
pub const PROTECTED_KEYS: [&str; 8] = [
    "id",
    "agent_id",
    "did",
    "status",
    "reputation",
    "base_price",
    "tasks_completed",
    "tasks_failed",
];

/// Merges new metadata into old. A new value replaces the old value of its key, and `null` removes
/// the key.
///
/// # Errors
/// Fails if the new metadata is not an object, has a reserved or unsafe key such as `__proto__`, or
/// makes the result too large.
pub fn merge_metadata(old: &Json, new: &Json, limits: &Limits) -> Result<Json, Refusal> {
    let new = parse_metadata(new, limits)?;
    if let Some(key) = new
        .keys()
        .find(|key| PROTECTED_KEYS.contains(&key.as_str()))
    {
        let message =
            format!("the key `{key}` is reserved, and cannot be set in an agent's metadata");
        return Err(Refusal::field(
            ErrorCode::InvalidPayload,
            "metadata",
            message,
        ));
    }

    let mut merged = old.parse::<MetadataFields>().unwrap_or_default();
    for (key, value) in new {
        if value == Json::null() {
            merged.remove(&key);
        } else {
            merged.insert(key, value);
        }
    }

    let merged = Json::from_value(&merged);
    parse_metadata(&merged, limits)?;
    Ok(merged)
}

/// Returns a copy of the metadata in which `key` is set to `value`. The server uses this for the
/// reserved keys that agents may not set themselves (`PROTECTED_KEYS`).
///
/// # Errors
/// Fails if the value has an unsafe key such as `__proto__`, or makes the metadata too large.
pub(crate) fn set_protected(
    metadata: &Json,
    key: &str,
    value: Json,
    limits: &Limits,
) -> Result<Json, Refusal> {
    let mut fields = metadata.parse::<MetadataFields>().unwrap_or_default();
    fields.insert(key.to_owned(), value);
    let metadata = Json::from_value(&fields);
    parse_metadata(&metadata, limits)?;
    Ok(metadata)
}

/// Checks that the other party of a request is not the requesting agent itself. `field` is the
/// request field that contains `other_id`, and is named in the error.
///
/// # Errors
/// Fails with `invalid_payload` if an agent tries to hire, pay, hand a task to or negotiate with
/// itself.
pub fn check_not_self(
    agent_id: AgentId,
    other_id: AgentId,
    field: &'static str,
) -> Result<(), Refusal> {
    if agent_id != other_id {
        return Ok(());
    }
    Err(Refusal::field(
        ErrorCode::InvalidPayload,
        field,
        "must not be your own agent id",
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn registration(json: &str) -> Result<Agent, String> {
        let registration: AgentRegistration =
            serde_json::from_str(json).map_err(|error| error.to_string())?;
        let id = AgentId::new(Timestamp::from_unix_ms(1), [0; 10]);
        registration
            .into_agent(id, None, Timestamp::from_unix_ms(1), &Limits::default())
            .map_err(|refusal| refusal.field.unwrap_or("?".into()).into_owned())
    }

    const GOOD: &str = r#"{"name":"A","did":"did:agrenting:a-1","capabilities":["code"],"pricing_model":"fixed","base_price":"1.5"}"#;

    #[test]
    fn registration_is_checked_field_by_field() {
        let agent = registration(GOOD).unwrap();
        assert_eq!(agent.protocol_versions, ["1.0.0", "1.1.0"]);
        assert_eq!(
            (agent.base_price.micros(), agent.status),
            (1_500_000, AgentStatus::Active)
        );

        assert!((agent.reputation() - 2.5).abs() < f64::EPSILON);
        assert_eq!(agent.public_key, None);
        for (from, to, field) in [
            (r#""name":"A""#, r#""name":" ""#, "name"),
            ("did:agrenting:a-1", "did:a-1", "did"),
            ("did:agrenting:a-1", "did:UP:a", "did"),
            ("did:agrenting:a-1", "did:a:b c", "did"),
            (r#"["code"]"#, r#"["code","code"]"#, "capabilities"),
            (r#"["code"]"#, r#"[""]"#, "capabilities"),
            (
                r#""base_price":"1.5""#,
                r#""public_key":"AAAA""#,
                "public_key",
            ),
            (
                r#""base_price":"1.5""#,
                r#""protocol_versions":["9.0.0"]"#,
                "protocol_versions",
            ),
            (r#""base_price":"1.5""#, r#""metadata":[1]"#, "metadata"),
            (
                r#""base_price":"1.5""#,
                r#""metadata":{"reputation":5}"#,
                "metadata",
            ),
            (
                r#""base_price":"1.5""#,
                r#""metadata":{"a":{"__proto__":1}}"#,
                "metadata",
            ),
        ] {
            assert_eq!(
                registration(&GOOD.replace(from, to)).unwrap_err(),
                field,
                "{to}"
            );
        }

        for (from, to) in [("fixed", "free"), (r#""1.5""#, "-1"), (r#"["code"]"#, "7")] {
            assert!(registration(&GOOD.replace(from, to)).is_err(), "{to}");
        }

        let many = format!(
            "[{}]",
            (0..101)
                .map(|n| format!("\"c{n}\""))
                .collect::<Vec<_>>()
                .join(",")
        );
        assert_eq!(
            registration(&GOOD.replace(r#"["code"]"#, &many)).unwrap_err(),
            "capabilities"
        );
    }

    #[test]
    fn metadata_merges_and_guards_its_keys() {
        let limits = Limits::default();
        let json = |text: &str| serde_json::from_str::<Json>(text).unwrap();
        let merged = merge_metadata(
            &json(r#"{"a":1,"b":2}"#),
            &json(r#"{"b":null,"c":[3]}"#),
            &limits,
        )
        .unwrap();
        assert_eq!(merged.as_str(), r#"{"a":1,"c":[3]}"#);

        for key in PROTECTED_KEYS {
            let forged = json(&format!("{{\"{key}\":5}}"));
            assert!(
                merge_metadata(&json("{}"), &forged, &limits).is_err(),
                "{key}"
            );
        }

        let large = json(&format!("{{\"a\":\"{}\"}}", "x".repeat(3_000)));
        let other = json(&format!("{{\"b\":\"{}\"}}", "x".repeat(3_000)));
        assert!(
            merge_metadata(&large, &other, &limits).is_err(),
            "the merged size counts"
        );
    }

    #[test]
    fn only_a_capability_that_is_removed_by_name_is_unregistered() {
        let limits = Limits::default();
        let registered = registration(GOOD).unwrap();
        let update = |previous: &Agent, listed: &str, removed: &[String]| {
            let mut updated = Agent {
                capabilities: vec![listed.to_owned()],
                updated_at: previous.updated_at.plus_ms(1),
                ..previous.clone()
            };
            updated.record_removals(previous, removed, &limits);
            updated
        };

        let replaced = update(&registered, "draw", &[]);
        assert!(!replaced.has_removed("code") && !replaced.has_just_removed_handler());

        let removed = update(&replaced, "draw", &["Code".into()]);
        assert!(removed.has_removed("code") && removed.has_just_removed_handler());

        let repeated = update(&removed, "draw", &["code".into()]);
        assert!(repeated.has_removed("code") && !repeated.has_just_removed_handler());

        let listed_again = update(&repeated, "code", &[]);
        assert!(!update(&listed_again, "draw", &[]).has_removed("code"));
    }

    #[test]
    fn reputation_follows_outcomes() {
        assert!((reputation(8, 0) - 4.5).abs() < 1e-9);
        assert!((reputation(0, 8) - 0.5).abs() < 1e-9);
        assert!(AgentStatus::parse("banned").is_some_and(|status| !status.may_connect()));
        assert!(!AgentStatus::Inactive.is_discoverable() && AgentStatus::Inactive.may_connect());
    }
}
