//! What a task shares with its retries: events, children, answers, its place in the tree and its
//! schedule.

use muster_actors::tasks::access::TaskRequester;
use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::base::ids::TaskId;
use muster_protocol::step_records::record::StepStatus;
use muster_protocol::tasks::events::event::{CallbackRequest, NewEvent};
use muster_protocol::tasks::lifecycle::event::{JobEvent, WorkerIdentity};
use muster_protocol::tasks::record::queue_record::QueueRecord;
use muster_store::types::EventFilter;
use serde_json::json;
use tokio_util::sync::CancellationToken;

use crate::clock::DAY;
use crate::fixtures::{add_agent, principal};
use crate::test_node::{TestNode, parse};

async fn notify(node: &TestNode, task: TaskId, name: &str) -> Result<TaskId, Refusal> {
    let event = NewEvent::from_client(name.into(), None, None, &node.core.limits)?;
    Ok(Box::pin(
        node.core
            .tasks
            .events
            .send(&node.task(task).await, event, None),
    )
    .await?
    .task_id)
}

async fn event_names(node: &TestNode, task: TaskId) -> Vec<String> {
    let filter = EventFilter {
        name: None,
        after: 0,
        only_unconsumed: true,
    };
    let events = node
        .store
        .task_events(task, node.task(task).await.status, filter)
        .await
        .unwrap();
    events.into_iter().map(|event| event.name).collect()
}

#[tokio::test]
async fn events_belong_to_the_chain_of_retries_whichever_of_its_tasks_is_deleted() {
    TestNode::on_both_stores(async |node| {
        let mut chain = vec![node.submit(json!({})).await];
        for name in ["a", "b", "c"] {
            let newest = *chain.last().unwrap();
            assert_eq!(notify(node, chain[0], name).await, Ok(newest));
            node.fail(node.claim().await.unwrap()).await;
            chain.push(node.retry(newest, json!({})).await);
        }
        node.fail(node.claim().await.unwrap()).await;
        notify(node, chain[0], "d").await.unwrap();
        assert_eq!(event_names(node, chain[1]).await, ["a", "b"]);

        for deleted in [chain[1], chain[3]] {
            Box::pin(node.actors.erasure.erase_task(&node.task(deleted).await))
                .await
                .unwrap();
        }
        assert_eq!(event_names(node, chain[0]).await, ["a"]);
        let again = node.retry(chain[0], json!({ "from": 0 })).await;
        assert_eq!(event_names(node, again).await, ["a", "b", "c"]);
    })
    .await;
}

#[tokio::test]
async fn the_descendants_of_a_failed_task_still_accept_events_and_those_of_a_cancelled_one_do_not()
{
    for fails in [true, false] {
        let node = TestNode::start().await;
        node.submit(json!({})).await;
        let root = node.claim().await.unwrap();
        let grandchild = node.child_of(node.child_of(root).await).await.task;
        if fails {
            node.fail(root).await
        } else {
            node.cancel(root.task).await
        }

        // Each level of the tree ends in a sweep of its own.
        for _ in 0..2 {
            node.advance(1_000).await;
        }

        assert!(node.result(grandchild).await.is_some());
        let expected = if fails {
            Ok(grandchild)
        } else {
            Err(ErrorCode::TaskEnded)
        };
        assert_eq!(
            notify(&node, grandchild, "rendered")
                .await
                .map_err(|refusal| refusal.code),
            expected
        );
    }
}

