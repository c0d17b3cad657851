//! Hints for an unmatched topic: the socket that serves it, or the name that was probably meant.

use super::{Mount, Topic};

/// The hint for a push to a topic that is not joined.
pub const NOT_JOINED: &str = "this topic is not joined on this connection. Join it first, and wait for the reply before you push";

/// Topic prefixes, each with its suffix and the sockets that serve it.
const FORMS: &[(&str, &str, &[Mount])] = &[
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

/// Maximum edit distance from a known name; lower for short names.
const MISTAKES_MAX: usize = 2;
/// Names are truncated to this length for comparison.
const COMPARED_CHARS_MAX: usize = 32;

/// Why a topic cannot be joined on a socket, and what to do. Never repeats what was sent.
#[must_use]
pub fn why_unmatched(mount: Mount, name: &str) -> String {
    let elsewhere: Vec<Mount> = Mount::ALL
        .iter()
        .copied()
        .filter(|other| Topic::parse(*other, name).is_some())
        .collect();
    if !elsewhere.is_empty() {
        return format!(
            "this topic is available on {}, not on {}",
            paths(&elsewhere),
            mount.path()
        );
    }

    if let Some((begin, rest, mounts)) = meant(name) {
        return format!(
            "there is no such topic; did you mean {begin}:{rest}? That topic is available on {}",
            paths(mounts)
        );
    }

    let here: Vec<String> = FORMS
        .iter()
        .filter(|(_, _, mounts)| mounts.contains(&mount))
        .map(|(begin, rest, _)| format!("{begin}:{rest}"))
        .collect();
    format!(
        "there is no such topic. The topics on {} are {}",
        mount.path(),
        here.join(", ")
    )
}

/// The closest known form, ignoring case, separators and word endings.
fn meant(name: &str) -> Option<&'static (&'static str, &'static str, &'static [Mount])> {
    let plain = |text: &str| -> String {
        let letters = text
            .chars()
            .filter(char::is_ascii_alphabetic)
            .take(COMPARED_CHARS_MAX);
        letters.map(|letter| letter.to_ascii_lowercase()).collect()
    };

    // The id may follow another separator, or be missing.
    let begin = plain(name.split([':', '/', '.', ' ']).next().unwrap_or_default());
    let whole = plain(name);
    if whole.ends_with("discovery") {
        return FORMS.iter().find(|(begin, ..)| *begin == "agents");
    }

    let distance = |form: &&(&str, &str, &[Mount])| strsim::osa_distance(&plain(form.0), &begin);
    let nearest = FORMS.iter().min_by_key(distance)?;
    (distance(&nearest) <= MISTAKES_MAX.min(begin.len() / 3)).then_some(nearest)
}

fn paths(mounts: &[Mount]) -> String {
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
        for (begin, rest, mounts) in FORMS {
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
