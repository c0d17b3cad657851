//! Tasks, hirings, notes.

use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::base::ids::{HiringId, MessageId};
use muster_protocol::base::json::Json;
use muster_protocol::tasks::hiring::{Hiring, HiringStatus};
use muster_protocol::tasks::lifecycle::event::JobEvent;
use muster_protocol::tasks::record::{Task, TaskMessage, TaskOutcome, TaskStatus};

use super::transitions::{apply_event, end_task_by, not_active, reassign_task};
use super::{add_agent, at, begin_task, cancel_task, entropy, hiring, note, task, user};
use crate::types::{HiringFilter, PageRequest, TaskFilter};
use crate::{Store, StoreError};

/// Ends a task in the name of its provider.
async fn finish(store: &Store, task: &Task, ending: TaskOutcome) -> Result<Task, Refusal> {
    end_task_by(store, task.id, ending, task.provider, 500).await
}

const PAGE: PageRequest = PageRequest {
    limit: 10,
    after: None,
};

pub async fn tasks_begin_and_end_once(store: &Store) {
    let client = add_agent(store, 1, None).await;
    let provider = add_agent(store, 2, None).await;
    let pending = task(1, &client, &provider);
    store.create_task(pending.clone(), None).await.unwrap();
    assert_eq!(store.task(pending.id).await, Ok(pending.clone()));
    assert_eq!(
        store.task(task(9, &client, &provider).id).await,
        Err(StoreError::NotFound)
    );

    let result = Json::from_value(&serde_json::json!({ "answer": 42 }));
    let done = finish(store, &pending, TaskOutcome::completed(result.clone()))
        .await
        .unwrap();
    assert_eq!(
        (done.status, &done.output, done.ended_at),
        (TaskStatus::Completed, &Some(result), Some(at(500)))
    );

    assert_eq!(store.task(pending.id).await, Ok(done));
    let late = finish(store, &pending, TaskOutcome::cancelled(None)).await;
    assert_eq!(late, Err(not_active(TaskStatus::Completed)));
    let timeline = store.timeline(pending.id).await.unwrap();
    let events: Vec<_> = timeline
        .iter()
        .map(|entry| (entry.event.as_str(), entry.agent_id))
        .collect();
    assert_eq!(
        events,
        [
            ("task_created", Some(client.id)),
            ("task_completed", Some(provider.id))
        ]
    );
}

/// A record's update time always increases, even if the changing node's clock is behind.
pub async fn changes_by_a_clock_that_is_behind_are_later(store: &Store) {
    let client = add_agent(store, 1, None).await;
    let first = add_agent(store, 2, None).await;
    let second = add_agent(store, 3, None).await;
    let id = HiringId::new(at(1), entropy(1));
    let order = task(1, &client, &first);
    let ahead = Task {
        hiring: Some(id),
        created_at: at(30_000),
        updated_at: at(30_000),
        ..order
    };

    let hired = Hiring {
        updated_at: at(30_000),
        ..hiring(1, &ahead, &first.did)
    };
    store.create_task(ahead.clone(), Some(hired)).await.unwrap();

    let moved = reassign_task(store, &ahead, second.id, 5).await.unwrap();
    let begun = begin_task(store, ahead.id, 50).await;
    let ended = cancel_task(store, ahead.id, 500).await;
    let times = [
        ahead.updated_at,
        moved.updated_at,
        begun.updated_at,
        ended.updated_at,
    ];
    assert!(
        times.is_sorted_by(|earlier, later| earlier < later),
        "{times:?}"
    );
    assert_eq!(ended.ended_at, Some(ended.updated_at));
    assert_eq!(store.hiring(id).await.unwrap().updated_at, at(30_000));
}

