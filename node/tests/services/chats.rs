//! What must hold when posts, reminders, retries and deletions meet in one conversation.

use muster_actors::tasks::access::{TaskRequester, TurnSender};
use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::base::ids::TaskId;
use muster_protocol::conversations::conversation::{ConversationOwner, TurnSelector};
use muster_protocol::conversations::request::TurnRequest;
use muster_store::types::PageRequest;
use serde_json::json;

use crate::clock::DAY;
use crate::fixtures::principal;
use crate::test_node::{TestNode, parse};

async fn post(node: &TestNode, poster: TaskId) -> Result<TaskId, Refusal> {
    let chain = Box::pin(node.core.schedules.post_chain(poster)).await?;
    let request = parse(&json!({ "capability": "code", "instruction": "Tell them" }));
    Ok(Box::pin(
        node.core
            .conversations
            .post(&node.client, "help", request, poster, chain),
    )
    .await?
    .0
    .id)
}

#[tokio::test]
async fn a_busy_conversation_takes_all_posts_and_reminders_and_still_has_room_for_its_user() {
    TestNode::on_both_stores(async |node| {
        let turn = node.say(json!({ "message": "Check these" })).await.unwrap();
        node.schedule(
            "reminder",
            json!({ "after_ms": DAY, "conversation": "help", "task": { "input": "Remind them" } }),
        )
        .await;

        for _ in 0..20 {
            post(node, turn).await.unwrap();
        }

        node.advance(DAY).await;
        node.say(json!({ "message": "And this" })).await.unwrap();
        let id = node.task(turn).await.conversation_if_turn().unwrap();
        assert_eq!(
            node.core
                .conversations
                .get(id)
                .await
                .unwrap()
                .open_turns
                .len(),
            23
        );

        let refusal = node
            .say(json!({ "instruction": "A backend can try again" }))
            .await
            .unwrap_err();
        assert_eq!(refusal.code, ErrorCode::LimitReached);
    })
    .await;
}

#[tokio::test]
async fn the_results_that_were_posted_behind_a_failed_turn_follow_its_retry() {
    TestNode::on_both_stores(async |node| {
        let turn = node.say(json!({ "message": "Find out" })).await.unwrap();
        let posts = [
            post(node, turn).await.unwrap(),
            post(node, turn).await.unwrap(),
        ];
        node.fail(node.claim().await.unwrap()).await;

        for _ in posts {
            node.complete(node.claim().await.unwrap(), json!(null))
                .await
                .unwrap();
        }

        node.retry(turn, json!({})).await;
        node.fail(node.claim().await.unwrap()).await;
        let retry = node.retry(turn, json!({ "from": 0 })).await;
        let next = node.say(json!({ "message": "Thanks" })).await.unwrap();
        let previous = async |task| node.task(task).await.view().previous_task_id.flatten();
        assert_eq!(
            [
                previous(next).await,
                previous(posts[0]).await,
                previous(retry).await
            ],
            [Some(posts[1]), Some(retry), None]
        );
    })
    .await;
}

#[tokio::test]
async fn neither_a_late_post_nor_a_retry_brings_a_deleted_conversation_back() {
    let node = TestNode::start().await;
    let turn = node.say(json!({ "message": "Look me up" })).await.unwrap();
    let id = node.task(turn).await.conversation_if_turn().unwrap();
    Box::pin(node.core.conversations.delete(id)).await.unwrap();
    assert_eq!(
        post(&node, turn).await.unwrap_err().code,
        ErrorCode::TaskNotActive
    );

    assert_eq!(
        node.try_retry(turn, json!({})).await.unwrap_err().code,
        ErrorCode::TaskNotActive
    );
    assert!(node.core.conversations.get(id).await.is_err());
}

#[tokio::test]
async fn deleting_the_last_turn_deletes_the_conversations_schedules() {
    let node = TestNode::start().await;
    let turn = node.say(json!({ "message": "Remind me" })).await.unwrap();
    node.schedule(
        "reminder",
        json!({ "after_ms": DAY, "conversation": "help", "task": { "input": "Remind them" } }),
    )
    .await;

    node.cancel(turn).await;
    Box::pin(node.actors.erasure.erase_task(&node.task(turn).await))
        .await
        .unwrap();
    let owner = ConversationOwner {
        client: node.client.id,
        external_client: None,
    };
    assert_eq!(
        node.core
            .schedules
            .list(
                owner,
                PageRequest {
                    limit: 1,
                    after: None
                }
            )
            .await
            .unwrap()
            .total,
        0
    );
}

