//! Batches of the work queues.

use std::sync::Arc;

use futures_util::future::join_all;
use muster_protocol::agents::agent::Agent;
use muster_protocol::base::ids::TaskId;
use muster_protocol::base::json::Json;
use muster_protocol::queues::batch::{Batch, BatchResult, ClaimHeartbeat, FreeWorker};
use muster_protocol::queues::planner::LaneScan;
use muster_protocol::streams::chunk::Chunk;
use muster_protocol::tasks::fixture::TaskBuilder;
use muster_protocol::tasks::lifecycle::event::{
    JobEvent, WorkerAction, WorkerIdentity, WorkerSocket,
};
use muster_protocol::tasks::lifecycle::job::Job;
use muster_protocol::tasks::lifecycle::suspects::WorkerLoad;
use muster_protocol::tasks::position::LANE_START;
use muster_protocol::tasks::record::queue_record::{Lane, QueueAudience};
use muster_protocol::tasks::record::{Task, TaskRequest, TaskStatus};

use super::{add_agent, append, append_of, at, entropy, task, user};
use crate::{Store, StoreError};

const HOLDER: u64 = 5;
const SOCKET: u64 = 7;

/// A client and a worker with the same owner.
struct Queue<'a> {
    store: &'a Store,
    client: Agent,
    provider: Agent,
    lane: Lane,
}

fn id(n: u8) -> TaskId {
    TaskId::new(at(n.into()), entropy(n))
}

fn empty() -> Batch {
    Batch {
        now: at(1_000),
        claims_max: 1_000,
        ..Batch::default()
    }
}

fn assigned(result: &BatchResult) -> Vec<TaskId> {
    result.assigned.iter().map(|(_, task)| *task).collect()
}

impl<'a> Queue<'a> {
    async fn new(store: &'a Store) -> Self {
        let owner = user(1).id;
        store.create_user(user(1)).await.unwrap();
        let client = add_agent(store, 1, Some(owner)).await;
        let provider = add_agent(store, 2, Some(owner)).await;
        Self {
            store,
            client,
            provider,
            lane: QueueAudience::Owner(owner).lane("code"),
        }
    }

    fn job(&self, n: u8, priority: &str) -> Job {
        let builder = TaskBuilder::new(id(n), self.client.id)
            .owned_by(self.client.owner)
            .created_at(at(n.into()));
        let terms = TaskRequest {
            priority: Some(Json::from_value(&priority)),
            ..TaskRequest::default()
        };

        let task = Task {
            input: Json::from_value(&n),
            ..builder.queued(&terms).unwrap()
        };
        Job {
            last_seq: Some(0),
            ..Job::new_task(Arc::new(task))
        }
    }

    fn worker(&self) -> WorkerIdentity {
        WorkerIdentity {
            agent: self.provider.id,
            socket: Some(WorkerSocket {
                node_id: HOLDER,
                id: SOCKET,
            }),
        }
    }

    fn with_slots(&self, free: usize) -> Batch {
        let worker = FreeWorker {
            worker: self.worker(),
            lease_ms: None,
            filter: Arc::default(),
            free_slots: free,
            load: WorkerLoad::default(),
        };

        Batch {
            workers: [(SOCKET, worker)].into(),
            ..empty()
        }
    }

    async fn apply(&self, batch: Batch) -> BatchResult {
        self.store.apply_batch(Arc::new(batch)).await.unwrap()
    }

    /// Adds the tasks 1 to `count` while the worker has `free` free slots.
    async fn submit(&self, count: u8, free: usize) -> BatchResult {
        let new_jobs = (1..=count).map(|n| self.job(n, "normal")).collect();
        let heartbeat = Some(ClaimHeartbeat {
            holder_id: HOLDER,
            node: "a".into(),
        });
        let idle = [(self.lane, vec![SOCKET])].into();
        self.apply(Batch {
            new_jobs,
            idle_workers: idle,
            heartbeat,
            ..self.with_slots(free)
        })
        .await
    }

    async fn scan(&self, lane: Lane, free: usize) -> BatchResult {
        let scans = vec![LaneScan {
            lane,
            from: LANE_START,
            workers: vec![SOCKET],
            extra_rows: 1,
        }];

        self.apply(Batch {
            scans,
            ..self.with_slots(free)
        })
        .await
    }

    async fn act(&self, n: u8, act: WorkerAction) -> BatchResult {
        self.apply(Batch {
            events: vec![(id(n), JobEvent::WorkerCall(self.worker(), Some(1), act))],
            ..empty()
        })
        .await
    }

    async fn timeline(&self, n: u8) -> Vec<String> {
        self.store
            .timeline(id(n))
            .await
            .unwrap()
            .into_iter()
            .map(|entry| entry.event)
            .collect()
    }
}

fn chunk(seq: u64) -> Vec<Chunk> {
    vec![Chunk {
        seq,
        body: Json::from_value(&"x"),
        idempotency_key: None,
    }]
}

