//! What a worker learns while its task waits: when a wait ended, which children cannot start, and
//! that a message has come.

use muster_actors::tasks::access::TaskRequester;
use muster_protocol::base::ids::TaskId;
use muster_protocol::tasks::steps::children::QueuedChildren;
use serde_json::{Value, json};

use crate::clock::{HOUR, MINUTE};
use crate::fixtures::principal;
use crate::test_node::{Claim, TestNode, parse};

fn waiting_record(number: u32, kind: &str, awaited: &str, id: &Value) -> Value {
    json!({
        "number": number, "revision": number, "key": kind, "name": kind, "kind": kind, "status": "waiting", awaited: id,
    })
}

async fn add_child(node: &TestNode, parent: Claim) -> TaskId {
    let request = parse(&json!({ "capability": "code", "parent_task_id": parent.task }));
    Box::pin(
        node.core
            .tasks
            .submitter
            .create(&node.provider, request, None),
    )
    .await
    .unwrap()
    .task
    .id
}

#[tokio::test]
async fn outcomes_have_the_time_of_a_childs_end_and_of_a_questions_expiry() {
    let node = TestNode::start().await;
    node.submit(json!({})).await;
    let parent = node.claim().await.unwrap();
    let child = node.child_of(parent).await;
    let began = node.store.task(parent.task).await.unwrap().created_at;
    let release = json!({
        "records": [
            waiting_record(1, "call", "child", &json!(child.task)),
            waiting_record(2, "question", "question", &json!("size")),
        ],
        "questions": [{ "id": "size", "kind": "input", "default": 1 }],
        "expires_ms": MINUTE,
    });
    node.park(parent, release).await;
    node.complete(child, json!("done")).await.unwrap();
    node.advance(HOUR).await;

    let page = json!(node.store.step_records(parent.task, 0, true).await.unwrap());
    let ended_at = node.store.task(child.task).await.unwrap().ended_at.unwrap();
    assert_eq!(
        page["records"][0]["outcome"]["completed_at"],
        json!(ended_at)
    );
    assert_eq!(
        page["records"][1]["answered_at"],
        json!(began.plus_ms(MINUTE as i64))
    );
}

#[tokio::test]
async fn a_child_counts_as_queued_only_while_it_or_a_task_that_it_waits_for_cannot_start() {
    let node = TestNode::start().await;
    node.set_rule("two", json!({ "running": 2 })).await;
    node.submit(json!({})).await;
    let parent = node.claim().await.unwrap();
    let queued = async || node.store.queued_children(parent.task).await.unwrap();

    let id = add_child(&node, parent).await;
    assert_eq!(
        queued().await,
        QueuedChildren {
            for_worker: vec![id],
            for_rule: vec![]
        }
    );
    let child = node.claim().await.unwrap();
    let grandchild = add_child(&node, child).await;
    assert_eq!(queued().await, QueuedChildren::default());

    node.set_rule("two", json!({ "running": 1 })).await;
    node.park(child, json!({ "tasks": [grandchild] })).await;
    assert_eq!(node.claim().await, None);
    assert_eq!(
        queued().await,
        QueuedChildren {
            for_worker: vec![],
            for_rule: vec![id]
        }
    );
}

#[tokio::test]
async fn a_steering_message_wakes_a_task_that_listens_even_if_it_came_before_the_parking() {
    let node = TestNode::start().await;
    let task = node.submit(json!({})).await;
    let client = principal(&node.client);
    let steer = async || {
        let sending = node.core.tasks.replies.send_message(
            TaskRequester::Account(&client),
            task,
            "stop".into(),
        );
        Box::pin(sending).await.unwrap()
    };
    let release = |listens: bool| json!({ "sleep_ms": HOUR, "wake_at_first": true, "wake_at_message": listens });

    let first = node.claim().await.unwrap();
    steer().await;
    node.park(first, release(true)).await;
    node.park(node.claim().await.unwrap(), release(true)).await;
    assert_eq!(node.claim().await, None);
    steer().await;
    node.park(node.claim().await.unwrap(), release(false)).await;
    steer().await;
    assert_eq!(node.claim().await, None);
}
