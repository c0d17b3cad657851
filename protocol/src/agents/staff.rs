//! The people who run the server under their own names, and their tokens.
//!
//! The *operator token* is the server's one nameless credential. A *staff member* has a name and a
//! role, and signs in with a staff token or through an identity provider.

use serde::{Deserialize, Serialize};

use crate::base::error_code::{ErrorCode, Refusal};
use crate::base::idempotency::derive_id;
use crate::base::ids::CredentialId;
use crate::base::text_forms::text_forms;
use crate::base::time::{DAY_MS, Timestamp};

/// The length of the longest email address.
const NAME_CHARS_MAX: usize = 254;
/// The name under which the audit log shows the operator token.
const RESERVED_NAME: &str = "operator";

const DEFAULT_LIFETIME_DAYS: i64 = 30;
const LIFETIME_DAYS_MAX: i64 = 366;

text_forms! {
    /// What a staff member may do.
    #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, utoipa::ToSchema)]
    #[serde(rename_all = "snake_case")]
    pub enum StaffRole {
        /// Changes nothing, and reads no secrets.
        Viewer = "viewer",
        /// Does everything that the operator token does, except create staff tokens.
        Operator = "operator",
    }
}

/// A person who runs the server.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StaffMember {
    pub name: String,
    pub role: StaffRole,
}

impl StaffMember {
    /// # Errors
    /// Fails if the name is blank, too long or reserved, or contains control characters.
    pub fn new(name: &str, role: StaffRole) -> Result<Self, Refusal> {
        let name = name.trim();
        let has_valid_length = (1..=NAME_CHARS_MAX).contains(&name.chars().count());
        if !has_valid_length || name.chars().any(char::is_control) {
            let message = format!("must have 1 to {NAME_CHARS_MAX} printable characters");
            return Err(Refusal::field(ErrorCode::InvalidPayload, "name", message));
        }

        if name.eq_ignore_ascii_case(RESERVED_NAME) {
            let message = "is reserved for the operator token. Use the name of a person";
            return Err(Refusal::field(ErrorCode::InvalidPayload, "name", message));
        }

        Ok(Self {
            name: name.to_owned(),
            role,
        })
    }
}

/// Returns the id that is recorded as the issuer of the keys that a staff member creates. It stands for
/// the person, because their tokens expire, and a person from an identity provider has none.
#[must_use]
pub fn staff_issuer_id(name: &str) -> CredentialId {
    let name = name.trim().to_lowercase();
    CredentialId::from_bytes(derive_id(&[b"staff member", name.as_bytes()]))
}

/// Returns the error for a viewer who tries to change something.
#[must_use]
pub fn viewer_is_read_only() -> Refusal {
    let message = "a viewer cannot change anything. This request needs the role `operator`";
    Refusal::with_message(ErrorCode::Forbidden, message)
}

/// Returns the error for a viewer who asks for data in which secrets cannot be masked.
#[must_use]
pub fn hidden_from_viewer() -> Refusal {
    let message = "a viewer cannot read this, because it may contain secrets. This request needs the role `operator`";
    Refusal::with_message(ErrorCode::Forbidden, message)
}

/// A staff token, without its secret.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, utoipa::ToSchema)]
pub struct StaffToken {
    pub id: CredentialId,
    /// The person to whom the token belongs.
    pub name: String,
    pub role: StaffRole,
    pub created_at: Timestamp,
    pub expires_at: Timestamp,
    pub revoked_at: Option<Timestamp>,
}

/// A staff token to create. Unknown fields are rejected, because a misspelt `expires_at` would otherwise give the token
/// the default lifetime.
#[derive(Debug, Deserialize, utoipa::ToSchema)]
#[serde(deny_unknown_fields)]
pub struct NewStaffToken {
    /// The person's name or email address, which the audit log shows.
    pub name: String,
    pub role: StaffRole,
    /// When the token expires, within 366 days. Default: in 30 days.
    pub expires_at: Option<Timestamp>,
}

impl NewStaffToken {
    /// # Errors
    /// Fails if the name is invalid, or if the expiry time is in the past or too far away.
    pub fn into_token(self, id: CredentialId, now: Timestamp) -> Result<StaffToken, Refusal> {
        let member = StaffMember::new(&self.name, self.role)?;

        let default_expiry = now.plus_ms(DEFAULT_LIFETIME_DAYS * DAY_MS);
        let expires_at = self.expires_at.unwrap_or(default_expiry);
        if expires_at <= now || expires_at > now.plus_ms(LIFETIME_DAYS_MAX * DAY_MS) {
            let message = format!("must be within the next {LIFETIME_DAYS_MAX} days");
            return Err(Refusal::field(
                ErrorCode::InvalidPayload,
                "expires_at",
                message,
            ));
        }

        Ok(StaffToken {
            id,
            name: member.name,
            role: member.role,
            created_at: now,
            expires_at,
            revoked_at: None,
        })
    }
}
