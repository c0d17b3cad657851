//! Tests of notification recipients and of the cursor.

use super::*;
use crate::base::ids::{HiringId, UserId};
use crate::tasks::fixture::TaskBuilder;

fn at(ms: i64) -> Timestamp {
    Timestamp::from_unix_ms(ms)
}

fn agent(n: u8) -> AgentId {
    AgentId::from_bytes([n; 16])
}

const OWNER: UserId = UserId::from_bytes([9; 16]);

fn task(n: u8, status: TaskStatus) -> Task {
    Task {
        status,
        updated_at: at(200_000),
        ended_at: status.is_final().then(|| at(200_000)),
        ..TaskBuilder::new(TaskId::from_bytes([n; 16]), agent(1))
            .owned_by(Some(OWNER))
            .created_at(at(100_000))
            .for_provider(agent(2))
    }
}

fn names(
    reader: CredentialOwner,
    task: &Task,
    change: TaskChangeKind,
    by: Option<AgentId>,
) -> Vec<&'static str> {
    events(reader, task, change, by)
        .into_iter()
        .map(|(name, _)| name)
        .collect()
}

#[test]
fn each_end_is_told_to_whom_it_concerns() {
    let [client, provider, owner] = [
        CredentialOwner::Agent(agent(1)),
        CredentialOwner::Agent(agent(2)),
        CredentialOwner::User(OWNER),
    ];
    let done = task(1, TaskStatus::Completed);
    let told = |task: &Task, by| {
        recipients(task)
            .map(|who| names(who, task, TaskChangeKind::Ended, by))
            .collect::<Vec<_>>()
    };

    assert_eq!(
        told(&done, Some(agent(2))),
        [vec!["task.completed"], vec![], vec!["task.completed"]]
    );
    let withdrawn = task(1, TaskStatus::Cancelled);
    assert_eq!(
        told(&withdrawn, Some(agent(1))),
        [vec![], vec!["task.cancelled"], vec!["task.cancelled"]],
        "the client did it itself"
    );

    assert_eq!(
        told(&withdrawn, None)[0],
        ["task.cancelled"],
        "its owner did"
    );
    let hired = Task {
        hiring: Some(HiringId::from_bytes([3; 16])),
        ..withdrawn
    };
    assert_eq!(
        names(provider, &hired, TaskChangeKind::Ended, None),
        ["task.cancelled", "hiring.cancelled"]
    );

    assert_eq!(
        names(owner, &hired, TaskChangeKind::Ended, None),
        ["hiring.cancelled"]
    );
    let pending = task(1, TaskStatus::Pending);
    assert_eq!(
        names(client, &pending, TaskChangeKind::Assigned(at(0)), None),
        [""; 0]
    );
    assert_eq!(
        names(provider, &pending, TaskChangeKind::Assigned(at(0)), None),
        ["task.created"]
    );

    let alone = Task {
        provider: agent(1),
        ..task(1, TaskStatus::Cancelled)
    };
    assert_eq!(recipients(&alone).count(), 2);
    assert_eq!(
        names(client, &alone, TaskChangeKind::Ended, None),
        ["task.cancelled"],
        "once"
    );
}

fn given(task: &Task) -> RecentTaskChange {
    let notice = TaskNotification {
        task: task.id,
        change: TaskChangeKind::Assigned(task.updated_at),
    };
    RecentTaskChange {
        notification: notice,
        at: task.updated_at,
        ended_by: None,
        assigned_at: None,
    }
}

fn ended(task: &Task, given_at: Option<Timestamp>) -> RecentTaskChange {
    let notice = TaskNotification {
        task: task.id,
        change: TaskChangeKind::Ended,
    };
    RecentTaskChange {
        notification: notice,
        at: task.updated_at,
        ended_by: None,
        assigned_at: given_at,
    }
}

#[test]
fn what_was_missed_is_told_as_the_task_has_come_to_stand() {
    let [client, provider] = [
        CredentialOwner::Agent(agent(1)),
        CredentialOwner::Agent(agent(2)),
    ];
    let told = |news: RecentTaskChange, reader, task: &Task| {
        news.events(reader, task)
            .into_iter()
            .map(|(name, _)| name)
            .collect::<Vec<_>>()
    };
    let waiting = task(1, TaskStatus::Pending);
    assert_eq!(told(given(&waiting), provider, &waiting), ["task.created"]);
    assert_eq!(
        told(given(&waiting), provider, &task(1, TaskStatus::InProgress)),
        [""; 0],
        "somebody is at work"
    );
    let again = Task {
        updated_at: at(300_000),
        ..waiting.clone()
    };
    assert_eq!(
        told(given(&waiting), provider, &again),
        [""; 0],
        "it went away and came back"
    );
    assert_eq!(told(given(&again), provider, &again), ["task.created"]);

    let notice = TaskNotification {
        task: waiting.id,
        change: TaskChangeKind::Reassigned(at(250_000)),
    };
    let taken = RecentTaskChange {
        notification: notice,
        at: at(250_000),
        ended_by: None,
        assigned_at: Some(at(200_000)),
    };
    assert_eq!(
        told(taken, provider, &again),
        [""; 0],
        "it is its own again"
    );
    let done = Task {
        output: Some(Json::null()),
        provider: agent(3),
        ..task(1, TaskStatus::Completed)
    };
    assert_eq!(told(taken, provider, &done), ["task.cancelled"]);
    let shown = taken.task_for_recipient(done.clone());
    assert_eq!(
        (shown.status, shown.output, shown.ended_at),
        (TaskStatus::Pending, None, None)
    );
    assert_eq!(ended(&done, None).task_for_recipient(done.clone()), done);
    assert_eq!(told(ended(&done, None), client, &done), ["task.completed"]);
}

