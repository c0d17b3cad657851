//! Webhook deliveries: queued with their event, claimed exclusively, and settled.

use std::collections::BTreeSet;

use futures_util::StreamExt;
use muster_protocol::agents::account::CredentialOwner;
use muster_protocol::agents::agent::AgentStatus;
use muster_protocol::base::ids::{DeliveryId, WebhookId};
use muster_protocol::base::json::Json;
use muster_protocol::base::time::Timestamp;
use muster_protocol::money::ledger::{self, ChannelSide, LedgerAccount};
use muster_protocol::money::payment_channel::PaymentChannelRecord;
use muster_protocol::money::payment_channel::machine::{
    PaymentChannelAction, PaymentChannelCommand,
};
use muster_protocol::money::payment_channel::request::DisputeRequest;
use muster_protocol::tasks::record::TaskOutcome;
use muster_protocol::webhooks::{
    DeliveryAttempt, LostEvents, PENDING_PER_PARTITION_MAX, Webhook, WebhookAttemptOutcome,
    WebhookDelivery, WebhookEvent, WebhookEventSet,
};

use super::ledger::{amount, credit};
use super::messages::dead_letter;
use super::payments::{accepted, pending, save, step};
use super::transitions::{end_task_by, reassign_task};
use super::{add_agent, at, begin_task, entropy, task, user};
use crate::types::{DeliveryResult, PageRequest, WebhookScope};
use crate::{Store, StoreError};

pub fn webhook(n: u8, owner: CredentialOwner, events: &[&str]) -> Webhook {
    let events: Vec<String> = events.iter().map(|event| (*event).to_owned()).collect();
    Webhook {
        id: WebhookId::new(at(i64::from(n)), entropy(n)),
        owner,
        creator_credential: None,
        lost_events: None,
        url: format!("https://example.com/{n}"),
        secret: format!("secret {n}"),
        events: WebhookEventSet::parse(&events).unwrap(),
        created_at: at(i64::from(n)),
        failing_since: None,
        disabled_at: None,
    }
}

pub fn delivery(n: u8, created: i64) -> WebhookDelivery {
    WebhookDelivery {
        id: DeliveryId::from_bytes([n; 16]),
        event: "webhook.test".into(),
        subject: None,
        data: Json::from_value(&serde_json::json!({ "n": n })),
        created_at: at(created),
        attempts: 0,
    }
}

pub fn settled(
    delivery: &WebhookDelivery,
    next: WebhookAttemptOutcome,
    failing_since: Option<Timestamp>,
) -> DeliveryResult {
    DeliveryResult {
        delivery: delivery.id,
        event: delivery.event.clone(),
        attempt: delivery.attempts + 1,
        attempted: DeliveryAttempt {
            at: at(1),
            status: Some(500),
            error: Some("é".into()),
            duration_ms: 7,
        },
        next,
        failing_since,
        disabled_at: None,
    }
}

/// Claims and settles all due deliveries, and returns each event with its webhook.
pub async fn drain(store: &Store) -> BTreeSet<(WebhookId, String)> {
    let mut found = BTreeSet::new();
    for lease in 1.. {
        let claims = store
            .claim_deliveries(at(10_000), lease, at(20_000), 10, 10)
            .await
            .unwrap();
        if claims.is_empty() {
            break;
        }

        for claim in claims {
            assert!(
                found.insert((claim.webhook.id, claim.delivery.event.clone())),
                "once"
            );
            let done = settled(&claim.delivery, WebhookAttemptOutcome::Delivered, None);
            store
                .settle_delivery(claim.webhook.id, claim.lease, done)
                .await
                .unwrap();
        }
    }

    found
}

/// Lists the webhooks in a scope.
pub async fn listed(store: &Store, whose: WebhookScope) -> Vec<Webhook> {
    store
        .webhooks(
            whose,
            PageRequest {
                limit: 100,
                after: None,
            },
        )
        .await
        .unwrap()
        .items
}

