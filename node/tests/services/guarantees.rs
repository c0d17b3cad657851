//! What must hold when retries, versions, children, deadlines and retention are combined.

use muster_actors::tasks::access::{TaskRequester, TurnSender};
use serde_json::{Value, json};
use tokio_util::sync::CancellationToken;

use crate::clock::DAY;
use crate::fixtures::principal;
use crate::test_node::{Claim, TestNode, parse};

#[tokio::test]
async fn repeated_retries_form_one_line_of_work_unless_they_name_a_step() {
    let node = TestNode::start().await;
    let task = node.submit(json!({})).await;
    node.fail(node.claim().await.unwrap()).await;
    let (first, simultaneous) =
        tokio::join!(node.retry(task, json!({})), node.retry(task, json!({})));
    assert_eq!(first, simultaneous);

    node.fail(node.claim().await.unwrap()).await;
    let second = node.retry(task, json!({})).await;
    assert_eq!(
        node.store.task(second).await.unwrap().view().retry_of,
        Some(first)
    );
    node.complete(node.claim().await.unwrap(), json!("paid"))
        .await
        .unwrap();

    // Idempotency keys have expired by now.
    node.advance(2 * DAY).await;
    assert_eq!(node.retry(task, json!({})).await, second);
    assert_eq!(node.claim().await, None);
    assert_ne!(node.retry(task, json!({ "from": "start" })).await, second);
}

/// A release that records a step and lets the task be claimed again at once.
fn with_step(Claim { attempt, .. }: Claim, name: &str, status: &str) -> Value {
    let record = json!({
        "number": attempt, "revision": attempt, "attempt": attempt, "key": name, "name": name, "kind": "step", "status": status,
    });
    json!({ "records": [record], "sleep_ms": 0 })
}

#[tokio::test]
async fn a_task_does_not_return_to_an_older_version_once_a_newer_one_has_recorded_a_step() {
    let node = TestNode::start().await;
    let old = || node.claim_with(json!({ "records": { "version": 1 } }));
    let new = || node.claim_with(json!({ "records": { "version": 2, "continues": [1] } }));
    node.submit(json!({})).await;
    let claim = old().await.unwrap();
    node.park(claim, with_step(claim, "reserve", "completed"))
        .await;

    // Version 2 records nothing here, so a rollback still works.
    node.park(new().await.unwrap(), json!({ "sleep_ms": 0 }))
        .await;
    node.park(old().await.unwrap(), json!({ "sleep_ms": 0 }))
        .await;

    let claim = new().await.unwrap();
    node.park(claim, with_step(claim, "charge", "running"))
        .await;
    assert_eq!(old().await, None);
    assert!(new().await.is_some());
}

#[tokio::test]
async fn a_long_sleep_extends_the_deadlines_of_all_ancestors_unless_a_client_has_set_them() {
    for (request, survives) in [
        (json!({}), true),
        (json!({ "deadline_ms": 7 * DAY }), false),
    ] {
        let node = TestNode::start().await;
        let root = node.submit(request).await;
        let mut claim = node.claim().await.unwrap();
        for _ in 0..2 {
            let child = node.child_of(claim).await;
            node.park(claim, json!({ "tasks": [child.task] })).await;
            claim = child;
        }

        node.renew(claim, json!({ "needs_ms": 14 * DAY })).await;
        node.park(claim, json!({ "sleep_ms": 14 * DAY })).await;
        node.advance(14 * DAY).await;
        assert_eq!(node.result(root).await.is_none(), survives);
        if survives {
            assert_eq!(node.claim().await.unwrap().task, claim.task);
        }
    }
}

#[tokio::test]
async fn a_conversation_does_not_expire_while_its_background_work_is_open() {
    let node = TestNode::start().await;
    let conversations = &node.core.conversations;
    let request = parse(&json!({ "capability": "code", "message": "Refund order 7" }));
    Box::pin(conversations.send(TurnSender::Agent(&node.client), "help", request))
        .await
        .unwrap();
    let turn = node.claim().await.unwrap();
    let id = node
        .store
        .task(turn.task)
        .await
        .unwrap()
        .conversation_if_turn()
        .unwrap();
    let refund = node.child_of(turn).await;
    node.park(
        refund,
        json!({ "questions": [{ "id": "pay", "kind": "approval" }] }),
    )
    .await;
    node.complete(turn, json!(null)).await.unwrap();

    node.advance(2 * DAY).await;
    conversations
        .purge(&CancellationToken::new())
        .await
        .unwrap();
    assert_eq!(node.result(refund.task).await, None);

    // The turn that shows the question ends at the next tick.
    node.cancel(refund.task).await;
    node.advance(1).await;
    node.advance(2 * DAY).await;
    conversations
        .purge(&CancellationToken::new())
        .await
        .unwrap();
    assert!(conversations.get(id).await.is_err());
}

