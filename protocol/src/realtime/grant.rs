//! Derives the identity and permissions of a realtime connection. They come from a publishable key,
//! from a token that was signed with a secret key, or from an agent's credential.
//!
//! A *publishable key* is safe to embed in a web page, and a *secret key* stays on a backend.

use std::sync::Arc;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use smol_str::SmolStr;

use super::app::{
    Actions, AppKey, AppPermission, ChannelPatterns, KeyKind, PATTERNS_MAX, RealtimeApp,
};
use super::names::check_peer;
use super::pattern::Pattern;
use super::problem::Problem;
use super::room::entry;
use crate::agents::account::{Principal, Scope};
use crate::base::ids::AppKeyId;
use crate::base::json::Json;
use crate::base::time::Timestamp;

/// Maximum size of a token's private metadata.
pub const METADATA_BYTES_MAX: usize = 8 * 1024;
/// Maximum size of the metadata shown to other peers.
pub const PEER_METADATA_BYTES_MAX: usize = 4 * 1024;
/// How many actions a token may list.
pub const PERMISSIONS_MAX: usize = 16;
/// How long a token may live, in seconds.
pub const LIFETIME_MAX_S: i64 = 86_400;
/// How far the clock of the token's signer may be ahead, in seconds. If that clock is ahead, a
/// token with the maximum lifetime seems to expire too far in the future. Without this margin, the
/// token would be rejected.
const LIFETIME_SKEW_S: f64 = 300.0;
/// Clock skew allowed for `nbf`.
const NOT_BEFORE_SKEW_S: f64 = 30.0;

/// A token's JWT claims.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct RealtimeTokenClaims {
    #[serde(default)]
    pub sub: Option<String>,
    /// Expiry, in Unix seconds.
    #[serde(default)]
    pub exp: Option<f64>,
    /// When the token was issued, in Unix seconds.
    #[serde(
        default,
        deserialize_with = "ignore_other_types",
        skip_serializing_if = "Option::is_none"
    )]
    pub iat: Option<f64>,
    /// Start of validity, in Unix seconds.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub nbf: Option<f64>,
    /// The permitted channels, as names or patterns. The default is the channels of the token's
    /// key.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub channels: Option<Vec<String>>,
    /// The permitted actions. The default is the actions of the token's key.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub permissions: Option<Vec<String>>,
    /// Sent only to the peer itself, in `welcome`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub metadata: Option<Json>,
    #[serde(
        default,
        rename = "peerMetadata",
        skip_serializing_if = "Option::is_none"
    )]
    pub peer_metadata: Option<Json>,
    /// If this claim is set, the token belongs to an end user. The claim lists the capabilities and
    /// agents that the end user may use. In such a token, `channels` defaults to an empty list.
    #[serde(
        default,
        deserialize_with = "ignore_other_types",
        skip_serializing_if = "Option::is_none"
    )]
    pub targets: Option<Vec<String>>,
    /// The tags to put on an end user's tasks. The claim is ignored unless it is an object, because
    /// older tokens may use the name `tags` for something else.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tags: Option<Json>,
}

/// Parses a claim. A value of another type is ignored, because an app may use the claim's name for
/// a claim of its own.
fn ignore_other_types<'de, T: DeserializeOwned, D: serde::Deserializer<'de>>(
    deserializer: D,
) -> Result<Option<T>, D::Error> {
    Ok(Json::deserialize(deserializer)?.parse().ok())
}

/// Why a connection is rejected.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ConnectionDenial {
    /// The key or token is invalid; retrying will not help.
    Invalid,
    /// The token has expired; a fresh one will work.
    Expired,
    /// None of the token's channels is within its key's scope.
    OutsideKeyScope,
}

/// A connection's identity and permissions.
#[derive(Clone, Debug)]
pub struct Grant {
    pub key: Arc<AppKey>,
    pub peer: SmolStr,
    pub actions: Actions,
    /// The details are boxed to keep a grant small. Every connection holds a grant, and a
    /// connection with a publishable key has no details.
    details: Option<Box<GrantDetails>>,
}

/// The restrictions and metadata that a token or an agent's credential adds to the key.
#[derive(Clone, Debug)]
struct GrantDetails {
    /// In Unix seconds.
    expires_at: Option<i64>,
    /// The channels that the token permits. A channel must be permitted by both this list and the
    /// key.
    channels: Option<Box<ChannelPatterns>>,
    description: Option<Box<PeerDescription>>,
}

/// A peer's metadata, and the encoded presence entry that contains it. All channels of the
/// connection share the entry.
#[derive(Clone, Debug)]
struct PeerDescription {
    metadata: Json,
    entry: Json,
}

