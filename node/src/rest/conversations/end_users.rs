//! Validates and applies an app's `end_users` setting, which lets the people who use the app call
//! Muster with their own tokens.
//!
//! An app is a developer's product, as registered with Muster. Its end users submit tasks through
//! one of the app's agents (the accounts of programs).

use muster_actors::webhooks::WebhookCaller as _;
use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::base::ids::{AgentId, UserId};
use muster_protocol::base::text::hex;
use muster_protocol::conversations::end_user::EndUserSettings;
use muster_protocol::realtime::app::{KeyKind, RealtimeApp};

use crate::rest::common::extract::State;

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

/// Sets or removes an app's settings for end users. If `settings` is `None`, the settings stay
/// unchanged. If it is `Some(None)`, they are removed. Fails if the app ends up with settings whose
/// `agent_id` is not in `agents`.
pub(crate) fn apply_settings(
    app: &State,
    updated_app: &mut RealtimeApp,
    settings: Option<&Option<EndUserSettings>>,
    agents: &[AgentId],
) -> Result<(), Refusal> {
    if let Some(settings) = settings {
        let new_key = || KeyKind::Secret(hex(&app.core.environment.random::<32>()));
        updated_app.signing_key = settings
            .as_ref()
            .map(|_| updated_app.signing_key.take().unwrap_or_else(new_key));
        updated_app.end_users.clone_from(settings);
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
