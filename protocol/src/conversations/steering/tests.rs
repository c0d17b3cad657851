//! The turn that untaken steering messages become.

use serde_json::json;

use super::*;
use crate::agents::agent::AgentRegistration;
use crate::conversations::fixture::*;
use crate::limits::Limits;
use crate::tasks::lifecycle::blame::is_failure_excused;
use crate::tasks::lifecycle::event::{JobEvent, WorkerAction};
use crate::tasks::record::questions::{AnswerPermissions, Respondent};
use crate::tasks::record::queue_record::SenderSettings;

const MESSAGES: [&str; 3] = ["taken", "left", "too"];

fn message_id(place: u8) -> MessageId {
    MessageId::from_bytes([place; 16])
}

/// The follow-up of a turn that was sent [`MESSAGES`] and completed after taking those at these
/// places.
fn follow_up(task: Task, taken: &[u8], funds: &mut i64) -> Option<Task> {
    follow_up_by(&SenderSettings::default(), task, taken, funds)
}

fn follow_up_by(
    sender: &SenderSettings,
    task: Task,
    taken: &[u8],
    funds: &mut i64,
) -> Option<Task> {
    follow_up_for(None, sender, task, taken, funds)
}

fn follow_up_for(
    provider: Option<Agent>,
    sender: &SenderSettings,
    task: Task,
    taken: &[u8],
    funds: &mut i64,
) -> Option<Task> {
    let mut conversation = empty_conversation();
    let mut job = append(&mut conversation, task);
    apply(&mut job, JobEvent::Claim(WORKER, None));
    for (place, content) in (0..).zip(MESSAGES) {
        let note = TaskMessage {
            id: message_id(place),
            from_agent_id: Some(CLIENT),
            from_user_id: None,
            content: content.into(),
            inserted_at: Timestamp::default(),
            unread: false,
        };

        let by = AnswerPermissions {
            respondent: Respondent::Client,
            forwarded_question_ids: Vec::new(),
        };
        apply(
            &mut job,
            JobEvent::Message(Box::new(note), by, Box::new(sender.clone())),
        );
    }

    let parts = taken
        .iter()
        .map(|place| StreamPart::new(PartKind::Message).with("id", &message_id(*place)))
        .collect();
    let steered = SteeredTurn {
        task: job.task().unwrap().clone(),
        messages: Vec::new(),
        parts,
        balance: Amount::default(),
        provider: provider.map(Box::new),
    };

    apply(
        &mut job,
        JobEvent::WorkerCall(WORKER, None, WorkerAction::Complete(Json::null())),
    );
    let now = Timestamp::from_unix_ms(5);
    let (turn, _) = steered.into_follow_up_turn(&job, &conversation, funds, true, now)?;
    assert_eq!(turn.if_busy, TurnBusyPolicy::Queue);
    turn.job.task().cloned()
}

fn priced(micros: i64) -> Task {
    let payment = Payment {
        price: Amount::from_micros(micros),
        escrow: EscrowState::Held,
        ..Payment::default()
    };
    Task { payment, ..task(1) }
}

#[test]
fn untaken_messages_become_one_turn_for_any_worker_with_the_same_options() {
    let input = TurnInput {
        options: Some(Json::from_value(&json!({ "model": "m" }))),
        ..TurnInput::from_text("hi".into())
    };
    let next = follow_up(
        Task {
            input: Json::from_value(&input),
            ..task(1)
        },
        &[0],
        &mut 0,
    )
    .unwrap();

    assert_eq!(value(&next.input)["text"], "left\n\ntoo");
    assert_eq!(value(&next.input)["options"], json!({ "model": "m" }));
    assert_eq!(next.status, TaskStatus::Pending);
    assert_eq!(next.provider, NOBODY);
}

#[test]
fn no_turn_follows_if_the_worker_took_every_message() {
    assert_eq!(follow_up(task(1), &[0, 1, 2], &mut 0), None);
}

#[test]
fn the_new_turn_takes_its_price_from_the_funds() {
    let mut funds = 30;
    let next = follow_up(priced(30), &[], &mut funds).unwrap();
    assert_eq!(next.payment.escrow, EscrowState::Held);
    assert_eq!(funds, 0);
}

