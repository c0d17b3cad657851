//! What happens to tasks as time passes: deadlines, sleeps, leases, schedules and rate rules.

use muster_protocol::base::error_code::ErrorCode;
use serde_json::json;

use crate::clock::{DAY, HOUR, MINUTE};
use crate::test_node::{Claim, TestNode};

#[tokio::test]
async fn an_unclaimed_task_fails_at_its_deadline() {
    let node = TestNode::start().await;
    let task = node.submit(json!({ "deadline_ms": HOUR })).await;
    node.advance(HOUR - 1).await;
    assert_eq!(node.result(task).await, None);
    node.advance(1).await;
    assert_eq!(
        node.result(task).await.unwrap().unwrap_err()["type"],
        "deadline_exceeded"
    );
    assert_eq!(node.claim().await, None);
}

#[tokio::test]
async fn a_question_of_a_task_or_its_child_pauses_every_deadline_but_a_hard_one() {
    let node = TestNode::start().await;
    let question = json!({ "questions": [{ "id": "size", "kind": "input" }] });

    for (is_hard, child_asks) in [(true, false), (true, true), (false, false), (false, true)] {
        let request = json!({ "deadline_ms": HOUR, "hard_deadline": is_hard });
        let task = node.submit(request).await;
        let claim = node.claim().await.unwrap();
        if child_asks {
            let child = node.child_of(claim).await;
            node.park(child, question.clone()).await;
            node.park(claim, json!({ "tasks": [child.task] })).await;
        } else {
            node.park(claim, question.clone()).await;
        }

        node.advance(HOUR - 1).await;
        assert_eq!(node.result(task).await, None);
        node.advance(1).await;
        let result = node.result(task).await;
        let error_type = result.map(|result| result.unwrap_err()["type"].clone());
        assert_eq!(error_type, is_hard.then(|| json!("deadline_exceeded")));
    }

    let without_deadline = node.try_submit(json!({ "hard_deadline": true })).await;
    assert_eq!(
        without_deadline.unwrap_err().code,
        ErrorCode::InvalidPayload
    );
}

#[tokio::test]
async fn a_task_that_sleeps_for_days_wakes_on_time() {
    let node = TestNode::start().await;
    let task = node.submit(json!({})).await;
    node.park(node.claim().await.unwrap(), json!({ "sleep_ms": 3 * DAY }))
        .await;
    node.advance(3 * DAY - 1).await;
    assert_eq!(node.claim().await, None);
    node.advance(1).await;
    node.complete(node.claim().await.unwrap(), json!("rested"))
        .await
        .unwrap();
    assert_eq!(node.result(task).await, Some(Ok(json!("rested"))));
}

#[tokio::test]
async fn an_expired_lease_leads_to_a_new_attempt_and_the_old_one_cannot_finish() {
    let node = TestNode::start().await;
    let task = node.submit(json!({ "lease_ms": HOUR })).await;
    let expired = node.claim().await.unwrap();
    node.advance(HOUR).await;

    // The delay before the next try starts when the node notices the expiry.
    node.advance(MINUTE).await;
    assert_eq!(node.claim().await, Some(Claim { task, attempt: 2 }));
    assert_eq!(
        node.complete(expired, json!("late")).await,
        Err(ErrorCode::ClaimLost)
    );
}

#[tokio::test]
async fn a_daily_schedule_starts_one_task_each_morning_in_its_time_zone() {
    let node = TestNode::start().await;
    node.schedule(
        "digest",
        json!({ "cron": "0 8 * * *", "time_zone": "Europe/Berlin" }),
    )
    .await;

    for until_morning in [7 * HOUR, DAY, DAY] {
        node.advance(until_morning - 1).await;
        assert_eq!(node.claim().await, None);
        node.advance(1).await;
        node.complete(node.claim().await.unwrap(), json!("sent"))
            .await
            .unwrap();
    }
}

#[tokio::test]
async fn a_rate_rule_keeps_a_task_queued_until_its_window_has_passed() {
    let node = TestNode::start().await;
    node.set_rule("hourly", json!({ "use": { "tasks": 1 }, "every_ms": HOUR }))
        .await;
    node.submit(json!({})).await;
    let second = node.submit(json!({})).await;
    node.complete(node.claim().await.unwrap(), json!("first"))
        .await
        .unwrap();
    node.advance(HOUR - 1).await;
    assert_eq!(node.claim().await, None);
    node.advance(5 * MINUTE).await;
    assert_eq!(
        node.claim().await,
        Some(Claim {
            task: second,
            attempt: 1
        })
    );
}