#[tokio::test]
async fn a_question_that_expires_after_another_wait_has_ended_fails_the_task_only_if_it_is_still_needed()
 {
    for has_lost_race in [true, false] {
        let node = TestNode::start().await;
        let task = node.submit(json!({})).await;
        let record = |revision: u32, status: &str| json!([{ "number": 1, "revision": revision, "key": "q", "name": "q", "kind": "question", "status": status, "question": "q" }]);
        let wait = json!({
            "records": record(1, "waiting"), "questions": [{ "id": "q", "kind": "input" }], "expires_ms": 2 * DAY,
            "sleep_ms": DAY, "wake_at_first": true,
        });
        node.park(node.claim().await.unwrap(), wait).await;
        node.advance(3 * DAY).await;

        let status = if has_lost_race {
            "withdrawn"
        } else {
            "waiting"
        };
        let wait = json!({ "records": record(2, status), "sleep_ms": DAY, "wake_at_first": true });
        node.park(node.claim().await.unwrap(), wait).await;
        node.advance(1_000).await;

        let error = node
            .result(task)
            .await
            .map(|result| result.unwrap_err()["type"].clone());
        assert_eq!(error, (!has_lost_race).then(|| json!("input_expired")));
    }
}

#[tokio::test]
async fn an_expired_question_keeps_its_time_through_a_message_and_a_lost_worker() {
    let node = TestNode::start().await;
    let task = node.submit(json!({})).await;
    let expiry = node.task(task).await.created_at.plus_ms(2 * DAY as i64);
    let record = json!([{ "name": "q", "kind": "question", "status": "waiting", "question": "q" }]);
    let claim = node.record(node.claim().await.unwrap(), record).await;
    let wait = json!({
        "questions": [{ "id": "q", "kind": "input" }], "expires_ms": 2 * DAY, "sleep_ms": DAY, "wake_at_first": true,
    });
    node.park(claim, wait).await;
    node.advance(3 * DAY).await;

    let client = principal(&node.client);
    let sending =
        node.core
            .tasks
            .replies
            .send_message(TaskRequester::Account(&client), task, "late".into());
    Box::pin(sending).await.unwrap();
    let next_question = json!({ "questions": [{ "id": "next", "kind": "approval" }] });
    node.renew(node.claim().await.unwrap(), next_question).await;
    node.advance(DAY).await;
    assert!(node.claim().await.is_some());
    assert_eq!(
        json!(node.task(task).await.view())["expired_questions"],
        json!({ "q": expiry })
    );
}

#[tokio::test]
async fn a_root_no_longer_offers_the_expired_question_of_a_child_that_waits_for_a_worker() {
    let node = TestNode::start().await;
    let root = node.submit(json!({})).await;
    let parent = node.claim().await.unwrap();
    let record = json!([{ "name": "q", "kind": "question", "status": "waiting", "question": "q" }]);
    let child = node.record(node.child_of(parent).await, record).await;
    node.park(parent, json!({ "sleep_ms": 5 * DAY })).await;
    let wait = json!({
        "questions": [{ "id": "q", "kind": "input" }], "expires_ms": 2 * DAY, "sleep_ms": DAY, "wake_at_first": true,
    });
    node.park(child, wait).await;
    assert_eq!(node.task(root).await.open_questions().count(), 1);
    node.advance(3 * DAY).await;

    assert_eq!(node.task(root).await.open_questions().count(), 0);
    assert!(
        node.task(child.task)
            .await
            .view()
            .expired_questions
            .unwrap()
            .contains_key("q")
    );
}

#[tokio::test]
async fn each_try_of_a_race_and_its_retry_continue_the_newest_child() {
    let node = TestNode::start().await;
    let task = node.submit(json!({})).await;
    let claim = node.claim().await.unwrap();
    let mut newest = None;
    for (revision, key) in [(1, "key"), (2, "key-1")] {
        let child = node.call(claim, key, newest.map(|_| 2)).await;
        assert_eq!(
            node.task(child).await.view().retry_of,
            newest.replace(child)
        );
        let records = json!([
            { "number": 1, "revision": revision, "key": "race", "name": "race", "kind": "race", "status": "failed" },
            {
                "number": 2, "revision": revision, "key": "call", "name": "call", "kind": "call", "status": "withdrawn",
                "parent": 1, "child": child,
            },
        ]);
        node.renew(claim, json!({ "records": records })).await;
        node.advance(1_000).await;
    }

    node.fail(claim).await;
    node.retry(task, json!({})).await;
    let child = node.call(node.claim().await.unwrap(), "key", Some(2)).await;
    assert_eq!(node.task(child).await.view().retry_of, newest);
}
