//! A namespace holds the settings for an app's realtime channels that share a name prefix. It can
//! enable history, and groups of subscribers that divide the messages among themselves. This module
//! also parses the subscription options for both features.

use serde::{Deserialize, Serialize};

use super::names::is_printable;
use super::problem::Problem;
use crate::base::lenient_integers;
use crate::base::time::Timestamp;
use crate::queues::request::SLOTS_MAX;
use crate::wire::phoenix::params::ConnectionParams;

/// Maximum namespaces per app.
pub const NAMESPACES_MAX: usize = 100;
/// Maximum history length per channel.
pub const HISTORY_MESSAGES_MAX: u32 = 10_000;
/// Maximum history age: 30 days.
pub const HISTORY_MS_MAX: u64 = 30 * 86_400_000;
/// Maximum length of a group name.
const GROUP_BYTES_MAX: usize = 64;

pub(super) const INVALID_SINCE: Problem =
    Problem::Invalid("`since` must be a sequence number (a non-negative integer).");
pub(super) const INVALID_LAST: Problem = Problem::Invalid("`last` must be a non-negative integer.");
pub(super) const INVALID_GROUP: Problem =
    Problem::Invalid("`group` must be a string of 1 to 64 bytes, without control characters.");
pub const INVALID_SLOTS: Problem = Problem::Invalid(
    "`slots` must be an integer from 0 to 100. If you set `slots`, you must also set `group`.",
);
const UNKNOWN_OPTION: Problem = Problem::Invalid(
    "The query string of a channel name can contain only `since`, `last`, `group` and `slots`.",
);

/// A channel's history limits.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HistoryRetention {
    pub messages: u32,
    /// Maximum age.
    pub ms: u64,
}

impl HistoryRetention {
    /// Returns the time before which messages have expired.
    #[must_use]
    pub fn expiry_cutoff(self, now: Timestamp) -> Timestamp {
        now.plus_ms(-i64::try_from(self.ms).unwrap_or(i64::MAX))
    }
}

/// Settings for an app's channels that share a prefix.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Namespace {
    pub prefix: String,
    /// `None` disables history.
    #[serde(default)]
    pub history: Option<HistoryRetention>,
    /// Whether subscribers may form work-sharing groups.
    #[serde(default)]
    pub groups: bool,
}

/// Returns the namespace of a channel. If several match, the longest prefix wins.
#[must_use]
pub fn find_for_channel<'a>(namespaces: &'a [Namespace], channel: &str) -> Option<&'a Namespace> {
    let matching = namespaces
        .iter()
        .filter(|namespace| channel.starts_with(&namespace.prefix));
    matching.max_by_key(|namespace| namespace.prefix.len())
}

/// Where a history replay starts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReplayStart {
    /// The messages after this sequence number.
    Since(u64),
    /// The last N messages.
    Last(u64),
}

/// Subscription options: replay and group membership.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SubscribeOptions {
    pub from: Option<ReplayStart>,
    /// The work-sharing group to join.
    pub group: Option<String>,
    /// Maximum unacknowledged group messages that the subscriber holds.
    pub slots: Option<usize>,
}

impl SubscribeOptions {
    /// Combines the options in a `subscribe` frame with those in the channel's name, such as
    /// `room?last=10`. The frame's options take precedence. A client can therefore add `since` to
    /// the frame when it reconnects, and keep using the same name.
    #[must_use]
    pub fn or(self, from_name: Self) -> Self {
        Self {
            from: self.from.or(from_name.from),
            group: self.group.or(from_name.group),
            slots: self.slots.or(from_name.slots),
        }
    }
}

/// Whether this is a valid group name.
#[must_use]
pub fn is_valid_group_name(name: &str) -> bool {
    !name.is_empty() && name.len() <= GROUP_BYTES_MAX && name.chars().all(is_printable)
}

