//! Which events a task takes, and when they wake it.

use std::sync::Arc;

use super::event::{CallbackRequest, NewEvent, StoredEvent};
use super::inbox::{EventArrival, EventInbox};
use super::view::TaskEvent;
use crate::base::error_code::ErrorCode;
use crate::base::ids::{AgentId, TaskId, UserId};
use crate::base::json::Json;
use crate::base::time::Timestamp;
use crate::limits::Limits;
use crate::queues::request::ReleaseRequest;
use crate::tasks::fixture::TaskBuilder;
use crate::tasks::lifecycle::event::{JobEvent, Signal, WorkerIdentity};
use crate::tasks::lifecycle::job::Job;
use crate::tasks::lifecycle::state::JobPhase;
use crate::tasks::record::waits::WaitingFor;
use crate::tasks::record::{Task, TaskRequest, TaskStatus};

fn sent(name: &str, key: Option<&str>) -> NewEvent {
    NewEvent::from_client(name.into(), None, key, &Limits::default()).unwrap()
}

fn called(headers: &[(&str, &str)], key: Option<&str>) -> NewEvent {
    let headers = headers
        .iter()
        .map(|(name, value)| ((*name).to_owned(), (*value).to_owned()))
        .collect();
    let callback = CallbackRequest {
        body: vec![0xFF, 0],
        headers,
        query: String::new(),
        key: key.map(Into::into),
    };
    NewEvent::from_callback("paid".into(), callback, &Limits::default()).unwrap()
}

#[test]
fn a_key_counts_once_for_each_name_and_source() {
    let mut inbox = EventInbox::default();
    let events = [
        sent("paid", Some("k")),
        sent("shipped", Some("k")),
        called(&[("webhook-id", "k")], Some("first try")),
        sent("paid", Some("k")),
        called(&[("webhook-id", "k")], Some("second try")),
        called(&[], Some("k")),
        sent("paid", Some("")),
        sent("paid", Some("")),
    ];

    let arrivals = events.map(|event| {
        inbox
            .add(&event, &task_in(TaskStatus::Pending), &Limits::default())
            .unwrap()
    });
    let new = EventArrival::New;
    let again = EventArrival::Repeated;
    assert_eq!(
        arrivals,
        [
            new(1),
            new(2),
            new(3),
            again(1),
            again(3),
            again(3),
            new(4),
            new(5)
        ]
    );
}

fn task_in(status: TaskStatus) -> Task {
    let agent = AgentId::from_bytes([1; 16]);
    Task {
        status,
        ..TaskBuilder::new(TaskId::from_bytes([1; 16]), agent).for_provider(agent)
    }
}

#[test]
fn of_ended_tasks_only_a_failed_one_takes_new_events() {
    let mut inbox = EventInbox::default();
    let limits = Limits {
        events_per_task_max: 2,
        ..Limits::default()
    };
    let mut add = |key, status| {
        inbox
            .add(&sent("paid", Some(key)), &task_in(status), &limits)
            .map_err(|why| why.code)
    };

    assert_eq!(add("a", TaskStatus::Failed), Ok(EventArrival::New(1)));
    assert_eq!(add("b", TaskStatus::Completed), Err(ErrorCode::TaskEnded));
    assert_eq!(add("b", TaskStatus::Cancelled), Err(ErrorCode::TaskEnded));
    assert_eq!(
        add("a", TaskStatus::Completed),
        Ok(EventArrival::Repeated(1))
    );
    assert_eq!(add("b", TaskStatus::InProgress), Ok(EventArrival::New(2)));
    assert_eq!(
        add("c", TaskStatus::InProgress),
        Err(ErrorCode::LimitReached)
    );

    let retry = TaskId::from_bytes([2; 16]);
    inbox.retry = Some(retry);
    assert_eq!(
        inbox.add(
            &sent("paid", None),
            &task_in(TaskStatus::Cancelled),
            &limits
        ),
        Ok(EventArrival::ForRetry(retry))
    );
}