#[test]
fn what_was_missed_is_news_and_what_was_heard_is_not() {
    let withdrawn = task(1, TaskStatus::Cancelled);
    let early = NotificationCursor::covering_until(at(50_000));
    assert!(ended(&withdrawn, None).was_missed_by(&early));
    assert!(
        !ended(&withdrawn, Some(at(100_000))).was_missed_by(&early),
        "it came and went"
    );
    let mut knowing = early.clone();
    knowing.record_received(
        TaskNotification {
            task: withdrawn.id,
            change: TaskChangeKind::Assigned(at(100_000)),
        },
        at(50_010),
    );
    assert!(ended(&withdrawn, Some(at(100_000))).was_missed_by(&knowing));

    let mut heard = NotificationCursor::covering_until(at(150_000));
    assert!(
        ended(&withdrawn, Some(at(100_000))).was_missed_by(&heard),
        "it was known"
    );
    heard.record_received(ended(&withdrawn, None).notification, at(200_010));
    assert!(!ended(&withdrawn, None).was_missed_by(&heard));
    let other = ended(&task(2, TaskStatus::Completed), None);
    assert!(other.was_missed_by(&heard), "at the same moment");
    let kept = NotificationCursor::from_parts(heard.complete_until(), &heard.recent_to_bytes());
    assert!(!ended(&withdrawn, None).was_missed_by(&kept));
    assert!(other.was_missed_by(&kept.merge(NotificationCursor::covering_until(at(1)))));

    let first = TaskChangeKind::Assigned(at(1));
    let second = TaskChangeKind::Assigned(at(3));
    let order = [
        first,
        TaskChangeKind::Reassigned(at(2)),
        second,
        TaskChangeKind::Ended,
    ];
    for (n, change) in order.iter().enumerate() {
        assert_eq!(
            TaskChangeKind::from_parts(change.to_parts().0, change.to_parts().1),
            *change
        );
        for (m, later) in order.iter().enumerate() {
            assert_eq!(change.is_superseded_by(*later), n <= m);
        }
    }
}

#[test]
fn what_is_remembered_is_bounded_and_nothing_is_new_twice() {
    let mut heard = NotificationCursor::covering_until(at(0));
    let notice = |n: u32| {
        let mut id = [0; 16];
        id[..4].copy_from_slice(&n.to_be_bytes());
        TaskNotification {
            task: TaskId::from_bytes(id),
            change: TaskChangeKind::Assigned(at(1)),
        }
    };

    for n in 0..5_000 {
        heard.record_received(notice(n), at(100_000 + i64::from(n)));
    }

    assert!(heard.recent_to_bytes().len() <= LISTED_MAX * NOTIFICATION_BYTES);
    for n in 0..5_000 {
        assert!(
            !heard.is_unreceived(notice(n), at(100_000 + i64::from(n))),
            "{n}"
        );
    }
    assert!(heard.is_unreceived(notice(5_000), at(105_000)));
}

#[test]
fn events_name_their_notice() {
    let of = |name, payload: serde_json::Value| {
        notification_from_event(name, &Json::from_value(&payload)).map(|notice| notice.change)
    };
    let shown = |task: &Task| serde_json::json!({ "task": task.view() });
    let task = Task {
        input: Json::from_value(&serde_json::json!({ "id": 1 })),
        ..task(7, TaskStatus::Pending)
    };
    assert_eq!(
        of("task.created", shown(&task)),
        Some(TaskChangeKind::Assigned(task.updated_at))
    );

    assert_eq!(
        of("task.submitted", shown(&task)),
        Some(TaskChangeKind::Assigned(task.created_at))
    );
    assert_eq!(
        of("task.cancelled", shown(&task)),
        Some(TaskChangeKind::Reassigned(task.updated_at)),
        "another has it"
    );

    let withdrawn = Task {
        status: TaskStatus::Cancelled,
        ..task.clone()
    };
    assert_eq!(
        of("task.cancelled", shown(&withdrawn)),
        Some(TaskChangeKind::Ended)
    );
    let hiring = serde_json::json!({ "hiring": { "id": "x", "task_id": task.id, "updated_at": task.created_at } });
    assert_eq!(
        of("hiring.created", hiring.clone()),
        Some(TaskChangeKind::Assigned(task.created_at))
    );

    assert_eq!(of("hiring.failed", hiring), Some(TaskChangeKind::Ended));
    assert_eq!(of("new_message", shown(&task)), None);
    assert_eq!(of("task.created", serde_json::Value::Null), None);
}
