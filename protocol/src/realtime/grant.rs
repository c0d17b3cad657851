//! Derives the identity and permissions of a realtime connection. They come from a publishable key,
//! from a token that was signed with a secret key, or from an agent's credential.

use std::sync::Arc;

use serde::{Deserialize, Serialize};
use smol_str::SmolStr;

use super::app::{Action, Actions, App, AppKey, KeyKind, PATTERNS_MAX, Patterns};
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
/// The signer's clock may be this far ahead. Without this margin, a token with the maximum lifetime
/// could be rejected.
const CLOCKS_DIFFER_S: f64 = 300.0;
/// Clock skew allowed for `nbf`.
const NOT_BEFORE_S: f64 = 30.0;

/// A token's JWT claims.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Claims {
    #[serde(default)]
    pub sub: Option<String>,
    /// Expiry, in Unix seconds.
    #[serde(default)]
    pub exp: Option<f64>,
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
    /// If set, this is an end user's token for these capabilities and agents. `channels` then
    /// defaults to an empty list.
    #[serde(
        default,
        deserialize_with = "targets",
        skip_serializing_if = "Option::is_none"
    )]
    pub targets: Option<Vec<String>>,
    /// The tags for an end user's tasks, if the value is an object. Older tokens may use this claim
    /// for something else.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tags: Option<Json>,
}

/// Ignores a value that is not a list of strings. Older tokens may use this claim for something
/// else, and must keep working.
fn targets<'de, D: serde::Deserializer<'de>>(
    deserializer: D,
) -> Result<Option<Vec<String>>, D::Error> {
    Ok(Json::deserialize(deserializer)?.parse().ok())
}

/// Why a connection is rejected.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Denied {
    /// The key or token is invalid; retrying will not help.
    Invalid,
    /// The token has expired; a fresh one will work.
    Expired,
    /// None of the token's channels is within its key's scope.
    Outside,
}

/// A connection's identity and permissions.
#[derive(Clone, Debug)]
pub struct Grant {
    pub key: Arc<AppKey>,
    pub peer: SmolStr,
    pub actions: Actions,
    /// This is boxed because every connection holds a grant, and connections with a publishable key
    /// do not need it.
    terms: Option<Box<Terms>>,
}

/// The restrictions and metadata that a token or an agent's credential adds to the key.
#[derive(Clone, Debug)]
struct Terms {
    /// In Unix seconds.
    expires_at: Option<i64>,
    /// Further restricts the key's channels.
    channels: Option<Box<Patterns>>,
    described: Option<Box<Described>>,
}

/// A peer's metadata, and the encoded presence entry that contains it. All channels of the
/// connection share the entry.
#[derive(Clone, Debug)]
struct Described {
    metadata: Json,
    entry: Json,
}

impl Described {
    fn new(peer: &str, metadata: Json) -> Box<Self> {
        Box::new(Self {
            entry: entry(peer, Some(&metadata)),
            metadata,
        })
    }
}

/// Checks that a token's metadata, if present, is an object of at most `bytes_max` bytes.
pub fn check_metadata(metadata: Option<&Json>, bytes_max: usize) -> Result<(), Denied> {
    let fits =
        |json: &Json| json.as_bytes().starts_with(b"{") && json.as_bytes().len() <= bytes_max;
    if metadata.is_none_or(fits) {
        Ok(())
    } else {
        Err(Denied::Invalid)
    }
}

