//! Realtime apps and their keys. The clients, channels and keys of one app are isolated from all
//! other apps.
//!
//! An app's secrets are stored unhashed, because they are needed to verify the signatures of
//! tokens. In contrast, the secrets of agents and users are stored as hashes.

use serde::de::Error;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::namespace::Namespace;
use super::pattern::Pattern;
use crate::agents::account::{base62, trim_quotes_and_whitespace};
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

const SECRET_ID_PREFIX: &str = "sk_id_";
const SECRET_PREFIX: &str = "sk_secret_";
const PUBLISHABLE_PREFIX: &str = "pk_live_";
/// The length of an id without its hyphens.
const ID_CHARS: usize = 32;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RealtimeApp {
    pub id: AppId,
    pub owner: UserId,
    pub name: String,
    pub created_at: Timestamp,
    #[serde(default)]
    pub limits: AppLimits,
    /// The settings that enable history and groups, by channel prefix.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub namespaces: Vec<Namespace>,
    /// Whether agents can connect to the app as clients.
    #[serde(default)]
    pub is_bound: bool,
    /// Incremented on every change.
    #[serde(default)]
    pub revision: u64,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub end_users: Option<EndUserSettings>,
    /// The secret with which Muster signs the tokens that the app's agent requests for end users.
    /// The secret is never revealed.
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
    /// Returns the frame rate limit for one connection. The app's own limit is capped at `max`. If
    /// the app has no limit, `default` applies.
    #[must_use]
    pub fn rate(&self, default: Rate, max: Rate) -> Rate {
        let Some(per_second) = self.messages_per_second else {
            return default;
        };

        let own = Rate::per_second(per_second, per_second.saturating_mul(2));
        let exceeds_max = u64::from(own.tokens) * u64::from(max.period_ms)
            > u64::from(max.tokens) * u64::from(own.period_ms);
        if exceeds_max { max } else { own }
    }
}

text_forms! {
    /// An action that a key or token permits.
    #[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize, utoipa::ToSchema)]
    #[serde(rename_all = "snake_case")]
    #[schema(as = Action)]
    pub enum AppPermission {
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

impl AppPermission {
    const fn bit(self) -> u8 {
        1 << self as u8
    }
}

/// A set of actions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Actions(u8);

impl Actions {
    pub const ALL: Self = Self(0b1111);

    #[must_use]
    pub fn from_actions(list: &[AppPermission]) -> Self {
        Self(list.iter().fold(0, |bits, action| bits | action.bit()))
    }

    /// Parses action names, ignoring unknown ones.
    #[must_use]
    pub fn from_names<'a>(names: impl IntoIterator<Item = &'a str>) -> Self {
        Self(
            names
                .into_iter()
                .filter_map(AppPermission::parse)
                .fold(0, |bits, action| bits | action.bit()),
        )
    }

    #[must_use]
    pub const fn allows(self, action: AppPermission) -> bool {
        self.0 & action.bit() != 0
    }

    #[must_use]
    pub const fn intersection(self, other: Self) -> Self {
        Self(self.0 & other.0)
    }

    #[must_use]
    pub fn list(self) -> Vec<AppPermission> {
        AppPermission::ALL
            .iter()
            .copied()
            .filter(|action| self.allows(*action))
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
        Vec::deserialize(deserializer).map(|list| Self::from_actions(&list))
    }
}

#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum KeyKind {
    /// A key for servers. Its secret is stored unhashed, because it is needed to verify the
    /// signatures of tokens.
    Secret(String),
    /// A key for browsers. It has no secret, so its id is enough to connect.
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
    pub channel_patterns: ChannelPatterns,
    pub actions: Actions,
    /// An empty list allows all origins.
    #[serde(default)]
    pub allowed_origins: Vec<String>,
    pub created_at: Timestamp,
    #[serde(default)]
    pub revoked_at: Option<Timestamp>,
}

/// Parsed patterns with their source text.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ChannelPatterns {
    sources: Vec<String>,
    parsed: Vec<Pattern>,
}

impl ChannelPatterns {
    /// Parses patterns. The error is the first invalid pattern.
    pub fn parse(sources: Vec<String>) -> Result<Self, String> {
        let parsed: Result<_, String> = sources
            .iter()
            .map(|text| Pattern::parse(text).map_err(|_| text.clone()))
            .collect();
        Ok(Self {
            parsed: parsed?,
            sources,
        })
    }

    #[must_use]
    pub fn all() -> Self {
        Self::parse(vec!["**".into()]).unwrap_or_else(|_| Self {
            sources: Vec::new(),
            parsed: Vec::new(),
        })
    }

    /// Returns the source text of the patterns.
    #[must_use]
    pub fn sources(&self) -> &[String] {
        &self.sources
    }

    /// Whether any pattern matches the channel.
    #[must_use]
    pub fn matches(&self, channel: &str) -> bool {
        self.parsed.iter().any(|pattern| pattern.matches(channel))
    }