#[test]
fn a_turn_that_cannot_be_paid_is_failed_and_keeps_the_messages() {
    let mut funds = 29;
    let next = follow_up(priced(30), &[0, 1], &mut funds).unwrap();
    assert_eq!(next.status, TaskStatus::Failed);
    assert_eq!(value(&next.error)["type"], "insufficient_balance");
    assert_eq!(value(&next.input)["text"], "too");
    assert_eq!(next.payment, Payment::default());
    assert_eq!(funds, 29);

    let mut conversation = empty_conversation();
    append(&mut conversation, next);
    assert_eq!(conversation.open_turns, [], "a failed turn holds no other");
}

fn seller() -> Agent {
    let registration: AgentRegistration = parsed(json!({
        "name": "Seller",
        "did": "did:x:1",
        "capabilities": ["code"],
        "pricing_model": "fixed",
        "base_price": 50,
    }));
    registration
        .into_agent(WORKER.agent, None, Timestamp::default(), &Limits::default())
        .unwrap()
}

#[test]
fn the_new_turn_fails_if_another_owner_has_removed_its_handler() {
    let turn = Task {
        capability: "code".into(),
        ..priced(50_000_000)
    };
    let mut departed = Agent {
        capabilities: Vec::new(),
        ..seller()
    };
    departed.record_removals(&seller(), &["code".into()], &Limits::default());
    let own_agent = Agent {
        owner: turn.client_owner,
        ..departed.clone()
    };
    let sender = SenderSettings::default();
    let mut funds = 50_000_000;

    let next = follow_up_for(Some(departed), &sender, turn.clone(), &[], &mut funds).unwrap();
    assert_eq!(value(&next.error)["type"], "capability_mismatch");
    assert_eq!((next.status, funds), (TaskStatus::Failed, 50_000_000));

    let next = follow_up_for(Some(own_agent), &sender, turn, &[], &mut funds).unwrap();
    assert_eq!(next.status, TaskStatus::Pending);
}

#[test]
fn the_new_turn_must_meet_the_current_price_of_its_provider() {
    let seller = seller();
    let sender = SenderSettings::default();
    let mut funds = 50_000_000;

    let provider = Some(seller.clone());
    let next = follow_up_for(provider, &sender, priced(1_000_000), &[0, 1], &mut funds).unwrap();
    assert_eq!(next.status, TaskStatus::Failed);
    assert_eq!(value(&next.error)["type"], "invalid_amount");
    assert_eq!(value(&next.input)["text"], "too");
    assert!(is_failure_excused(&next));
    assert_eq!((next.payment, funds), (Payment::default(), 50_000_000));

    let next = follow_up_for(Some(seller), &sender, priced(50_000_000), &[], &mut funds).unwrap();
    assert_eq!((next.status, funds), (TaskStatus::Pending, 0));
}

#[test]
fn the_turn_has_the_terms_of_its_sender_and_never_the_claims_of_another_token() {
    let of_backend = Task {
        tags: parsed(json!({ "org": "a", "app": "x" })),
        ..task(1)
    };
    let of_user = Task {
        claims: Some(Json::from_value("first")),
        ..of_backend.clone()
    };
    let budget = json!({ "amounts": { "cost": "1" }, "if_spent": "fail" });
    let user = SenderSettings {
        tags: parsed(json!({ "org": "b" })),
        claims: Some(Json::from_value("second")),
        budget: parsed(budget),
    };
    let turn = follow_up_by(&user, of_user.clone(), &[], &mut 0).unwrap();
    assert_eq!(
        (&turn.claims, turn.budget().map(|(budget, _)| budget)),
        (&user.claims, user.budget.as_ref())
    );
    assert_eq!(turn.tags, parsed(json!({ "org": "b" })));
    let by_backend = follow_up(of_user.clone(), &[], &mut 0).unwrap();
    assert_eq!((by_backend.claims, by_backend.tags), (None, of_user.tags));

    let turn = follow_up_by(&user, of_backend, &[], &mut 0).unwrap();
    assert_eq!(turn.tags, parsed(json!({ "org": "b", "app": "x" })));
    assert!(!turn.has_end_users_options());
}
