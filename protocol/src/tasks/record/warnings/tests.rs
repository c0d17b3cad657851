//! Tests how a task's warnings are validated, limited and shown.

use serde_json::json;

use super::*;
use crate::agents::audience::Viewer;
use crate::base::ids::{AgentId, UserId};

const AUTHOR: Side = Side {
    agent: AgentId::from_bytes([1; 16]),
    owner: Some(UserId::from_bytes([2; 16])),
};

fn from_worker(code: &str, message: &str) -> Result<TaskWarning, Refusal> {
    let sent = json!([{ "code": code, "message": message, "remedy": "Fix it." }]);
    let checked = NewWarning::check_all(serde_json::from_str(&sent.to_string()).unwrap())?;
    Ok(checked[0].to_stored(AUTHOR, Timestamp::default()))
}

#[test]
fn a_flood_of_warnings_leaves_room_for_other_codes_and_for_the_server() {
    let mut stored = Vec::new();
    for code in 0..100 {
        for message in [0, 0, 1, 2, 3, 4] {
            let warning = from_worker(&format!("code_{code}"), &message.to_string()).unwrap();
            if warning.fits_beside(&stored) {
                stored.push(warning);
            }
        }
    }

    let messages: Vec<&str> = stored.iter().map(|warning| &*warning.message).collect();
    assert_eq!(messages[..5], ["0", "1", "2", "0", "1"]);
    assert_eq!(stored.len(), WARNINGS_MAX);
    let from_server = TaskWarning::from_server("code_0", "0", "", Timestamp::default());
    assert!(from_server.fits_beside(&stored));
}

#[test]
fn a_code_is_validated_and_a_text_becomes_one_short_line() {
    for code in ["", "1st", "Upper", "a b", "é", &"a".repeat(65)] {
        assert!(from_worker(code, "").is_err(), "{code}");
    }

    let warning = from_worker("mine", &"a\n\u{1b}\0".repeat(1_000)).unwrap();
    assert_eq!(warning.message.chars().count(), TEXT_CHARS_MAX);
    assert!(!warning.message.contains(char::is_control));
    assert_eq!(warning.metric_label(), "other");
    let known = from_worker("usage_missing", "").unwrap();
    assert_eq!(known.metric_label(), "usage_missing");
}

#[test]
fn only_the_authors_owner_reads_a_workers_text() {
    let warning = from_worker("mine", "secret").unwrap();
    let other_agent = Some(AgentId::from_bytes([3; 16]));
    for (agent, owner, expected) in [
        (Some(AUTHOR.agent), None, "secret"),
        (other_agent, AUTHOR.owner, "secret"),
        (other_agent, None, HIDDEN_MESSAGE),
        (None, Some(UserId::from_bytes([4; 16])), HIDDEN_MESSAGE),
    ] {
        let view = warning.view(|author| author.trusts(&Viewer { agent, owner }));
        assert_eq!((&*view.code, &*view.message), ("mine", expected));
    }
}