pub async fn webhooks_belong_to_their_owner(store: &Store) {
    store.create_user(user(1)).await.unwrap();
    let agent = add_agent(store, 1, Some(user(1).id)).await;
    let of_agent = CredentialOwner::Agent(agent.id);
    let of_user = CredentialOwner::User(user(1).id);
    let a = webhook(1, of_agent, &[]);
    let b = webhook(2, of_user, &["task.failed"]);
    store.create_webhook(a.clone(), 1).await.unwrap();
    store.create_webhook(b.clone(), 1).await.unwrap();
    assert_eq!(
        store.create_webhook(webhook(3, of_agent, &[]), 1).await,
        Err(StoreError::LimitReached)
    );

    assert_eq!(
        listed(store, WebhookScope::OwnedBy(of_agent)).await,
        std::slice::from_ref(&a)
    );
    assert_eq!(
        listed(store, WebhookScope::OwnedBy(of_user)).await,
        std::slice::from_ref(&b)
    );

    assert_eq!(
        store
            .delete_webhook(WebhookScope::OwnedBy(of_user), a.id)
            .await,
        Err(StoreError::NotFound)
    );
    store.queue_delivery(a.id, delivery(1, 1)).await.unwrap();
    let undelivered = store
        .delete_webhook(WebhookScope::OwnedBy(of_agent), a.id)
        .await;
    assert_eq!(undelivered, Ok(1));

    assert_eq!(
        store
            .delete_webhook(WebhookScope::OwnedBy(of_agent), a.id)
            .await,
        Err(StoreError::NotFound)
    );
    assert_eq!(
        store
            .claim_deliveries(at(10_000), 1, at(20_000), 10, 10)
            .await,
        Ok(Vec::new()),
        "it went along"
    );
    assert_eq!(store.count_agents().await, Ok(1));
}

pub async fn what_happens_is_queued_for_those_it_concerns(store: &Store) {
    for n in 1..=3 {
        store.create_user(user(n)).await.unwrap();
    }

    let client = add_agent(store, 1, Some(user(1).id)).await;
    let provider = add_agent(store, 2, Some(user(2).id)).await;
    let stranger = add_agent(store, 3, Some(user(3).id)).await;
    let hooks = [
        webhook(
            1,
            CredentialOwner::Agent(client.id),
            &["task.created", "task.completed"],
        ),
        webhook(2, CredentialOwner::Agent(provider.id), &[]),
        webhook(3, CredentialOwner::User(user(1).id), &["task.failed"]),
        webhook(
            4,
            CredentialOwner::User(user(2).id),
            &["task.claimed", "agent.status_changed"],
        ),
        webhook(5, CredentialOwner::Agent(stranger.id), &[]),
        webhook(6, CredentialOwner::User(user(3).id), &[]),
    ];

    for hook in &hooks {
        store.create_webhook(hook.clone(), 10).await.unwrap();
    }

    let heard = |expected: &[(usize, &str)]| {
        expected
            .iter()
            .map(|(n, event)| (hooks[n - 1].id, (*event).to_owned()))
            .collect::<BTreeSet<_>>()
    };

    let order = task(1, &client, &provider);
    store.create_task(order.clone(), None).await.unwrap();
    assert_eq!(
        drain(store).await,
        heard(&[(1, "task.created"), (2, "task.created")])
    );

    begin_task(store, order.id, 50).await;
    assert_eq!(
        drain(store).await,
        heard(&[
            (2, "task.claimed"),
            (2, "task.in_progress"),
            (4, "task.claimed")
        ])
    );

    let complete = || {
        let outcome = TaskOutcome::completed(Json::from_value("done"));
        end_task_by(store, order.id, outcome, provider.id, 500)
    };
    complete().await.unwrap();
    assert!(complete().await.is_err());
    assert_eq!(
        drain(store).await,
        heard(&[(1, "task.completed"), (2, "task.completed")])
    );

    // A reassignment is reported to both the old and the new provider.
    let given = task(3, &client, &provider);
    store.create_task(given.clone(), None).await.unwrap();
    drain(store).await;
    let reassign = || reassign_task(store, &given, stranger.id, 550);

    reassign().await.unwrap();
    assert_eq!(
        drain(store).await,
        heard(&[
            (2, "task.cancelled"),
            (5, "task.created"),
            (6, "task.created")
        ])
    );

    reassign().await.unwrap();
    assert_eq!(drain(store).await, heard(&[]), "it is the same again");
    let failed = muster_protocol::tasks::record::Task {
        status: muster_protocol::tasks::record::TaskStatus::Failed,
        ..task(2, &client, &provider)
    };
    store.create_task(failed, None).await.unwrap();

    let expected = [
        (1, "task.created"),
        (2, "task.created"),
        (2, "task.failed"),
        (3, "task.failed"),
    ];
    assert_eq!(drain(store).await, heard(&expected));
    store
        .set_agent_status(provider.id, AgentStatus::Suspended, at(600))
        .await
        .unwrap();

    assert_eq!(
        drain(store).await,
        heard(&[(2, "agent.status_changed"), (4, "agent.status_changed")])
    );
}