#[tokio::test]
async fn a_child_that_is_retried_alone_keeps_its_place_and_its_parents_retry_uses_the_result() {
    TestNode::on_both_stores(async |node| {
        let parent = node
            .say(json!({ "message": "Refund order 7" }))
            .await
            .unwrap();
        let claim = node.claim().await.unwrap();
        let child = node.call(claim, "refund", None).await;
        node.fail(node.claim().await.unwrap()).await;
        node.fail(claim).await;

        let retry = node.retry(child, json!({})).await;
        assert_eq!(node.retry(child, json!({})).await, retry);
        assert_eq!(node.task(retry).await.parent(), Some(parent));
        let refusal = node.try_retry(parent, json!({})).await.unwrap_err();
        assert!(
            refusal.message_or_default().contains(&retry.to_string()),
            "{refusal:?}"
        );

        node.complete(node.claim().await.unwrap(), json!("paid"))
            .await
            .unwrap();
        node.retry(parent, json!({})).await;
        // The new turn is held until Muster has checked for the failed turn's undos.
        node.advance(100).await;
        assert_eq!(
            node.call(node.claim().await.unwrap(), "refund", None).await,
            retry
        );
    })
    .await;
}

#[tokio::test]
async fn cancelling_an_open_parent_cancels_the_retry_of_its_child() {
    let node = TestNode::start().await;
    node.submit(json!({})).await;
    let parent = node.claim().await.unwrap();
    let child = node.child_of(parent).await;
    node.fail(child).await;
    let retry = node.retry(child.task, json!({})).await;
    node.cancel(parent.task).await;
    node.advance(1).await;
    assert!(node.result(retry).await.is_some());
}

#[tokio::test]
async fn a_retry_with_from_continues_a_child_that_was_not_recorded_and_repeats_one_that_was() {
    let node = TestNode::start().await;
    let parent = node.submit(json!({})).await;
    let claim = node.claim().await.unwrap();
    let mut children = Vec::new();
    for key in ["recorded", "cut short"] {
        children.push(node.call(claim, key, None).await);
        node.complete(node.claim().await.unwrap(), json!(key))
            .await
            .unwrap();
    }
    let operations = json!([{ "name": "first" }, { "name": "second" }, { "name": "call", "kind": "call", "child": children[0] }]);
    node.fail(node.record(claim, operations).await).await;

    node.retry(parent, json!({ "from": "second" })).await;
    let claim = node.claim().await.unwrap();
    assert_ne!(node.call(claim, "recorded", None).await, children[0]);
    assert_eq!(node.call(claim, "cut short", None).await, children[1]);
}

#[tokio::test]
async fn a_retry_keeps_an_answer_that_no_worker_had_seen_and_the_steering_messages() {
    TestNode::on_both_stores(async |node| {
        let task = node.say(json!({ "message": "Book a flight" })).await.unwrap();
        let record = json!({ "number": 1, "revision": 1, "key": "q", "name": "q", "kind": "question", "status": "waiting", "question": "day" });
        node.park(node.claim().await.unwrap(), json!({ "records": [record], "questions": [{ "id": "day", "kind": "input" }] })).await;
        let client = principal(&node.client);
        for message in ["Monday", "By the window"] {
            Box::pin(node.core.tasks.replies.send_message(TaskRequester::Account(&client), task, message.into())).await.unwrap();
        }
        node.cancel(task).await;

        let retry = node.retry(task, json!({})).await;
        let kept = node.store.step_record(retry, 1).await.unwrap();
        assert_eq!((kept.status, &json!(kept.result)["value"]), (StepStatus::Completed, &json!("Monday")));
        let steering = node.core.tasks.notes.steering_messages(retry).await.unwrap();
        assert_eq!(steering.iter().map(|note| &note.content).collect::<Vec<_>>(), ["By the window"]);

        node.complete(node.claim().await.unwrap(), json!(null)).await.unwrap();
        let follow_up = node.task(node.claim().await.unwrap().task).await;
        assert_eq!(json!(follow_up.input)["text"], "By the window");
    })
    .await;
}

