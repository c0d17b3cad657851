//! Handoffs are atomic with their message, task and payment, and are answered once.

use muster_protocol::base::amount::Amount;
use muster_protocol::base::ids::{ConversationId, MessageId, TaskId};
use muster_protocol::base::json::Json;
use muster_protocol::messages::handoff::{Handoff, HandoffResponse, NOT_ANSWERED_REASON};
use muster_protocol::messages::message::{
    AgentMessage, DeliveryGuarantee, MessageStatus, MessageVerdict,
};
use muster_protocol::money::ledger::LedgerAccount;
use muster_protocol::signing::statement::Digest;
use muster_protocol::tasks::lifecycle::event::Signal;
use muster_protocol::tasks::record::payment::{EscrowState, Payment};
use muster_protocol::tasks::record::queue_record::{HandoffStage, QueueRecord};
use muster_protocol::tasks::record::{Task, TaskOutcome, TaskStatus};

use super::decoys::{add_turn, cancel};
use super::{add_agent, agent, at, begin_task, cancel_task, end_task, entropy, ledger, task};
use crate::types::{LockPolicy, MessageAcceptance, MessageSettlement, MessageToStore};
use crate::{Store, StoreError};

const CONTEXT: &str = r#"{ "z":1.50,  "a":[1e400,"\u0000é"],"z":2 }"#;

fn amount(text: &str) -> Amount {
    Amount::parse(text).unwrap()
}

/// Builds a handoff from agent 1 to agent 2, with its own idempotency key.
fn handed(n: u8, price: Option<&str>) -> (MessageToStore, Task, Handoff) {
    let from = agent(1, None);
    let to = agent(2, None);
    let price = price.map(amount);
    let task = task(n, &from, &to);
    let mut task = Task {
        payment: Payment::new(price, None, 0, true).unwrap(),
        ..task
    };
    task.queue.handoff = Some(HandoffStage::Offered);

    let id = MessageId::new(at(i64::from(n)), entropy(n));
    let message = AgentMessage {
        id,
        from: from.id,
        to: to.id,
        kind: "task_handoff".into(),
        payload: Some(Json::from_value(&serde_json::json!({ "n": n }))),
        version: "1.1.0".into(),
        guarantee: DeliveryGuarantee::ExactlyOnce,
        dedup_key: Some("key".into()),
        signature: None,
        status: MessageStatus::Queued,
        reason: None,
        retries: 0,
        delivered_at: None,
        acknowledged_at: None,
        inserted_at: at(i64::from(n)),
        expires_at: at(1_000_000),
    };

    let handoff = Handoff {
        message: id,
        task: task.id,
        parent: None,
        from: from.id,
        to: to.id,
        context: Some(serde_json::from_str(CONTEXT).unwrap()),
        required_capabilities: vec!["code".into(), "c\u{0}\"".into()],
        price,
        created_at: at(i64::from(n)),
        accepted_at: None,
        declined_at: None,
        reason: None,
    };

    let key = format!("key {n}");
    let once = Some((key, Digest::hash_of(b"same")));
    (
        MessageToStore {
            message,
            idempotency: once,
            chain_depth: 0,
            purchase_max: None,
            key_seed: None,
        },
        task,
        handoff,
    )
}

async fn available(store: &Store, n: u8) -> [Amount; 2] {
    let balance = store
        .balance(LedgerAccount::Agent(agent(n, None).id))
        .await
        .unwrap();
    [balance.available, balance.escrow]
}

async fn credit(store: &Store, text: &str) {
    let entry = ledger::credit(LedgerAccount::Agent(agent(1, None).id), text, "given");
    assert_eq!(store.post_entry(entry).await, Ok(None));
}

