//! Where a new turn goes, and when it may run.

use proptest::collection::vec;
use proptest::prelude::*;

use super::*;
use crate::conversations::fixture::*;
use crate::tasks::lifecycle::event::JobEvent;
use crate::tasks::record::TaskStatus;

/// A conversation whose turns 1 to `count` are open.
fn with_open(count: u8) -> Conversation {
    let mut conversation = empty_conversation();
    (1..=count).for_each(|number| _ = append(&mut conversation, task(number)));
    conversation
}

fn superseded() -> Json {
    Json::from_value(&json!({ "type": "superseded", "message": "a newer turn replaced this turn" }))
}

fn admit(
    conversation: &Conversation,
    if_busy: TurnBusyPolicy,
    previous: Option<TurnPosition>,
) -> Result<Vec<(TaskId, Signal)>, Refusal> {
    conversation.check_new_turn(
        &new_turn(task(99), if_busy),
        previous,
        0,
        &Limits::default(),
    )
}

fn entry_of(
    conversation: &mut Conversation,
    number: u8,
    previous: Option<TurnPosition>,
) -> TurnEntry {
    conversation
        .append(&new_turn(task(number), TurnBusyPolicy::Queue), previous)
        .1
}

fn end_turn(conversation: &mut Conversation, turn: TaskId) -> Option<TaskId> {
    let next = conversation.end_turn(turn, false, Timestamp::default());
    next.map(|(next_turn, _)| next_turn)
}

#[test]
fn a_name_has_1_to_128_safe_characters_and_no_leading_dot() {
    let owner = ConversationOwner {
        client: CLIENT,
        external_client: None,
    };

    for name in ["a", "A-z_0.9:x@y", &"x".repeat(128)] {
        assert!(owner.conversation_id(name).is_ok(), "{name}");
    }

    for name in ["", ".a", "a b", "a/b", "é", &"x".repeat(129)] {
        assert_eq!(
            refusal(owner.conversation_id(name)),
            invalid_payload("name"),
            "{name}"
        );
    }
}

#[test]
fn each_agent_and_each_of_its_end_users_has_names_of_its_own() {
    let id_of = |client, user: Option<&str>, name| {
        ConversationOwner {
            client,
            external_client: user.map(Into::into),
        }
        .conversation_id(name)
        .unwrap()
    };
    let chat = id_of(CLIENT, Some("ada"), "chat");
    assert_eq!(id_of(CLIENT, Some("ada"), "chat"), chat);
    assert_ne!(id_of(CLIENT, Some("eve"), "chat"), chat);
    assert_ne!(id_of(CLIENT, None, "chat"), chat);
    assert_ne!(id_of(WORKER.agent, Some("ada"), "chat"), chat);
    assert_ne!(id_of(CLIENT, Some("adac"), "hat"), chat);
}

#[test]
fn the_title_is_the_first_200_characters_of_the_first_message() {
    let text = format!("  {}", "é".repeat(201));
    assert_eq!(
        Conversation::new(empty_conversation().id, "chat", &task(1), &text).title,
        "é".repeat(200)
    );
}

#[test]
fn a_turn_behind_an_open_one_cannot_be_claimed_before_it_begins() {
    let mut conversation = empty_conversation();
    let mut first = append(&mut conversation, task(1));
    let mut second = append(&mut conversation, task(2));
    apply(&mut first, JobEvent::Claim(WORKER, None));
    assert!(
        second
            .apply(&JobEvent::Claim(WORKER, None), Timestamp::default(), 0)
            .is_err()
    );

    assert_eq!(end_turn(&mut conversation, id(1)), Some(id(2)));
    apply(&mut second, JobEvent::Signal(Signal::PredecessorsEnded));
    apply(&mut second, JobEvent::Claim(WORKER, None));
    assert_eq!(second.state.status(), TaskStatus::InProgress);
}

#[test]
fn the_end_of_a_waiting_turn_lets_no_other_begin() {
    let mut conversation = with_open(3);
    assert_eq!(end_turn(&mut conversation, id(2)), None);
    assert_eq!(end_turn(&mut conversation, id(1)), Some(id(3)));
    assert_eq!(end_turn(&mut conversation, id(1)), None, "a repeated end");
    assert_eq!(end_turn(&mut conversation, id(3)), None);
    assert_eq!(conversation.open_turns, []);
}

#[test]
fn without_open_turns_every_policy_admits_a_turn_and_supersedes_none() {
    let mut conversation = with_open(1);
    end_turn(&mut conversation, id(1));
    for if_busy in [
        TurnBusyPolicy::Queue,
        TurnBusyPolicy::Interrupt,
        TurnBusyPolicy::Reject,
    ] {
        assert_eq!(
            admit(&conversation, if_busy, conversation.head),
            Ok(Vec::new())
        );
    }
}

