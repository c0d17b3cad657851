//! Tasks' events and callback URLs.

use std::sync::Arc;

use futures_util::future::{join, join_all};
use muster_protocol::agents::account::Secret;
use muster_protocol::agents::agent::Agent;
use muster_protocol::base::ids::TaskId;
use muster_protocol::base::json::Json;
use muster_protocol::limits::Limits;
use muster_protocol::queues::batch::{Batch, BatchResult};
use muster_protocol::queues::request::ReleaseRequest;
use muster_protocol::step_records::record::{StepKind, StepRecord};
use muster_protocol::step_records::writes::StepWrites;
use muster_protocol::tasks::events::event::{CallbackRequest, NewEvent};
use muster_protocol::tasks::events::inbox::EventArrival;
use muster_protocol::tasks::fixture::TaskBuilder;
use muster_protocol::tasks::lifecycle::event::{
    JobEvent, ProgressReport, WaitRequest, WorkerAction, WorkerIdentity,
};
use muster_protocol::tasks::lifecycle::job::Job;
use muster_protocol::tasks::position::LANE_START;
use muster_protocol::tasks::record::tags::Tags;
use muster_protocol::tasks::record::{Task, TaskRequest, TaskStatus};

use super::{add_agent, at, entropy, user};
use crate::types::{EventFilter, EventRecipients};
use crate::{Store, StoreError};

/// A client and a worker with the same owner.
struct Orders<'a> {
    store: &'a Store,
    client: Agent,
    worker: WorkerIdentity,
}

fn id(n: u8) -> TaskId {
    TaskId::new(at(n.into()), entropy(n))
}

fn tags() -> Tags {
    Tags::from_iter([("order".to_owned(), "7".to_owned())])
}

fn paid(key: &str) -> NewEvent {
    NewEvent::from_client(
        "paid".into(),
        Some(Json::from_value(key)),
        Some(key),
        &Limits::default(),
    )
    .unwrap()
}

impl<'a> Orders<'a> {
    async fn new(store: &'a Store) -> Self {
        store.create_user(user(1)).await.unwrap();
        let client = add_agent(store, 1, Some(user(1).id)).await;
        let worker = WorkerIdentity {
            agent: add_agent(store, 2, Some(user(1).id)).await.id,
            socket: None,
        };

        Self {
            store,
            client,
            worker,
        }
    }

    async fn apply(&self, n: u8, event: JobEvent) -> BatchResult {
        let batch = Batch {
            now: at(1_000),
            claims_max: 100,
            events: vec![(id(n), event)],
            ..Batch::default()
        };
        let result = self.store.apply_batch(Arc::new(batch)).await.unwrap();
        assert!(
            result.event_results[0].is_ok(),
            "{:?}",
            result.event_results
        );
        result
    }

    async fn add_claimed(&self, n: u8, retry_of: Option<u8>) {
        let builder = TaskBuilder::new(id(n), self.client.id)
            .owned_by(self.client.owner)
            .created_at(at(0));
        let mut task = Task {
            tags: tags(),
            ..builder.queued(&TaskRequest::default()).unwrap()
        };
        task.queue.retry_of = retry_of.map(id);
        self.store
            .queue_task(Box::new(Job::new_task(Arc::new(task))), LANE_START.0)
            .await
            .unwrap();
        self.apply(n, JobEvent::Claim(self.worker, None)).await;
    }

    async fn release(&self, n: u8, release: ReleaseRequest) {
        let (_, act) = release.into_action(&Limits::default()).unwrap();
        self.apply(n, JobEvent::WorkerCall(self.worker, Some(1), act))
            .await;
    }

    async fn fail(&self, n: u8) {
        self.apply(
            n,
            JobEvent::WorkerCall(
                self.worker,
                Some(1),
                WorkerAction::GiveUp(Json::empty_object()),
            ),
        )
        .await;
    }

    async fn deliver(&self, n: u8, event: NewEvent) -> EventArrival {
        self.apply(n, JobEvent::ExternalEvent(Arc::new(event)))
            .await
            .deliveries[0]
            .arrival
    }

    async fn untaken(&self, n: u8) -> Vec<(u32, Vec<u8>)> {
        let filter = EventFilter {
            name: Some("paid".into()),
            after: 0,
            only_unconsumed: true,
        };
        let events = self
            .store
            .task_events(id(n), TaskStatus::Failed, filter)
            .await
            .unwrap();

        events
            .into_iter()
            .map(|event| (event.number, event.body))
            .collect()
    }
}

