//! The caller of a route that is open both to accounts (agents and users) and to end users.

use std::sync::Arc;

use axum::extract::FromRequestParts;
use http::request::Parts;
use muster_actors::tasks::access::{TaskRequester, TurnSender};
use muster_protocol::agents::account::Principal;
use muster_protocol::base::error_code::Refusal;
use muster_protocol::conversations::conversation::ConversationOwner;
use muster_protocol::conversations::end_user::EndUser;

use super::extract::{FrequentCaller, admit_request, required_scope};
use crate::app::App;
use crate::auth::Caller;
use crate::auth::end_users::EndUserCaller;
use crate::http::api_response::ApiRejection;

pub enum AccountOrEndUser {
    Account(Caller),
    EndUser(Arc<EndUserCaller>),
}

impl FromRequestParts<Arc<App>> for AccountOrEndUser {
    type Rejection = ApiRejection;

    async fn from_request_parts(parts: &mut Parts, app: &Arc<App>) -> Result<Self, ApiRejection> {
        match end_user(parts, app).await? {
            Some(caller) => Ok(Self::EndUser(caller)),
            None => Ok(Self::Account(
                FrequentCaller::from_request_parts(parts, app).await?.0,
            )),
        }
    }
}

/// Returns the end user that the HTTP layer has already authenticated, if any, and applies their
/// rate limit.
pub(crate) async fn end_user(
    parts: &mut Parts,
    app: &Arc<App>,
) -> Result<Option<Arc<EndUserCaller>>, ApiRejection> {
    let Some(caller) = parts.extensions.get::<Arc<EndUserCaller>>().cloned() else {
        return Ok(None);
    };
    admit_request(app, &caller.principal, required_scope(parts), parts).await?;
    Ok(Some(caller))
}

/// Wraps a caller that only reads a stream, and so does not need its agent's record.
impl From<Principal> for AccountOrEndUser {
    fn from(principal: Principal) -> Self {
        Self::Account(Caller {
            creator_credential_id: principal.credential,
            principal,
            agent: None,
        })
    }
}

impl AccountOrEndUser {
    #[must_use]
    pub fn principal(&self) -> &Principal {
        match self {
            Self::Account(caller) => &caller.principal,
            Self::EndUser(caller) => &caller.principal,
        }
    }

    #[must_use]
    pub fn end_user(&self) -> Option<&EndUser> {
        match self {
            Self::Account(_) => None,
            Self::EndUser(caller) => Some(&caller.user),
        }
    }

    /// Returns the identity that decides which tasks the caller may see.
    #[must_use]
    pub fn requester(&self) -> TaskRequester<'_> {
        self.end_user().map_or(
            TaskRequester::Account(self.principal()),
            TaskRequester::EndUser,
        )
    }

    /// Returns the identity under which the caller sends messages to a conversation. Fails for a
    /// user who does not act as an agent.
    pub fn sender(&self) -> Result<TurnSender<'_>, Refusal> {
        Ok(match self {
            Self::Account(caller) => TurnSender::Agent(caller.acting_agent()?),
            Self::EndUser(caller) => TurnSender::EndUser(&caller.user),
        })
    }

    /// See [`TaskRequester::conversation_owner`].
    pub fn conversation_owner(
        &self,
        app: &App,
        external_client: Option<String>,
    ) -> Result<ConversationOwner, Refusal> {
        self.requester()
            .conversation_owner(external_client, &app.config.limits)
    }
}