#[test]
fn a_callback_keeps_its_bytes_and_the_headers_that_are_for_its_handler() {
    let headers = [
        ("x-sig", "a"),
        ("cookie", "session"),
        ("x-sig", "b"),
        ("connection", "close"),
    ];
    let NewEvent {
        name,
        body,
        headers,
        ..
    } = called(&headers, None);
    let stored = StoredEvent {
        number: 1,
        name,
        at: Timestamp::default(),
        is_received: false,
        headers,
        body,
    };
    let shown = TaskEvent::from_stored(stored.clone(), true);
    assert_eq!((shown.text, shown.base64.as_deref()), (None, Some("/wA=")));
    assert_eq!(
        shown.headers.as_ref().map(Json::as_str),
        Some(r#"{"x-sig":"a, b"}"#)
    );
    let hidden = TaskEvent::from_stored(stored, false);
    assert_eq!(
        (hidden.text, hidden.base64, hidden.headers),
        (None, None, None)
    );

    let limits = Limits {
        task_event_bytes_max: 4,
        ..Limits::default()
    };
    let large = CallbackRequest {
        body: vec![0; 3],
        ..CallbackRequest::default()
    };
    let refusal = NewEvent::from_callback("paid".into(), large, &limits).unwrap_err();
    assert_eq!(
        refusal.code,
        ErrorCode::PayloadTooLarge,
        "its headers count too"
    );
}

#[test]
fn a_name_that_nobody_could_mean_is_refused() {
    for name in ["", " paid", "pa\0id", &"x".repeat(129)] {
        let refusal =
            NewEvent::from_client(name.into(), None, None, &Limits::default()).unwrap_err();
        assert_eq!(refusal.field.as_deref(), Some("name"), "{name}");
    }
}

#[test]
fn a_parked_task_wakes_only_for_a_name_that_it_waits_for() {
    let builder = || TaskBuilder::new(TaskId::from_bytes([1; 16]), AgentId::from_bytes([2; 16]));
    let worker = WorkerIdentity {
        agent: AgentId::from_bytes([3; 16]),
        socket: None,
    };
    let now = Timestamp::default();
    for wake_at_first in [None, Some(true)] {
        let task = builder()
            .owned_by(Some(UserId::from_bytes([4; 16])))
            .queued(&TaskRequest::default());
        let mut job = Job::new_task(Arc::new(task.unwrap()));
        let events = Some([("paid".to_owned(), 0)].into());
        let (_, act) = ReleaseRequest {
            events,
            wake_at_first,
            ..ReleaseRequest::default()
        }
        .into_action(&Limits::default())
        .unwrap();

        job.apply(&JobEvent::Claim(worker, None), now, 0).unwrap();
        job.apply(&JobEvent::WorkerCall(worker, Some(1), act), now, 0)
            .unwrap();
        job.apply_signal(Signal::ExternalEventStored("shipped".into()), now);
        assert_eq!(
            (job.state.phase, job.state.waits.waiting_for()),
            (JobPhase::Parked, vec![WaitingFor::Event])
        );

        job.apply_signal(Signal::ExternalEventStored("paid".into()), now);
        assert_eq!(
            (job.state.phase, job.state.waits.waiting_for()),
            (JobPhase::Queued, Vec::new())
        );
    }
}

#[test]
fn a_worker_has_missed_only_a_later_event_of_its_names() {
    let inbox = EventInbox {
        last_number_by_name: [("paid".into(), 2), ("shipped".into(), 3)].into(),
        ..EventInbox::default()
    };
    let missed = |known| {
        inbox
            .name_with_unseen_event(&[("paid".to_owned(), known), ("lost".to_owned(), 0)].into())
            .cloned()
    };
    assert_eq!((missed(1), missed(2)), (Some("paid".to_owned()), None));
}