#[tokio::test]
async fn a_page_that_regenerates_a_backends_turn_keeps_its_budget_and_tags() {
    let node = TestNode::start().await;
    let first = node
        .say(json!({ "message": "Hello", "tags": { "org": "acme" }, "budget": { "cost": 1 } }))
        .await
        .unwrap();
    let mut request: TurnRequest =
        parse(&json!({ "capability": "code", "message": "Hello", "previous_task_id": null }));
    request.is_forwarded = true;

    let again = Box::pin(node.core.conversations.send(
        TurnSender::Agent(&node.client),
        "help",
        request,
    ))
    .await
    .unwrap()
    .0;

    let first = node.task(first).await;
    let again = node.task(again.id).await;
    assert_eq!((&again.tags, again.budget()), (&first.tags, first.budget()));
}

#[tokio::test]
async fn a_chain_of_posts_ends_soon_after_it_has_spent_its_budget() {
    let node = TestNode::start().await;
    node.say(json!({ "message": "Keep going", "budget": { "cost": 4 } }))
        .await
        .unwrap();
    let mut outcomes = Vec::new();
    while let Some(claim) = node.claim().await {
        let report = parse(&json!({ "id": "model", "amounts": { "cost": 1 } }));
        outcomes.push(
            post(&node, claim.task)
                .await
                .map(drop)
                .map_err(|refusal| refusal.code),
        );

        node.core
            .usage
            .report(node.provider.id, node.provider.owner, claim.task, report)
            .await
            .unwrap();
        node.complete(claim, json!(null)).await.unwrap();
    }

    assert_eq!(
        outcomes,
        [
            Ok(()),
            Ok(()),
            Ok(()),
            Ok(()),
            Ok(()),
            Err(ErrorCode::BudgetSpent)
        ]
    );
}

#[tokio::test]
async fn an_edit_carries_the_waiting_posts_to_its_new_branch() {
    TestNode::on_both_stores(async |node| {
        let first = node.say(json!({ "message": "Find out" })).await.unwrap();
        let earlier_post = post(node, first).await.unwrap();
        let queued = node.say(json!({ "message": "Hurry" })).await.unwrap();
        let later_post = post(node, first).await.unwrap();
        let edit = node
            .say(json!({ "message": "Find out more", "previous_task_id": null }))
            .await
            .unwrap();

        for expected in [edit, earlier_post, later_post] {
            let claim = node.claim().await.unwrap();
            assert_eq!(claim.task, expected);
            node.complete(claim, json!(null)).await.unwrap();
        }

        let id = node.task(first).await.conversation_if_turn().unwrap();
        for (turn, previous, depth) in [
            (queued, first, 2),
            (earlier_post, edit, 2),
            (later_post, earlier_post, 3),
        ] {
            let entry = node
                .store
                .find_turn(id, vec![TurnSelector::Task(turn)])
                .await
                .unwrap()
                .unwrap();
            assert_eq!(
                (entry.previous, entry.position.depth),
                (Some(previous), depth)
            );
        }
    })
    .await;
}

#[tokio::test]
async fn a_steering_message_that_has_become_a_turn_follows_the_retry_and_does_not_run_again() {
    let node = TestNode::start().await;
    let turn = node
        .say(json!({ "message": "Look at order 7" }))
        .await
        .unwrap();
    let claim = node.claim().await.unwrap();
    let client = principal(&node.client);
    Box::pin(node.core.tasks.replies.send_message(
        TaskRequester::Account(&client),
        turn,
        "Refund it".into(),
    ))
    .await
    .unwrap();
    node.fail(claim).await;
    let steered = node.claim().await.unwrap();
    node.complete(steered, json!(null)).await.unwrap();

    let retry = node.retry(turn, json!({})).await;
    assert_eq!(
        node.core
            .tasks
            .notes
            .steering_messages(retry)
            .await
            .unwrap(),
        []
    );
    node.complete(node.claim().await.unwrap(), json!(null))
        .await
        .unwrap();
    assert_eq!(node.claim().await, None);
    assert_eq!(
        node.task(steered.task).await.view().previous_task_id,
        Some(Some(retry))
    );
}
