//! What must hold when rules are combined with each other, with cancellation and with changes.

use muster_protocol::base::ids::TaskId;
use muster_protocol::tasks::lifecycle::event::{JobEvent, WorkerAction, WorkerIdentity};
use serde_json::{Value, json};

use crate::clock::DAY;
use crate::fixtures::add_agent;
use crate::test_node::{TestNode, parse};

/// Returns how long the worker is told to wait.
async fn report(node: &TestNode, task: TaskId, report: Value) -> i64 {
    node.core
        .usage
        .report(node.provider.id, node.provider.owner, task, parse(&report))
        .await
        .unwrap()
        .wait_ms
}

/// Submits and claims a task of an organisation, and has it ask for one request.
async fn acquire(node: &TestNode, org: &str) -> (TaskId, i64) {
    let task = node.submit(json!({ "tags": { "org": org } })).await;
    node.claim().await.unwrap();
    (
        task,
        report(
            node,
            task,
            json!({ "id": "a", "acquire": true, "amounts": { "requests": 1 } }),
        )
        .await,
    )
}

#[tokio::test]
async fn a_request_waits_neither_for_cancelled_tasks_nor_for_all_those_of_another_organisation() {
    for is_fair in [false, true] {
        let node = TestNode::start().await;
        node.set_rule(
            "provider",
            json!({ "use": { "requests": 1 }, "every_ms": 5_000 }),
        )
        .await;

        if is_fair {
            node.set_rule("turns", json!({ "per": "org", "fair": true }))
                .await;
        }

        let mut waiting = Vec::new();
        for _ in 0..8 {
            waiting.push(acquire(&node, "a").await.0);
        }

        for task in waiting.into_iter().filter(|_| !is_fair) {
            node.cancel(task).await;
        }

        let wait_ms = acquire(&node, "b").await.1;
        assert!((1..=11_000).contains(&wait_ms), "{wait_ms}");
    }
}

#[tokio::test]
async fn organisations_take_turns_although_another_rule_has_a_limit_for_each_user() {
    TestNode::on_both_stores(async |node| {
        node.set_rule("turns", json!({ "per": "org", "fair": true }))
            .await;
        node.set_rule("capacity", json!({ "running": 1 })).await;
        node.set_rule(
            "daily",
            json!({ "per": "user", "use": { "cost": 100 }, "every": "day", "then": "wait" }),
        )
        .await;

        node.submit(json!({})).await;
        let mut claim = node.claim().await.unwrap();
        for (org, user) in (0..10).map(|user| ("a", user)).chain([("b", 10); 3]) {
            node.submit(json!({ "tags": { "org": org }, "external_client": user.to_string() }))
                .await;
        }

        let mut order = String::new();
        for _ in 0..8 {
            node.advance(10).await;
            node.complete(claim, json!(null)).await.unwrap();
            claim = node.claim().await.unwrap();
            order += node.task(claim.task).await.tags.get("org").unwrap();
        }

        assert_eq!(order.matches('b').count(), 3, "{order}");
    })
    .await;
}

#[tokio::test]
async fn a_rule_whose_period_is_changed_counts_what_was_used_in_the_new_period() {
    let node = TestNode::start().await;
    let used_in = async |days: u64| {
        node.set_rule(
            "budget",
            json!({ "use": { "cost": 100 }, "every_ms": days * DAY, "then": "fail" }),
        )
        .await;
        json!(
            node.core
                .rules
                .get(node.owner, "budget", None)
                .await
                .unwrap()
                .in_use
                .used
        )["cost"]
            .as_str()
            .unwrap()
            .parse::<f64>()
            .unwrap()
    };

    used_in(1).await;
    for _ in 0..3 {
        node.advance(2 * DAY).await;
        let task = node.submit(json!({})).await;
        let claim = node.claim().await.unwrap();
        report(&node, task, json!({ "id": "a", "amounts": { "cost": 2 } })).await;
        node.complete(claim, json!(null)).await.unwrap();
    }

    assert_eq!([used_in(30).await, used_in(1).await], [6.0, 2.0]);
}

#[tokio::test]
async fn another_owners_worker_spends_no_budget_after_it_has_released_the_task() {
    let node = TestNode::start().await;
    let stranger = add_agent(&node.store, 7, node.core.environment.now()).await;
    let task = node
        .submit(json!({ "audience": "anybody", "budget": { "cost": 1 } }))
        .await;
    let calls = &node.queues().calls;
    calls
        .apply(
            task,
            JobEvent::Claim(
                WorkerIdentity {
                    agent: stranger.id,
                    socket: None,
                },
                None,
            ),
        )
        .await
        .unwrap();

    calls
        .call(
            stranger.id.into(),
            task,
            Some(1),
            WorkerAction::Release {
                delay_ms: None,
                message: None,
            },
        )
        .await
        .unwrap();

    node.core
        .usage
        .report(
            stranger.id,
            stranger.owner,
            task,
            parse(&json!({ "id": "late", "amounts": { "cost": 5 } })),
        )
        .await
        .unwrap();

    node.claim().await.unwrap();
    assert_eq!(
        report(&node, task, json!({ "id": "step", "acquire": true })).await,
        0
    );
}