pub async fn money_disputes_and_dead_letters_are_queued(store: &Store) {
    for n in 1..=2 {
        store.create_user(user(n)).await.unwrap();
    }
    let a = add_agent(store, 1, Some(user(1).id)).await.id;
    let b = add_agent(store, 2, Some(user(2).id)).await.id;
    let stranger = add_agent(store, 3, None).await.id;
    let hooks = [
        webhook(1, CredentialOwner::Agent(a), &[]),
        webhook(
            2,
            CredentialOwner::Agent(b),
            &["payment.confirmed", "task.disputed", "message.dead_letter"],
        ),
        webhook(
            3,
            CredentialOwner::User(user(1).id),
            &[
                "payment.deposited",
                "withdrawal.processed",
                "payment.disputed",
            ],
        ),
        webhook(4, CredentialOwner::User(user(2).id), &["payment.deposited"]),
        webhook(5, CredentialOwner::Agent(stranger), &[]),
    ];
    for hook in &hooks {
        store.create_webhook(hook.clone(), 10).await.unwrap();
    }
    let heard = |expected: &[(usize, &str)]| {
        expected
            .iter()
            .map(|(n, event)| (hooks[n - 1].id, (*event).to_owned()))
            .collect::<BTreeSet<_>>()
    };
    let deposit = credit(LedgerAccount::Agent(a), "10", "a");
    assert_eq!(store.post_entry(deposit.clone()).await, Ok(None));
    assert_eq!(
        drain(store).await,
        heard(&[(1, "payment.deposited"), (3, "payment.deposited")])
    );
    assert_eq!(store.post_entry(deposit.clone()).await, Ok(Some(deposit)));
    assert_eq!(
        drain(store).await,
        heard(&[]),
        "the same again moves nothing"
    );
    let of_user = credit(LedgerAccount::User(user(2).id), "1", "u");
    store.post_entry(of_user).await.unwrap();
    assert_eq!(
        drain(store).await,
        heard(&[(4, "payment.deposited")]),
        "its own account, no agent's"
    );
    let debit = |text| ledger::debit(LedgerAccount::Agent(a), amount(text), text, None, at(1));
    assert!(store.post_entry(debit("11")).await.is_err());
    assert_eq!(
        drain(store).await,
        heard(&[]),
        "what is refused is not told"
    );
    store.post_entry(debit("1")).await.unwrap();
    assert_eq!(
        drain(store).await,
        heard(&[(1, "withdrawal.processed"), (3, "withdrawal.processed")])
    );

    let (mut channel, entry) = pending(1, a, b, ("4", "0"));
    store
        .create_payment_channel(channel.clone(), entry, 10)
        .await
        .unwrap();
    let change = accepted(&channel);
    save(store, &channel, &change).await.unwrap();
    assert_eq!(
        drain(store).await,
        heard(&[]),
        "money is held, nobody is paid"
    );
    channel = change.after;
    let entry = channel
        .accounts()
        .transfer(ChannelSide::A, amount("1"), 1, at(3));
    let after = PaymentChannelRecord {
        version: channel.version + 1,
        nonce: 1,
        ..channel.clone()
    };
    let late = store
        .save_payment_channel(
            channel.version + 7,
            after.clone(),
            Some(entry.clone()),
            None,
        )
        .await;
    assert_eq!(late, Err(StoreError::Conflict));
    assert_eq!(drain(store).await, heard(&[]));
    store
        .save_payment_channel(channel.version, after.clone(), Some(entry), None)
        .await
        .unwrap();
    assert_eq!(
        drain(store).await,
        heard(&[(1, "payment.confirmed"), (2, "payment.confirmed")])
    );
    let objection = DisputeRequest {
        reason: "why".into(),
        evidence: Json::null(),
        key: None,
    };
    let change = step(
        &after,
        &PaymentChannelCommand::Party(b, PaymentChannelAction::Dispute(objection)),
    );
    save(store, &after, &change).await.unwrap();
    assert!(save(store, &after, &change).await.is_err());
    let disputed = [
        (1, "payment.disputed"),
        (1, "task.disputed"),
        (2, "task.disputed"),
        (3, "payment.disputed"),
    ];
    assert_eq!(drain(store).await, heard(&disputed));

    dead_letter(store, a, b).await;
    assert_eq!(
        drain(store).await,
        heard(&[(1, "message.dead_letter"), (2, "message.dead_letter")])
    );
}

