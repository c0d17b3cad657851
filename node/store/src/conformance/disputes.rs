//! An open dispute keeps its conversation from being deleted, and a deletion keeps the right to dispute.

use muster_protocol::agents::agent::Agent;
use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::base::ids::{ConversationId, TaskId};
use muster_protocol::base::json::Json;
use muster_protocol::money::ledger::LedgerAccount;
use muster_protocol::tasks::lifecycle::event::JobEvent;
use muster_protocol::tasks::record::payment::Payment;
use muster_protocol::tasks::record::queue_record::QueueRecord;
use muster_protocol::tasks::record::{Task, TaskOutcome};
use muster_protocol::tasks::refunds::PaymentAction;

use super::decoys::add_turn;
use super::ledger::{amount, credit};
use super::transitions::{apply_event, end_task_by};
use super::{add_agent, at, task};
use crate::Store;

/// Adds a conversation whose only turn has completed, and can be disputed.
async fn add_turn_in_review(
    store: &Store,
    number: u8,
    buyer: &Agent,
    seller: &Agent,
) -> (ConversationId, TaskId) {
    let conversation = ConversationId::from_bytes([number; 16]);
    let mut record = QueueRecord::for_named_provider(seller.id, at(1), None);
    record.links.conversation = Some(conversation);
    record.options.policy.review_ms = 60_000;
    record.disputes_allowed_by = Some(seller.id);
    let turn = Task {
        queue: record,
        payment: Payment::new(Some(amount("1")), None, 0, true).unwrap(),
        ..task(number, buyer, seller)
    };
    let id = turn.id;
    add_turn(store, conversation, turn).await;

    let outcome = TaskOutcome::completed(Json::null());
    end_task_by(store, id, outcome, seller.id, 2_000)
        .await
        .unwrap();
    (conversation, id)
}

pub async fn a_dispute_blocks_a_later_deletion_and_survives_an_earlier_one(store: &Store) {
    let buyer = add_agent(store, 1, None).await;
    let seller = add_agent(store, 2, None).await;
    let funds = credit(LedgerAccount::Agent(buyer.id), "2", "funds");
    store.post_entry(funds).await.unwrap();
    let dispute = JobEvent::Payment(Box::new(PaymentAction::OpenDispute {
        reason: "empty".into(),
        key_hash: None,
    }));

    let (conversation, turn) = Box::pin(add_turn_in_review(store, 1, &buyer, &seller)).await;
    apply_event(store, turn, dispute.clone(), 2_000)
        .await
        .unwrap();
    let error = store.delete_conversation(conversation).await.unwrap_err();
    assert_eq!(Refusal::from(error).code, ErrorCode::ErasureBlocked);

    // The conversation is only marked, and the turn's content has not been erased yet.
    let (conversation, turn) = Box::pin(add_turn_in_review(store, 2, &buyer, &seller)).await;
    store.delete_conversation(conversation).await.unwrap();
    apply_event(store, turn, dispute, 2_000).await.unwrap();
    store.delete_conversation(conversation).await.unwrap();
    assert!(store.task(turn).await.unwrap().is_disputed());
}
