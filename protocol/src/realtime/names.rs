//! Validates the names of realtime channels and the ids of peers.

use super::problem::Problem;

pub const CHANNEL_CHARS_MAX: usize = 256;
/// The maximum length of a peer id. It is measured in bytes because the id is used as a presence
/// key, and other nodes limit the size of those keys.
pub const PEER_BYTES_MAX: usize = 128;
/// Channel prefixes reserved for the server, matched case-insensitively.
const RESERVED_PREFIXES: [&str; 3] = ["_metered/", "_internal/", "_system/"];

/// Names may contain anything but control characters.
#[must_use]
pub fn is_printable(character: char) -> bool {
    !character.is_control()
}

/// Rejects malformed and reserved channel names.
pub fn check_channel(name: &str) -> Result<(), Problem> {
    if name.is_empty()
        || !name.chars().all(is_printable)
        || name.chars().count() > CHANNEL_CHARS_MAX
    {
        return Err(Problem::InvalidChannel);
    }

    let has_prefix = |prefix: &&str| {
        name.get(..prefix.len())
            .is_some_and(|start| start.eq_ignore_ascii_case(prefix))
    };
    if RESERVED_PREFIXES.iter().any(has_prefix) {
        Err(Problem::ChannelReserved)
    } else {
        Ok(())
    }
}

/// Checks the id of a peer.
pub fn check_peer(id: &str) -> Result<(), Problem> {
    let is_valid = !id.is_empty() && id.len() <= PEER_BYTES_MAX && id.chars().all(is_printable);
    if is_valid {
        Ok(())
    } else {
        Err(Problem::InvalidPeerId)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_printable_and_of_bounded_length() {
        for (name, problem) in [
            ("workflows/run-xyz/subtasks", None),
            ("Zimmer 7 – ü", None),
            (&*"ü".repeat(256), None),
            (&*"ü".repeat(257), Some(Problem::InvalidChannel)),
            ("", Some(Problem::InvalidChannel)),
            ("a\u{85}", Some(Problem::InvalidChannel)),
            ("a\n", Some(Problem::InvalidChannel)),
            ("_Metered/x", Some(Problem::ChannelReserved)),
            ("_system/", Some(Problem::ChannelReserved)),
            ("_systems", None),
        ] {
            assert_eq!(check_channel(name).err(), problem, "{name}");
        }

        for (id, fits) in [
            ("agent-1", true),
            ("a b", true),
            ("josé", true),
            ("", false),
            ("a\n", false),
            (&*"a".repeat(129), false),
            (&*"é".repeat(65), false),
        ] {
            assert_eq!(check_peer(id).is_ok(), fits, "{id}");
        }
    }
}
