//! Finds or creates the user who owns the agents of `muster init`, and sends requests as that user.
//!
//! Only a user can register an owned agent or change who may hire it. The operator is not a user,
//! so a command that has the operator token creates a temporary user token for such requests.

use http::Method;
use muster_agents::http_client::{HttpClient, RequestError};
use muster_protocol::base::ids::UserId;
use serde_json::{Value, json};

use crate::cli::RunError;
use crate::cli::admin::lists;
use crate::cli::common::output::format_value;

pub(super) const USERS_PATH: &str = "/api/v1/admin/users";

/// A user token that the operator has created for a few requests.
pub(super) struct TemporaryToken {
    /// A client that has the token.
    pub user: HttpClient,
    path: String,
}

impl TemporaryToken {
    pub(super) async fn create(operator: &HttpClient, user_id: &str) -> Result<Self, RequestError> {
        let tokens_path = format!("{USERS_PATH}/{user_id}/tokens");
        let request = json!({ "label": "muster init" });
        let issued = operator
            .send(Method::POST, &tokens_path, Some(&request))
            .await?;

        Ok(Self {
            user: operator.with_token(&format_value(&issued["token"])),
            path: format!(
                "{tokens_path}/{}",
                format_value(&issued["credential"]["id"])
            ),
        })
    }

    /// Revokes the token. The agent keys that were created with it keep working.
    pub(super) async fn revoke(self, operator: &HttpClient) -> Result<(), RequestError> {
        operator.send(Method::DELETE, &self.path, None).await?;
        Ok(())
    }
}

/// The owner of an agent.
pub(super) enum AgentOwner {
    /// The user whose token the command has.
    TokenUser,
    /// The user with this id. The command has the operator token.
    ChosenUser(String),
}

impl AgentOwner {
    /// Sends a request that only the owner may send.
    pub(super) async fn send(
        &self,
        client: &HttpClient,
        method: Method,
        path: &str,
        body: &Value,
    ) -> Result<Value, RequestError> {
        let Self::ChosenUser(user_id) = self else {
            return client.send(method, path, Some(body)).await;
        };

        let token = TemporaryToken::create(client, user_id).await?;
        let response = token.user.send(method, path, Some(body)).await;
        token.revoke(client).await?;
        response
    }
}

/// Returns true for the operator token and false for a user token. Fails for any other credential.
pub(super) async fn is_operator(client: &HttpClient) -> Result<bool, RequestError> {
    match lists::fetch_list(client, USERS_PATH, "", 1).await {
        Ok(_) => Ok(true),
        Err(RequestError::Refused {
            status: 401 | 403, ..
        }) => {
            lists::fetch_list(client, "/api/v1/agents", "", 1).await?;
            Ok(false)
        }
        Err(error) => Err(error),
    }
}

/// Returns the ids of the users who have this name or id. Users' names are not unique.
pub(super) async fn matching_user_ids(
    operator: &HttpClient,
    name_or_id: &str,
) -> Result<Vec<String>, RequestError> {
    let users = lists::fetch_list(operator, USERS_PATH, "", usize::MAX).await?;
    let matching_users = users
        .rows
        .iter()
        .filter(|user| user["name"] == name_or_id || user["id"] == name_or_id);
    Ok(matching_users
        .map(|user| format_value(&user["id"]))
        .collect())
}

/// Returns the id of the only user who has this name or id, and whether that user had to be
/// created.
pub(super) async fn find_or_create_user(
    operator: &HttpClient,
    name_or_id: &str,
) -> Result<(String, bool), RunError> {
    let mut ids = matching_user_ids(operator, name_or_id).await?;
    let is_new = ids.is_empty() && name_or_id.parse::<UserId>().is_err();
    if is_new {
        let user = json!({ "name": name_or_id });
        operator.send(Method::POST, USERS_PATH, Some(&user)).await?;
        // A command on another machine may have created a user with this name at the same time.
        ids = matching_user_ids(operator, name_or_id).await?;
    }

    match ids.as_slice() {
        [id] => Ok((id.clone(), is_new)),
        [] => Err(format!(
            "no user has the id {name_or_id}. Run `muster user list` to list the users."
        )
        .into()),
        _ => Err(format!(
            "several users are named {name_or_id}. Pass one of their ids with --owner: {}",
            ids.join(", ")
        )
        .into()),
    }
}
