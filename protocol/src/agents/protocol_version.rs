//! The versions of the protocol for messages between agents. This module chooses the version that
//! two agents use, and decides when an old version is retired.
//!
//! To find out whether a version has a feature, compare versions, as in
//! `>= ProtocolVersion::SIGNED`. A [`VersionTable`] lists the known versions and says which of them
//! are deprecated.
//!
//! The newest two major versions, currently 1.x and 2.x, are never blocked. The server accepts a
//! version before 1.0.0 only if the operator lists that version in `protocol.deprecated`. Such a
//! version has the same features as 1.0.0. It is blocked from the date on which its support ends,
//! which is called its *sunset*.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::base::error_code::{ErrorCode, Refusal};
use crate::base::time::Timestamp;

/// A protocol version. Versions are ordered by major, minor and patch number.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ProtocolVersion {
    major: u16,
    minor: u16,
    patch: u16,
}

impl ProtocolVersion {
    pub const CORE: Self = Self::new(1, 0, 0);
    /// Adds delivery guarantees. The current version.
    pub const GUARANTEED: Self = Self::new(1, 1, 0);
    /// Adds signed messages. The latest version.
    pub const SIGNED: Self = Self::new(2, 0, 0);

    /// The supported versions, oldest first.
    pub const SUPPORTED: [Self; 3] = [Self::CORE, Self::GUARANTEED, Self::SIGNED];
    /// Assumed for an agent that declares no versions.
    pub const DEFAULT: [Self; 2] = [Self::CORE, Self::GUARANTEED];

    #[must_use]
    pub const fn new(major: u16, minor: u16, patch: u16) -> Self {
        Self {
            major,
            minor,
            patch,
        }
    }

    /// Parses a stored list, skipping invalid entries.
    pub fn parse_list<'a>(texts: impl IntoIterator<Item = &'a String>) -> Vec<Self> {
        texts
            .into_iter()
            .filter_map(|text| text.parse().ok())
            .collect()
    }
}

impl fmt::Display for ProtocolVersion {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}.{}", self.major, self.minor, self.patch)
    }
}

/// The text is not a version.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("a version must consist of three numbers, such as 1.1.0")]
pub struct InvalidVersion;

impl FromStr for ProtocolVersion {
    type Err = InvalidVersion;

    /// Accepts only the format that [`Display`](fmt::Display) writes, so `01.1.0` is invalid.
    fn from_str(text: &str) -> Result<Self, InvalidVersion> {
        let mut numbers = text
            .split('.')
            .map(|part| part.parse::<u16>().map_err(|_| InvalidVersion));
        let mut next = || numbers.next().unwrap_or(Err(InvalidVersion));
        let version = Self::new(next()?, next()?, next()?);
        if version.to_string() == text {
            Ok(version)
        } else {
            Err(InvalidVersion)
        }
    }
}

impl Serialize for ProtocolVersion {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

impl<'de> Deserialize<'de> for ProtocolVersion {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let text = String::deserialize(deserializer)?;
        text.parse().map_err(serde::de::Error::custom)
    }
}

/// How long a deprecated version is still served, in milliseconds: 180 days.
pub const SUNSET_MS: i64 = 180 * 86_400_000;
/// The maximum number of versions that one agent may declare.
pub const DECLARED_MAX: usize = 16;
/// How many of the newest major versions are never blocked.
const PROTECTED_MAJOR_VERSIONS: usize = 2;

/// The retirement schedule of a protocol version.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, utoipa::ToSchema)]
pub struct Deprecation {
    /// When it was deprecated.
    pub deprecated_at: Timestamp,
    /// When support ends.
    pub sunset_at: Timestamp,
}

impl Deprecation {
    /// The `Deprecation` header (RFC 9745 §2.1): `@` and seconds since 1970.
    #[must_use]
    pub fn deprecation_header(&self) -> String {
        format!("@{}", self.deprecated_at.unix_ms() / 1_000)
    }

    /// The `Sunset` header (RFC 8594 §3): an HTTP date.
    #[must_use]
    pub fn sunset_header(&self) -> String {
        self.sunset_at.http_date()
    }
}

/// The known versions and their deprecations (`protocol.deprecated`).
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct VersionTable {
    deprecated: BTreeMap<ProtocolVersion, Timestamp>,
}

/// The version negotiated between two agents.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct NegotiatedVersion {
    pub version: ProtocolVersion,
    pub deprecation: Option<Deprecation>,
}