impl PeerDescription {
    fn new(peer: &str, metadata: Json) -> Box<Self> {
        Box::new(Self {
            entry: entry(peer, Some(&metadata)),
            metadata,
        })
    }
}

/// Checks that a token's metadata, if present, is an object of at most `bytes_max` bytes.
pub fn check_metadata(metadata: Option<&Json>, bytes_max: usize) -> Result<(), ConnectionDenial> {
    let fits =
        |json: &Json| json.as_bytes().starts_with(b"{") && json.as_bytes().len() <= bytes_max;
    if metadata.is_none_or(fits) {
        Ok(())
    } else {
        Err(ConnectionDenial::Invalid)
    }
}

impl RealtimeTokenClaims {
    /// Checks the claims that do not depend on the token's key. Returns the subject, and the expiry
    /// in Unix seconds. The caller must validate the subject, as either a peer id or an end user's
    /// name.
    pub fn check(&self, now: Timestamp) -> Result<(String, i64), ConnectionDenial> {
        #[allow(
            clippy::cast_precision_loss,
            reason = "milliseconds since 1970 are exact"
        )]
        let now_s = now.unix_ms() as f64 / 1_000.0;
        let peer = self.sub.clone().ok_or(ConnectionDenial::Invalid)?;
        let exp = self
            .exp
            .filter(|exp| exp.is_finite())
            .ok_or(ConnectionDenial::Invalid)?;
        if exp <= now_s {
            return Err(ConnectionDenial::Expired);
        }

        #[allow(clippy::cast_precision_loss, reason = "a day has few seconds")]
        let latest = now_s + LIFETIME_MAX_S as f64 + LIFETIME_SKEW_S;
        if exp > latest || self.nbf.is_some_and(|nbf| nbf > now_s + NOT_BEFORE_SKEW_S) {
            return Err(ConnectionDenial::Invalid);
        }

        check_metadata(self.metadata.as_ref(), METADATA_BYTES_MAX)?;
        check_metadata(self.peer_metadata.as_ref(), PEER_METADATA_BYTES_MAX)?;
        #[allow(clippy::cast_possible_truncation, reason = "it is within a day of now")]
        Ok((peer, exp.floor() as i64))
    }

    /// Returns when the token was issued. Without a plausible `iat` claim, this is the earliest time
    /// that the token's expiry allows.
    #[must_use]
    pub fn earliest_issue_time(&self) -> Timestamp {
        let expires_s = self.exp.unwrap_or_default();
        #[allow(clippy::cast_precision_loss, reason = "a day has few seconds")]
        let earliest_s = expires_s - LIFETIME_MAX_S as f64 - LIFETIME_SKEW_S;
        let issued_s = self.iat.filter(|iat| *iat < expires_s);

        #[allow(clippy::cast_possible_truncation, reason = "the cast saturates")]
        let issued_ms = (issued_s.unwrap_or(earliest_s) * 1_000.0) as i64;
        Timestamp::from_unix_ms(issued_ms)
    }

    /// The permissions of a token whose signature was verified with `key`.
    pub fn grant(self, key: Arc<AppKey>, now: Timestamp) -> Result<Grant, ConnectionDenial> {
        let (peer, expires_at) = self.check(now)?;
        check_peer(&peer).map_err(|_| ConnectionDenial::Invalid)?;
        let expires_at = Some(expires_at);

        // An end user's token (one with `targets`) gets no channels unless it lists some.
        let channels = match self.channels.or(self.targets.map(|_| Vec::new())) {
            Some(channels) if channels.len() > PATTERNS_MAX => {
                return Err(ConnectionDenial::Invalid);
            }
            Some(channels) => {
                Some(ChannelPatterns::parse(channels).map_err(|_| ConnectionDenial::Invalid)?)
            }
            None => None,
        };

        if channels
            .as_ref()
            .is_some_and(|channels| channels.is_disjoint_from(&key.channel_patterns))
        {
            return Err(ConnectionDenial::OutsideKeyScope);
        }

        let actions = match &self.permissions {
            Some(names) => {
                Actions::from_names(names.iter().map(String::as_str)).intersection(key.actions)
            }
            None => key.actions,
        };
        let description = self
            .peer_metadata
            .map(|metadata| PeerDescription::new(&peer, metadata));
        let details = GrantDetails {
            expires_at,
            channels: channels.map(Box::new),
            description,
        };

        Ok(Grant {
            key,
            peer: peer.into(),
            actions,
            details: Some(Box::new(details)),
        })
    }
}

