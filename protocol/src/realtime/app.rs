//! Apps and their keys. The peers, channels and keys of one app are isolated from all others.
//!
//! App secrets are stored unhashed because token signatures are verified with them. Webhook
//! secrets, which sign deliveries, are too; the secrets of agents and users are stored as hashes.

use serde::de::Error;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::namespace::Namespace;
use super::pattern::Pattern;
use crate::agents::account::{base62, without_wrapping};
use crate::base::ids::{AppId, AppKeyId, CredentialId, UserId};
use crate::base::text_forms::text_forms;
use crate::base::time::Timestamp;
use crate::conversations::end_user::EndUserSettings;
use crate::limits::rate_limiter::Rate;
use crate::wire::phoenix::handshake::{OriginPattern, OriginPolicy};

/// Maximum active keys per app.
pub const KEYS_MAX: usize = 50;
/// Maximum patterns per key, and channels per token.
pub const PATTERNS_MAX: usize = 100;
/// Maximum origins per key.
pub const ORIGINS_MAX: usize = 100;

const SECRET_ID: &str = "sk_id_";
const SECRET: &str = "sk_secret_";
/// The legacy prefix, from before secrets had a separate id.
const OPAQUE_SECRET: &str = "sk_live_";
const PUBLISHABLE: &str = "pk_live_";
/// Characters of an id without hyphens.
const ID_CHARS: usize = 32;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct App {
    pub id: AppId,
    pub owner: UserId,
    pub name: String,
    pub created_at: Timestamp,
    #[serde(default)]
    pub limits: AppLimits,
    /// Protocol extensions, by channel prefix.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub namespaces: Vec<Namespace>,
    /// Whether agents are bridged into the app as peers.
    #[serde(default)]
    pub is_bound: bool,
    /// Incremented on every change.
    #[serde(default)]
    pub revision: u64,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub end_users: Option<EndUserSettings>,
    /// Signs the end users' tokens that their agent asks for. Nobody is ever shown it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub signing_key: Option<KeyKind>,
}

/// An app's limits. An omitted field sets no app-specific limit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct AppLimits {
    /// Concurrent connections.
    #[serde(default)]
    pub connections_max: Option<u32>,
    /// The maximum number of messages per calendar month (UTC).
    #[serde(default)]
    pub messages_per_month_max: Option<u64>,
    /// Frames per second per connection, with bursts of twice that. Capped by `limits.messages_per_socket`.
    #[serde(default)]
    pub messages_per_second: Option<u32>,
}

impl AppLimits {
    /// The per-connection frame rate: the app's own, capped at the node's `most`, or else `otherwise`.
    #[must_use]
    pub fn rate(&self, otherwise: Rate, most: Rate) -> Rate {
        let own = self
            .messages_per_second
            .map(|rate| Rate::per_second(rate, rate.saturating_mul(2)));
        let is_more = |own: &Rate| {
            u64::from(own.tokens) * u64::from(most.period_ms)
                > u64::from(most.tokens) * u64::from(own.period_ms)
        };
        own.map_or(otherwise, |own| if is_more(&own) { most } else { own })
    }
}

text_forms! {
    /// An action that a key or token permits.
    #[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize, utoipa::ToSchema)]
    #[serde(rename_all = "snake_case")]
    pub enum Action {
        /// Publish to channels.
        Publish = "publish",
        /// Subscribe to channels.
        Subscribe = "subscribe",
        /// Receive presence.
        Presence = "presence",
        /// Send direct messages to peers.
        Send = "send",
    }
}

impl Action {
    const fn bit(self) -> u8 {
        1 << self as u8
    }
}

/// A set of actions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Actions(u8);

impl Actions {
    pub const ALL: Self = Self(0b1111);
    /// The default for publishable keys: everything except direct messages.
    pub const PUBLIC: Self = Self(0b0111);

    #[must_use]
    pub fn of(list: &[Action]) -> Self {
        Self(list.iter().fold(0, |bits, action| bits | action.bit()))
    }