impl VersionTable {
    /// Creates the table. `deprecated` maps each deprecated version to the time of its deprecation.
    /// It may include versions from before 1.0.0. Those versions then count as known, and can be
    /// used until their support ends.
    ///
    /// # Errors
    /// Fails if a version is newer than the latest.
    pub fn new(deprecated: BTreeMap<ProtocolVersion, Timestamp>) -> Result<Self, String> {
        match deprecated
            .keys()
            .find(|version| **version > ProtocolVersion::SIGNED)
        {
            Some(version) => Err(format!(
                "version {version} does not exist. The latest version is {}",
                ProtocolVersion::SIGNED
            )),
            None => Ok(Self { deprecated }),
        }
    }

    /// All known versions, including deprecated ones.
    fn known_versions(&self) -> BTreeSet<ProtocolVersion> {
        ProtocolVersion::SUPPORTED
            .into_iter()
            .chain(self.deprecated.keys().copied())
            .collect()
    }

    /// The version's deprecation, if it has taken effect.
    #[must_use]
    pub fn deprecation(&self, version: ProtocolVersion, now: Timestamp) -> Option<Deprecation> {
        let deprecated_at = *self.deprecated.get(&version)?;
        let sunset_at = deprecated_at.plus_ms(SUNSET_MS);
        (deprecated_at <= now).then_some(Deprecation {
            deprecated_at,
            sunset_at,
        })
    }

    /// Whether a version may no longer be used. A version is blocked once its support has ended
    /// (its sunset). The newest two major versions are never blocked.
    #[must_use]
    pub fn is_blocked(&self, version: ProtocolVersion, now: Timestamp) -> bool {
        let majors: BTreeSet<u16> = self
            .known_versions()
            .iter()
            .map(|version| version.major)
            .collect();
        let is_recent_major = majors
            .iter()
            .rev()
            .take(PROTECTED_MAJOR_VERSIONS)
            .any(|major| *major == version.major);
        !is_recent_major
            && self
                .deprecation(version, now)
                .is_some_and(|deprecation| deprecation.sunset_at <= now)
    }

    /// Checks the versions that an agent declares.
    ///
    /// # Errors
    /// Fails with `invalid_payload` for an unknown version, and with `protocol_version_blocked` for
    /// a retired version.
    pub fn check_declared(
        &self,
        versions: &[ProtocolVersion],
        now: Timestamp,
    ) -> Result<(), Refusal> {
        let known = self.known_versions();
        if !versions.iter().all(|version| known.contains(version)) {
            let known: Vec<String> = known.iter().map(ToString::to_string).collect();
            let message = format!("must contain only supported versions: {}", known.join(", "));
            return Err(Refusal::field(
                ErrorCode::InvalidPayload,
                "protocol_versions",
                message,
            ));
        }

        match versions
            .iter()
            .find(|version| self.is_blocked(**version, now))
        {
            Some(version) => Err(self.blocked_error(*version, now)),
            None => Ok(()),
        }
    }

    fn blocked_error(&self, version: ProtocolVersion, now: Timestamp) -> Refusal {
        let refusal =
            Refusal::new(ErrorCode::ProtocolVersionBlocked).with_detail("version", &version);
        match self.deprecation(version, now) {
            Some(deprecation) => refusal.with_detail("sunset_at", &deprecation.sunset_at),
            None => refusal,
        }
    }
}

/// Parses, sorts and deduplicates the versions that an agent declares. To check that the versions
/// exist, call [`VersionTable::check_declared`].
///
/// # Errors
/// Fails if the list is empty or too long, or if a version is malformed or newer than the latest.
pub fn parse_declared(texts: &[String]) -> Result<Vec<ProtocolVersion>, Refusal> {
    let invalid =
        |message: String| Refusal::field(ErrorCode::InvalidPayload, "protocol_versions", message);
    if texts.is_empty() || texts.len() > DECLARED_MAX {
        return Err(invalid(format!("must have 1 to {DECLARED_MAX} versions")));
    }

    let parsed: Result<BTreeSet<ProtocolVersion>, InvalidVersion> =
        texts.iter().map(|text| text.parse()).collect();
    let versions = parsed.map_err(|error| invalid(error.to_string()))?;
    if versions.last() > Some(&ProtocolVersion::SIGNED) {
        return Err(invalid(format!(
            "must not include a version newer than {}",
            ProtocolVersion::SIGNED
        )));
    }

    Ok(versions.into_iter().collect())
}

