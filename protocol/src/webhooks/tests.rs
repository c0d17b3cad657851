//! Tests of webhook payloads and the retry schedule.

use super::*;
use crate::base::amount::Amount;
use crate::base::ids::{AgentId, TaskId, UserId};
use crate::money::ledger::{self, LedgerAccount, LedgerEntry};
use crate::tasks::fixture::TaskBuilder;
use crate::tasks::record::Task;

fn at(ms: i64) -> Timestamp {
    Timestamp::from_unix_ms(1_700_000_000_000 + ms)
}

fn webhook() -> Webhook {
    Webhook {
        id: WebhookId::new(at(0), [1; 10]),
        owner: CredentialOwner::Agent(AgentId::from_bytes([1; 16])),
        creator_credential: None,
        lost_events: None,
        url: "https://example.com/hook?token=hidden".into(),
        secret: "whsec_hidden".into(),
        events: WebhookEventSet::parse(&[]).unwrap(),
        created_at: at(0),
        failing_since: None,
        disabled_at: None,
    }
}

fn delivery(attempts: u32) -> WebhookDelivery {
    WebhookDelivery {
        id: DeliveryId::from_bytes([7; 16]),
        event: "task.created".into(),
        subject: None,
        data: Json::from_value(&serde_json::json!({ "n": 1 })),
        created_at: at(0),
        attempts,
    }
}

fn task(status: TaskStatus, output: Option<Json>) -> Task {
    Task {
        status,
        input: Json::from_value("secret input"),
        output,
        updated_at: at(5),
        ..TaskBuilder::new(TaskId::new(at(0), [0; 10]), AgentId::from_bytes([1; 16]))
            .owned_by(Some(UserId::from_bytes([3; 16])))
            .created_at(at(0))
            .for_provider(AgentId::from_bytes([2; 16]))
    }
}

fn answered(status: Option<u16>) -> DeliveryAttempt {
    DeliveryAttempt {
        at: at(10),
        status,
        error: None,
        duration_ms: 1,
    }
}

#[test]
fn events_have_names_and_unknown_ones_are_refused() {
    let all = WebhookEventSet::parse(&[]).unwrap();
    assert_eq!(
        all.names().len(),
        WebhookEventKind::ALL.len() - 1,
        "but for the test"
    );

    let some = WebhookEventSet::parse(&["task.created".into(), "task.failed".into()]).unwrap();
    assert_eq!(some.names(), ["task.created", "task.failed"]);
    assert_eq!(WebhookEventSet::from_bits(some.bits()), some);
    for bad in ["task.exploded", "", "webhook.test", "TASK.CREATED"] {
        let refusal = WebhookEventSet::parse(&[bad.into()]).unwrap_err();
        assert_eq!(
            (refusal.code, refusal.field.as_deref()),
            (ErrorCode::InvalidPayload, Some("events"))
        );
    }
}

#[test]
fn what_is_sent_is_one_document_with_a_stable_id_and_without_what_is_long() {
    let events = |status, is_new| {
        let happenings = WebhookEvent::for_task(&task(status, None), is_new);
        happenings
            .iter()
            .map(|happening| happening.event.as_str())
            .collect::<Vec<_>>()
    };
    assert_eq!(events(TaskStatus::Pending, true), ["task.created"]);
    assert_eq!(
        events(TaskStatus::Failed, true),
        ["task.created", "task.failed"]
    );

    assert_eq!(
        events(TaskStatus::InProgress, false),
        ["task.claimed", "task.in_progress"]
    );
    assert_eq!(events(TaskStatus::Cancelled, false), ["task.cancelled"]);
    let long = Json::from_value(&"x".repeat(OUTPUT_BYTES_MAX));
    for (output, is_omitted) in [(Json::from_value("done"), false), (long, true)] {
        let done = task(TaskStatus::Completed, Some(output));
        let [happening] = &WebhookEvent::for_task(&done, false)[..] else {
            panic!("one")
        };

        let data: serde_json::Value = happening.data.parse().unwrap();
        assert_eq!(data["output_omitted"], is_omitted);
        assert_eq!(data["task"]["output"].is_null(), is_omitted);
        assert!(data["task"]["input"].is_null());
        assert!(happening.data.as_bytes().len() < 2 * OUTPUT_BYTES_MAX);
        let again = &WebhookEvent::for_task(&done, false)[0];
        assert_eq!(
            happening.delivery_id(webhook().id),
            again.delivery_id(webhook().id)
        );
        let other = WebhookId::new(at(0), [2; 10]);
        assert_ne!(
            happening.delivery_id(webhook().id),
            happening.delivery_id(other)
        );
    }

    let body = delivery(0).body(None);
    let expected = r#"{"id":"07070707-0707-0707-0707-070707070707","event_id":"07070707-0707-0707-0707-070707070707","event":"task.created","created_at":"2023-11-14T22:13:20.000Z","data":{"n":1}}"#;
    assert_eq!(body.as_str(), expected);
    assert!(!format!("{:?}", webhook()).contains("hidden"));
}