    /// Parses action names, ignoring unknown ones.
    #[must_use]
    pub fn named<'a>(names: impl IntoIterator<Item = &'a str>) -> Self {
        let named = Action::parse;
        Self(
            names
                .into_iter()
                .filter_map(named)
                .fold(0, |bits, action| bits | action.bit()),
        )
    }

    #[must_use]
    pub const fn allow(self, action: Action) -> bool {
        self.0 & action.bit() != 0
    }

    #[must_use]
    pub const fn and(self, other: Self) -> Self {
        Self(self.0 & other.0)
    }

    #[must_use]
    pub fn list(self) -> Vec<Action> {
        Action::ALL
            .iter()
            .copied()
            .filter(|action| self.allow(*action))
            .collect()
    }
}

impl Serialize for Actions {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        self.list().serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for Actions {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        Vec::deserialize(deserializer).map(|list| Self::of(&list))
    }
}

#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum KeyKind {
    /// For servers. Stored unhashed, because tokens are verified with it.
    Secret(String),
    /// For browsers. The id alone is the credential.
    Publishable,
}

impl std::fmt::Debug for KeyKind {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(if matches!(self, Self::Publishable) {
            "Publishable"
        } else {
            "Secret(…)"
        })
    }
}

/// A key of an app.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct AppKey {
    pub id: AppKeyId,
    pub app: AppId,
    pub kind: KeyKind,
    #[serde(default)]
    pub label: Option<String>,
    /// The channels the key grants access to.
    pub channel_patterns: Patterns,
    pub actions: Actions,
    /// Empty allows all origins.
    #[serde(default)]
    pub allowed_origins: Vec<String>,
    pub created_at: Timestamp,
    #[serde(default)]
    pub revoked_at: Option<Timestamp>,
}

/// Parsed patterns with their source text.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Patterns {
    written: Vec<String>,
    read: Vec<Pattern>,
}

impl Patterns {
    /// Parses patterns, or returns the first invalid one.
    pub fn read(written: Vec<String>) -> Result<Self, String> {
        let read: Result<_, String> = written
            .iter()
            .map(|text| Pattern::parse(text).map_err(|_| text.clone()))
            .collect();
        Ok(Self {
            read: read?,
            written,
        })
    }

    #[must_use]
    pub fn all() -> Self {
        Self::read(vec!["**".into()]).unwrap_or_else(|_| Self {
            written: Vec::new(),
            read: Vec::new(),
        })
    }

    /// The source text.
    #[must_use]
    pub fn written(&self) -> &[String] {
        &self.written
    }

    /// Whether any pattern matches the channel.
    #[must_use]
    pub fn match_name(&self, channel: &str) -> bool {
        self.read.iter().any(|pattern| pattern.matches(channel))
    }

    /// Whether one of these patterns matches every channel that `pattern` does.
    #[must_use]
    pub fn cover(&self, pattern: &Pattern) -> bool {
        self.read.iter().any(|outer| outer.covers(pattern))
    }

    /// Whether there are patterns and `key` covers none of them.
    #[must_use]
    pub fn are_outside(&self, key: &Self) -> bool {
        !self.read.is_empty() && !self.read.iter().any(|pattern| key.cover(pattern))
    }
}

impl Serialize for Patterns {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        self.written.serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for Patterns {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        Self::read(Vec::deserialize(deserializer)?).map_err(|text| {
            D::Error::custom(format_args!("{text:?} is not a valid channel pattern"))
        })
    }
}

fn hex(id: AppKeyId) -> String {
    id.to_string().replace('-', "")
}

impl AppKey {
    /// The id under which its connections and requests are counted and ended.
    #[must_use]
    pub fn credential(&self) -> CredentialId {
        CredentialId::from_bytes(*self.id.as_bytes())
    }

    /// The prefixed id that clients see and tokens refer to.
    #[must_use]
    pub fn name(&self) -> String {
        let prefix = if matches!(self.kind, KeyKind::Publishable) {
            PUBLISHABLE
        } else {
            SECRET_ID
        };
        format!("{prefix}{}", hex(self.id))
    }

    /// Requests without an `Origin` are not from browsers and are always allowed.
    #[must_use]
    pub fn allows_origin(&self, origin: Option<&str>) -> bool {
        if self.allowed_origins.is_empty() {
            return true;
        }
        let patterns = self
            .allowed_origins
            .iter()
            .filter_map(|text| OriginPattern::parse(text).ok());
        OriginPolicy::Only(patterns.collect()).allows(origin)
    }
}

/// Generates a secret. The secret embeds the key's id, so it can be presented alone.
#[must_use]
pub fn new_secret(id: AppKeyId, entropy: [u8; 32]) -> String {
    format!("{SECRET}{}{}", hex(id), base62(entropy))
}