pub async fn an_event_wakes_its_task_whichever_of_it_and_the_parking_is_first(store: &Store) {
    let orders = Orders::new(store).await;
    for n in 1..=12 {
        orders.add_claimed(n, None).await;
        let events = Some([("paid".to_owned(), 0)].into());
        let parking = orders.release(
            n,
            ReleaseRequest {
                events,
                wake_at_first: Some(true),
                ..ReleaseRequest::default()
            },
        );

        let delivering = orders.deliver(n, paid("a"));
        match n {
            1 => {
                parking.await;
                assert!(store.task(id(n)).await.unwrap().is_blocked());
                delivering.await;
            }
            2 => {
                delivering.await;
                parking.await;
            }
            _ => _ = join(parking, delivering).await,
        }

        assert!(!store.task(id(n)).await.unwrap().is_blocked(), "{n}");
    }
}

pub async fn events_at_once_are_numbered_without_a_gap_and_once_for_each_key(store: &Store) {
    let orders = Orders::new(store).await;
    orders.add_claimed(1, None).await;
    let arrivals = join_all((0..12).map(|n| orders.deliver(1, paid(&(n % 4).to_string())))).await;
    assert_eq!(
        arrivals
            .iter()
            .filter(|arrival| matches!(arrival, EventArrival::New(_)))
            .count(),
        4
    );

    for body in [Vec::new(), vec![0xFF, 0, 0xFE]] {
        let callback = CallbackRequest {
            body: body.clone(),
            ..CallbackRequest::default()
        };
        orders
            .deliver(
                1,
                NewEvent::from_callback("paid".into(), callback, &Limits::default()).unwrap(),
            )
            .await;

        assert_eq!(orders.untaken(1).await.pop().unwrap().1, body);
        assert_eq!(
            store
                .event_previews(id(1), TaskStatus::Failed, 1)
                .await
                .unwrap()[0]
                .body,
            body
        );
    }

    let all = store
        .task_events(id(1), TaskStatus::Failed, EventFilter::default())
        .await
        .unwrap();
    assert_eq!(
        all.iter().map(|event| event.number).collect::<Vec<_>>(),
        [1, 2, 3, 4, 5, 6]
    );
}

pub async fn urls_keys_and_events_follow_a_retry(store: &Store) {
    let orders = Orders::new(store).await;
    orders.add_claimed(1, None).await;
    let secret_of = |n, name: &str, random: u8| {
        store.callback_secret(
            id(n),
            name.into(),
            Secret::generate_callback([random; 32]),
            1,
        )
    };
    let secret = secret_of(1, "paid", 1).await.unwrap();
    assert_eq!(
        secret_of(1, "shipped", 2).await,
        Err(StoreError::LimitReached)
    );
    orders.deliver(1, paid("a")).await;
    let taking = StepRecord {
        number: 1,
        revision: 1,
        kind: StepKind::Event,
        event: Some(1),
        ..StepRecord::default()
    };
    let steps = Some(Arc::new(StepWrites {
        records: vec![taking],
        logs: Vec::new(),
    }));
    let renewal = WaitRequest {
        steps,
        ..WaitRequest::new(WorkerAction::Renew(ProgressReport::default()))
    };
    orders
        .apply(
            1,
            JobEvent::WorkerCall(
                orders.worker,
                Some(1),
                WorkerAction::Wait(Box::new(renewal)),
            ),
        )
        .await;
    orders.fail(1).await;
    assert_eq!(orders.deliver(1, paid("b")).await, EventArrival::New(2));

    orders.add_claimed(2, Some(1)).await;
    orders.fail(2).await;
    assert_eq!(orders.deliver(2, paid("c")).await, EventArrival::New(3));
    // A second retry of the first task takes over the events from the retry that has failed.
    orders.add_claimed(3, Some(1)).await;
    assert_eq!(
        orders.untaken(3).await,
        [
            (1, br#""a""#.to_vec()),
            (2, br#""b""#.to_vec()),
            (3, br#""c""#.to_vec())
        ]
    );
    assert_eq!(
        orders.deliver(1, paid("d")).await,
        EventArrival::ForRetry(id(3))
    );
    assert_eq!(
        orders.deliver(3, paid("a")).await,
        EventArrival::Repeated(1)
    );
    assert_eq!(store.last_event_number(id(3)).await, Ok(3));
    assert_eq!(store.last_event_number(id(9)).await, Ok(0));
    assert_eq!(secret_of(3, "paid", 3).await.as_ref(), Ok(&secret));
    assert_eq!(
        store.callback_target(secret).await,
        Ok((id(3), "paid".to_owned()))
    );
    let owner = orders.client.owner;
    let recipients = EventRecipients {
        client: Some(orders.client.id),
        owner,
        tags: tags(),
    };
    assert_eq!(
        store.event_recipients(recipients, [0; 16], 10).await,
        Ok(vec![(id(3), owner)])
    );
}
