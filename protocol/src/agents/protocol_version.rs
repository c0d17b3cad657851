//! The versions of the protocol for messages between agents. This module chooses the version that
//! two agents use.
//!
//! To find out whether a version has a feature, compare versions, as in
//! `>= ProtocolVersion::SIGNED`.

use std::collections::BTreeSet;
use std::fmt;
use std::str::FromStr;

use serde::{Serialize, Serializer};

use crate::base::error_code::{ErrorCode, Refusal};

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

/// The maximum number of versions that one agent may declare.
pub const DECLARED_MAX: usize = 16;

/// Parses, sorts and deduplicates the versions that an agent declares.
///
/// # Errors
/// Fails if the list is empty or too long, or if a version is malformed or not supported.
pub fn parse_declared(texts: &[String]) -> Result<Vec<ProtocolVersion>, Refusal> {
    let invalid =
        |message: String| Refusal::field(ErrorCode::InvalidPayload, "protocol_versions", message);
    if texts.is_empty() || texts.len() > DECLARED_MAX {
        return Err(invalid(format!("must have 1 to {DECLARED_MAX} versions")));
    }

    let parsed: Result<BTreeSet<ProtocolVersion>, InvalidVersion> =
        texts.iter().map(|text| text.parse()).collect();
    let versions = parsed.map_err(|error| invalid(error.to_string()))?;
    if !versions
        .iter()
        .all(|version| ProtocolVersion::SUPPORTED.contains(version))
    {
        let supported = ProtocolVersion::SUPPORTED.map(|version| version.to_string());
        return Err(invalid(format!(
            "must contain only supported versions: {}",
            supported.join(", ")
        )));
    }

    Ok(versions.into_iter().collect())
}

/// Chooses a version that both the sender and the recipient declare. Uses the requested version if
/// there is one, and otherwise the highest common version.
///
/// # Errors
/// Fails with `protocol_version_incompatible` if the agents have no version in common, or do not
/// both support the requested one.
pub fn negotiate(
    sender: &[ProtocolVersion],
    recipient: &[ProtocolVersion],
    requested: Option<ProtocolVersion>,
) -> Result<ProtocolVersion, Refusal> {
    let mut common = sender
        .iter()
        .copied()
        .filter(|version| recipient.contains(version));
    let version = match requested {
        Some(requested) => common.find(|version| *version == requested),
        None => common.max(),
    };

    version.ok_or_else(|| {
        Refusal::new(ErrorCode::ProtocolVersionIncompatible)
            .with_detail("yours", sender)
            .with_detail("theirs", recipient)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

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
            (&[c, g], &[c, g], Some(V::new(0, 9, 0)), None),
        ];

        for (sender, recipient, requested, used) in cases {
            let got = negotiate(sender, recipient, requested);
            match used {
                Some(version) => assert_eq!(got, Ok(version)),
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

        for bad in [
            &[][..],
            &["9.0.0"],
            &["0.9.0"],
            &["1.0.1"],
            &["1.0"],
            &["1.0.0"; DECLARED_MAX + 1],
        ] {
            let refusal = read(bad).unwrap_err();
            assert_eq!(
                (refusal.code, refusal.field.as_deref()),
                (ErrorCode::InvalidPayload, Some("protocol_versions"))
            );
        }
    }
}