impl Grant {
    /// Returns the permissions of a publishable key, with a random peer id.
    #[must_use]
    pub fn of_publishable_key(key: Arc<AppKey>, entropy: [u8; 16]) -> Self {
        let peer = uuid::Builder::from_random_bytes(entropy).into_uuid();
        Self::of_key(key, smol_str::format_smolstr!("{peer}"))
    }

    /// Returns all permissions of a key, for the given peer id.
    #[must_use]
    pub fn of_key(key: Arc<AppKey>, peer: SmolStr) -> Self {
        Self {
            actions: key.actions,
            key,
            peer,
            details: None,
        }
    }

    /// Returns the permissions of an agent that connects to this app as a realtime client.
    #[must_use]
    pub fn of_agent(
        app: &RealtimeApp,
        principal: &Principal,
        peer: SmolStr,
        metadata: Option<Json>,
    ) -> Self {
        let key = AppKey {
            // Reuse the credential's id, so that revoking it closes these connections.
            id: AppKeyId::from_bytes(*principal.credential.as_bytes()),
            app: app.id,
            kind: KeyKind::Publishable,
            label: None,
            channel_patterns: ChannelPatterns::all(),
            actions: Actions::ALL,
            allowed_origins: Vec::new(),
            created_at: app.created_at,
            revoked_at: None,
        };

        let expires_at = principal
            .expires_at
            .map(|end| end.unix_ms().div_euclid(1_000));
        let description = metadata.map(|metadata| PeerDescription::new(&peer, metadata));
        let details = GrantDetails {
            expires_at,
            channels: None,
            description,
        };

        let may_write = principal.scopes.allows(Scope::Write);
        let actions = if may_write {
            Actions::ALL
        } else {
            Actions::from_actions(&[AppPermission::Subscribe, AppPermission::Presence])
        };

        Self {
            key: Arc::new(key),
            peer,
            actions,
            details: Some(Box::new(details)),
        }
    }

    /// Returns when the credential expires, in Unix seconds.
    #[must_use]
    pub fn expires_at(&self) -> Option<i64> {
        self.details.as_ref()?.expires_at
    }

    /// Returns the metadata that other peers can see.
    #[must_use]
    pub fn metadata(&self) -> Option<&Json> {
        self.description().map(|description| &description.metadata)
    }

    /// Returns the peer's entry in member lists.
    #[must_use]
    pub fn presence_entry(&self) -> Json {
        self.description().map_or_else(
            || entry(&self.peer, None),
            |description| description.entry.clone(),
        )
    }

    fn description(&self) -> Option<&PeerDescription> {
        self.details.as_ref()?.description.as_deref()
    }

    fn channels(&self) -> Option<&ChannelPatterns> {
        self.details.as_ref()?.channels.as_deref()
    }

    /// Returns whether the token lists this exact channel. A match through a pattern does not
    /// count.
    #[must_use]
    pub fn lists_channel(&self, channel: &str) -> bool {
        self.channels()
            .is_some_and(|channels| channels.sources().iter().any(|source| source == channel))
    }

    /// Checks an action that has no channel.
    pub fn check_action(&self, action: AppPermission) -> Result<(), Problem> {
        if self.actions.allows(action) {
            Ok(())
        } else {
            Err(Problem::ActionNotPermitted)
        }
    }

    /// Checks that the action is permitted, and that both key and token cover the channel.
    pub fn check_action_on(&self, action: AppPermission, channel: &str) -> Result<(), Problem> {
        self.check_action(action)?;
        let token_allows = self
            .channels()
            .is_none_or(|channels| channels.matches(channel));
        if token_allows && self.key.channel_patterns.matches(channel) {
            Ok(())
        } else {
            Err(Problem::ChannelNotAuthorized)
        }
    }

