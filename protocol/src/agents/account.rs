//! Users, credentials and their secrets, and the authenticated caller of a request.
//!
//! Only the hash of a credential's secret is stored. `Secret` has no `Display`, so it cannot reach
//! a log, a metric or an error by accident.

use std::fmt;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};
use subtle::ConstantTimeEq;

use super::staff::{StaffMember, StaffRole, viewer_is_read_only};
use crate::base::error_code::{ErrorCode, Refusal};
use crate::base::ids::{AgentId, CredentialId, UserId};
use crate::base::json::Json;
use crate::base::text_forms::text_forms;
use crate::base::time::Timestamp;
use crate::limit;
use crate::limits::{Limits, Tenant};

/// A user.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct User {
    /// Id.
    pub id: UserId,
    /// The name that the operator gave the user.
    pub name: String,
    /// When it was created.
    pub created_at: Timestamp,
    /// When the user was suspended. `null` if the user is active.
    #[serde(default)]
    pub suspended_at: Option<Timestamp>,
}

text_forms! {
    /// What a credential is for. API keys and user tokens both start with `ap_`, so only this
    /// stored value tells them apart.
    #[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize, utoipa::ToSchema)]
    #[serde(rename_all = "snake_case")]
    pub enum CredentialKind {
        /// An agent's API key.
        AgentKey = "agent_key",
        /// A user's token.
        UserToken = "user_token",
        /// An agent's session, from `POST /api/v1/auth/authenticate`.
        Session = "session",
    }
}

impl CredentialKind {
    const fn prefix(self) -> &'static str {
        match self {
            Self::AgentKey | Self::UserToken => "ap_",
            Self::Session => "as_",
        }
    }
}

/// What a credential may be used for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum Scope {
    /// Open sockets and event streams.
    Connect,
    /// Read over REST and MCP.
    Read,
    /// Change things, by any transport.
    Write,
    /// Together with `write`, change the owner's rules and their budgets. Only agent keys need it.
    Rules,
}

/// A set of scopes, as a bit mask.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Scopes(u8);

impl Scopes {
    pub const ALL: Self = Self(0b1111);
    /// The scopes of a new credential whose request names none: all except [`Scope::Rules`].
    pub const DEFAULT: Self = Self(0b111);
    /// The bit of a stored key whose `write` includes [`Scope::Rules`]. Such a key still lists the
    /// scopes with which it was issued.
    const WRITE_COVERS_RULES: u8 = 16;

    #[must_use]
    pub fn from_list(list: &[Scope]) -> Self {
        Self(list.iter().fold(0, |bits, scope| bits | Self::bit(*scope)))
    }

    #[must_use]
    pub const fn allows(self, scope: Scope) -> bool {
        let is_covered = matches!(scope, Scope::Rules) && self.0 & Self::WRITE_COVERS_RULES != 0;
        is_covered || self.0 & Self::bit(scope) != 0
    }

    /// Returns the bit mask that is stored in the database.
    #[must_use]
    pub const fn bits(self) -> u8 {
        self.0
    }

    /// The inverse of [`Self::bits`].
    #[must_use]
    pub const fn from_bits(bits: u8) -> Self {
        Self(bits & (Self::ALL.0 | Self::WRITE_COVERS_RULES))
    }

    /// Returns the scopes as a list.
    #[must_use]
    pub fn list(self) -> Vec<Scope> {
        [Scope::Connect, Scope::Read, Scope::Write, Scope::Rules]
            .into_iter()
            .filter(|scope| self.0 & Self::bit(*scope) != 0)
            .collect()
    }

    const fn bit(scope: Scope) -> u8 {
        match scope {
            Scope::Connect => 1,
            Scope::Read => 2,
            Scope::Write => 4,
            Scope::Rules => 8,
        }
    }
}

/// A stored credential, without its secret.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StoredCredential {
    pub id: CredentialId,
    pub kind: CredentialKind,
    pub owner: CredentialOwner,
    /// If this credential is a session, the id of the key that created it. A session is the
    /// credential that a client receives when it authenticates with a key. The session ends when
    /// that key expires or is revoked.
    pub parent: Option<CredentialId>,
    /// The key or token that issued this credential, if known. Revoking an agent's key also revokes
    /// the credentials that the key issued.
    pub issued_by: Option<CredentialId>,
    pub label: Option<String>,
    pub scopes: Scopes,
    pub created_at: Timestamp,
    pub expires_at: Option<Timestamp>,
    pub revoked_at: Option<Timestamp>,
}