/// The bits are stored with each webhook.
#[test]
fn events_keep_their_bits() {
    let bits: Vec<_> = WebhookEventKind::ALL
        .iter()
        .map(|kind| (kind.as_str(), kind.bit().trailing_zeros()))
        .collect();
    assert_eq!(bits[0], ("task.created", 0));
    assert_eq!(
        bits[11..14],
        [
            ("message.dead_letter", 11),
            ("webhook.test", 12),
            ("payment.disputed", 13)
        ]
    );

    assert_eq!(
        bits[14..],
        [
            ("task.stalled", 14),
            ("task.resumed", 15),
            ("task.requeued", 16),
            ("task.dead_letter", 17),
            ("task.input_needed", 18),
            ("task.refunded", 19),
            ("task.dispute_opened", 20),
            ("task.dispute_closed", 21),
            ("message.expired", 22),
            ("schedule.deleted_with_conversation", 23),
            ("team.escalated", 24)
        ]
    );
}

#[test]
fn money_is_told_to_whose_it_is() {
    let client = AgentId::from_bytes([1; 16]);
    let provider = AgentId::from_bytes([2; 16]);
    let user = UserId::from_bytes([3; 16]);
    let amount = |text| Amount::parse(text).unwrap();
    let told = |entry: &LedgerEntry| {
        let happening = WebhookEvent::for_ledger_entry(entry)?;
        assert!(WebhookEvent::may_have_event(entry.kind));
        assert_eq!(happening.subject, *entry.id.as_bytes());
        let data: serde_json::Value = happening.data.parse().unwrap();
        Some((
            happening.event.as_str(),
            happening.agents,
            happening.users,
            data["payment"].clone(),
        ))
    };

    let credit = ledger::credit(
        LedgerAccount::Agent(client),
        amount("2"),
        "x",
        Some("bill".into()),
        at(0),
    );
    let (event, agents, users, payment) = told(&credit).unwrap();
    assert_eq!(
        (event, agents, users),
        ("payment.deposited", vec![client], vec![])
    );

    assert_eq!(
        (&payment["amount"], &payment["reference"]),
        (&"2".into(), &"bill".into())
    );
    assert!(payment.get("user_id").is_none() && payment.get("fee").is_none());
    let debit = ledger::debit(LedgerAccount::User(user), amount("3"), "x", None, at(0));
    let (event, agents, users, payment) = told(&debit).unwrap();
    assert_eq!(
        (event, agents, users),
        ("withdrawal.processed", vec![], vec![user])
    );

    assert_eq!(payment["amount"], "3", "not below nothing");
    let payment = crate::tasks::record::payment::Payment {
        price: Some(amount("4")),
        fee: amount("1"),
        escrow: crate::tasks::record::payment::EscrowState::Held,
        ..crate::tasks::record::payment::Payment::default()
    };

    let held = Task {
        payment,
        ..task(TaskStatus::InProgress, None)
    };
    let release = crate::tasks::escrow::settlement_entry(&held, TaskStatus::Completed, at(0));
    let (event, agents, _, payment) = told(&release).unwrap();
    assert_eq!(
        (event, agents),
        ("payment.confirmed", vec![client, provider])
    );

    assert_eq!(
        (&payment["amount"], &payment["fee"]),
        (&"4".into(), &"1".into())
    );
    let hold = ledger::escrow_hold(held.id, client, amount("4"), at(0));
    assert!(told(&hold).is_none() && !WebhookEvent::may_have_event(hold.kind));
    let refund = crate::tasks::escrow::settlement_entry(&held, TaskStatus::Failed, at(0));
    assert!(told(&refund).is_none() && !WebhookEvent::may_have_event(refund.kind));
}

#[test]
fn pauses_double_to_a_bound_and_an_end() {
    let settings = WebhookSettings::default();
    let webhook = webhook();
    let pause = |attempts, chance| {
        let now = at(0);
        match after_attempt(
            &settings,
            &webhook,
            &delivery(attempts),
            &answered(Some(500)),
            None,
            now,
            chance,
        )
        .0
        {
            WebhookAttemptOutcome::Retry(due) => Some(due.ms_since(now)),
            WebhookAttemptOutcome::Delivered => panic!("it did not arrive"),
            WebhookAttemptOutcome::Dead => None,
        }
    };

    assert_eq!((pause(0, 0), pause(0, 255)), (Some(750), Some(1_250)));
    assert_eq!((pause(1, 0), pause(3, 0)), (Some(1_500), Some(6_000)));
    assert_eq!(pause(10, 0), Some(768_000));
    assert_eq!(pause(11, 0), Some(1_536_000), "half an hour is not the end");
    assert_eq!(pause(59, 0), None, "there is a bound all the same");
    let patient = WebhookSettings {
        attempts_max: 100,
        ..settings.clone()
    };

    let late = |created: i64, attempts| {
        let delivery = WebhookDelivery {
            created_at: at(created),
            ..delivery(attempts)
        };
        after_attempt(
            &patient,
            &webhook,
            &delivery,
            &answered(None),
            None,
            at(0),
            0,
        )
        .0
    };

    assert_eq!(
        late(0, 50),
        WebhookAttemptOutcome::Retry(at(2_700_000)),
        "an hour less a quarter, never more"
    );
    assert_eq!(late(-86_400_000, 1), WebhookAttemptOutcome::Dead);
}

