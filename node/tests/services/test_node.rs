//! One node's services on a real store, with a user who owns a client agent and a provider agent.
//!
//! Requests have the same JSON as in the REST API. No periodic job runs by itself:
//! [`TestNode::advance`] moves the clock and runs what is due. `timing.rs` has examples.

use std::sync::Arc;

use muster_actors::node::Actors;
use muster_actors::ports::cluster::SingleNode;
use muster_actors::queues::Queues;
use muster_actors::schedules::Declarer;
use muster_actors::services::Core;
use muster_actors::tasks::access::{TaskInspector, TurnSender};
use muster_protocol::agents::account::User;
use muster_protocol::agents::agent::Agent;
use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::base::ids::{TaskId, UserId};
use muster_protocol::base::json::Json;
use muster_protocol::base::node_key::NodeKey;
use muster_protocol::conversations::conversation::ConversationOwner;
use muster_protocol::limits::Limits;
use muster_protocol::queues::request::{ReleaseRequest, RenewRequest, WorkRequest};
use muster_protocol::tasks::lifecycle::event::WorkerAction;
use muster_protocol::tasks::record::{Task, TaskOutcome};
use muster_store::{SqlAnalytics, Store};
use muster_test_postgres::Server;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use crate::clock::TestClock;
use crate::fixtures::{add_agent, parts, principal};

const SWEEPS_MAX: usize = 100;

pub struct TestNode {
    pub core: Arc<Core>,
    pub store: Arc<Store>,
    pub owner: UserId,
    pub client: Agent,
    pub provider: Agent,
    clock: Arc<TestClock>,
    pub actors: Arc<Actors>,
    _folder: tempfile::TempDir,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Claim {
    pub task: TaskId,
    pub attempt: u32,
}

pub fn parse<T: DeserializeOwned>(request: &Value) -> T {
    serde_json::from_str(&request.to_string()).unwrap()
}

impl TestNode {
    pub async fn start() -> Self {
        let folder = tempfile::tempdir().unwrap();
        Self::on(
            Arc::new(Store::embedded(folder.path(), &Limits::default()).unwrap()),
            folder,
        )
        .await
    }

    /// Runs a test on the embedded store and then on PostgreSQL. That takes a second, so use it
    /// where the SQL decides.
    pub async fn on_both_stores(test: impl AsyncFn(&Self)) {
        Box::pin(test(&Box::pin(Self::start()).await)).await;
        let server = Server::start_without_fsync();
        let store = Box::pin(Store::postgres(
            &server.database("services"),
            None,
            &Limits::default(),
        ))
        .await
        .unwrap();
        let node = Box::pin(Self::on(Arc::new(store), tempfile::tempdir().unwrap())).await;
        Box::pin(test(&node)).await;
    }

    async fn on(store: Arc<Store>, folder: tempfile::TempDir) -> Self {
        let figures = Arc::new(SqlAnalytics::embedded(folder.path()).unwrap());
        let cluster = Arc::new(SingleNode::new(NodeKey {
            name: "a".into(),
            incarnation: 1,
        }));
        let clock = Arc::new(TestClock::default());
        let mut parts = parts(store.clone(), figures, cluster, Limits::default());
        parts.environment.clock = clock.clone();
        parts.conversations.retention_ms = crate::clock::DAY;
        parts.tasks.retention_ms = 10 * crate::clock::DAY;
        let now = parts.environment.now();
        let actors = Box::pin(Actors::start(parts)).await.unwrap();

        let owner = UserId::new(now, [3; 10]);
        let user = User {
            id: owner,
            name: "Owner".into(),
            created_at: now,
            suspended_at: None,
        };
        store.create_user(user).await.unwrap();
        let client = store
            .claim_agent(add_agent(&store, 1, now).await.id, owner, now)
            .await
            .unwrap();
        let provider = store
            .claim_agent(add_agent(&store, 2, now).await.id, owner, now)
            .await
            .unwrap();
        let core = actors.core.clone();
        Self {
            core,
            store,
            owner,
            client,
            provider,
            clock,
            actors,
            _folder: folder,
        }
    }

    /// Moves the clock in one jump, and then handles the schedules, tasks and rules that are due.
    pub async fn advance(&self, ms: u64) {
        self.clock.advance(ms);
        if self.core.deadlines.check().await.unwrap() {
            Box::pin(self.core.schedules.sweep()).await.unwrap();
        }
        for _ in 0..SWEEPS_MAX {
            if !self.core.sweeper.sweep().await.unwrap().is_zero() {
                return;
            }
        }
        panic!("work is still due after {SWEEPS_MAX} sweeps");
    }

    pub fn queues(&self) -> &Queues {
        &self.core.queues
    }

    /// Creates a task for the provider's capability, with any other fields of a task request.
    pub async fn try_submit(&self, mut request: Value) -> Result<Task, Refusal> {
        request["capability"] = json!("code");
        Ok(Box::pin(
            self.core
                .tasks
                .submitter
                .create(&self.client, parse(&request), None),
        )
        .await?
        .task)
    }

    pub async fn submit(&self, request: Value) -> TaskId {
        self.try_submit(request).await.unwrap().id
    }

    /// Claims the next available task under a lease, without waiting for one.
    pub async fn claim(&self) -> Option<Claim> {
        self.claim_with(json!({ "records": {} })).await
    }

    pub async fn claim_with(&self, request: Value) -> Option<Claim> {
        let key = principal(&self.provider).credential;
        let request = parse::<WorkRequest>(&request);
        let jobs = self
            .queues()
            .workers
            .claim(self.provider.id, key, &request, std::future::pending())
            .await;
        jobs.unwrap().pop().map(|job| Claim {
            task: job.id,
            attempt: job.state.attempt,
        })
    }