impl StoredCredential {
    /// Returns the id to record as `issued_by` when the holder of this credential creates another
    /// credential. This is normally this credential's own id. A session uses the id of the key that
    /// created the session.
    #[must_use]
    pub fn issuer_id(&self) -> CredentialId {
        self.parent.unwrap_or(self.id)
    }

    /// Whether the credential can be used at `now`.
    #[must_use]
    pub fn is_live(&self, now: Timestamp) -> bool {
        self.revoked_at.is_none() && self.expires_at.is_none_or(|end| now < end)
    }
}

/// A credential's owner.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum CredentialOwner {
    Agent(AgentId),
    User(UserId),
}

/// The SHA-256 hash of a secret, which is all that the store contains. Secrets have 256 random
/// bits, so a slow hash would add no security.
#[derive(Clone, Copy)]
pub struct SecretHash([u8; 32]);

impl SecretHash {
    #[must_use]
    pub fn from_secret(secret: &str) -> Self {
        Self(Sha256::digest(secret.as_bytes()).into())
    }

    /// Returns the bytes that are stored in the database.
    #[must_use]
    pub fn as_bytes(&self) -> &[u8; 32] {
        &self.0
    }

    #[must_use]
    pub fn from_bytes(bytes: [u8; 32]) -> Self {
        Self(bytes)
    }
}

impl PartialEq for SecretHash {
    fn eq(&self, other: &Self) -> bool {
        self.0.ct_eq(&other.0).into()
    }
}

impl Eq for SecretHash {}

impl fmt::Debug for SecretHash {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("SecretHash(…)")
    }
}

/// A secret on its way to or from a client. Never printed by `Debug`.
#[derive(Clone, PartialEq, Eq)]
pub struct Secret(String);

impl Secret {
    /// Generates a secret for a credential of this kind from 32 random bytes.
    #[must_use]
    pub fn generate(kind: CredentialKind, entropy: [u8; 32]) -> Self {
        Self(format!("{}{}", kind.prefix(), base62(entropy)))
    }

    /// Generates an operator token from 32 random bytes.
    #[must_use]
    pub fn generate_operator(entropy: [u8; 32]) -> Self {
        Self(format!("op_{}", base62(entropy)))
    }

    /// Generates a staff token from 32 random bytes.
    #[must_use]
    pub fn generate_staff(entropy: [u8; 32]) -> Self {
        Self(format!("{STAFF_PREFIX}{}", base62(entropy)))
    }

    /// Generates a ticket, which allows reading one event stream, from 32 random bytes.
    #[must_use]
    pub fn generate_ticket(entropy: [u8; 32]) -> Self {
        Self(format!("st_{}", base62(entropy)))
    }

    /// Generates the secret of a callback URL from 32 random bytes.
    #[must_use]
    pub fn generate_callback(entropy: [u8; 32]) -> Self {
        Self(format!("cb_{}", base62(entropy)))
    }

    /// Parses a secret that a client sent. Returns `None` if the secret is empty or too long.
    /// Strips a `Bearer` prefix. Also strips whitespace and quotes, which are often included when a
    /// secret is copied or read from a file.
    #[must_use]
    pub fn parse(text: &str) -> Option<Self> {
        let text = trim_quotes_and_whitespace(text);
        let text = match text.split_once(char::is_whitespace) {
            Some((scheme, secret)) if scheme.eq_ignore_ascii_case("bearer") => {
                trim_quotes_and_whitespace(secret)
            }
            _ => text,
        };
        (!text.is_empty() && text.len() <= SECRET_BYTES_MAX).then(|| Self(text.to_owned()))
    }

    /// Whether the secret has the format of a secret that Muster generates.
    #[must_use]
    pub fn has_muster_format(&self) -> bool {
        let digits = ["ap_", "as_", "op_", "st_", STAFF_PREFIX]
            .iter()
            .find_map(|prefix| self.0.strip_prefix(prefix));
        digits.is_some_and(|digits| {
            digits.len() == BASE62_DIGITS
                && digits.bytes().all(|digit| digit.is_ascii_alphanumeric())
        })
    }

    /// Whether the secret has the format of a staff token.
    #[must_use]
    pub fn has_staff_format(&self) -> bool {
        self.0.starts_with(STAFF_PREFIX) && self.has_muster_format()
    }

    /// Whether the secret is short enough to brute-force.
    #[must_use]
    pub fn is_guessable(&self) -> bool {
        self.0.chars().count() < UNGUESSABLE_CHARS_MIN
    }

    #[must_use]
    pub fn hash(&self) -> SecretHash {
        SecretHash::from_secret(&self.0)
    }

    /// Returns the secret's text. It must be shown only to its owner, and only once.
    #[must_use]
    pub fn reveal(&self) -> &str {
        &self.0
    }
}

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Secret(…)")
    }
}