pub async fn a_task_that_finds_a_worker_is_stored_claimed(store: &Store) {
    let queue = Queue::new(store).await;
    let result = queue.submit(2, 1).await;
    assert_eq!(assigned(&result), [id(1)]);
    let claimed = store.task(id(1)).await.unwrap();
    assert_eq!(claimed.status, TaskStatus::InProgress);
    assert_eq!(result.jobs[&id(1)].task(), Some(&claimed));
    assert_eq!(queue.timeline(1).await, ["task_created", "task_claimed"]);
    assert_eq!(queue.timeline(2).await, ["task_created"]);
    assert_eq!(
        store
            .count_waiting(queue.lane, result.lowest_queued_positions[&queue.lane])
            .await,
        Ok(1)
    );

    let orphans = store
        .orphaned_claims(HOLDER + 1, at(2_000), "b".into(), 10)
        .await
        .unwrap();
    assert_eq!(
        orphans.iter().map(|orphan| orphan.task).collect::<Vec<_>>(),
        [id(1)]
    );
}

pub async fn a_stream_stored_with_its_task_is_fenced_and_purged_like_any(store: &Store) {
    let queue = Queue::new(store).await;
    queue.submit(3, 3).await;
    append(store, append_of(id(1), 0, chunk(1))).await.unwrap();
    let ended = queue.act(1, WorkerAction::Complete(Json::null())).await;
    assert_eq!(ended.jobs[&id(1)].last_seq, Some(1));
    assert_eq!(
        append(store, append_of(id(1), 0, chunk(2))).await,
        Err(StoreError::Fenced)
    );

    store.claim_stream(id(2), 0, 0).await.unwrap();
    assert_eq!(
        append(store, append_of(id(2), 0, chunk(1))).await,
        Err(StoreError::Fenced)
    );
    queue.act(3, WorkerAction::Complete(Json::null())).await;
    assert_eq!(store.purge_streams(at(9_000), 10, 1_000).await, Ok(1));
    assert_eq!(
        store.purge_streams(at(9_000), 10, 1_000).await,
        Ok(0),
        "an empty stream needs no purge"
    );
}

pub async fn priority_orders_tasks_within_and_across_batches(store: &Store) {
    let queue = Queue::new(store).await;
    for new in [
        [(1, "idle"), (2, "normal"), (3, "normal")],
        [(4, "normal"), (5, "urgent"), (6, "urgent")],
    ] {
        let new_jobs = new.map(|(n, priority)| queue.job(n, priority)).into();
        queue
            .apply(Batch {
                new_jobs,
                ..empty()
            })
            .await;
    }

    store
        .queue_task(Box::new(queue.job(7, "urgent")), LANE_START.0)
        .await
        .unwrap();
    assert_eq!(
        assigned(&queue.scan(queue.lane, 10).await),
        [5, 6, 7, 2, 3, 4, 1].map(id)
    );
}

pub async fn batches_at_once_claim_each_task_once(store: &Store) {
    let queue = Queue::new(store).await;
    queue.submit(40, 0).await;
    let mut results = join_all((0..8).map(|_| queue.scan(queue.lane, 5))).await;
    // Scan once more, because the concurrent scans skipped each other's locked rows.
    results.push(queue.scan(queue.lane, 40).await);
    let mut claimed: Vec<TaskId> = results.iter().flat_map(assigned).collect();
    claimed.sort();
    assert_eq!(claimed, (1..=40).map(id).collect::<Vec<_>>());
}

pub async fn ends_at_once_are_each_counted_once(store: &Store) {
    let queue = Queue::new(store).await;
    queue.submit(100, 100).await;
    for first in (1..=100).step_by(4) {
        let twice = (first..first + 4).flat_map(|n| [n, n]);
        let results =
            join_all(twice.map(|n| queue.act(n, WorkerAction::Complete(Json::null())))).await;
        assert!(results.iter().all(|result| result.event_results == [Ok(1)]));
    }

    assert_eq!(
        store
            .agent(queue.provider.id)
            .await
            .unwrap()
            .tasks_completed,
        100
    );

    assert_eq!(
        queue.timeline(50).await,
        ["task_created", "task_claimed", "task_completed"]
    );
    assert_eq!(store.count_open(*user(1).id.as_bytes()).await, Ok(0));
}

pub async fn an_input_is_read_only_for_a_task_that_changes(store: &Store) {
    let queue = Queue::new(store).await;
    queue.submit(1, 0).await;
    let input = |result: BatchResult| {
        result.jobs[&id(1)]
            .task()
            .filter(|task| !task.input_omitted)
            .map(|task| task.input.clone())
    };

    let tick = |now| {
        queue.apply(Batch {
            now,
            events: vec![(id(1), JobEvent::Tick)],
            ..empty()
        })
    };

    assert_eq!(
        input(queue.scan(queue.lane, 1).await),
        Some(Json::from_value(&1))
    );
    assert_eq!(input(tick(at(2_000)).await), None);
    assert_eq!(
        input(tick(at(8 * 86_400_000)).await),
        Some(Json::from_value(&1)),
        "its deadline has passed"
    );
}

pub async fn a_pool_claims_the_tasks_that_name_its_agent(store: &Store) {
    let queue = Queue::new(store).await;
    store
        .create_task(task(1, &queue.client, &queue.provider), None)
        .await
        .unwrap();
    assert_eq!(
        assigned(&queue.scan(*queue.provider.id.as_bytes(), 1).await),
        [id(1)]
    );

    queue.act(1, WorkerAction::Complete(Json::null())).await;
    assert_eq!(
        queue.timeline(1).await,
        ["task_created", "task_started", "task_completed"]
    );
}