pub async fn tasks_are_listed_by_party(store: &Store) {
    store.create_user(user(1)).await.unwrap();
    store.create_user(user(2)).await.unwrap();
    let owned = add_agent(store, 1, Some(user(1).id)).await;
    let provider = add_agent(store, 2, Some(user(2).id)).await;
    let stranger = add_agent(store, 3, None).await;
    for n in 1..=3 {
        store
            .create_task(task(n, &owned, &provider), None)
            .await
            .unwrap();
    }

    store
        .create_task(task(4, &stranger, &provider), None)
        .await
        .unwrap();
    let list = |filter: TaskFilter| async move {
        let page = store.tasks(filter, PAGE).await.unwrap();
        assert_eq!(page.items.len() as u64, page.total);
        page.items
            .iter()
            .map(|task| task.created_at.ms_since(at(0)))
            .collect::<Vec<_>>()
    };

    let all = TaskFilter::default;
    assert_eq!(
        list(TaskFilter {
            agent: Some(provider.id),
            ..all()
        })
        .await,
        [4, 3, 2, 1]
    );

    assert_eq!(
        list(TaskFilter {
            agent: Some(owned.id),
            ..all()
        })
        .await,
        [3, 2, 1]
    );

    assert_eq!(
        list(TaskFilter {
            user: Some(user(1).id),
            ..all()
        })
        .await,
        [3, 2, 1]
    );

    assert_eq!(
        list(TaskFilter {
            user: Some(user(2).id),
            ..all()
        })
        .await,
        [4, 3, 2, 1],
        "as the provider's owner"
    );

    assert_eq!(
        list(TaskFilter {
            client: Some(stranger.id),
            ..all()
        })
        .await,
        [4]
    );

    assert_eq!(
        list(TaskFilter {
            provider: Some(owned.id),
            ..all()
        })
        .await,
        Vec::<i64>::new()
    );

    let cancelled = TaskOutcome::cancelled(Some("why"));
    finish(store, &task(2, &owned, &provider), cancelled)
        .await
        .unwrap();
    let status = Some(TaskStatus::Cancelled);
    assert_eq!(
        list(TaskFilter {
            agent: Some(owned.id),
            status,
            ..all()
        })
        .await,
        [2]
    );

    let filter = TaskFilter {
        agent: Some(provider.id),
        ..all()
    };
    let first = store
        .tasks(
            filter.clone(),
            PageRequest {
                limit: 3,
                after: None,
            },
        )
        .await
        .unwrap();

    assert_eq!((first.items.len(), first.total), (3, 4));
    let second = store
        .tasks(
            filter,
            PageRequest {
                limit: 3,
                after: first.next,
            },
        )
        .await
        .unwrap();
    assert_eq!((second.items.len(), second.next), (1, None));
}

pub async fn tasks_are_reassigned_while_pending(store: &Store) {
    let client = add_agent(store, 1, None).await;
    let first = add_agent(store, 2, None).await;
    let second = add_agent(store, 3, None).await;
    let pending = task(1, &client, &first);
    store.create_task(pending.clone(), None).await.unwrap();
    let moved = reassign_task(store, &pending, second.id, 5).await.unwrap();
    assert_eq!(
        (moved.provider, moved.status),
        (second.id, TaskStatus::Pending)
    );

    let stale = JobEvent::End {
        outcome: TaskOutcome::completed(Json::null()),
        by: Some(first.id),
        provider: Some(first.id),
    };
    let refusal = apply_event(store, moved.id, stale, 6).await.unwrap_err();
    assert_eq!(refusal.code, ErrorCode::NotFound, "it is another's now");

    finish(store, &moved, TaskOutcome::completed(Json::null()))
        .await
        .unwrap();
    let late = reassign_task(store, &pending, first.id, 6).await;
    assert_eq!(late, Err(not_active(TaskStatus::Completed)));
}