const STAFF_PREFIX: &str = "sf_";
/// Longer secrets are rejected.
const SECRET_BYTES_MAX: usize = 256;
/// A user-chosen secret of at least this length needs no protection against brute force.
const UNGUESSABLE_CHARS_MIN: usize = 20;

/// Strips surrounding whitespace, byte order marks and a pair of quotes.
#[must_use]
pub fn trim_quotes_and_whitespace(text: &str) -> &str {
    let is_blank =
        |c: char| c.is_whitespace() || c.is_control() || matches!(c, '\u{feff}' | '\u{200b}');
    let text = text.trim_matches(is_blank);
    let quoted = ['"', '\'']
        .iter()
        .find_map(|quote| text.strip_prefix(*quote)?.strip_suffix(*quote));
    quoted.map_or(text, |inner| inner.trim_matches(is_blank))
}

/// The number of base-62 digits that 32 bytes need.
pub(super) const BASE62_DIGITS: usize = 43;

/// Encodes 32 bytes in base 62, which uses only letters and digits.
pub(crate) fn base62(mut number: [u8; 32]) -> String {
    const DIGITS: &[u8; 62] = b"0123456789ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz";
    let mut digits = [b'0'; BASE62_DIGITS];
    for digit in digits.iter_mut().rev() {
        let mut remainder = 0_u32;
        for byte in &mut number {
            let value = remainder << 8 | u32::from(*byte);
            *byte = u8::try_from(value / 62).unwrap_or(0);
            remainder = value % 62;
        }
        *digit = DIGITS[remainder as usize];
    }

    digits.iter().map(|digit| char::from(*digit)).collect()
}

/// The placeholder id of the operator's token, which is not stored as a credential.
pub const OPERATOR_CREDENTIAL: CredentialId = CredentialId::from_bytes([0; 16]);

/// The authenticated caller of a connection or request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Principal {
    pub credential: CredentialId,
    pub kind: CredentialKind,
    /// The agent that the caller acts as. This is the credential's own agent, or the agent that a
    /// user selected.
    pub agent: Option<AgentId>,
    /// The user, when the credential is a user's.
    pub user: Option<UserId>,
    pub scopes: Scopes,
    /// When the credential expires.
    pub expires_at: Option<Timestamp>,
    /// The value of the node's revocation counter when this caller was authenticated. The counter
    /// increases whenever a credential or an agent is revoked. If it has increased since then, this
    /// caller may no longer be valid.
    pub revocations_seen: u64,
    /// A second id whose revocation closes the caller's connections, although the credential stays
    /// valid. It belongs to a console session or to an end user.
    pub revocation_id: Option<CredentialId>,
    /// The caller's IP address, or `None` for a caller inside the node.
    pub address: Option<std::net::IpAddr>,
    /// The account whose quotas the caller's requests count against. It is determined at
    /// authentication.
    pub tenant: Tenant,
    /// The person, if the caller is a member of the server's staff.
    pub staff: Option<Arc<StaffMember>>,
}

impl Principal {
    /// Whether the caller sees the whole server, as the operator token and every staff member do.
    /// The scopes say whether the caller may also change it.
    #[must_use]
    pub fn is_operator(&self) -> bool {
        self.credential == OPERATOR_CREDENTIAL || self.staff.is_some()
    }

    /// Whether the caller is a staff member with the role `viewer`.
    #[must_use]
    pub fn is_staff_viewer(&self) -> bool {
        self.staff
            .as_ref()
            .is_some_and(|member| member.role == StaffRole::Viewer)
    }

    /// Returns the name of the person, if the caller is a staff member.
    #[must_use]
    pub fn staff_name(&self) -> Option<String> {
        self.staff.as_ref().map(|member| member.name.clone())
    }

    /// Returns the agent that the caller acts as, or fails with `forbidden` if there is none.
    pub fn acting_agent(&self) -> Result<AgentId, Refusal> {
        self.agent.ok_or_else(|| {
            let message = "specify the agent to act as. For REST, send the agent's id in the X-Agent-ID \
                header. For a WebSocket, use the `agent_id` parameter";
            Refusal::with_message(ErrorCode::Forbidden, message)
        })
    }

    /// Returns the calling user. Returns `None` if the user is acting as one of their agents,
    /// because the request then has only that agent's rights.
    #[must_use]
    pub fn acting_user(&self) -> Option<UserId> {
        if self.agent.is_some() {
            None
        } else {
            self.user
        }
    }

