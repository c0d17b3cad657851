//! Builds the hint in an "unmatched topic" error. The hint names the socket that serves the topic,
//! or the topic that the client probably meant.
//!
//! A `Mount` is one of the URL paths at which a Phoenix socket is served.

use super::{Mount, Topic};

/// The hint for a push to a topic that is not joined.
pub const NOT_JOINED: &str = "this topic is not joined on this connection. Join it first, and wait for the reply before you push";

/// Topic prefixes, each with its suffix and the sockets that serve it.
const TOPIC_PATTERNS: &[(&str, &str, &[Mount])] = &[
    ("agent", "<agent id>", &[Mount::Agent]),
    ("hirer", "<user id>", &[Mount::Hirer]),
    ("task_stream", "<task id>", &[Mount::Agent, Mount::Hirer]),
    ("task", "<task id>", &[Mount::Main]),
    ("messages", "<agent id>", &[Mount::Main, Mount::User]),
    ("negotiation", "<id>", &[Mount::Main]),
    ("payment", "<channel id>", &[Mount::Main]),
    ("team", "<id>", &[Mount::Main]),
    ("agents", "discovery", &[Mount::Main]),
    (
        "analytics",
        "agent:<agent id>, analytics:user:<user id> or analytics:global",
        &[Mount::Main],
    ),
];

/// The maximum edit distance from a known prefix. Short names are allowed fewer edits.
const EDIT_DISTANCE_MAX: usize = 2;
/// Names are truncated to this length for comparison.
const COMPARED_CHARS_MAX: usize = 32;

/// Explains why a topic cannot be joined on a socket, and what to do instead. The text never
/// repeats the client's input.
#[must_use]
pub fn why_unmatched(mount: Mount, name: &str) -> String {
    let other_mounts: Vec<Mount> = Mount::ALL
        .iter()
        .copied()
        .filter(|other| Topic::parse(*other, name).is_some())
        .collect();
    if !other_mounts.is_empty() {
        return format!(
            "this topic is available on {}, not on {}",
            join_paths(&other_mounts),
            mount.path()
        );
    }

    if let Some((prefix, suffix, mounts)) = closest_pattern(name) {
        return format!(
            "there is no such topic; did you mean {prefix}:{suffix}? That topic is available on {}",
            join_paths(mounts)
        );
    }

    let available_topics: Vec<String> = TOPIC_PATTERNS
        .iter()
        .filter(|(_, _, mounts)| mounts.contains(&mount))
        .map(|(prefix, suffix, _)| format!("{prefix}:{suffix}"))
        .collect();
    format!(
        "there is no such topic. The topics on {} are {}",
        mount.path(),
        available_topics.join(", ")
    )
}

/// Returns the known topic pattern that is closest to `name`, ignoring case, separators and small
/// typos.
fn closest_pattern(name: &str) -> Option<&'static (&'static str, &'static str, &'static [Mount])> {
    let normalize = |text: &str| -> String {
        let letters = text
            .chars()
            .filter(char::is_ascii_alphabetic)
            .take(COMPARED_CHARS_MAX);
        letters.map(|letter| letter.to_ascii_lowercase()).collect()
    };

    // Take the text before the id as the topic's prefix. The client may have used a separator other
    // than `:`, or may have left out the id.
    let prefix = normalize(name.split([':', '/', '.', ' ']).next().unwrap_or_default());
    let normalized_name = normalize(name);
    if normalized_name.ends_with("discovery") {
        return TOPIC_PATTERNS
            .iter()
            .find(|(prefix, ..)| *prefix == "agents");
    }

    let distance =
        |pattern: &&(&str, &str, &[Mount])| strsim::osa_distance(&normalize(pattern.0), &prefix);
    let nearest = TOPIC_PATTERNS.iter().min_by_key(distance)?;
    (distance(&nearest) <= EDIT_DISTANCE_MAX.min(prefix.len() / 3)).then_some(nearest)
}

fn join_paths(mounts: &[Mount]) -> String {
    mounts
        .iter()
        .map(|mount| mount.path())
        .collect::<Vec<_>>()
        .join(" and ")
}

#[cfg(test)]
mod tests {
    use super::*;

    const ID: &str = "01890000-0000-7000-8000-000000000000";

    #[test]
    fn a_topic_of_another_socket_is_shown_the_way() {
        let told = |mount, name: &str| why_unmatched(mount, &format!("{name}{ID}"));
        assert_eq!(
            told(Mount::Agent, "task:"),
            "this topic is available on /socket, not on /socket/agent"
        );
        assert_eq!(
            told(Mount::Main, "task_stream:"),
            "this topic is available on /socket/agent and /socket/hirer, not on /socket"
        );

        assert_eq!(
            why_unmatched(Mount::User, "agents:discovery"),
            "this topic is available on /socket, not on /user_socket"
        );
    }

    #[test]
    fn a_name_that_is_misspelt_is_put_right() {
        for (name, meant) in [
            (
                "task-stream:",
                "task_stream:<task id>? That topic is available on /socket/agent and /socket/hirer",
            ),
            ("taskStream:", "task_stream:<task id>"),
            ("tsak:", "task:<task id>"),
            ("Message:", "messages:<agent id>"),
            ("agents/", "agents:discovery"),
            ("negotiations:", "negotiation:<id>"),
            (
                "agent_discovery",
                "agents:discovery? That topic is available on /socket",
            ),
            ("analytic:global", "analytics:agent:<agent id>"),
        ] {
            let told = why_unmatched(Mount::Main, &format!("{name}{ID}"));
            assert!(
                told.contains(&format!("did you mean {meant}")),
                "{name}: {told}"
            );
        }
    }

    #[test]
    fn any_other_name_is_told_what_there_is() {
        for name in ["room:lobby", "", ":", "x", "日本:1", &"a:".repeat(500)] {
            let told = why_unmatched(Mount::Hirer, name);
            assert_eq!(
                told,
                "there is no such topic. The topics on /socket/hirer are hirer:<user id>, task_stream:<task id>",
                "{name}"
            );
        }
    }

    #[test]
    fn the_forms_are_those_there_are() {
        for (begin, rest, mounts) in TOPIC_PATTERNS {
            let rest = if *begin == "analytics" {
                "global"
            } else {
                rest
            };
            let name = format!("{begin}:{rest}");
            for mount in Mount::ALL {
                assert_eq!(
                    Topic::parse(*mount, &name).is_some(),
                    mounts.contains(mount),
                    "{name} {mount:?}"
                );
            }
        }
    }
}
