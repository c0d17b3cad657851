//! The identity of a node's process in a cluster.

use serde::{Deserialize, Serialize};
use smol_str::SmolStr;

/// Identifies a node's process. When a node restarts, it gets a new key, normally with a higher
/// `incarnation`.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct NodeKey {
    /// The node's name, which stays the same across restarts.
    pub name: SmolStr,
    /// The process's start time in Unix milliseconds. If the clock was set back, a new process can
    /// have a lower value than its predecessor. `protocol/src/cluster/membership.rs` decides when
    /// such a process may join the cluster.
    pub incarnation: u64,
}

impl std::fmt::Display for NodeKey {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}#{}", self.name, self.incarnation)
    }
}

/// Returns whether this is a valid node or cluster name. Only letters, digits, `.`, `-` and `_` are
/// allowed, because they are safe in log lines, certificates and channel names.
#[must_use]
pub fn is_valid_name(name: &str) -> bool {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'.' | b'-' | b'_');
    !name.is_empty() && name.len() <= NAME_BYTES_MAX && name.bytes().all(is_allowed)
}

/// Maximum length of a node or cluster name.
pub(crate) const NAME_BYTES_MAX: usize = 128;
