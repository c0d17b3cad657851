//! The audit log: one line for each administrative change, with who made it.
//!
//! All lines use this module's path as their log target, which the `log.level` setting cannot turn off.

use std::net::IpAddr;

use muster_protocol::agents::account::{OPERATOR_CREDENTIAL, Principal};
use muster_protocol::tasks::record::questions::AnswersRequest;
use serde_json::{Value, json};

/// Who has made a change.
pub struct AuditActor {
    /// `operator`, `user`, `agent`, `app`, `end_user` or `anonymous`.
    pub role: &'static str,
    /// The id of the user, agent or app, or the name of the staff member.
    pub id: Option<String>,
    /// The id of the token or key, never its secret.
    pub credential: Option<String>,
    pub address: Option<IpAddr>,
}

/// What was changed. It must not contain secrets or the names of end users, because erasing a
/// user's data does not erase the log.
#[derive(Default)]
pub struct AuditChange {
    pub action: &'static str,
    /// The id or name of what was changed.
    pub id: Option<String>,
    /// The id of the record that the change created.
    pub created: Option<String>,
    /// The user or agent for which the change was made, if the request named one.
    pub on_behalf_of: Option<String>,
    /// A JSON object with the main values, such as a new status.
    pub details: Option<String>,
    /// True if the change may or may not have been stored. This happens when the request ends with
    /// a server error.
    pub is_uncertain: bool,
}

/// Lists the answered questions. A value is included only if it is `true` or `false`, as for an
/// approval, because any other value may be personal data.
#[must_use]
pub fn summarize_answers(request: &AnswersRequest) -> Vec<Value> {
    let mut summaries = Vec::new();
    for answer in &request.answers {
        let mut summary = json!({ "question": answer.question });
        if let Some(value) = &answer.value
            && let Ok(decision) = value.parse::<bool>()
        {
            summary["value"] = decision.into();
        }
        summaries.push(summary);
    }
    summaries
}

/// Finds the id of the new record in the data of a response.
#[must_use]
pub fn created_id(data: &Value) -> Option<String> {
    ["/id", "/agent/id", "/credential/id"]
        .into_iter()
        .find_map(|path| data.pointer(path)?.as_str())
        .map(str::to_owned)
}

impl AuditActor {
    /// Returns the identity to log for an authenticated caller. If the server's operator acts on
    /// behalf of an account, the log names the operator and not that account.
    #[must_use]
    pub fn from_principal(principal: &Principal) -> Self {
        let address = principal.address;
        if principal.credential == OPERATOR_CREDENTIAL {
            return Self {
                role: "operator",
                id: None,
                credential: None,
                address,
            };
        }

        let (role, id) = match principal.user {
            _ if principal.is_operator() => ("operator", principal.staff_name()),
            Some(user) => ("user", Some(user.to_string())),
            None => ("agent", principal.agent.map(|agent| agent.to_string())),
        };
        Self {
            role,
            id,
            credential: Some(principal.credential.to_string()),
            address,
        }
    }

    /// Writes the line. Every value is a string field, which both log formats escape.
    pub fn log(&self, change: &AuditChange) {
        let address = self.address.map(|address| address.to_string());
        tracing::info!(
            action = change.action,
            id = change.id.as_deref(),
            created = change.created.as_deref(),
            details = change.details.as_deref(),
            by = self.id.as_deref().unwrap_or(self.role),
            role = self.role,
            credential = self.credential.as_deref(),
            on_behalf_of = change.on_behalf_of.as_deref(),
            address,
            uncertain = change.is_uncertain.then_some(true),
            "administrative change"
        );
    }
}