/// Splits a name such as `room?last=10` into the channel and its subscription options. This syntax
/// is for client libraries that cannot send the options as separate fields. Returns `None` if the
/// name has no options.
#[must_use]
pub fn split_options(name: &str) -> Option<(&str, Result<SubscribeOptions, Problem>)> {
    let (channel, query) = name
        .split_once('?')
        .filter(|(channel, _)| !channel.is_empty())?;
    let params = ConnectionParams::parse(query).ok()?;
    let is_option = |name: &str| {
        ["since", "last", "group"]
            .iter()
            .any(|option| option.eq_ignore_ascii_case(name))
    };
    if !params.iter().any(|(name, _)| is_option(name)) {
        return None;
    }

    let mut options = SubscribeOptions::default();
    for (name, _) in params.iter() {
        let text = params.text(name).unwrap_or_default().trim();
        let number = lenient_integers::parse(text);
        match (name.to_ascii_lowercase().as_str(), number) {
            ("since", Some(seq)) => options.from = Some(ReplayStart::Since(seq)),
            ("last", Some(count)) => options.from = options.from.or(Some(ReplayStart::Last(count))),
            ("group", _) if is_valid_group_name(text) => options.group = Some(text.to_owned()),
            ("slots", Some(slots)) if slots <= SLOTS_MAX as u64 => {
                options.slots = Some(slots as usize)
            }
            ("slots", _) => return Some((channel, Err(INVALID_SLOTS))),
            ("since", _) => return Some((channel, Err(INVALID_SINCE))),
            ("last", _) => return Some((channel, Err(INVALID_LAST))),
            ("group", _) => return Some((channel, Err(INVALID_GROUP))),
            _ => return Some((channel, Err(UNKNOWN_OPTION))),
        }
    }

    Some((channel, Ok(options)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_longest_prefix_counts() {
        let namespace = |prefix: &str| Namespace {
            prefix: prefix.into(),
            history: None,
            groups: false,
        };
        let all = [
            namespace("jobs"),
            namespace("jobs/urgent/"),
            namespace("é/"),
        ];

        let found =
            |channel| find_for_channel(&all, channel).map(|namespace| namespace.prefix.as_str());
        for (channel, prefix) in [
            ("jobs", Some("jobs")),
            ("jobs/1", Some("jobs")),
            ("jobs/urgent/1", Some("jobs/urgent/")),
            ("Jobs", None),
            ("job", None),
            ("école", None),
            ("é/1", Some("é/")),
        ] {
            assert_eq!(found(channel), prefix, "{channel}");
        }
    }

    #[test]
    fn wishes_may_stand_behind_the_name() {
        let wishes = |from, group: Option<&str>| {
            Ok(SubscribeOptions {
                from,
                group: group.map(Into::into),
                slots: None,
            })
        };

        for (name, read) in [
            (
                "jobs?group=researchers",
                Some(("jobs", wishes(None, Some("researchers")))),
            ),
            (
                "jobs?group=R%20%26%20D",
                Some(("jobs", wishes(None, Some("R & D")))),
            ),
            (
                "room/1?last=10",
                Some(("room/1", wishes(Some(ReplayStart::Last(10)), None))),
            ),
            (
                "room/1?since=0",
                Some(("room/1", wishes(Some(ReplayStart::Since(0)), None))),
            ),
            ("jobs", None),
            ("jobs?", None),
            ("?group=a", None),
            ("who?", None),
            ("who?me", None),
            ("map?lat=52", None),
            ("shop?slots=3", None),
            ("jobs?Group= a", Some(("jobs", wishes(None, Some("a"))))),
            ("jobs?group=", Some(("jobs", Err(INVALID_GROUP)))),
            ("jobs?last=x", Some(("jobs", Err(INVALID_LAST)))),
            (
                "jobs?group=a&colour=red",
                Some(("jobs", Err(UNKNOWN_OPTION))),
            ),
        ] {
            assert_eq!(split_options(name), read, "{name}");
        }
    }
}