pub async fn one_sender_has_a_webhook_at_a_time(store: &Store) {
    let agent = add_agent(store, 1, None).await;
    let hook = webhook(1, CredentialOwner::Agent(agent.id), &[]);
    store.create_webhook(hook.clone(), 10).await.unwrap();
    for (n, created) in [(1, 100), (2, 200)] {
        store
            .queue_delivery(hook.id, delivery(n, created))
            .await
            .unwrap();

        // The same delivery cannot be queued twice.
        assert!(
            store
                .queue_delivery(hook.id, delivery(n, created))
                .await
                .is_err()
        );
    }

    let claims = store
        .claim_deliveries(at(300), 1, at(1_000), 10, 10)
        .await
        .unwrap();
    assert_eq!(claims.len(), 1);
    assert_eq!(claims[0].delivery, delivery(1, 100), "the oldest");
    assert_eq!(claims[0].webhook, hook);
    assert_eq!(
        store.claim_deliveries(at(999), 2, at(2_000), 10, 10).await,
        Ok(Vec::new()),
        "held"
    );

    // The first lease has expired, so another node can claim the delivery.
    let again = store
        .claim_deliveries(at(1_000), 3, at(2_000), 10, 10)
        .await
        .unwrap();
    assert_eq!(again[0].delivery, delivery(1, 100));

    let late = store
        .settle_delivery(
            hook.id,
            1,
            settled(&claims[0].delivery, WebhookAttemptOutcome::Delivered, None),
        )
        .await;
    assert_eq!(late, Err(StoreError::Conflict));

    let retry = settled(
        &again[0].delivery,
        WebhookAttemptOutcome::Retry(at(5_000)),
        Some(at(1)),
    );
    store.settle_delivery(hook.id, 3, retry).await.unwrap();
    let second = store
        .claim_deliveries(at(1_100), 4, at(2_000), 10, 10)
        .await
        .unwrap();
    assert_eq!(
        second[0].delivery,
        delivery(2, 200),
        "while the first waits"
    );

    assert_eq!(second[0].webhook.failing_since, Some(at(1)));
    let done = settled(&second[0].delivery, WebhookAttemptOutcome::Delivered, None);
    store.settle_delivery(hook.id, 4, done).await.unwrap();
    assert_eq!(
        store
            .claim_deliveries(at(4_999), 5, at(9_000), 10, 10)
            .await,
        Ok(Vec::new())
    );

    let first = store
        .claim_deliveries(at(5_000), 6, at(9_000), 10, 10)
        .await
        .unwrap();
    assert_eq!(
        first[0].delivery,
        WebhookDelivery {
            attempts: 1,
            ..delivery(1, 100)
        }
    );

    assert_eq!(first[0].webhook.failing_since, None);
    let log = store.attempts_of(hook.id, 10).await.unwrap();
    let outcomes: Vec<_> = log
        .iter()
        .map(|entry| (entry.attempt, entry.outcome.as_str()))
        .collect();
    assert_eq!(outcomes, [(1, "delivered"), (1, "retry")]);
    assert_eq!(
        log[1].attempted,
        settled(&delivery(1, 100), WebhookAttemptOutcome::Dead, None).attempted
    );
}

