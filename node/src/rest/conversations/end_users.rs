//! Validates and applies an app's `end_users` setting, which lets the people who use the app call
//! Muster with their own tokens.
//!
//! An app's end users submit tasks through one of the app's agents.

use std::collections::BTreeMap;

use muster_actors::webhooks::WebhookCaller as _;
use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::base::ids::{AgentId, UserId};
use muster_protocol::base::json::Json;
use muster_protocol::base::text::hex;
use muster_protocol::base::unknown_fields;
use muster_protocol::conversations::end_user::EndUserSettings;
use muster_protocol::realtime::app::{KeyKind, RealtimeApp};

use crate::rest::common::extract::State;

type Fields = BTreeMap<String, Json>;

/// Returns the settings that result if a request's `end_users` object is merged into an app's
/// current settings.
pub(crate) fn merge_settings(
    current: Option<&EndUserSettings>,
    changes: &Json,
) -> Result<EndUserSettings, Refusal> {
    let mut merged = changes.clone();
    if let (Some(current), Ok(changed_fields)) = (current, changes.parse::<Fields>()) {
        let mut fields: Fields = Json::from_value(current).parse().unwrap_or_default();
        // A `null` at this level stays in place. The parser reads it as absent, and rejects it if its
        // name is misspelled.
        for (name, change) in changed_fields {
            let value = merge_value(fields.get(&name), change);
            fields.insert(name, value);
        }
        merged = Json::from_value(&fields);
    }

    unknown_fields::parse_checked(merged.as_str())
        .map_err(|refusal| refusal.nested_under("end_users"))
}

/// Applies a JSON merge patch (RFC 7396). Objects are merged at every depth, `null` removes a field,
/// and any other value replaces the current one.
fn merge_value(current: Option<&Json>, change: Json) -> Json {
    let Ok(changed_fields) = change.parse::<Fields>() else {
        return change;
    };

    let current_fields = current.and_then(|current| current.parse().ok());
    let mut fields: Fields = current_fields.unwrap_or_default();
    for (name, change) in changed_fields {
        let current = fields.remove(&name);
        if change != Json::null() {
            fields.insert(name, merge_value(current.as_ref(), change));
        }
    }
    Json::from_value(&fields)
}

pub(crate) async fn check_settings(
    app: &State,
    owner: UserId,
    settings: &EndUserSettings,
) -> Result<(), Refusal> {
    settings.check(owner, &app.config.limits)?;
    let Some(provider) = &settings.jwks else {
        return Ok(());
    };

    let checked = app.end_users.jwks.client.check(&provider.url).await;
    checked
        .map_err(|problem| Refusal::field(ErrorCode::InvalidPayload, "end_users.jwks.url", problem))
}

/// Changes or removes an app's settings for end users. If `changes` is `None`, the settings stay
/// unchanged. If it is `Some(None)`, they are removed. Fails if the app ends up with settings whose
/// `agent_id` is not in `agents`.
pub(crate) fn apply_settings(
    app: &State,
    updated_app: &mut RealtimeApp,
    changes: Option<&Option<Json>>,
    agents: &[AgentId],
) -> Result<(), Refusal> {
    match changes {
        None => {}
        Some(None) => {
            updated_app.end_users = None;
            updated_app.signing_key = None;
        }
        Some(Some(changes)) => {
            // A concurrent request may have changed the settings since this request was checked.
            let settings = merge_settings(updated_app.end_users.as_ref(), changes)?;
            settings.check(updated_app.owner, &app.config.limits)?;
            updated_app.end_users = Some(settings);

            let new_key = || KeyKind::Secret(hex(&app.core.environment.random::<32>()));
            updated_app.signing_key.get_or_insert_with(new_key);
        }
    }

    if updated_app
        .end_users
        .as_ref()
        .is_some_and(|settings| !agents.contains(&settings.agent_id))
    {
        return Err(Refusal::field(
            ErrorCode::InvalidPayload,
            "end_users.agent_id",
            "must be one of the ids in the app's `agents` field",
        ));
    }

    Ok(())
}
