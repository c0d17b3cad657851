//! The queues of one node.

use std::time::Duration;

use futures_util::StreamExt;
use futures_util::future::join_all;
use muster_actors::queues::{WorkerEvent, WorkerHandle};
use muster_actors::streams::{ReaderOptions, StreamEvent};
use muster_protocol::agents::account::Principal;
use muster_protocol::base::error_code::ErrorCode;
use muster_protocol::base::ids::TaskId;
use muster_protocol::base::json::Json;
use muster_protocol::queues::matching::WorkFilter;
use muster_protocol::queues::request::ClaimRef;
use muster_protocol::tasks::lifecycle::event::{ClaimEndReason, JobEvent, WorkerAction};
use muster_protocol::tasks::record::{TaskOutcome, TaskStatus};
use serde_json::json;
use tokio::sync::mpsc;

use crate::fixtures::{emit, principal};
use crate::test_node::TestNode;

struct Worker {
    handle: WorkerHandle,
    events: mpsc::Receiver<WorkerEvent>,
}

impl Worker {
    async fn next(&mut self) -> WorkerEvent {
        tokio::time::timeout(Duration::from_secs(30), self.events.recv())
            .await
            .unwrap()
            .unwrap()
    }

    async fn assigned(&mut self) -> TaskId {
        let WorkerEvent::Assigned(job) = self.next().await else {
            panic!("a claim was revoked")
        };
        job.id
    }

    async fn connect(node: &TestNode, slots: usize) -> Self {
        let (handle, events) = node.queues().workers.register(node.provider.id);
        handle.set_slots(slots, handle.source(WorkFilter::default()).await.unwrap());
        // Answered once the batch with the first scan is over.
        node.queues()
            .calls
            .apply(TaskId::from_bytes([0; 16]), JobEvent::Tick)
            .await
            .unwrap_err();
        Self { handle, events }
    }

    async fn complete(&self, node: &TestNode, task: TaskId) -> Result<(), ErrorCode> {
        let call = node.queues().calls.call(
            self.handle.caller(),
            task,
            Some(1),
            WorkerAction::Complete(Json::null()),
        );
        call.await.map(drop).map_err(|refusal| refusal.code)
    }
}

async fn crash_stream(node: &TestNode, task: TaskId) {
    node.core.streams.crash(task).await.unwrap();
    while node.core.streams.loaded_count() > 0 {
        tokio::task::yield_now().await;
    }
}

#[tokio::test]
async fn a_free_worker_has_a_task_by_the_time_that_its_client_is_answered() {
    let node = TestNode::start().await;
    let mut worker = Worker::connect(&node, 1).await;
    let task = node.try_submit(json!({})).await.unwrap();
    assert_eq!(
        task.status,
        TaskStatus::Pending,
        "the client sees it as it was created"
    );

    assert!(
        matches!(worker.events.try_recv(), Ok(WorkerEvent::Assigned(job)) if job.id == task.id)
    );
    assert_eq!(
        node.store.task(task.id).await.unwrap().provider,
        node.provider.id
    );
}

#[tokio::test]
async fn tasks_that_arrive_together_share_batches() {
    let node = TestNode::start().await;
    join_all((0..100).map(|_| node.submit(json!({})))).await;
    assert!(node.core.metrics.work_rounds.get() <= 10);
    assert_eq!(node.store.count_open(*node.owner.as_bytes()).await, Ok(100));
}

#[tokio::test]
async fn a_refused_task_does_not_fail_those_beside_it() {
    let node = TestNode::start().await;
    let answers = join_all(
        [None, Some("5"), None]
            .map(|price| node.try_submit(json!({ "audience": "anybody", "price": price }))),
    )
    .await;
    let codes: Vec<_> = answers
        .into_iter()
        .map(|answer| answer.err().map(|refusal| refusal.code))
        .collect();
    assert_eq!(codes, [None, Some(ErrorCode::InsufficientBalance), None]);
}

#[tokio::test]
async fn a_freed_slot_goes_to_the_task_that_waits_and_not_to_a_new_one() {
    let node = TestNode::start().await;
    let mut worker = Worker::connect(&node, 1).await;
    node.submit(json!({})).await;
    let waiting = node.submit(json!({})).await;
    let first = worker.assigned().await;
    let (_, completed) = tokio::join!(node.submit(json!({})), worker.complete(&node, first));
    assert_eq!(completed, Ok(()));
    assert_eq!(worker.assigned().await, waiting);
}