impl Claims {
    /// Checks the claims that do not depend on the token's key. Returns the subject, and the expiry
    /// in Unix seconds. The caller must validate the subject, as either a peer id or an end user's
    /// name.
    pub fn check(&self, now: Timestamp) -> Result<(String, i64), Denied> {
        #[allow(
            clippy::cast_precision_loss,
            reason = "milliseconds since 1970 are exact"
        )]
        let now_s = now.unix_ms() as f64 / 1_000.0;
        let peer = self.sub.clone().ok_or(Denied::Invalid)?;
        let exp = self
            .exp
            .filter(|exp| exp.is_finite())
            .ok_or(Denied::Invalid)?;
        if exp <= now_s {
            return Err(Denied::Expired);
        }

        #[allow(clippy::cast_precision_loss, reason = "a day has few seconds")]
        let latest = now_s + LIFETIME_MAX_S as f64 + CLOCKS_DIFFER_S;
        if exp > latest || self.nbf.is_some_and(|nbf| nbf > now_s + NOT_BEFORE_S) {
            return Err(Denied::Invalid);
        }

        check_metadata(self.metadata.as_ref(), METADATA_BYTES_MAX)?;
        check_metadata(self.peer_metadata.as_ref(), PEER_METADATA_BYTES_MAX)?;
        #[allow(clippy::cast_possible_truncation, reason = "it is within a day of now")]
        Ok((peer, exp.floor() as i64))
    }

    /// The permissions of a token whose signature was verified with `key`.
    pub fn grant(self, key: Arc<AppKey>, now: Timestamp) -> Result<Grant, Denied> {
        let (peer, expires_at) = self.check(now)?;
        check_peer(&peer).map_err(|_| Denied::Invalid)?;
        let expires_at = Some(expires_at);

        let channels = match self.channels.or(self.targets.map(|_| Vec::new())) {
            Some(channels) if channels.len() > PATTERNS_MAX => return Err(Denied::Invalid),
            Some(channels) => Some(Patterns::read(channels).map_err(|_| Denied::Invalid)?),
            None => None,
        };

        if channels
            .as_ref()
            .is_some_and(|channels| channels.are_outside(&key.channel_patterns))
        {
            return Err(Denied::Outside);
        }

        let actions = match &self.permissions {
            Some(names) => Actions::named(names.iter().map(String::as_str)).and(key.actions),
            None => key.actions,
        };
        let description = self
            .peer_metadata
            .map(|metadata| Described::new(&peer, metadata));
        let details = Terms {
            expires_at,
            channels: channels.map(Box::new),
            described: description,
        };

        Ok(Grant {
            key,
            peer: peer.into(),
            actions,
            terms: Some(Box::new(details)),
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
            terms: None,
        }
    }

    /// Returns the permissions of an agent that connects to the app that it is bound to.
    #[must_use]
    pub fn of_agent(
        app: &App,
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
            channel_patterns: Patterns::all(),
            actions: Actions::ALL,
            allowed_origins: Vec::new(),
            created_at: app.created_at,
            revoked_at: None,
        };

        let expires_at = principal
            .expires_at
            .map(|end| end.unix_ms().div_euclid(1_000));
        let description = metadata.map(|metadata| Described::new(&peer, metadata));
        let details = Terms {
            expires_at,
            channels: None,
            described: description,
        };

        let may_write = principal.scopes.allows(Scope::Write);
        let actions = if may_write {
            Actions::ALL
        } else {
            Actions::of(&[Action::Subscribe, Action::Presence])
        };

        Self {
            key: Arc::new(key),
            peer,
            actions,
            terms: Some(Box::new(details)),
        }
    }

    /// Returns when the credential expires, in Unix seconds.
    #[must_use]
    pub fn expires_at(&self) -> Option<i64> {
        self.terms.as_ref()?.expires_at
    }

    /// Returns the metadata that other peers can see.
    #[must_use]
    pub fn metadata(&self) -> Option<&Json> {
        self.described().map(|description| &description.metadata)
    }

    /// Returns the peer's entry in member lists.
    #[must_use]
    pub fn entry(&self) -> Json {
        self.described().map_or_else(
            || entry(&self.peer, None),
            |description| description.entry.clone(),
        )
    }

    fn described(&self) -> Option<&Described> {
        self.terms.as_ref()?.described.as_deref()
    }

    fn channels(&self) -> Option<&Patterns> {
        self.terms.as_ref()?.channels.as_deref()
    }

    /// Returns whether the token lists this exact channel. A match through a pattern does not
    /// count.
    #[must_use]
    pub fn names(&self, channel: &str) -> bool {
        self.channels()
            .is_some_and(|channels| channels.written().iter().any(|source| source == channel))
    }

    /// Checks an action that has no channel.
    pub fn may(&self, action: Action) -> Result<(), Problem> {
        if self.actions.allow(action) {
            Ok(())
        } else {
            Err(Problem::ActionNotPermitted)
        }
    }

    /// Checks that the action is permitted, and that both key and token cover the channel.
    pub fn may_on(&self, action: Action, channel: &str) -> Result<(), Problem> {
        self.may(action)?;
        let token_allows = self
            .channels()
            .is_none_or(|channels| channels.match_name(channel));
        if token_allows && self.key.channel_patterns.match_name(channel) {
            Ok(())
        } else {
            Err(Problem::ChannelNotAuthorized)
        }
    }

    /// Checks that subscribing is permitted on every channel that the pattern matches.
    pub fn may_listen(&self, pattern: &Pattern) -> Result<(), Problem> {
        self.may(Action::Subscribe)?;
        let token_allows = self
            .channels()
            .is_none_or(|channels| channels.cover(pattern));
        if token_allows && self.key.channel_patterns.cover(pattern) {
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
    ) -> Result<Grant, Denied> {
        let patterns = patterns.iter().map(|text| (*text).to_owned()).collect();
        let key = AppKey {
            id: AppKeyId::from_bytes([1; 16]),
            app: AppId::from_bytes([2; 16]),
            kind: KeyKind::Secret("s".into()),
            label: None,
            channel_patterns: Patterns::read(patterns).unwrap(),
            actions: Actions::named(actions.iter().copied()),
            allowed_origins: Vec::new(),
            created_at: Timestamp::from_unix_ms(0),
            revoked_at: None,
        };
        let claims: Claims = serde_json::from_value(claims).unwrap();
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
            (json!({ "exp": NOW_S }), Some(Denied::Expired)),
            (json!({ "exp": null }), Some(Denied::Invalid)),
            (json!({ "exp": NOW_S + 86_410 }), None),
            (json!({ "exp": NOW_S + 90_000 }), Some(Denied::Invalid)),
            (json!({ "nbf": NOW_S + 20 }), None),
            (json!({ "nbf": NOW_S + 60 }), Some(Denied::Invalid)),
            (json!({ "sub": "" }), Some(Denied::Invalid)),
            (json!({ "sub": "josé" }), None),
            (json!({ "sub": "é".repeat(65) }), Some(Denied::Invalid)),
            (json!({ "sub": null }), Some(Denied::Invalid)),
            (json!({ "metadata": { "iceServers": [] } }), None),
            (json!({ "metadata": "x" }), Some(Denied::Invalid)),
            (
                json!({ "peerMetadata": { "x": "y".repeat(4_100) } }),
                Some(Denied::Invalid),
            ),
            (json!({ "channels": vec!["a"; 101] }), Some(Denied::Invalid)),
            (json!({ "channels": [""] }), Some(Denied::Invalid)),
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
        assert_eq!(token(&["**"], &["publish"]).err(), Some(Denied::Outside));
        assert_eq!(
            token(&["other/1"], &["publish"]).err(),
            Some(Denied::Outside)
        );

        let grant = token(&["room/1", "other/1"], &["publish", "send"]).unwrap();
        for (channel, problem) in [
            ("room/1", None),
            ("room/2", Some(Problem::ChannelNotAuthorized)),
            ("other/1", Some(Problem::ChannelNotAuthorized)),
            ("news", Some(Problem::ChannelNotAuthorized)),
        ] {
            assert_eq!(
                grant.may_on(Action::Publish, channel).err(),
                problem,
                "{channel}"
            );
        }

        assert_eq!(grant.may(Action::Send), Err(Problem::ActionNotPermitted));
        assert_eq!(
            grant.may_on(Action::Subscribe, "room/1"),
            Err(Problem::ActionNotPermitted)
        );
        let grant = granted(
            json!({ "sub": "a", "exp": NOW_S + 60 }),
            &["room/*"],
            &["subscribe"],
        )
        .unwrap();

        assert_eq!(grant.may_on(Action::Subscribe, "room/2"), Ok(()));
        for (pattern, may) in [
            ("room/*", true),
            ("room/a*", true),
            ("room/**", false),
            ("*", false),
        ] {
            assert_eq!(
                grant.may_listen(&Pattern::parse(pattern).unwrap()).is_ok(),
                may,
                "{pattern}"
            );
        }
    }
}
