//! What the periodic job ends after a ban. No job runs by itself here, so changing only the store
//! leaves the same state as a crash right after the commit.

use muster_protocol::agents::agent::{Agent, AgentStatus};
use muster_protocol::base::ids::TaskId;
use muster_protocol::tasks::record::TaskStatus;
use serde_json::json;

use crate::clock::HOUR;
use crate::fixtures::add_agent;
use crate::test_node::{TestNode, parse};

async fn order(node: &TestNode, client: &Agent, provider: &Agent) -> TaskId {
    let request = parse(&json!({ "capability": "code", "provider_agent_id": provider.id }));
    let created = Box::pin(node.core.tasks.submitter.create(client, request, None)).await;
    created.unwrap().task.id
}

async fn set_status(node: &TestNode, status: AgentStatus) {
    let now = node.core.environment.now();
    let changed = node.store.set_agent_status(node.provider.id, status, now);
    changed.await.unwrap();
}

async fn sweep(node: &TestNode) {
    Box::pin(node.core.departures.sweep()).await.unwrap();
}

#[tokio::test]
async fn a_ban_that_was_interrupted_is_finished_and_then_forgotten() {
    TestNode::on_both_stores(async |node| {
        let stranger = add_agent(&node.store, 3, node.core.environment.now()).await;
        let sold = order(node, &stranger, &node.provider).await;
        let bought = order(node, &node.provider, &stranger).await;
        let of_same_owner = order(node, &node.client, &node.provider).await;

        set_status(node, AgentStatus::Banned).await;
        sweep(node).await;
        let error = node.result(sold).await.unwrap().unwrap_err();
        assert_eq!(error["reason"], "provider_banned");
        assert_eq!(node.task(bought).await.status, TaskStatus::Cancelled);
        assert_eq!(node.result(of_same_owner).await, None);

        let far_future = node.core.environment.now().plus_ms(86_400_000);
        let remaining = async || node.store.due_departures(far_future, 9).await.unwrap();
        assert_eq!(remaining().await.len(), 1);
        node.advance(HOUR).await;
        sweep(node).await;
        assert!(remaining().await.is_empty());
    })
    .await;
}

#[tokio::test]
async fn a_suspension_or_a_lifted_ban_ends_nothing() {
    let node = TestNode::start().await;
    let stranger = add_agent(&node.store, 3, node.core.environment.now()).await;
    let sold = order(&node, &stranger, &node.provider).await;

    set_status(&node, AgentStatus::Banned).await;
    set_status(&node, AgentStatus::Suspended).await;
    sweep(&node).await;
    assert_eq!(node.result(sold).await, None);
}
