//! Catch-up on task events after a reconnect.

use muster_protocol::agents::account::CredentialOwner;
use muster_protocol::base::json::Json;
use muster_protocol::tasks::notifications::{NotificationCursor, TaskChangeKind, TaskNotification};
use muster_protocol::tasks::record::{Task, TaskOutcome};

use super::transitions::{end_task_by, reassign_task};
use super::{add_agent, at, task, user};
use crate::Store;

pub async fn missed_assignments_and_outcomes_are_found(store: &Store) {
    let owner = user(1);
    store.create_user(owner.clone()).await.unwrap();
    let client = add_agent(store, 1, Some(owner.id)).await;
    let provider = add_agent(store, 2, None).await;
    let tasks: Vec<Task> = (1..=5).map(|n| task(n * 10, &client, &provider)).collect();
    for task in &tasks {
        store.create_task(task.clone(), None).await.unwrap();
    }

    let cancelled = TaskOutcome::cancelled(None);
    end_task_by(store, tasks[0].id, cancelled, client.id, 100)
        .await
        .unwrap();
    let completed = TaskOutcome::completed(Json::null());
    end_task_by(store, tasks[1].id, completed, provider.id, 200)
        .await
        .unwrap();

    let missed = |reader, until, limit| async move {
        let (cursor, found) = store
            .missed_task_notifications(reader, at(until), at(0), limit)
            .await
            .unwrap();
        let mut found: Vec<_> = found
            .into_iter()
            .map(|change| (change.notification, change.ended_by))
            .collect();
        found.sort_unstable_by_key(|(notice, _)| (notice.task, notice.change.to_parts()));
        (cursor, found)
    };
    let given = |n: usize| TaskNotification {
        task: tasks[n].id,
        change: TaskChangeKind::Assigned(tasks[n].created_at),
    };
    let ended = |n: usize| TaskNotification {
        task: tasks[n].id,
        change: TaskChangeKind::Ended,
    };
    let worker = CredentialOwner::Agent(provider.id);
    let requester = CredentialOwner::Agent(client.id);
    let hirer = CredentialOwner::User(owner.id);
    let of = |found: &[(TaskNotification, _)]| {
        found.iter().map(|(notice, _)| *notice).collect::<Vec<_>>()
    };
    assert_eq!(
        of(&missed(worker, 30, 9).await.1),
        [ended(0), given(3), given(4)],
        "what waits, and what was withdrawn"
    );
    assert_eq!(
        of(&missed(worker, 10, 1).await.1),
        [ended(0), given(4)],
        "the newest"
    );
    let all_ended = [(ended(0), Some(client.id)), (ended(1), Some(provider.id))];
    assert_eq!(missed(requester, 0, 9).await, (None, all_ended.to_vec()));
    assert_eq!(
        of(&missed(hirer, 40, 9).await.1),
        [ended(0), ended(1), given(4)]
    );
    assert_eq!(
        of(&missed(hirer, 0, 1).await.1),
        [ended(1), given(4)],
        "the newest of each sort"
    );

    let other = add_agent(store, 3, None).await;
    reassign_task(store, &tasks[4], other.id, 210)
        .await
        .unwrap();
    let (_, taken) = store
        .missed_task_notifications(worker, at(205), at(0), 9)
        .await
        .unwrap();
    let change = TaskChangeKind::Reassigned(at(210));
    assert_eq!(
        taken
            .iter()
            .map(|change| change.notification.change)
            .collect::<Vec<_>>(),
        [change]
    );
    assert_eq!(taken[0].assigned_at, Some(tasks[4].created_at));
    reassign_task(store, &tasks[4], provider.id, 220)
        .await
        .unwrap();
    let back = [change, TaskChangeKind::Assigned(at(220))].map(|change| TaskNotification {
        task: tasks[4].id,
        change,
    });
    assert_eq!(of(&missed(worker, 205, 9).await.1), [back[1], back[0]]);

    let cursor_until = |ms| NotificationCursor::covering_until(at(ms));
    let mut cursor = cursor_until(100);
    cursor.record_received(ended(1), at(210));
    let cursors = vec![(requester, cursor.clone()), (worker, cursor_until(1))];
    store.save_notification_cursors("a", cursors).await.unwrap();
    let cursors = vec![(requester, cursor_until(50))];
    store.save_notification_cursors("b", cursors).await.unwrap();

    let (known, found) = missed(requester, 0, 9).await;
    assert_eq!(
        of(&found),
        [ended(1)],
        "since that, whatever is said of who is new"
    );
    let known = known.unwrap();
    assert_eq!(known.complete_until(), at(100));
    assert!(!known.is_unreceived(ended(1), at(200)));
    let cursors = vec![(requester, cursor_until(300))];
    store.save_notification_cursors("b", cursors).await.unwrap();

    assert_eq!(missed(requester, 0, 9).await.1, []);
    let (_, none) = store
        .missed_task_notifications(worker, at(0), at(1_000), 9)
        .await
        .unwrap();
    assert!(none.is_empty(), "what is too old is told to nobody");
}