pub async fn handoffs_happen_whole_or_not_at_all(store: &Store) {
    for n in 1..=2 {
        add_agent(store, n, None).await;
    }
    credit(store, "5").await;
    let (message, task, handoff) = handed(1, Some("3"));
    let accepted = store
        .create_handoff(message.clone(), task.clone(), handoff.clone())
        .await;
    assert_eq!(accepted, Ok(MessageAcceptance::New));
    assert_eq!(store.handoff(handoff.message).await, Ok(handoff.clone()));
    assert_eq!(
        store
            .handoff(handoff.message)
            .await
            .unwrap()
            .context
            .unwrap()
            .as_str(),
        CONTEXT
    );
    assert_eq!(
        store.handoff_of_task(task.id).await,
        Ok(Some(handoff.clone()))
    );
    assert_eq!(store.task(task.id).await, Ok(task.clone()));
    assert_eq!(
        store.message(handoff.message).await,
        Ok(message.message.clone())
    );
    assert_eq!(available(store, 1).await, [amount("2"), amount("3")]);

    // A repeat with the same idempotency key returns the first message, and stores nothing.
    let (again, other_task, other) = handed(2, Some("1"));
    let again = MessageToStore {
        idempotency: message.idempotency.clone(),
        ..again
    };
    let known = store
        .create_handoff(again.clone(), other_task.clone(), other.clone())
        .await;
    assert_eq!(
        known,
        Ok(MessageAcceptance::Duplicate(Box::new(message.message)))
    );
    let once = again
        .idempotency
        .clone()
        .map(|(key, _)| (key, Digest::hash_of(b"other")));
    let mismatch = MessageToStore {
        idempotency: once,
        ..again
    };
    assert_eq!(
        store
            .create_handoff(mismatch, other_task.clone(), other.clone())
            .await,
        Ok(MessageAcceptance::Mismatch)
    );
    assert_eq!(store.task(other_task.id).await, Err(StoreError::NotFound));
    assert_eq!(available(store, 1).await, [amount("2"), amount("3")]);

    // If the balance is too low, neither the task nor the message is stored.
    let (message, task, handoff) = handed(3, Some("2.000001"));
    let short = store
        .create_handoff(message.clone(), task.clone(), handoff.clone())
        .await;
    assert_eq!(short, Err(StoreError::InsufficientBalance(amount("2"))));
    assert_eq!(store.task(task.id).await, Err(StoreError::NotFound));
    assert_eq!(
        store.message(message.message.id).await,
        Err(StoreError::NotFound)
    );
    assert_eq!(
        store.handoff(handoff.message).await,
        Err(StoreError::NotFound)
    );
    assert_eq!(store.handoff_of_task(task.id).await, Ok(None));
    let waiting = store
        .mailbox_size(agent(2, None).id, 10, (9, 9_999))
        .await
        .map(|waiting| waiting.messages);
    assert_eq!(waiting, Ok(1), "the first alone");
}

pub async fn handoffs_are_answered_once(store: &Store) {
    for n in 1..=2 {
        add_agent(store, n, None).await;
    }
    credit(store, "10").await;
    let mut ids = Vec::new();
    for n in 1..=3 {
        let (message, task, handoff) = handed(n, Some("2"));
        store
            .create_handoff(message, task, handoff.clone())
            .await
            .unwrap();
        ids.push(handoff);
    }
    let unknown = MessageId::new(at(0), entropy(9));
    assert_eq!(
        store
            .answer_handoff(unknown, HandoffResponse::Accept, at(5))
            .await,
        Err(StoreError::NotFound)
    );
    let accepted = store
        .answer_handoff(ids[0].message, HandoffResponse::Accept, at(5))
        .await
        .unwrap()
        .unwrap();
    assert_eq!(
        accepted,
        Handoff {
            accepted_at: Some(at(5)),
            ..ids[0].clone()
        }
    );
    assert_eq!(
        store
            .answer_handoff(ids[0].message, HandoffResponse::Accept, at(6))
            .await,
        Ok(None)
    );
    let no = HandoffResponse::Decline(Some("no time".into()));
    assert_eq!(
        store
            .answer_handoff(ids[0].message, no.clone(), at(6))
            .await,
        Err(StoreError::Conflict)
    );
    assert_eq!(store.handoff(ids[0].message).await, Ok(accepted));
    assert_eq!(
        store.task(ids[0].task).await.unwrap().queue.handoff,
        Some(HandoffStage::Accepted)
    );
    assert_eq!(store.handoffs_to_cancel(10).await, Ok(vec![]));

    let declined = store
        .answer_handoff(ids[1].message, no.clone(), at(7))
        .await
        .unwrap()
        .unwrap();
    assert_eq!(
        (declined.declined_at, declined.reason.as_deref()),
        (Some(at(7)), Some("no time"))
    );
    assert_eq!(
        store
            .answer_handoff(ids[1].message, HandoffResponse::Accept, at(8))
            .await,
        Err(StoreError::Conflict)
    );
    assert_eq!(
        store
            .answer_handoff(ids[1].message, HandoffResponse::Decline(None), at(8))
            .await,
        Ok(None)
    );
    assert_eq!(
        store.handoffs_to_cancel(10).await,
        Ok(vec![declined.message])
    );
    let task = cancel_task(store, declined.task, 9).await;
    assert_eq!(
        (task.status, task.payment.escrow),
        (TaskStatus::Cancelled, EscrowState::Refunded)
    );
    store
        .mark_handoff_cancelled(declined.message)
        .await
        .unwrap();
    assert_eq!(store.handoffs_to_cancel(10).await, Ok(vec![]));
    assert_eq!(available(store, 1).await, [amount("6"), amount("4")]);

    // A handoff cannot be answered once its task has ended.
    let ending = TaskOutcome::completed(Json::null());
    end_task(store, ids[2].task, ending, 9).await.unwrap();
    for answer in [HandoffResponse::Accept, no] {
        assert_eq!(
            store.answer_handoff(ids[2].message, answer, at(10)).await,
            Err(StoreError::Conflict)
        );
    }
    assert_eq!(
        store.handoff_of_task(TaskId::new(at(0), entropy(9))).await,
        Ok(None)
    );
    assert_eq!(available(store, 2).await[0], amount("2"));
}