#[tokio::test]
async fn retention_keeps_the_completed_children_of_a_task_until_its_retry_has_completed() {
    TestNode::on_both_stores(async |node| {
        let purge = async || {
            node.core
                .tasks
                .retention
                .purge(&CancellationToken::new())
                .await
                .unwrap()
        };
        let parent = node.submit(json!({ "deadline_ms": 100 * DAY })).await;
        let claim = node.claim().await.unwrap();
        let child = node.call(claim, "mail", None).await;
        node.complete(node.claim().await.unwrap(), json!("sent"))
            .await
            .unwrap();
        node.fail(claim).await;
        for _ in 0..2 {
            node.advance(9 * DAY).await;
            purge().await;
            node.retry(parent, json!({})).await;
            node.fail(node.claim().await.unwrap()).await;
        }
        node.retry(parent, json!({})).await;
        node.advance(20 * DAY).await;
        purge().await;
        let claim = node.claim().await.unwrap();
        assert_eq!(node.call(claim, "mail", None).await, child);

        node.complete(claim, json!(null)).await.unwrap();
        purge().await;
        assert!(node.store.task(child).await.is_err() && node.store.task(parent).await.is_err());
    })
    .await;
}

#[tokio::test]
async fn a_schedule_is_busy_while_the_retry_of_its_last_run_is_open() {
    TestNode::on_both_stores(async |node| {
        node.schedule("digest", json!({ "every_ms": DAY })).await;
        node.advance(DAY).await;
        let run = node.claim().await.unwrap();
        node.fail(run).await;
        let retry = node.retry(run.task, json!({})).await;
        node.advance(DAY).await;
        assert_eq!(node.claim().await.map(|claim| claim.task), Some(retry));
        assert_eq!(node.claim().await, None);
    })
    .await;
}

#[tokio::test]
async fn a_childs_sleep_or_delay_extends_the_default_deadline_of_an_older_parent() {
    for is_delayed in [false, true] {
        let node = TestNode::start().await;
        let parent = node.submit(json!({})).await;
        node.advance(6 * DAY).await;
        let claim = node.claim().await.unwrap();
        let request = json!({ "capability": "code", "parent_task_id": parent, "delay_ms": u64::from(is_delayed) * 2 * DAY });
        let child = Box::pin(node.core.tasks.submitter.create(
            &node.provider,
            parse(&request),
            None,
        ))
        .await
        .unwrap()
        .task
        .id;

        node.park(claim, json!({ "tasks": [child] })).await;
        if !is_delayed {
            node.park(node.claim().await.unwrap(), json!({ "sleep_ms": 2 * DAY }))
                .await;
        }

        node.advance(2 * DAY).await;
        assert_eq!(node.result(parent).await, None);
    }
}

#[tokio::test]
async fn a_second_retry_carries_the_work_on_once_the_first_is_cancelled() {
    TestNode::on_both_stores(async |node| {
        let task = node.submit(json!({})).await;
        notify(node, task, "early").await.unwrap();
        node.fail(node.claim().await.unwrap()).await;
        let first = node.retry(task, json!({})).await;
        let overlapping = node.try_retry(task, json!({ "from": 0 })).await;
        assert_eq!(overlapping.unwrap_err().code.http_status(), 409);
        node.cancel(first).await;
        let second = node.retry(task, json!({ "from": 0 })).await;
        assert_eq!(notify(node, task, "late").await, Ok(second));
        assert_eq!(node.retry(task, json!({})).await, second);
        assert_eq!(event_names(node, second).await, ["early", "late"]);
    })
    .await;
}

#[tokio::test]
async fn a_callback_is_withheld_only_from_the_retry_that_repeats_its_work() {
    TestNode::on_both_stores(async |node| {
        let task = node.submit(json!({})).await;
        let callback = NewEvent::from_callback("done".into(), CallbackRequest::default(), &node.core.limits).unwrap();
        Box::pin(node.core.tasks.events.send(&node.task(task).await, callback, None)).await.unwrap();
        let operations = json!([{ "name": "url of done" }, { "name": "render" }, { "name": "done", "kind": "event", "event": 1 }]);
        node.fail(node.record(node.claim().await.unwrap(), operations).await).await;
        for (from, expected) in [("render", 0), ("done", 1)] {
            let retry = node.retry(task, json!({ "from": from })).await;
            assert_eq!(event_names(node, retry).await.len(), expected);
            assert_eq!(node.store.last_event_number(retry).await, Ok(1));
            node.cancel(retry).await;
        }
    })
    .await;
}