    /// Checks that subscribing is permitted on every channel that the pattern matches.
    pub fn check_pattern(&self, pattern: &Pattern) -> Result<(), Problem> {
        self.check_action(AppPermission::Subscribe)?;
        let token_allows = self
            .channels()
            .is_none_or(|channels| channels.covers(pattern));
        if token_allows && self.key.channel_patterns.covers(pattern) {
            Ok(())
        } else {
            Err(Problem::ChannelNotAuthorized)
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::base::ids::AppId;

    const NOW_S: i64 = 1_800_000_000;

    fn granted(
        claims: serde_json::Value,
        patterns: &[&str],
        actions: &[&str],
    ) -> Result<Grant, ConnectionDenial> {
        let patterns = patterns.iter().map(|text| (*text).to_owned()).collect();
        let key = AppKey {
            id: AppKeyId::from_bytes([1; 16]),
            app: AppId::from_bytes([2; 16]),
            kind: KeyKind::Secret("s".into()),
            label: None,
            channel_patterns: ChannelPatterns::parse(patterns).unwrap(),
            actions: Actions::from_names(actions.iter().copied()),
            allowed_origins: Vec::new(),
            created_at: Timestamp::from_unix_ms(0),
            revoked_at: None,
        };
        let claims: RealtimeTokenClaims = serde_json::from_value(claims).unwrap();
        claims.grant(Arc::new(key), Timestamp::from_unix_ms(NOW_S * 1_000))
    }

    #[test]
    fn what_a_token_may_say_is_bounded() {
        let claims = |more: serde_json::Value| {
            let mut claims = json!({ "sub": "a", "exp": NOW_S + 60 });
            claims
                .as_object_mut()
                .unwrap()
                .extend(more.as_object().unwrap().clone());
            granted(claims, &["**"], &["publish"]).err()
        };

        for (more, denied) in [
            (json!({}), None),
            (json!({ "exp": 1_800_000_000.5 }), None),
            (json!({ "exp": NOW_S }), Some(ConnectionDenial::Expired)),
            (json!({ "exp": null }), Some(ConnectionDenial::Invalid)),
            (json!({ "exp": NOW_S + 86_410 }), None),
            (
                json!({ "exp": NOW_S + 90_000 }),
                Some(ConnectionDenial::Invalid),
            ),
            (json!({ "nbf": NOW_S + 20 }), None),
            (
                json!({ "nbf": NOW_S + 60 }),
                Some(ConnectionDenial::Invalid),
            ),
            (json!({ "sub": "" }), Some(ConnectionDenial::Invalid)),
            (json!({ "sub": "josé" }), None),
            (
                json!({ "sub": "é".repeat(65) }),
                Some(ConnectionDenial::Invalid),
            ),
            (json!({ "sub": null }), Some(ConnectionDenial::Invalid)),
            (json!({ "metadata": { "iceServers": [] } }), None),
            (json!({ "metadata": "x" }), Some(ConnectionDenial::Invalid)),
            (
                json!({ "peerMetadata": { "x": "y".repeat(4_100) } }),
                Some(ConnectionDenial::Invalid),
            ),
            (
                json!({ "channels": vec!["a"; 101] }),
                Some(ConnectionDenial::Invalid),
            ),
            (json!({ "channels": [""] }), Some(ConnectionDenial::Invalid)),
        ] {
            assert_eq!(claims(more.clone()), denied, "{more}");
        }
    }

    #[test]
    fn no_token_widens_its_key() {
        let token = |channels: &[&str], permissions: &[&str]| {
            let claims = json!({ "sub": "a", "exp": NOW_S + 60, "channels": channels, "permissions": permissions });
            granted(claims, &["room/*", "news"], &["publish", "subscribe"])
        };
        assert_eq!(
            token(&["**"], &["publish"]).err(),
            Some(ConnectionDenial::OutsideKeyScope)
        );
        assert_eq!(
            token(&["other/1"], &["publish"]).err(),
            Some(ConnectionDenial::OutsideKeyScope)
        );

        let grant = token(&["room/1", "other/1"], &["publish", "send"]).unwrap();
        for (channel, problem) in [
            ("room/1", None),
            ("room/2", Some(Problem::ChannelNotAuthorized)),
            ("other/1", Some(Problem::ChannelNotAuthorized)),
            ("news", Some(Problem::ChannelNotAuthorized)),
        ] {
            assert_eq!(
                grant.check_action_on(AppPermission::Publish, channel).err(),
                problem,
                "{channel}"
            );
        }

        assert_eq!(
            grant.check_action(AppPermission::Send),
            Err(Problem::ActionNotPermitted)
        );
        assert_eq!(
            grant.check_action_on(AppPermission::Subscribe, "room/1"),
            Err(Problem::ActionNotPermitted)
        );
        let grant = granted(
            json!({ "sub": "a", "exp": NOW_S + 60 }),
            &["room/*"],
            &["subscribe"],
        )
        .unwrap();

        assert_eq!(
            grant.check_action_on(AppPermission::Subscribe, "room/2"),
            Ok(())
        );
        for (pattern, may) in [
            ("room/*", true),
            ("room/a*", true),
            ("room/**", false),
            ("*", false),
        ] {
            assert_eq!(
                grant
                    .check_pattern(&Pattern::parse(pattern).unwrap())
                    .is_ok(),
                may,
                "{pattern}"
            );
        }
    }
}