/// Chooses a version that both the sender and the recipient declare, and that is not blocked. Uses
/// the requested version if there is one, and otherwise the highest common version.
///
/// # Errors
/// Fails with `protocol_version_incompatible` if the agents have no version in common, or do not
/// both support the requested one. Fails with `protocol_version_blocked` if the requested version,
/// or every common version, is blocked.
pub fn negotiate(
    sender: &[ProtocolVersion],
    recipient: &[ProtocolVersion],
    requested: Option<ProtocolVersion>,
    now: Timestamp,
    table: &VersionTable,
) -> Result<NegotiatedVersion, Refusal> {
    let incompatible = || {
        Refusal::new(ErrorCode::ProtocolVersionIncompatible)
            .with_detail("yours", sender)
            .with_detail("theirs", recipient)
    };
    let common = || {
        sender
            .iter()
            .copied()
            .filter(|version| recipient.contains(version))
    };

    let version = match requested {
        // A requested version may be both blocked and unsupported by one of the agents. Check first
        // whether it is blocked, because that error is more useful.
        Some(requested) if table.is_blocked(requested, now) => {
            return Err(table.blocked_error(requested, now));
        }
        Some(requested) => common()
            .find(|version| *version == requested)
            .ok_or_else(incompatible)?,
        None => match common()
            .filter(|version| !table.is_blocked(*version, now))
            .max()
        {
            Some(version) => version,
            None => {
                let newest_blocked = common().max();
                return Err(newest_blocked
                    .map_or_else(incompatible, |version| table.blocked_error(version, now)));
            }
        },
    };

    Ok(NegotiatedVersion {
        version,
        deprecation: table.deprecation(version, now),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const OLD: ProtocolVersion = ProtocolVersion::new(0, 9, 0);
    const OLDER: ProtocolVersion = ProtocolVersion::new(0, 8, 1);

    fn day(n: i64) -> Timestamp {
        Timestamp::from_unix_ms(1_700_000_000_000).plus_ms(n * 86_400_000)
    }

    fn table(deprecated: &[(ProtocolVersion, i64)]) -> VersionTable {
        VersionTable::new(
            deprecated
                .iter()
                .map(|(version, since)| (*version, day(*since)))
                .collect(),
        )
        .unwrap()
    }

    #[test]
    fn a_version_has_one_spelling_and_orders_by_number() {
        for text in ["1.0.0", "1.1.0", "2.0.0", "0.10.3"] {
            assert_eq!(text.parse::<ProtocolVersion>().unwrap().to_string(), text);
        }

        for bad in [
            "",
            "1",
            "1.0",
            "1.0.0.0",
            "01.0.0",
            "+1.0.0",
            "1.0.0 ",
            "v1.0.0",
            "1.0.x",
            "70000.0.0",
            "1..0",
        ] {
            assert_eq!(bad.parse::<ProtocolVersion>(), Err(InvalidVersion), "{bad}");
        }

        assert!(ProtocolVersion::new(1, 10, 0) > ProtocolVersion::new(1, 9, 9));
        assert_eq!(
            ProtocolVersion::SUPPORTED.map(|version| version.to_string()),
            ["1.0.0", "1.1.0", "2.0.0"]
        );
        assert_eq!(
            ProtocolVersion::parse_list(&["2.0.0".to_owned(), "x".to_owned()]),
            [ProtocolVersion::SIGNED]
        );
    }

    #[test]
    fn the_highest_common_version_is_used_unless_another_common_one_is_requested() {
        use ProtocolVersion as V;
        let c = V::CORE;
        let g = V::GUARANTEED;
        let s = V::SIGNED;
        type Case<'a> = (&'a [V], &'a [V], Option<V>, Option<V>);
        let cases: [Case<'_>; 10] = [
            (&[c, g, s], &[c, g, s], None, Some(s)),
            (&[c, g, s], &[c, g], None, Some(g)),
            (&[g, c], &[c, g], None, Some(g)),
            (&[c], &[c, g], None, Some(c)),
            (&[s], &[c, g], None, None),
            (&[], &[c], None, None),
            (&[c, g, s], &[c, g], Some(c), Some(c)),
            (&[c, g, s], &[c, g], Some(s), None),
            (&[c, g], &[c, g, s], Some(s), None),
            (&[c, g], &[c, g], Some(OLD), None),
        ];

        for (sender, recipient, requested, used) in cases {
            let got = negotiate(
                sender,
                recipient,
                requested,
                day(0),
                &VersionTable::default(),
            );
            match used {
                Some(version) => assert_eq!(
                    got,
                    Ok(NegotiatedVersion {
                        version,
                        deprecation: None
                    })
                ),
                None => {
                    let refusal = got.unwrap_err();
                    assert_eq!(refusal.code, ErrorCode::ProtocolVersionIncompatible);
                    let yours = serde_json::json!(sender);
                    let theirs = serde_json::json!(recipient);
                    let said: serde_json::Value = refusal.response().parse().unwrap();
                    assert_eq!((&said["yours"], &said["theirs"]), (&yours, &theirs));
                }
            }
        }
    }

    #[test]
    fn a_deprecated_version_is_served_for_180_days_and_then_blocked() {
        let table = table(&[(OLD, 10)]);
        let both = [OLD];
        let at = |now| negotiate(&both, &both, None, now, &table);
        assert_eq!(
            at(day(9)).unwrap().deprecation,
            None,
            "announced, but not yet"
        );

        let going = at(day(10)).unwrap().deprecation.unwrap();
        assert_eq!((going.deprecated_at, going.sunset_at), (day(10), day(190)));
        assert_eq!(
            going.deprecation_header(),
            format!("@{}", day(10).unix_ms() / 1_000)
        );

        assert_eq!(going.sunset_header(), "Wed, 22 May 2024 22:13:20 GMT");
        assert!(at(day(190).plus_ms(-1)).is_ok());
        let gone = at(day(190)).unwrap_err();
        assert_eq!(
            (gone.code, gone.code.http_status()),
            (ErrorCode::ProtocolVersionBlocked, 426)
        );

        let requested =
            negotiate(&[ProtocolVersion::CORE], &both, Some(OLD), day(190), &table).unwrap_err();
        assert_eq!(requested.code, ErrorCode::ProtocolVersionBlocked);

        // The versions that both agents still have in common keep working.
        let more = [OLD, ProtocolVersion::CORE];
        assert_eq!(
            negotiate(&more, &more, None, day(190), &table)
                .unwrap()
                .version,
            ProtocolVersion::CORE
        );

        assert_eq!(
            negotiate(&more, &more, Some(OLD), day(189), &table)
                .unwrap()
                .version,
            OLD
        );
    }

    /// A major is counted by what there is, so a third one pushes the oldest out.
    #[test]
    fn the_newest_two_majors_are_never_blocked() {
        let table = table(&[
            (ProtocolVersion::CORE, 0),
            (ProtocolVersion::GUARANTEED, 0),
            (ProtocolVersion::SIGNED, 0),
            (OLD, 0),
        ]);

        let late = day(100_000);
        for version in ProtocolVersion::SUPPORTED {
            let both = [version];
            let used = negotiate(&both, &both, Some(version), late, &table).unwrap();
            assert!(
                used.deprecation
                    .is_some_and(|deprecation| deprecation.sunset_at < late)
            );
        }

        assert!(table.is_blocked(OLD, late));
    }

    #[test]
    fn what_an_agent_declares_is_read_and_must_exist() {
        let texts = |list: &[&str]| {
            list.iter()
                .map(|text| (*text).to_owned())
                .collect::<Vec<_>>()
        };
        let read = |list: &[&str]| parse_declared(&texts(list));
        assert_eq!(
            read(&["2.0.0", "1.0.0", "2.0.0"]),
            Ok(vec![ProtocolVersion::CORE, ProtocolVersion::SIGNED])
        );

        for bad in [&[][..], &["9.0.0"], &["1.0"], &["1.0.0"; DECLARED_MAX + 1]] {
            let refusal = read(bad).unwrap_err();
            assert_eq!(
                (refusal.code, refusal.field.as_deref()),
                (ErrorCode::InvalidPayload, Some("protocol_versions"))
            );
        }

        let table = table(&[(OLD, 10)]);
        let declared = |versions: &[ProtocolVersion], now| {
            table
                .check_declared(versions, now)
                .map_err(|refusal| refusal.code)
        };
        assert_eq!(declared(&[ProtocolVersion::CORE, OLD], day(100)), Ok(()));
        assert_eq!(
            declared(&[ProtocolVersion::CORE, OLD], day(190)),
            Err(ErrorCode::ProtocolVersionBlocked)
        );

        assert_eq!(declared(&[OLDER], day(0)), Err(ErrorCode::InvalidPayload));
        assert_eq!(
            declared(&[ProtocolVersion::new(1, 0, 1)], day(0)),
            Err(ErrorCode::InvalidPayload)
        );
        assert!(
            VersionTable::new(BTreeMap::from([(ProtocolVersion::new(2, 0, 1), day(0))])).is_err()
        );
    }
}