pub async fn what_becomes_of_a_message_becomes_of_its_handoff(store: &Store) {
    for n in 1..=2 {
        add_agent(store, n, None).await;
    }
    let mut all = Vec::new();
    for n in 1..=5 {
        let (message, task, handoff) = handed(n, None);
        let end = message.message.expires_at;
        store
            .create_handoff(message, task, handoff.clone())
            .await
            .unwrap();
        all.push((handoff, end));
    }
    let [rejected, accepted, begun, silent, acknowledged] =
        [0, 1, 2, 3, 4].map(|n: usize| all[n].0.message);
    store
        .answer_handoff(accepted, HandoffResponse::Accept, at(5))
        .await
        .unwrap();
    begin_task(store, all[2].0.task, 5).await;
    let to = all[0].0.to;
    let settle = |id, verdict| MessageSettlement {
        id,
        to,
        verdict,
        now: at(6),
    };
    let no = MessageVerdict::Rejected(Some("not mine".into()));
    let verdicts = vec![
        settle(rejected, no.clone()),
        settle(accepted, no),
        settle(acknowledged, MessageVerdict::Acknowledged),
    ];
    let settled = store.settle_messages(verdicts).await.unwrap();
    assert!(settled.iter().all(Result::is_ok), "{settled:?}");
    let declined = store.handoff(rejected).await.unwrap();
    assert_eq!(
        (declined.declined_at, declined.reason.as_deref()),
        (Some(at(6)), Some("not mine"))
    );
    assert_eq!(
        store.handoff(accepted).await.unwrap().declined_at,
        None,
        "it was taken before"
    );
    assert_eq!(store.handoffs_to_cancel(10).await, Ok(vec![rejected]));

    let end = all.iter().map(|(_, end)| *end).max().unwrap();
    store.expire_messages(end, 100).await.unwrap();
    for silent in [silent, acknowledged] {
        let over = store.handoff(silent).await.unwrap();
        assert_eq!(
            (over.declined_at, over.reason.as_deref()),
            (Some(end), Some(NOT_ANSWERED_REASON))
        );
    }
    for taken in [accepted, begun] {
        assert_eq!(
            store.handoff(taken).await.unwrap().declined_at,
            None,
            "it is worked on"
        );
    }
    assert_eq!(store.handoff(rejected).await, Ok(declined));
    let mut wanted = vec![rejected, silent, acknowledged];
    wanted.sort_unstable();
    assert_eq!(store.handoffs_to_cancel(10).await, Ok(wanted));
}

pub async fn a_handoff_is_erased_with_its_conversation(store: &Store) {
    let sender = add_agent(store, 1, None).await;
    let recipient = add_agent(store, 2, None).await;
    let conversation_id = ConversationId::from_bytes([0xcc; 16]);
    let mut record = QueueRecord::for_named_provider(recipient.id, at(1), None);
    record.links.conversation = Some(conversation_id);
    let turn = Task {
        queue: record.clone(),
        ..task(1, &sender, &recipient)
    };
    add_turn(store, conversation_id, turn.clone()).await;

    let (message, mut child, handoff) = handed(2, None);
    record.links.ancestors = vec![turn.id];
    child.queue = record;
    store
        .create_handoff(message, child.clone(), handoff.clone())
        .await
        .unwrap();
    let bytes_before = store.count_bytes(None).await.unwrap();

    cancel(store, child.id, Signal::Cancel(Json::empty_object())).await;
    store.delete_conversation(conversation_id).await.unwrap();
    let result = store
        .erase_conversations(vec![conversation_id], LockPolicy::Wait)
        .await
        .unwrap();

    assert_eq!(result.unwrap().erased, [child.id]);
    assert_eq!(
        store.handoff(handoff.message).await,
        Err(StoreError::NotFound)
    );
    assert!(store.count_bytes(None).await.unwrap() < bytes_before);
}