pub async fn what_is_tried_again_stands_behind_what_never_was(store: &Store) {
    let agent = add_agent(store, 1, None).await;
    let hook = webhook(1, CredentialOwner::Agent(agent.id), &[]);
    store.create_webhook(hook.clone(), 10).await.unwrap();
    let mut lease = 0;
    let mut claimed = async |now: i64, next: WebhookAttemptOutcome| {
        lease += 1;
        let claims = store
            .claim_deliveries(at(now), lease, at(now + 1_000), 10, 10)
            .await
            .unwrap();
        let delivery = claims[0].delivery.clone();
        store
            .settle_delivery(hook.id, lease, settled(&delivery, next, None))
            .await
            .unwrap();
        (delivery.id.as_bytes()[0], delivery.attempts)
    };

    store
        .queue_delivery(hook.id, delivery(1, 100))
        .await
        .unwrap();
    assert_eq!(
        claimed(100, WebhookAttemptOutcome::Retry(at(200))).await,
        (1, 0)
    );

    for (n, created) in [(2, 300), (3, 301)] {
        store
            .queue_delivery(hook.id, delivery(n, created))
            .await
            .unwrap();
    }

    assert_eq!(
        claimed(400, WebhookAttemptOutcome::Retry(at(500))).await,
        (2, 0),
        "the first has been due for longer"
    );
    assert_eq!(claimed(600, WebhookAttemptOutcome::Delivered).await, (3, 0));
    assert_eq!(claimed(600, WebhookAttemptOutcome::Delivered).await, (1, 1));
    assert_eq!(claimed(600, WebhookAttemptOutcome::Delivered).await, (2, 1));
}

pub async fn a_webhook_given_up_takes_nothing_and_bounds_hold(store: &Store) {
    let agent = add_agent(store, 1, None).await;
    let hook = webhook(1, CredentialOwner::Agent(agent.id), &[]);
    let other = webhook(2, CredentialOwner::Agent(agent.id), &[]);
    store.create_webhook(hook.clone(), 10).await.unwrap();
    store.create_webhook(other.clone(), 10).await.unwrap();

    for n in 0..110_u8 {
        store.queue_delivery(hook.id, delivery(n, 1)).await.unwrap();
        let lease = u64::from(n) + 1;
        let claims = store
            .claim_deliveries(at(10), lease, at(1_000), 10, 10)
            .await
            .unwrap();
        let done = settled(
            &claims[0].delivery,
            WebhookAttemptOutcome::Dead,
            Some(at(1)),
        );
        store.settle_delivery(hook.id, lease, done).await.unwrap();
    }

    let log = store.attempts_of(hook.id, 1_000).await.unwrap();
    assert_eq!(
        (log.len(), log[0].delivery),
        (100, DeliveryId::from_bytes([109; 16]))
    );

    for n in [120, 121] {
        store.queue_delivery(hook.id, delivery(n, 1)).await.unwrap();
    }

    let claims = store
        .claim_deliveries(at(10), 500, at(1_000), 10, 10)
        .await
        .unwrap();
    let mut end = settled(
        &claims[0].delivery,
        WebhookAttemptOutcome::Dead,
        Some(at(1)),
    );
    end.disabled_at = Some(at(20));
    store.settle_delivery(hook.id, 500, end).await.unwrap();
    assert_eq!(
        listed(
            store,
            WebhookScope::OwnedBy(CredentialOwner::Agent(agent.id))
        )
        .await[0]
            .disabled_at,
        Some(at(20))
    );

    let late = store.queue_delivery(hook.id, delivery(122, 1)).await;
    assert_eq!(
        late,
        Err(StoreError::LimitReached),
        "nobody would ever send it"
    );

    store
        .create_task(task(1, &agent, &agent), None)
        .await
        .unwrap();
    let claims = store
        .claim_deliveries(at(10_000), 501, at(20_000), 10, 10)
        .await
        .unwrap();
    assert_eq!(
        claims
            .iter()
            .map(|claim| claim.webhook.id)
            .collect::<Vec<_>>(),
        [other.id]
    );
}

