//! How often a caller that is over a rate limit may ask to end a task anyway.

use muster_actors::services::endings::EndingTarget;
use muster_actors::tasks::access::TaskRequester;
use muster_protocol::agents::agent::Agent;
use muster_protocol::base::ids::TaskId;
use serde_json::json;

use crate::clock::MINUTE;
use crate::fixtures::principal;
use crate::test_node::TestNode;

const EXEMPTIONS_BURST: usize = 20;
const WASTED_LOOKUPS_BURST: usize = 500;

async fn is_exempt(node: &TestNode, caller: &Agent, task: TaskId) -> bool {
    let principal = principal(caller);
    let requester = TaskRequester::Account(&principal);
    node.core
        .is_first_ending(&principal, requester, EndingTarget::Task(task))
        .await
}

/// Makes the client waste all of its lookups but one.
async fn leave_one_lookup(node: &TestNode) {
    let unknown_task = TaskId::from_bytes([9; 16]);
    for _ in 1..WASTED_LOOKUPS_BURST {
        assert!(!is_exempt(node, &node.client, unknown_task).await);
    }
}

#[tokio::test]
async fn endings_that_leave_a_task_open_are_throttled_for_that_task_only() {
    let node = TestNode::start().await;
    let task = node.submit(json!({})).await;
    let other_task = node.submit(json!({})).await;
    for _ in 0..EXEMPTIONS_BURST {
        assert!(is_exempt(&node, &node.client, task).await);
    }

    assert!(!is_exempt(&node, &node.client, task).await);
    assert!(is_exempt(&node, &node.client, other_task).await);
    node.advance(1_000).await;
    assert!(is_exempt(&node, &node.client, task).await);
}

#[tokio::test]
async fn wasted_lookups_throttle_a_credential_but_first_and_late_endings_do_not() {
    let node = TestNode::start().await;
    let old_task = node.submit(json!({})).await;
    node.cancel(old_task).await;
    node.advance(2 * MINUTE).await;
    let just_ended_task = node.submit(json!({})).await;
    node.cancel(just_ended_task).await;
    let open_task = node.submit(json!({})).await;
    node.claim().await.unwrap();
    leave_one_lookup(&node).await;

    assert!(!is_exempt(&node, &node.client, just_ended_task).await);
    assert!(is_exempt(&node, &node.client, open_task).await);
    assert!(is_exempt(&node, &node.client, open_task).await);

    // The lookup of a task that ended long ago is wasted, and uses up the client's last lookup.
    assert!(!is_exempt(&node, &node.client, old_task).await);
    assert!(!is_exempt(&node, &node.client, open_task).await);
    assert!(is_exempt(&node, &node.provider, open_task).await);
    node.advance(1_000).await;
    assert!(is_exempt(&node, &node.client, open_task).await);
}