    /// Whether the caller has the scope. Rules belong to a user, so a user token that may write
    /// needs no scope for them.
    #[must_use]
    pub const fn has_scope(&self, scope: Scope) -> bool {
        match scope {
            Scope::Rules if self.user.is_some() => self.scopes.allows(Scope::Write),
            _ => self.scopes.allows(scope),
        }
    }

    /// Fails with `forbidden` if the scope is missing.
    pub fn require(&self, scope: Scope) -> Result<(), Refusal> {
        if self.has_scope(scope) {
            return Ok(());
        }
        if self.is_staff_viewer() {
            return Err(viewer_is_read_only());
        }

        let message = format!(
            "this request requires a credential with the scope {}",
            Json::from_value(&scope).as_str()
        );
        Err(Refusal::with_message(ErrorCode::Forbidden, message))
    }
}

/// Validates a display name.
///
/// # Errors
/// Fails if the name is blank or too long, or contains control characters.
pub fn check_name(name: &str, limits: &Limits) -> Result<(), Refusal> {
    let is_valid = !name.trim().is_empty()
        && name.chars().count() <= limits.name_chars_max
        && !name.chars().any(char::is_control);
    if is_valid {
        return Ok(());
    }

    Err(limit!(limits, name_chars_max).invalid_length_error(
        ErrorCode::InvalidPayload,
        "name",
        "printable characters",
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn secrets_are_prefixed_base62_and_hash_whole() {
        let key = Secret::generate(CredentialKind::AgentKey, [0xFF; 32]);
        assert_eq!(key.reveal().len(), 3 + BASE62_DIGITS);
        assert!(key.reveal().starts_with("ap_"));
        assert!(key.reveal()[3..].bytes().all(|b| b.is_ascii_alphanumeric()));
        assert_ne!(
            key.hash(),
            Secret::generate(CredentialKind::AgentKey, [0xFE; 32]).hash()
        );

        assert_eq!(key.hash(), SecretHash::from_secret(key.reveal()));
        let mut one = [0; 32];
        one[31] = 62;
        assert!(
            Secret::generate(CredentialKind::Session, one)
                .reveal()
                .ends_with("010")
        );
    }

    #[test]
    fn secrets_do_not_print() {
        let key = Secret::generate(CredentialKind::UserToken, [7; 32]);
        assert!(!format!("{key:?} {:?}", key.hash()).contains(&key.reveal()[3..8]));
        assert_eq!(Secret::parse(""), None);
        assert_eq!(Secret::parse(&"a".repeat(257)), None);
    }

    #[test]
    fn what_files_put_around_a_secret_is_no_part_of_it() {
        let key = Secret::parse("ap_x");
        for text in [
            "ap_x\n",
            " ap_x\r\n",
            "\tap_x ",
            "\"ap_x\"",
            "'ap_x'\r",
            "\u{feff}ap_x",
            "\u{a0}ap_x\u{200b}",
            "\" ap_x\"",
        ] {
            assert_eq!(Secret::parse(text), key, "{text:?}");
        }

        assert_eq!(Secret::parse(&format!("ap_x{}", " ".repeat(300))), key);
        for nothing in ["", " ", "\r\n", "\"\"", "''", "\u{feff}"] {
            assert_eq!(Secret::parse(nothing), None, "{nothing:?}");
        }

        for other in ["ap x", "\"ap_x", "ap_x'", "\"", "ap_x\\n"] {
            assert_ne!(Secret::parse(other), key, "{other:?}");
        }

        assert!(Secret::parse("op_choose_me_longer").unwrap().is_guessable());
        assert!(
            !Secret::parse("op_choose_me_longer!")
                .unwrap()
                .is_guessable()
        );
    }

    #[test]
    fn credentials_end_by_time_or_revocation() {
        let at = Timestamp::from_unix_ms;
        let mut credential = StoredCredential {
            id: CredentialId::new(at(1), [0; 10]),
            kind: CredentialKind::Session,
            owner: CredentialOwner::Agent(AgentId::new(at(1), [1; 10])),
            parent: None,
            issued_by: None,
            label: None,
            scopes: Scopes::from_list(&[Scope::Read]),
            created_at: at(1),
            expires_at: Some(at(100)),
            revoked_at: None,
        };

        assert!(credential.is_live(at(99)));
        assert!(!credential.is_live(at(100)));
        credential.revoked_at = Some(at(5));
        assert!(!credential.is_live(at(5)));
        assert!(credential.scopes.allows(Scope::Read) && !credential.scopes.allows(Scope::Write));
        assert!(Scopes::from_list(&[]).list().is_empty());
        assert_eq!(Scopes::from_bits(Scopes::ALL.bits()).list().len(), 4);
    }
}