#[test]
fn interrupt_supersedes_all_open_turns_and_reject_refuses() {
    let conversation = with_open(2);
    let all = [1, 2].map(|number| (id(number), Signal::Interrupt(superseded())));
    assert_eq!(
        admit(&conversation, TurnBusyPolicy::Interrupt, conversation.head).unwrap(),
        all
    );
    assert_eq!(
        refusal(admit(
            &conversation,
            TurnBusyPolicy::Reject,
            conversation.head
        ))
        .0,
        ErrorCode::ConversationBusy
    );
}

#[test]
fn an_instruction_supersedes_no_turn_and_gives_no_title() {
    let conversation = with_open(2);
    assert_eq!(
        admit(&conversation, TurnBusyPolicy::Wait, conversation.head),
        Ok(Vec::new())
    );
    let mut untitled = Conversation {
        title: String::new(),
        ..conversation
    };
    append(&mut untitled, task(3));
    assert_eq!(untitled.title, "hi");
}

#[test]
fn queue_supersedes_the_running_turn_only_if_that_waits_for_the_person() {
    let conversation = with_open(2);
    let signals = admit(&conversation, TurnBusyPolicy::Queue, conversation.head).unwrap();
    assert_eq!(
        signals,
        [(id(1), Signal::CancelIfAskingOrHeld(superseded()))]
    );
    for (questions, status) in [
        (
            json!([{ "id": "q", "kind": "input" }]),
            TaskStatus::Cancelled,
        ),
        (
            json!([{ "id": "q", "kind": "input", "to": "owner" }]),
            TaskStatus::Pending,
        ),
        (
            json!([{ "id": "q", "kind": "input" }, { "id": "r", "kind": "input", "to": "owner" }]),
            TaskStatus::Pending,
        ),
    ] {
        let mut running = append(&mut empty_conversation(), task(1));
        apply(
            &mut running,
            JobEvent::Signal(Signal::Ask(
                parsed(questions),
                Timestamp::from_unix_ms(60_000),
            )),
        );

        apply(&mut running, JobEvent::Signal(signals[0].1.clone()));
        apply(&mut running, JobEvent::Tick);
        assert_eq!(running.state.status(), status);
    }
}

#[test]
fn a_branch_supersedes_the_open_turns_that_it_does_not_follow_unless_it_says_reject() {
    let conversation = with_open(2);
    let all = [1, 2].map(|number| (id(number), Signal::Cancel(superseded())));
    for (previous, kept) in [
        (None, 0),
        (
            Some(TurnPosition {
                task: id(1),
                depth: 1,
            }),
            1,
        ),
    ] {
        assert_eq!(
            admit(&conversation, TurnBusyPolicy::Queue, previous).unwrap(),
            all[kept..]
        );
        assert_eq!(
            admit(&conversation, TurnBusyPolicy::Interrupt, previous).unwrap(),
            all
        );

        assert_eq!(
            refusal(admit(&conversation, TurnBusyPolicy::Reject, previous)).0,
            ErrorCode::ConversationBusy
        );
    }
}

#[test]
fn a_branch_becomes_the_head_at_the_depth_of_its_own_path() {
    let mut conversation = with_open(3);
    let sibling = entry_of(
        &mut conversation,
        4,
        Some(TurnPosition {
            task: id(1),
            depth: 1,
        }),
    );
    assert_eq!(sibling.previous, Some(id(1)));
    assert_eq!(
        conversation.head,
        Some(TurnPosition {
            task: id(4),
            depth: 2
        })
    );

    assert_eq!(entry_of(&mut conversation, 5, None).previous, None);
    assert_eq!(
        conversation.head,
        Some(TurnPosition {
            task: id(5),
            depth: 1
        })
    );
    assert_eq!(conversation.turn_count, 5);
}

#[test]
fn a_context_is_only_for_a_turn_without_a_previous_one() {
    let conversation = with_open(1);
    let turn = NewTurn {
        has_context: true,
        ..new_turn(task(2), TurnBusyPolicy::Queue)
    };
    assert_eq!(
        refusal(conversation.check_new_turn(&turn, conversation.head, 0, &Limits::default())),
        invalid_payload("context")
    );

    assert!(
        conversation
            .check_new_turn(&turn, None, 0, &Limits::default())
            .is_ok()
    );
}

#[test]
fn sixteen_turns_may_be_open_and_an_interruption_is_admitted_beyond_them() {
    let queue =
        |conversation: &Conversation| admit(conversation, TurnBusyPolicy::Queue, conversation.head);
    assert!(queue(&with_open(15)).is_ok());
    let full = with_open(16);
    assert_eq!(refusal(queue(&full)).0, ErrorCode::LimitReached);
    assert_eq!(
        admit(&full, TurnBusyPolicy::Interrupt, full.head)
            .unwrap()
            .len(),
        16
    );
}

