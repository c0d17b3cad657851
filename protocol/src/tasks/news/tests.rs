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
            .direct(agent(2))
    }
}

fn names(reader: Owner, task: &Task, change: Change, by: Option<AgentId>) -> Vec<&'static str> {
    events(reader, task, change, by)
        .into_iter()
        .map(|(name, _)| name)
        .collect()
}

#[test]
fn each_end_is_told_to_whom_it_concerns() {
    let [client, provider, owner] = [
        Owner::Agent(agent(1)),
        Owner::Agent(agent(2)),
        Owner::User(OWNER),
    ];
    let done = task(1, TaskStatus::Completed);
    let told = |task: &Task, by| {
        readers(task)
            .map(|who| names(who, task, Change::Ended, by))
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
        names(provider, &hired, Change::Ended, None),
        ["task.cancelled", "hiring.cancelled"]
    );

    assert_eq!(
        names(owner, &hired, Change::Ended, None),
        ["hiring.cancelled"]
    );
    let pending = task(1, TaskStatus::Pending);
    assert_eq!(names(client, &pending, Change::Given(at(0)), None), [""; 0]);
    assert_eq!(
        names(provider, &pending, Change::Given(at(0)), None),
        ["task.created"]
    );

    let alone = Task {
        provider: agent(1),
        ..task(1, TaskStatus::Cancelled)
    };
    assert_eq!(readers(&alone).count(), 2);
    assert_eq!(
        names(client, &alone, Change::Ended, None),
        ["task.cancelled"],
        "once"
    );
}

fn given(task: &Task) -> TaskNews {
    let notice = Notice {
        task: task.id,
        change: Change::Given(task.updated_at),
    };
    TaskNews {
        notice,
        at: task.updated_at,
        ended_by: None,
        given_at: None,
    }
}

fn ended(task: &Task, given_at: Option<Timestamp>) -> TaskNews {
    let notice = Notice {
        task: task.id,
        change: Change::Ended,
    };
    TaskNews {
        notice,
        at: task.updated_at,
        ended_by: None,
        given_at,
    }
}

#[test]
fn what_was_missed_is_told_as_the_task_has_come_to_stand() {
    let [client, provider] = [Owner::Agent(agent(1)), Owner::Agent(agent(2))];
    let told = |news: TaskNews, reader, task: &Task| {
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

    let notice = Notice {
        task: waiting.id,
        change: Change::Taken(at(250_000)),
    };
    let taken = TaskNews {
        notice,
        at: at(250_000),
        ended_by: None,
        given_at: Some(at(200_000)),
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
    let shown = taken.shown(done.clone());
    assert_eq!(
        (shown.status, shown.output, shown.ended_at),
        (TaskStatus::Pending, None, None)
    );
    assert_eq!(ended(&done, None).shown(done.clone()), done);
    assert_eq!(told(ended(&done, None), client, &done), ["task.completed"]);
}

#[test]
fn what_was_missed_is_news_and_what_was_heard_is_not() {
    let withdrawn = task(1, TaskStatus::Cancelled);
    let early = NoticeCursor::until(at(50_000));
    assert!(ended(&withdrawn, None).is_new_to(&early));
    assert!(
        !ended(&withdrawn, Some(at(100_000))).is_new_to(&early),
        "it came and went"
    );
    let mut knowing = early.clone();
    knowing.note(
        Notice {
            task: withdrawn.id,
            change: Change::Given(at(100_000)),
        },
        at(50_010),
    );
    assert!(ended(&withdrawn, Some(at(100_000))).is_new_to(&knowing));

    let mut heard = NoticeCursor::until(at(150_000));
    assert!(
        ended(&withdrawn, Some(at(100_000))).is_new_to(&heard),
        "it was known"
    );
    heard.note(ended(&withdrawn, None).notice, at(200_010));
    assert!(!ended(&withdrawn, None).is_new_to(&heard));
    let other = ended(&task(2, TaskStatus::Completed), None);
    assert!(other.is_new_to(&heard), "at the same moment");
    let kept = NoticeCursor::from_parts(heard.all_until(), &heard.notices_to_bytes());
    assert!(!ended(&withdrawn, None).is_new_to(&kept));
    assert!(other.is_new_to(&kept.and(NoticeCursor::until(at(1)))));

    let first = Change::Given(at(1));
    let second = Change::Given(at(3));
    let order = [first, Change::Taken(at(2)), second, Change::Ended];
    for (n, change) in order.iter().enumerate() {
        assert_eq!(
            Change::from_parts(change.to_parts().0, change.to_parts().1),
            *change
        );
        for (m, later) in order.iter().enumerate() {
            assert_eq!(change.is_superseded_by(*later), n <= m);
        }
    }
}

#[test]
fn what_is_remembered_is_bounded_and_nothing_is_new_twice() {
    let mut heard = NoticeCursor::until(at(0));
    let notice = |n: u32| {
        let mut id = [0; 16];
        id[..4].copy_from_slice(&n.to_be_bytes());
        Notice {
            task: TaskId::from_bytes(id),
            change: Change::Given(at(1)),
        }
    };

    for n in 0..5_000 {
        heard.note(notice(n), at(100_000 + i64::from(n)));
    }

    assert!(heard.notices_to_bytes().len() <= KEPT_MAX * NOTICE_BYTES);
    for n in 0..5_000 {
        assert!(!heard.is_news(notice(n), at(100_000 + i64::from(n))), "{n}");
    }
    assert!(heard.is_news(notice(5_000), at(105_000)));
}

#[test]
fn events_name_their_notice() {
    let of = |name, payload: serde_json::Value| {
        notice_of(name, &Json::of(&payload)).map(|notice| notice.change)
    };
    let shown = |task: &Task| serde_json::json!({ "task": task.view() });
    let task = Task {
        input: Json::of(&serde_json::json!({ "id": 1 })),
        ..task(7, TaskStatus::Pending)
    };
    assert_eq!(
        of("task.created", shown(&task)),
        Some(Change::Given(task.updated_at))
    );

    assert_eq!(
        of("task.submitted", shown(&task)),
        Some(Change::Given(task.created_at))
    );
    assert_eq!(
        of("task.cancelled", shown(&task)),
        Some(Change::Taken(task.updated_at)),
        "another has it"
    );

    let withdrawn = Task {
        status: TaskStatus::Cancelled,
        ..task.clone()
    };
    assert_eq!(of("task.cancelled", shown(&withdrawn)), Some(Change::Ended));
    let hiring = serde_json::json!({ "hiring": { "id": "x", "task_id": task.id, "updated_at": task.created_at } });
    assert_eq!(
        of("hiring.created", hiring.clone()),
        Some(Change::Given(task.created_at))
    );

    assert_eq!(of("hiring.failed", hiring), Some(Change::Ended));
    assert_eq!(of("new_message", shown(&task)), None);
    assert_eq!(of("task.created", serde_json::Value::Null), None);
}