pub async fn hirings_are_where_their_task_is(store: &Store) {
    store.create_user(user(1)).await.unwrap();
    let client = add_agent(store, 1, Some(user(1).id)).await;
    let agent = add_agent(store, 2, None).await;
    let id = HiringId::new(at(1), entropy(1));
    let order = Task {
        hiring: Some(id),
        ..task(1, &client, &agent)
    };
    let hiring = hiring(1, &order, &agent.did);
    store
        .create_task(order.clone(), Some(hiring.clone()))
        .await
        .unwrap();

    assert_eq!(store.hiring(id).await, Ok(hiring.clone()));
    let again = Task {
        hiring: Some(id),
        ..task(2, &client, &agent)
    };
    assert_eq!(
        store.retry_hiring(id, again.clone()).await,
        Err(StoreError::Conflict),
        "it has not failed"
    );

    assert_eq!(store.task(again.id).await, Err(StoreError::NotFound));
    let error = Json::from_value(&serde_json::json!({ "type": "timeout" }));
    finish(store, &order, TaskOutcome::failed(error))
        .await
        .unwrap();
    let failed = store.hiring(id).await.unwrap();
    assert_eq!(
        (failed.status, failed.updated_at),
        (HiringStatus::Failed, at(500))
    );

    let retried = store.retry_hiring(id, again.clone()).await.unwrap();
    assert_eq!(
        (retried.status, retried.task),
        (HiringStatus::Queued, again.id)
    );
    let list =
        |filter: HiringFilter| async move { store.hirings(filter, PAGE).await.unwrap().total };
    let all = HiringFilter::default();
    assert_eq!(
        list(HiringFilter {
            user: client.owner,
            ..all
        })
        .await,
        1
    );

    assert_eq!(
        list(HiringFilter {
            agent: Some(agent.id),
            ..all
        })
        .await,
        1
    );

    assert_eq!(
        list(HiringFilter {
            status: Some(HiringStatus::Queued),
            ..all
        })
        .await,
        1
    );

    assert_eq!(
        list(HiringFilter {
            status: Some(HiringStatus::Failed),
            ..all
        })
        .await,
        0
    );

    assert_eq!(
        list(HiringFilter {
            user: Some(user(2).id),
            ..all
        })
        .await,
        0
    );

    // Once the task has begun, the hiring is listed under its new status.
    begin_task(store, again.id, 50).await;

    for (status, found) in [(HiringStatus::Queued, 0), (HiringStatus::InProgress, 1)] {
        for by in [
            HiringFilter {
                user: client.owner,
                ..all
            },
            HiringFilter {
                agent: Some(agent.id),
                ..all
            },
        ] {
            assert_eq!(
                list(HiringFilter {
                    status: Some(status),
                    ..by
                })
                .await,
                found,
                "{status:?}"
            );
        }
    }

    let completed = TaskOutcome::completed(Json::null());
    end_task_by(store, again.id, completed, agent.id, 600)
        .await
        .unwrap();
    assert_eq!(
        store.hiring(id).await.unwrap().status,
        HiringStatus::Completed
    );

    assert_eq!(
        list(HiringFilter {
            status: Some(HiringStatus::Completed),
            ..all
        })
        .await,
        1
    );
}

pub async fn hirings_follow_who_does_and_who_owns(store: &Store) {
    for n in 1..=2 {
        store.create_user(user(n)).await.unwrap();
    }

    let client = add_agent(store, 1, None).await;
    let first = add_agent(store, 2, None).await;
    let second = add_agent(store, 3, Some(user(2).id)).await;
    let id = HiringId::new(at(1), entropy(1));
    let order = Task {
        hiring: Some(id),
        ..task(1, &client, &first)
    };
    store
        .create_task(order.clone(), Some(hiring(1, &order, &first.did)))
        .await
        .unwrap();

    reassign_task(store, &order, second.id, 2).await.unwrap();
    let moved = store.hiring(id).await.unwrap();
    assert_eq!((moved.agent, &moved.agent_did), (second.id, &second.did));
    let count = |user, skip| async move {
        let filter = HiringFilter {
            user: Some(user),
            skip,
            ..HiringFilter::default()
        };
        store.hirings(filter, PAGE).await.unwrap().items.len()
    };

    assert_eq!(count(user(2).id, 0).await, 1, "as the owner of who does it");
    assert_eq!(count(user(2).id, 1).await, 0, "without the newest one");
    assert_eq!(count(user(1).id, 0).await, 0);
    store
        .claim_agent(client.id, user(1).id, at(3))
        .await
        .unwrap();

    assert_eq!(count(user(1).id, 0).await, 1, "as the owner of the client");
    assert_eq!(
        store.task(order.id).await.unwrap().client_owner,
        Some(user(1).id)
    );
    let note = |n| note(n, &client);
    store.add_note(order.id, note(4), 10).await.unwrap();
    finish(store, &order, TaskOutcome::cancelled(None))
        .await
        .unwrap();

    let again = Task {
        hiring: Some(id),
        ..task(5, &client, &second)
    };
    store.retry_hiring(id, again.clone()).await.unwrap();
    store.add_note(again.id, note(6), 10).await.unwrap();
    assert_eq!(
        store.notes_of_hiring(id, 10).await,
        Ok(vec![note(4), note(6)]),
        "of all its tasks"
    );
    assert_eq!(store.notes_of_hiring(id, 1).await, Ok(vec![note(6)]));
}

