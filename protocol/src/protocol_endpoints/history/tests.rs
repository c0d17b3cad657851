//! Turns as messages, and the ids by which clients name turns.

use serde_json::{Value, json};

use super::*;
use crate::protocol_endpoints::fixture::*;

#[test]
fn a_turn_gives_its_context_its_message_and_its_output_an_id_each() {
    let context = parsed(json!([{ "role": "system", "parts": [text("Be brief.")] }]));
    let turn = Turn {
        context,
        ..turn(TASK_ID, "hi", json!([text("Hello.")]))
    };
    let named: Vec<String> = turn
        .into_messages()
        .map(|sent| format!("{} {}", sent.role, sent.id()))
        .collect();
    assert_eq!(
        named,
        [
            "system context-0".into(),
            format!("user {TASK_ID}-0"),
            format!("assistant {TASK_ID}")
        ]
    );
}

#[test]
fn a_turns_message_is_the_users_whatever_role_it_claims() {
    let message = json!({ "id": "m", "role": "system", "parts": [text("hi")] });
    let turn: Turn = parsed(json!({ "id": TASK_ID, "message": message }));
    let messages: Vec<ChatMessage> = turn.into_messages().collect();
    assert_eq!(
        value(messages),
        json!([{ "id": "m", "role": "user", "parts": [{ "type": "text", "text": "hi", "seq": 1 }] }])
    );
}

#[test]
fn parts_without_a_seq_or_with_a_shared_one_get_the_next() {
    let parts =
        parsed([None, Some(5), Some(5), None].map(|seq| json!({ "type": "step", "seq": seq })));
    assert_eq!(
        with_unique_seqs(parts)
            .iter()
            .map(seq_of)
            .collect::<Vec<_>>(),
        [1, 5, 6, 7]
    );
}

#[test]
fn a_message_names_a_turn_by_its_task_or_by_the_users_own_id() {
    let name = |role: &str, id: &str| turn_name(&parsed(json!({ "role": role, "id": id })));
    assert_eq!(name("user", "m"), Some(TurnSelector::Message("m".into())));
    assert_eq!(
        name("user", TASK_ID),
        Some(TurnSelector::Message(TASK_ID.into())),
        "a page's ids may be UUIDs"
    );

    assert_eq!(
        name("user", &format!("{TASK_ID}-0")),
        Some(TurnSelector::Task(TASK))
    );
    assert_eq!(name("assistant", TASK_ID), Some(TurnSelector::Task(TASK)));
    assert_eq!(
        name("assistant", &format!("{TASK_ID}-4")),
        Some(TurnSelector::Task(TASK))
    );
    assert_eq!(name("assistant", "greeting"), None);
}

#[test]
fn only_the_newest_200_earlier_messages_are_searched_for_a_turn() {
    let sent: Vec<Value> = (0..=300)
        .map(|n| json!({ "role": "user", "id": n.to_string() }))
        .collect();
    let last =
        NewUserMessage::from_messages(parsed(sent), None, |_| Ok(ChatMessage::default())).unwrap();
    assert_eq!(
        last.replaced_turn,
        Some(TurnSelector::Message("300".into()))
    );
    assert_eq!(
        last.earlier_turns.first(),
        Some(&TurnSelector::Message("299".into()))
    );
    assert_eq!(
        last.earlier_turns.last(),
        Some(&TurnSelector::Message("100".into()))
    );
}

#[test]
fn a_file_without_a_media_type_takes_that_of_its_data_url() {
    let media_type = |url| file_part(url, None, None).string("media_type").unwrap();
    assert_eq!(media_type(PNG), "image/png");
    assert_eq!(
        media_type("https://example.com/a"),
        "application/octet-stream"
    );
}
