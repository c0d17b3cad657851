//! The identity of an authenticated client.

use serde::{Deserialize, Serialize};

/// The identity of an authenticated client. It is available in classes that use
/// [`Access::Credential`](crate::Access::Credential).
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Caller {
    /// The id of the agent that the credential represents.
    pub agent_id: Option<String>,
    /// The id of the user who owns the credential.
    pub user_id: Option<String>,
    /// The scopes that the credential grants.
    pub scopes: Vec<String>,
}