/// A key as a client presents it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PresentedKey<'a> {
    /// `pk_live_…`
    Publishable(AppKeyId),
    /// `sk_id_…:sk_secret_…`, or the secret alone.
    Secret(AppKeyId, std::borrow::Cow<'a, str>),
}

/// Parses a presented key; `None` if it is malformed or an id without its secret.
#[must_use]
pub fn shown(text: &str) -> Option<PresentedKey<'_>> {
    let text = without_wrapping(text);
    let id = |text: &str| {
        text.get(..ID_CHARS)
            .filter(|id| !id.contains('-'))?
            .parse()
            .ok()
    };

    if let Some(publishable) = text.strip_prefix(PUBLISHABLE) {
        return id(publishable)
            .filter(|_| publishable.len() == ID_CHARS)
            .map(PresentedKey::Publishable);
    }

    let (named, secret) = match text
        .strip_prefix(SECRET_ID)
        .and_then(|rest| rest.split_once(':'))
    {
        Some((named, secret)) => (
            Some(id(named).filter(|_| named.len() == ID_CHARS)?),
            secret.trim(),
        ),
        None => (None, text),
    };

    if let Some(rest) = secret.strip_prefix(OPAQUE_SECRET) {
        return Some(PresentedKey::Secret(
            named.or_else(|| id(rest))?,
            format!("{SECRET}{rest}").into(),
        ));
    }

    let of = id(secret.strip_prefix(SECRET)?)?;
    Some(PresentedKey::Secret(named.unwrap_or(of), secret.into()))
}

/// Parses a key id of the form `sk_id_…` or `pk_live_…`.
#[must_use]
pub fn named(name: &str) -> Option<AppKeyId> {
    let id = [SECRET_ID, PUBLISHABLE]
        .iter()
        .find_map(|prefix| name.strip_prefix(prefix))?;
    if id.len() == ID_CHARS {
        id.parse().ok()
    } else {
        None
    }
}

/// The key that a token names as `kid`.
#[must_use]
pub fn named_by_token(kid: &str) -> Option<AppKeyId> {
    let id = kid.strip_prefix(SECRET_ID)?;
    if id.len() == ID_CHARS {
        id.parse().ok()
    } else {
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_is_read_in_every_form_it_has() {
        let id = AppKeyId::from_bytes([7; 16]);
        let secret = new_secret(id, [9; 32]);
        let name = format!("sk_id_{}", hex(id));
        let same = PresentedKey::Secret(id, secret.as_str().into());
        assert_eq!(shown(&format!("{name}:{secret}\r\n")), Some(same.clone()));
        assert_eq!(shown(&secret), Some(same.clone()));
        assert_eq!(shown(&secret.replace("sk_secret_", "sk_live_")), Some(same));
        assert_eq!(
            shown(&format!(" \"pk_live_{}\" ", hex(id))),
            Some(PresentedKey::Publishable(id))
        );

        assert_eq!(named_by_token(&name), Some(id));
        for nothing in [
            &*name,
            "",
            "sk_id_:",
            "sk_secret_x",
            "pk_live_",
            "ap_x",
            &format!("{name}:x"),
            &format!("{name}0"),
        ] {
            assert_eq!(shown(nothing), None, "{nothing}");
        }
    }

    #[test]
    fn no_app_has_a_higher_rate_than_its_node_gives() {
        let hosted = Rate::per_second(100, 200);
        let most = Rate::per_second(5_000, 10_000);
        for (asked, had) in [
            (None, hosted),
            (Some(5), Rate::per_second(5, 10)),
            (Some(u32::MAX), most),
        ] {
            let limits = AppLimits {
                messages_per_second: asked,
                ..AppLimits::default()
            };
            assert_eq!(limits.rate(hosted, most), had);
        }
    }

    #[test]
    fn actions_that_are_named_are_allowed_and_no_others() {
        let actions = Actions::named(["publish", "administer"]);
        assert_eq!(actions.list(), [Action::Publish]);
        assert!(!Actions::PUBLIC.allow(Action::Send));
        assert_eq!(
            serde_json::to_string(&Actions::ALL).unwrap(),
            r#"["publish","subscribe","presence","send"]"#
        );
        assert_eq!(Actions::ALL.and(actions), actions);
    }
}