/// A receiver that says when to come back is not called before, nor later than the longest pause
/// allows.
#[test]
fn a_receiver_says_when_it_is_tried_again() {
    let settings = WebhookSettings::default();
    let pause = |attempts, wait_ms| {
        let wait_ms = Some(wait_ms);
        match after_attempt(
            &settings,
            &webhook(),
            &delivery(attempts),
            &answered(Some(429)),
            wait_ms,
            at(0),
            0,
        )
        .0
        {
            WebhookAttemptOutcome::Retry(due) => due.ms_since(at(0)),
            other => panic!("{other:?}"),
        }
    };

    assert_eq!(
        (pause(0, 60_000), pause(0, 0), pause(3, 1_000)),
        (60_000, 750, 6_000)
    );
    assert_eq!(pause(0, u64::MAX), 3_600_000);
}

/// The settings promise a day, whatever the pauses come to.
#[test]
fn a_delivery_is_tried_for_as_long_as_is_said() {
    let settings = WebhookSettings::default();
    let webhook = webhook();
    for chance in [0, 100, 255] {
        let mut tried = delivery(0);
        let mut now = at(0);

        // Each attempt takes as long as it may.
        let took_ms = i64::try_from(settings.timeout_ms).unwrap();
        let mut attempts = vec![0];
        loop {
            let ended = now.plus_ms(took_ms);
            match after_attempt(
                &settings,
                &webhook,
                &tried,
                &answered(None),
                None,
                ended,
                chance,
            )
            .0
            {
                WebhookAttemptOutcome::Retry(due) => now = due.max(ended),
                WebhookAttemptOutcome::Delivered => panic!("it did not arrive"),
                WebhookAttemptOutcome::Dead => break,
            }

            tried.attempts += 1;
            attempts.push(now.ms_since(at(0)));
        }

        assert_eq!(
            attempts.last(),
            Some(&settings.keep_trying_ms),
            "the last one at the end of the day: {attempts:?}"
        );
        assert!(
            attempts.len() < usize::try_from(settings.attempts_max).unwrap(),
            "{}",
            attempts.len()
        );

        assert!(
            attempts
                .windows(2)
                .all(|pair| pair[1] - pair[0] <= 5 * 3_600_000 / 4 + took_ms),
            "{attempts:?}"
        );
    }
}

#[test]
fn parts_are_looked_for_by_their_first_and_last_id() {
    let (first, last) = partition_range(DeliveryId::from_bytes([7; 16]));
    assert_eq!(first[..2], [7, 0]);
    assert_eq!(last[..2], [7, 63]);
    assert!(first[2..] == [0; 14] && last[2..] == [255; 14]);
}

/// Whom a task is taken from, and whom it is given to, are told as they are on their sockets.
#[test]
fn a_task_that_is_given_to_another_is_told_to_both() {
    let before = AgentId::from_bytes([9; 16]);
    let given = task(TaskStatus::Pending, None);
    let told: Vec<_> = WebhookEvent::for_reassignment(&given, before)
        .into_iter()
        .map(|one| (one.event.as_str(), one.agents, one.users))
        .collect();
    assert_eq!(
        told,
        [
            ("task.cancelled", vec![before], vec![]),
            ("task.created", vec![given.provider], vec![])
        ]
    );

    assert!(
        WebhookEvent::for_reassignment(&given, given.provider).is_empty(),
        "it stays where it is"
    );
}

#[test]
fn arriving_is_2xx_and_who_fails_for_days_is_disabled() {
    let settings = WebhookSettings::default();
    for (status, arrives) in [
        (Some(200), true),
        (Some(204), true),
        (Some(301), false),
        (Some(199), false),
        (None, false),
    ] {
        assert_eq!(answered(status).is_success(), arrives, "{status:?}");
    }

    let failing = |since: Option<i64>| {
        let webhook = Webhook {
            failing_since: since.map(at),
            ..webhook()
        };
        after_attempt(
            &settings,
            &webhook,
            &delivery(0),
            &answered(Some(503)),
            None,
            at(20),
            0,
        )
    };

    let (next, since, disabled) = failing(None);
    assert_eq!((since, disabled), (Some(at(10)), false));
    assert!(matches!(next, WebhookAttemptOutcome::Retry(_)));
    assert_eq!(
        failing(Some(-3 * 86_400_000)),
        (WebhookAttemptOutcome::Dead, Some(at(-3 * 86_400_000)), true)
    );

    let webhook = Webhook {
        failing_since: Some(at(-1)),
        ..webhook()
    };
    let arrived = after_attempt(
        &settings,
        &webhook,
        &delivery(3),
        &answered(Some(202)),
        None,
        at(20),
        0,
    );
    assert_eq!(arrived, (WebhookAttemptOutcome::Delivered, None, false));
}