#[test]
fn a_conversation_has_at_most_10000_turns() {
    let admit_after = |turn_count| {
        admit(
            &Conversation {
                turn_count,
                ..empty_conversation()
            },
            TurnBusyPolicy::Interrupt,
            None,
        )
    };
    assert!(admit_after(9_999).is_ok());
    assert_eq!(refusal(admit_after(10_000)).0, ErrorCode::LimitReached);
}

#[test]
fn the_head_moves_only_to_a_turn_of_this_conversation_while_none_is_open() {
    let mut conversation = empty_conversation();
    let first = entry_of(&mut conversation, 1, None);
    append(&mut conversation, task(2));
    let patch = parsed(json!({ "head_task_id": id(1), "title": "New" }));
    let foreign = TurnEntry {
        conversation: ConversationId::from_bytes([0; 16]),
        ..first.clone()
    };
    let now = Timestamp::default();
    let before = conversation.clone();
    assert_eq!(
        refusal(conversation.patch(&patch, None, now)),
        invalid_payload("head_task_id")
    );
    assert_eq!(
        refusal(conversation.patch(&patch, Some(&foreign), now)),
        invalid_payload("head_task_id")
    );
    assert_eq!(
        refusal(conversation.patch(&patch, Some(&first), now)).0,
        ErrorCode::ConversationBusy
    );
    assert_eq!(conversation, before);

    end_turn(&mut conversation, id(1));
    end_turn(&mut conversation, id(2));
    conversation.patch(&patch, Some(&first), now).unwrap();
    assert_eq!(conversation.head, Some(first.position));
}

#[test]
fn a_patch_keeps_omitted_fields_and_takes_a_version_even_if_the_clock_is_behind() {
    let mut conversation = with_open(1);
    conversation
        .patch(
            &parsed(json!({ "metadata": { "n": 1 } })),
            None,
            Timestamp::from_unix_ms(9),
        )
        .unwrap();

    conversation
        .patch(
            &parsed(json!({ "title": "New" })),
            None,
            Timestamp::from_unix_ms(5),
        )
        .unwrap();

    let view = conversation.view();
    assert_eq!(view.title, "New");
    assert_eq!(value(view.metadata), json!({ "n": 1 }));
    assert_eq!(view.version, 2);
    assert_eq!(view.updated_at, Timestamp::from_unix_ms(9));
}

#[test]
fn a_devices_version_tells_a_deleted_namesake_and_a_restore() {
    let mut conversation = empty_conversation().after_version(7);
    (0..3).for_each(|_| _ = conversation.next_version(Timestamp::default()));
    let copies = [0, 7, 8, 10, 11].map(|version| conversation.cached_copy_status(version));
    let valid = CachedCopyStatus::Valid;
    let restored = CachedCopyStatus::FromBeforeRestore;
    assert_eq!(
        copies,
        [
            valid,
            CachedCopyStatus::FromDeletedConversation,
            valid,
            valid,
            restored
        ]
    );

    let raised = version_after_restore(Timestamp::from_unix_ms(4_000_000_000_000));
    assert!(raised < 1 << 53);
    conversation.version = raised + 100;
    assert_eq!(
        [9, 50, raised].map(|version| conversation.cached_copy_status(version)),
        [restored, restored, valid]
    );
}

#[test]
fn a_title_is_erased_with_the_turn_that_it_came_from() {
    let mut conversation = with_open(2);
    conversation.record_erased_turn(
        &Json::from_value(&TurnInput::from_text("other".into())),
        Timestamp::default(),
    );
    assert_eq!(conversation.title, "hi");
    conversation.record_erased_turn(&task(1).input, Timestamp::default());
    assert_eq!(conversation.title, "");
    assert_eq!(conversation.turn_count, 0);
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 64, failure_persistence: None, ..ProptestConfig::default() })]

    /// A step adds a turn, or ends the open turn at the given place.
    #[test]
    fn only_the_oldest_open_turn_is_ever_unblocked(steps in vec(proptest::option::of(0..4_usize), 0..30)) {
        let mut conversation = empty_conversation();
        let mut open: Vec<Job> = Vec::new();
        for (number, step) in (1..).zip(steps) {
            match step.filter(|place| *place < open.len()) {
                None => open.push(append(&mut conversation, task(number))),
                Some(place) => {
                    if let Some(next) = end_turn(&mut conversation, open.remove(place).id) {
                        apply(open.iter_mut().find(|job| job.id == next).unwrap(), JobEvent::Signal(Signal::PredecessorsEnded));
                    }
                }
            }
            for (place, job) in open.iter().enumerate() {
                prop_assert_eq!(job.task().unwrap().is_blocked(), place > 0);
            }
        }
    }
}