    pub async fn act(&self, claim: Claim, act: WorkerAction) -> Result<(), ErrorCode> {
        let call = self.queues().calls.call(
            self.provider.id.into(),
            claim.task,
            Some(claim.attempt),
            act,
        );
        call.await.map(drop).map_err(|refusal| refusal.code)
    }

    pub async fn renew(&self, claim: Claim, renewal: Value) {
        let (_, act) = parse::<RenewRequest>(&renewal)
            .into_action(&self.core.limits)
            .unwrap();
        self.act(claim, act).await.unwrap();
    }

    /// Releases a claim with something to wait for, such as `sleep_ms`, `questions` or `events`.
    pub async fn park(&self, claim: Claim, release: Value) {
        let (_, act) = parse::<ReleaseRequest>(&release)
            .into_action(&self.core.limits)
            .unwrap();
        self.act(claim, act).await.unwrap();
    }

    pub async fn complete(&self, claim: Claim, output: Value) -> Result<(), ErrorCode> {
        self.act(claim, WorkerAction::Complete(Json::from_value(&output)))
            .await
    }

    pub async fn fail(&self, claim: Claim) {
        self.act(
            claim,
            WorkerAction::GiveUp(Json::from_value(&json!({ "type": "broken" }))),
        )
        .await
        .unwrap();
    }

    pub async fn try_retry(&self, task: TaskId, request: Value) -> Result<TaskId, Refusal> {
        let task = self.task(task).await;
        let client = self.store.agent(task.client).await.unwrap();
        Ok(Box::pin(self.core.tasks.retries.retry(
            &client,
            TaskInspector::Agent(client.id),
            task,
            &parse(&request),
            None,
        ))
        .await?
        .task
        .id)
    }

    pub async fn retry(&self, task: TaskId, request: Value) -> TaskId {
        self.try_retry(task, request).await.unwrap()
    }

    pub async fn task(&self, id: TaskId) -> Task {
        self.store.task(id).await.unwrap()
    }

    /// Creates a child as a library does: with a key, and in a retry with the number of the call's
    /// record.
    pub async fn call(&self, parent: Claim, key: &str, record: Option<u32>) -> TaskId {
        let request = parse(
            &json!({ "children": [{ "task": { "capability": "code", "key": key }, "record": record }] }),
        );
        let mut created = Box::pin(self.core.tasks.children.create_many(
            &self.provider,
            parent.task,
            request,
        ))
        .await
        .unwrap();

        let created = created.pop().unwrap();
        created
            .child
            .unwrap_or_else(|| panic!("{:?}", created.refusal))
            .id
    }

    /// Stores records of operations that ran one after another, and claims the task again. Each
    /// needs a `name`.
    pub async fn record(&self, claim: Claim, operations: Value) -> Claim {
        let complete = |(number, operation): (u32, &Value)| {
            let mut record = json!({
                "number": number, "revision": number, "attempt": claim.attempt, "key": operation["name"], "kind": "step",
                "status": "completed", "began": number - 1, "order": operation.get("status").is_none().then_some(number),
            });
            record
                .as_object_mut()
                .unwrap()
                .extend(operation.as_object().unwrap().clone());
            record
        };

        let records: Vec<Value> = (1..)
            .zip(operations.as_array().unwrap())
            .map(complete)
            .collect();
        self.park(claim, json!({ "records": records, "sleep_ms": 0 }))
            .await;
        self.claim().await.unwrap()
    }

    /// Sends a turn of the conversation "help" as the backend.
    pub async fn say(&self, mut request: Value) -> Result<TaskId, Refusal> {
        request["capability"] = json!("code");
        let sent = Box::pin(self.core.conversations.send(
            TurnSender::Agent(&self.client),
            "help",
            parse(&request),
        ))
        .await?;
        Ok(sent.0.id)
    }

    /// Creates a child of a claimed task, and claims it.
    pub async fn child_of(&self, parent: Claim) -> Claim {
        let request = parse(&json!({ "capability": "code", "parent_task_id": parent.task }));
        Box::pin(
            self.core
                .tasks
                .submitter
                .create(&self.provider, request, None),
        )
        .await
        .unwrap();
        self.claim().await.unwrap()
    }

    pub async fn cancel(&self, task: TaskId) {
        self.core
            .tasks
            .completion
            .finish(task, TaskOutcome::cancelled(None), None, None)
            .await
            .unwrap();
    }

    /// The task's output or error, or `None` if it has not ended.
    pub async fn result(&self, task: TaskId) -> Option<Result<Value, Value>> {
        let task = self.store.task(task).await.unwrap();
        task.status.is_final().then(|| {
            task.error
                .map_or(Ok(json!(task.output)), |error| Err(json!(error)))
        })
    }

    pub async fn set_rule(&self, name: &str, rule: Value) {
        self.core
            .rules
            .set(self.owner, name.into(), parse(&rule))
            .await
            .unwrap();
    }

    /// Declares a schedule whose tasks are for the provider's capability.
    pub async fn schedule(&self, name: &str, mut request: Value) {
        request["task"]["capability"] = json!("code");
        let owner = ConversationOwner {
            client: self.client.id,
            external_client: None,
        };
        let declarer = Declarer {
            client: &self.client,
            owner,
            declaring_task: None,
        };

        Box::pin(
            self.core
                .schedules
                .declare(declarer, name.into(), parse(&request)),
        )
        .await
        .unwrap();
    }
}