pub async fn notes_are_bounded(store: &Store) {
    let client = add_agent(store, 1, None).await;
    let provider = add_agent(store, 2, None).await;
    let order = task(1, &client, &provider);
    store.create_task(order.clone(), None).await.unwrap();
    let note = |n| note(n, &client);
    store.add_note(order.id, note(1), 2).await.unwrap();
    store.add_note(order.id, note(2), 2).await.unwrap();
    assert_eq!(
        store.add_note(order.id, note(3), 2).await,
        Err(StoreError::LimitReached)
    );

    assert_eq!(store.notes(order.id).await, Ok(vec![note(1), note(2)]));
    let nowhere = task(9, &client, &provider).id;
    assert_eq!(
        store.add_note(nowhere, note(4), 2).await,
        Err(StoreError::NotFound)
    );
}

pub async fn documents_come_back_byte_for_byte(store: &Store) {
    let client = add_agent(store, 1, None).await;
    let provider = add_agent(store, 2, None).await;
    let raw = r#"{"b": 1.10,  "a":1e2,"a":"\u0000\u00e9é","n":12345678901234567890123456789}"#;
    let document = || Json::from_trusted_bytes(raw.into());
    let order = Task {
        input: document(),
        ..task(1, &client, &provider)
    };
    store.create_task(order.clone(), None).await.unwrap();
    assert_eq!(store.task(order.id).await.unwrap().input.as_str(), raw);

    let done = finish(store, &order, TaskOutcome::completed(document()))
        .await
        .unwrap();
    assert_eq!(done.output.as_ref().map(Json::as_str), Some(raw));
    let note = TaskMessage {
        unread: false,
        id: MessageId::new(at(1), entropy(1)),
        from_agent_id: None,
        from_user_id: Some(user(1).id),
        content: "two\nlines, \0 and \u{2028}".into(),
        inserted_at: at(1),
    };
    store.add_note(order.id, note.clone(), 10).await.unwrap();
    assert_eq!(store.notes(order.id).await, Ok(vec![note]));
}

/// An unpaid failure counts only if the client has the provider's owner.
pub async fn outcomes_count_for_the_provider(store: &Store) {
    store.create_user(user(1)).await.unwrap();
    store.create_user(user(2)).await.unwrap();
    let client = add_agent(store, 1, Some(user(1).id)).await;
    let provider = add_agent(store, 2, Some(user(1).id)).await;
    for (n, owner) in [(11, None), (12, Some(user(2).id))] {
        let stranger = add_agent(store, n, owner).await;
        let order = task(n, &stranger, &provider);
        store.create_task(order.clone(), None).await.unwrap();
        let error = Json::from_value(&serde_json::json!({ "type": "failed" }));
        finish(store, &order, TaskOutcome::failed(error))
            .await
            .unwrap();
    }

    let endings = [
        TaskOutcome::completed(Json::null()),
        TaskOutcome::completed(Json::null()),
        TaskOutcome::failed(Json::from_value(&serde_json::json!({ "type": "failed" }))),
        TaskOutcome::cancelled(None),
    ];

    for (n, ending) in (1..).zip(endings) {
        let order = task(n, &client, &provider);
        store.create_task(order.clone(), None).await.unwrap();
        finish(store, &order, ending).await.unwrap();
    }

    let after = store.agent(provider.id).await.unwrap();
    assert_eq!((after.tasks_completed, after.tasks_failed), (2, 1));
    assert_eq!(store.agent(client.id).await.unwrap().tasks_completed, 0);
}