pub async fn a_queue_has_a_bound(store: &Store) {
    let agent = add_agent(store, 1, None).await;
    let owner = CredentialOwner::Agent(agent.id);
    let hook = webhook(1, owner, &[]);
    store.create_webhook(hook.clone(), 10).await.unwrap();

    // Fill the partition into which the event about this task will fall.
    let order = task(1, &agent, &agent);
    let event = WebhookEvent::for_task(&order, true).remove(0);
    let neighbour = |n: usize| {
        let mut id = *event.delivery_id(hook.id).as_bytes();
        id[8..].copy_from_slice(&n.to_be_bytes());
        WebhookDelivery {
            id: DeliveryId::from_bytes(id),
            ..delivery(0, 1)
        }
    };
    let queued = futures_util::stream::iter(0..PENDING_PER_PARTITION_MAX)
        .map(|n| store.queue_delivery(hook.id, neighbour(n)))
        .buffer_unordered(64)
        .filter(|queued| std::future::ready(queued.is_ok()))
        .count();
    assert_eq!(queued.await, PENDING_PER_PARTITION_MAX);

    let extra = neighbour(PENDING_PER_PARTITION_MAX);
    assert_eq!(
        store.queue_delivery(hook.id, extra.clone()).await,
        Err(StoreError::LimitReached)
    );

    // The task is created although the queue is full, and the loss of its event is recorded.
    store.create_task(order, None).await.unwrap();
    store.total_lost_deliveries(at(5_000)).await.unwrap();
    let stored = store.webhook(WebhookScope::Everybody, hook.id).await;
    assert_eq!(stored.unwrap().lost_events, Some(LostEvents::one(event.at)));

    let troubled = store
        .troubled_accounts(at(1), at(4_999), at(5_000), 10)
        .await
        .unwrap();
    assert_eq!(troubled.with_late_webhooks, [owner]);
    assert_eq!(troubled.with_lost_events, [owner]);
    let calm = store
        .troubled_accounts(at(0), at(5_000), at(5_000), 10)
        .await
        .unwrap();
    assert!(calm.with_late_webhooks.is_empty() && calm.with_lost_events.is_empty());

    // Settling a delivery makes room for another.
    let claims = store
        .claim_deliveries(at(10_000), 1, at(20_000), 1, 10)
        .await
        .unwrap();
    let done = settled(&claims[0].delivery, WebhookAttemptOutcome::Delivered, None);
    store.settle_delivery(hook.id, 1, done).await.unwrap();
    store.queue_delivery(hook.id, extra).await.unwrap();

    // A webhook with a long backlog is gone at once, and its deliveries are purged later.
    let spread = |n: u128| WebhookDelivery {
        id: DeliveryId::from_bytes(n.to_le_bytes()),
        ..delivery(0, 1)
    };
    futures_util::stream::iter(0..2_100)
        .map(|n| store.queue_delivery(hook.id, spread(n)))
        .buffer_unordered(64)
        .count()
        .await;
    store
        .delete_webhook(WebhookScope::Everybody, hook.id)
        .await
        .unwrap();
    assert_eq!(listed(store, WebhookScope::Everybody).await, []);
    assert!(drain(store).await.is_empty());
    assert!(store.purge_webhooks(at(1), 10_000).await.unwrap() > 2_000);
    assert_eq!(store.purge_webhooks(at(1), 10_000).await, Ok(0));
}
