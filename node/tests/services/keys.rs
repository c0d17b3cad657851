//! How long the idempotency key of a task lasts.

use muster_protocol::agents::agent::{Agent, AgentStatus};
use muster_protocol::base::ids::TaskId;
use serde_json::{Value, json};

use crate::clock::DAY;
use crate::fixtures::add_agent;
use crate::test_node::{TestNode, parse};

/// Submits a task whose key is the text of the request. Returns `None` if the request is rejected.
async fn submit(node: &TestNode, client: &Agent, request: &Value) -> Option<TaskId> {
    let key = request.to_string();
    let mut request = request.clone();
    request["capability"] = json!("code");

    let submitter = &node.core.tasks.submitter;
    let created = Box::pin(submitter.create_with_key(client, parse(&request), Some(&key))).await;
    created.ok().map(|created| created.task.id)
}

#[tokio::test]
async fn a_key_outlasts_a_day_only_if_another_owner_may_run_its_task() {
    TestNode::on_both_stores(async |node| {
        let client = &node.client;
        let seller = add_agent(&*node.store, 3, node.core.environment.now()).await;
        let own_agent = node.provider.id;
        let orders = [
            json!({ "provider_agent_id": seller.id }),
            json!({ "provider_agent_id": seller.id, "deadline_ms": 7 * DAY }),
            json!({ "audience": "anybody" }),
        ];
        let own_tasks = [
            json!({ "provider_agent_id": own_agent }),
            json!({ "provider_agent_id": own_agent, "deadline_ms": 7 * DAY }),
            json!({}),
        ];

        let mut submitted = Vec::new();
        for request in orders.iter().chain(&own_tasks) {
            submitted.push((request, submit(node, client, request).await.unwrap()));
        }

        node.advance(2 * DAY).await;
        for (request, first) in submitted {
            let second = submit(node, client, request).await.unwrap();
            assert_eq!(second == first, orders.contains(request), "{request}");
            assert_eq!(submit(node, client, request).await, Some(second));
        }
    })
    .await;
}

#[tokio::test]
async fn an_old_order_is_returned_although_a_new_one_would_be_rejected() {
    let node = TestNode::start().await;
    let buyer = add_agent(&*node.store, 3, node.core.environment.now()).await;
    let request = json!({ "provider_agent_id": node.provider.id });
    let order = submit(&node, &buyer, &request).await.unwrap();
    submit(&node, &node.client, &request).await.unwrap();

    node.advance(2 * DAY).await;
    let now = node.core.environment.now();
    let suspension = node
        .store
        .set_agent_status(node.provider.id, AgentStatus::Suspended, now);
    suspension.await.unwrap();

    assert_eq!(submit(&node, &buyer, &request).await, Some(order));
    assert_eq!(submit(&node, &node.client, &request).await, None);
}