#[tokio::test]
async fn a_cancellation_revokes_the_claim_and_ends_the_unopened_stream() {
    let node = TestNode::start().await;
    let mut worker = Worker::connect(&node, 1).await;
    node.submit(json!({})).await;
    let task = worker.assigned().await;
    node.cancel(task).await;
    assert!(matches!(
        worker.next().await,
        WorkerEvent::Revoked(_, 1, ClaimEndReason::Cancelled)
    ));

    assert_eq!(
        worker.complete(&node, task).await,
        Err(ErrorCode::TaskNotActive)
    );
    assert_eq!(
        node.core
            .streams
            .read(task, None, 1_000)
            .await
            .unwrap()
            .outcome,
        Some(TaskOutcome::cancelled(None))
    );
}

#[tokio::test]
async fn a_worker_that_reconnects_keeps_its_claim() {
    let node = TestNode::start().await;
    let mut lost = Worker::connect(&node, 1).await;
    node.submit(json!({})).await;
    let task = lost.assigned().await;
    drop(lost);
    let back = Worker::connect(&node, 0).await;
    assert_eq!(
        back.handle
            .resume_claims(&[ClaimRef {
                task_id: task,
                attempt: Some(1)
            }])
            .await,
        Ok(Vec::new())
    );
    assert_eq!(back.complete(&node, task).await, Ok(()));
}

#[tokio::test]
async fn a_stream_that_began_in_memory_goes_on_from_the_store_after_a_crash() {
    let node = TestNode::start().await;
    let mut worker = Worker::connect(&node, 1).await;
    node.submit(json!({})).await;
    let task = worker.assigned().await;
    let provider = principal(&node.provider);
    assert_eq!(emit(&node.core, &provider, task, "a").await, Ok(1));
    assert_eq!(
        node.store.stream_head(task, 0, 0).await.unwrap().epoch,
        0,
        "it needed no claim"
    );

    crash_stream(&node, task).await;
    assert_eq!(emit(&node.core, &provider, task, "b").await, Ok(2));
    assert_eq!(worker.complete(&node, task).await, Ok(()));
    let reading = node.core.streams.read(task, Some(0), 10_000).await.unwrap();
    assert_eq!(reading.chunks.len(), 2);
    assert_eq!(reading.outcome, Some(TaskOutcome::completed(Json::null())));
}

fn from_the_start(reader: &Principal) -> ReaderOptions {
    ReaderOptions {
        identity: reader.into(),
        after: Some(0),
        reads_parts: false,
        generation: None,
    }
}

#[tokio::test]
async fn a_followed_stream_yields_each_chunk_once_across_a_crash() {
    let node = TestNode::start().await;
    let mut worker = Worker::connect(&node, 1).await;
    node.submit(json!({})).await;
    let task = worker.assigned().await;
    let provider = principal(&node.provider);
    assert_eq!(emit(&node.core, &provider, task, "a").await, Ok(1));

    let events = node
        .core
        .streams
        .follow(from_the_start(&provider), task)
        .await
        .unwrap();
    let mut events = events.flat_map(futures_util::stream::iter).boxed();
    assert!(matches!(
        events.next().await,
        Some(StreamEvent::Joined { after: 0, .. })
    ));

    assert!(matches!(
        events.next().await,
        Some(StreamEvent::Chunk { seq: 1, .. })
    ));
    crash_stream(&node, task).await;
    assert_eq!(emit(&node.core, &provider, task, "b").await, Ok(2));
    assert!(matches!(
        events.next().await,
        Some(StreamEvent::Chunk { seq: 2, .. })
    ));

    assert_eq!(worker.complete(&node, task).await, Ok(()));
    assert!(matches!(
        events.next().await,
        Some(StreamEvent::Ended { last_seq: 2, .. })
    ));
    assert_eq!(events.next().await, None);
}

#[tokio::test]
async fn a_stranger_who_follows_a_stream_gets_no_event() {
    let node = TestNode::start().await;
    let mut worker = Worker::connect(&node, 1).await;
    node.submit(json!({})).await;
    let task = worker.assigned().await;
    let mut stranger = principal(&node.provider);
    stranger.agent = Some(muster_protocol::base::ids::AgentId::from_bytes([7; 16]));

    let events = node
        .core
        .streams
        .follow(from_the_start(&stranger), task)
        .await
        .unwrap();
    assert_eq!(events.boxed().next().await, None);
}