#[tokio::test]
async fn a_former_worker_of_another_owner_cannot_retry_its_way_back_into_a_tree() {
    let node = TestNode::start().await;
    let stranger = add_agent(&node.store, 7, node.core.environment.now()).await;
    let parent = node.submit(json!({ "audience": "anybody" })).await;
    let calls = &node.queues().calls;
    calls
        .apply(
            parent,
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

    let request =
        parse(&json!({ "capability": "code", "audience": "anybody", "parent_task_id": parent }));
    let child = Box::pin(node.core.tasks.submitter.create(&stranger, request, None))
        .await
        .unwrap()
        .task
        .id;

    node.cancel(parent).await;
    node.advance(1_000).await;
    assert_eq!(
        node.task(node.retry(child, json!({})).await).await.parent(),
        None
    );
    node.retry(parent, json!({})).await;
}

#[tokio::test]
async fn the_first_task_is_listed_after_any_number_of_retries() {
    let node = TestNode::start().await;
    let first = node.submit(json!({})).await;
    let mut newest = first;
    for _ in 0..QueueRecord::PREDECESSORS_MAX + 2 {
        node.fail(node.claim().await.unwrap()).await;
        newest = node.retry(newest, json!({})).await;
    }

    let task = node.task(newest).await;
    let listed = task.view().earlier_task_ids;
    assert_eq!(listed.len(), QueueRecord::PREDECESSORS_MAX + 1);
    assert_eq!(listed[0], first);
}

#[tokio::test]
async fn a_retry_that_would_forget_a_child_is_refused_and_names_one_that_works() {
    let node = TestNode::start().await;
    let mut newest = node.submit(json!({})).await;
    // The first task has no child, so the chain can do without it.
    for run in 0..=QueueRecord::PREDECESSORS_MAX {
        let claim = node.claim().await.unwrap();
        if run == 1 {
            node.complete(node.child_of(claim).await, json!("paid"))
                .await
                .unwrap();
        }
        node.fail(claim).await;
        newest = node.retry(newest, json!({})).await;
    }
    node.fail(node.claim().await.unwrap()).await;

    let refusal = node.try_retry(newest, json!({})).await.unwrap_err();
    assert_eq!(refusal.code, ErrorCode::LimitReached);
    assert!(
        refusal.message_or_default().contains("`from: 0`"),
        "{refusal:?}"
    );
    node.retry(newest, json!({ "from": 0 })).await;
}

#[tokio::test]
async fn a_second_retry_is_refused_while_a_child_of_the_first_uses_a_callback_url_that_it_would_keep()
 {
    let node = TestNode::start().await;
    let task = node.submit(json!({})).await;
    let parent = node.claim().await.unwrap();
    let child = node.call(parent, "render", None).await;
    node.record(
        node.claim().await.unwrap(),
        json!([{ "name": "url of done" }]),
    )
    .await;
    let operations = json!([{ "name": "render", "kind": "call", "status": "waiting", "child": child }, { "name": "ship" }]);
    node.fail(node.record(parent, operations).await).await;
    node.advance(1_000).await;
    let retry_again = async || node.try_retry(task, json!({ "from": "ship" })).await;

    let first = retry_again().await.unwrap();
    assert!(
        retry_again()
            .await
            .unwrap_err()
            .message_or_default()
            .contains(&first.to_string())
    );
    let parent = node.claim().await.unwrap();
    let background = node.call(parent, "render", Some(1)).await;
    node.complete(parent, json!("done")).await.unwrap();
    assert!(
        retry_again()
            .await
            .unwrap_err()
            .message_or_default()
            .contains(&background.to_string())
    );
    node.cancel(background).await;
    retry_again().await.unwrap();
}