    /// Whether one of these patterns matches every channel that `pattern` does.
    #[must_use]
    pub fn covers(&self, pattern: &Pattern) -> bool {
        self.parsed.iter().any(|outer| outer.covers(pattern))
    }

    /// Returns whether every one of these patterns is outside what `key_patterns` permits. Returns
    /// `false` if there are no patterns to check.
    #[must_use]
    pub fn is_disjoint_from(&self, key_patterns: &Self) -> bool {
        !self.parsed.is_empty()
            && !self
                .parsed
                .iter()
                .any(|pattern| key_patterns.covers(pattern))
    }
}

impl Serialize for ChannelPatterns {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        self.sources.serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for ChannelPatterns {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        Self::parse(Vec::deserialize(deserializer)?).map_err(|text| {
            D::Error::custom(format_args!("{text:?} is not a valid channel pattern"))
        })
    }
}

fn hex(id: AppKeyId) -> String {
    id.to_string().replace('-', "")
}

impl AppKey {
    /// Returns the key's credential id. Muster uses this id to count the key's connections and
    /// requests, and to close the connections when the key is revoked.
    #[must_use]
    pub fn credential(&self) -> CredentialId {
        CredentialId::from_bytes(*self.id.as_bytes())
    }

    /// The prefixed id that clients see and tokens refer to.
    #[must_use]
    pub fn name(&self) -> String {
        let prefix = if matches!(self.kind, KeyKind::Publishable) {
            PUBLISHABLE_PREFIX
        } else {
            SECRET_ID_PREFIX
        };
        format!("{prefix}{}", hex(self.id))
    }

    /// Returns whether the key may be used from a web page with this origin. A request without an
    /// `Origin` header does not come from a browser, and is always allowed.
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

/// Generates a secret. The secret contains the key's id, so a client does not have to send the id
/// separately.
#[must_use]
pub fn new_secret(id: AppKeyId, entropy: [u8; 32]) -> String {
    format!("{SECRET_PREFIX}{}{}", hex(id), base62(entropy))
}

/// A key as a client presents it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PresentedKey<'a> {
    /// `pk_live_…`
    Publishable(AppKeyId),
    /// `sk_id_…:sk_secret_…`, or the secret alone.
    Secret(AppKeyId, &'a str),
}

/// Parses a key that a client has presented. Returns `None` if the key is malformed, or if it is an
/// id without its secret.
#[must_use]
pub fn parse_presented_key(text: &str) -> Option<PresentedKey<'_>> {
    let text = trim_quotes_and_whitespace(text);
    let parse_id = |text: &str| {
        text.get(..ID_CHARS)
            .filter(|id| !id.contains('-'))?
            .parse()
            .ok()
    };

    if let Some(publishable) = text.strip_prefix(PUBLISHABLE_PREFIX) {
        if publishable.len() != ID_CHARS {
            return None;
        }
        return parse_id(publishable).map(PresentedKey::Publishable);
    }

    let (explicit_id, secret) = match text
        .strip_prefix(SECRET_ID_PREFIX)
        .and_then(|rest| rest.split_once(':'))
    {
        Some((explicit_id, secret)) if explicit_id.len() == ID_CHARS => {
            (Some(parse_id(explicit_id)?), secret.trim())
        }
        Some(_) => return None,
        None => (None, text),
    };

    let embedded_id = parse_id(secret.strip_prefix(SECRET_PREFIX)?)?;
    Some(PresentedKey::Secret(
        explicit_id.unwrap_or(embedded_id),
        secret,
    ))
}

/// Parses a key id of the form `sk_id_…` or `pk_live_…`.
#[must_use]
pub fn parse_key_name(name: &str) -> Option<AppKeyId> {
    let id = [SECRET_ID_PREFIX, PUBLISHABLE_PREFIX]
        .iter()
        .find_map(|prefix| name.strip_prefix(prefix))?;
    if id.len() == ID_CHARS {
        id.parse().ok()
    } else {
        None
    }
}

/// Parses the `kid` header of a token, which is the id of the secret key that signed the token.
#[must_use]
pub fn parse_token_key_id(kid: &str) -> Option<AppKeyId> {
    let id = kid.strip_prefix(SECRET_ID_PREFIX)?;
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
        let same = PresentedKey::Secret(id, &secret);
        assert_eq!(
            parse_presented_key(&format!("{name}:{secret}\r\n")),
            Some(same.clone())
        );
        assert_eq!(parse_presented_key(&secret), Some(same));
        assert_eq!(
            parse_presented_key(&format!(" \"pk_live_{}\" ", hex(id))),
            Some(PresentedKey::Publishable(id))
        );

        assert_eq!(parse_token_key_id(&name), Some(id));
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
            assert_eq!(parse_presented_key(nothing), None, "{nothing}");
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
        let actions = Actions::from_names(["publish", "administer"]);
        assert_eq!(actions.list(), [AppPermission::Publish]);
        assert_eq!(
            serde_json::to_string(&Actions::ALL).unwrap(),
            r#"["publish","subscribe","presence","send"]"#
        );
        assert_eq!(Actions::ALL.intersection(actions), actions);
    }
}
