//! A seeded simulation of tasks under changing rules, with workers that crash and a store that is
//! opened anew.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use muster_protocol::agents::agent::Agent;
use muster_protocol::base::ids::{TaskId, UserId};
use muster_protocol::base::json::Json;
use muster_protocol::base::time::Timestamp;
use muster_protocol::queues::batch::{Batch, FreeWorker};
use muster_protocol::queues::planner::LaneScan;
use muster_protocol::rules::rule::Rule;
use muster_protocol::tasks::fixture::TaskBuilder;
use muster_protocol::tasks::lifecycle::event::{
    JobEvent, ProgressReport, WaitRequest, WorkerAction, WorkerIdentity,
};
use muster_protocol::tasks::lifecycle::job::Job;
use muster_protocol::tasks::lifecycle::state::JobPhase;
use muster_protocol::tasks::lifecycle::suspects::WorkerLoad;
use muster_protocol::tasks::position::LANE_START;
use muster_protocol::tasks::record::amounts::{MICROS_PER_UNIT, TASKS_METER};
use muster_protocol::tasks::record::queue_record::QueueAudience;
use muster_protocol::tasks::record::{Task, TaskOutcome, TaskRequest};
use serde_json::json;

use super::{Fixture, add_agent, at, user};

const CAPABILITIES: [&str; 2] = ["code", "c2"];
const LEASE_MS: i64 = 5_000;
const WINDOW_MS: i64 = 4_000;
const STEPS: usize = 120;

struct World {
    fixture: Fixture,
    owner: UserId,
    client: Agent,
    worker: WorkerIdentity,
    random: u64,
    now: Timestamp,
    rules: BTreeMap<String, Rule>,
    /// The state of each job after the last batch.
    jobs: BTreeMap<TaskId, Arc<Job>>,
    /// The times at which tasks have started, by rule name and value of the rule's tag.
    starts: HashMap<(String, Option<String>), Vec<Timestamp>>,
    has_limited: bool,
}

fn starts_max(rule: &Rule, value: Option<&str>) -> Option<usize> {
    rule.amounts_for(value)
        .get(TASKS_METER)
        .map(|micros| (micros / MICROS_PER_UNIT) as usize)
}

fn task_of(job: &Job) -> &Task {
    job.task().unwrap()
}

/// The value of the rule's tag, if the rule matches.
fn value_for(rule: &Rule, job: &Job) -> Option<Option<String>> {
    let task = task_of(job);
    let value = rule
        .per
        .as_ref()
        .and_then(|per| task.tag(per))
        .map(Into::into);
    rule.wanted
        .iter()
        .all(|wanted| task.has_tags(wanted))
        .then_some(value)
}

impl World {
    fn below(&mut self, end: usize) -> usize {
        self.random = self
            .random
            .wrapping_mul(6_364_136_223_846_793_005)
            .wrapping_add(1);
        (self.random >> 33) as usize % end
    }

    fn new_job(&mut self) -> Job {
        let id = TaskId::new(
            self.now,
            u128::from(self.random).to_le_bytes()[..10]
                .try_into()
                .unwrap(),
        );
        let builder = TaskBuilder::new(id, self.client.id)
            .owned_by(Some(self.owner))
            .created_at(self.now);
        let task = Task {
            capability: CAPABILITIES[self.below(2)].into(),
            tags: [("org".to_owned(), self.below(3).to_string())]
                .into_iter()
                .take(self.below(8))
                .collect(),
            ..builder
                .queued(&TaskRequest {
                    tries_max: Some(20),
                    ..TaskRequest::default()
                })
                .unwrap()
        };

        Job {
            last_seq: Some(0),
            ..Job::new_task(Arc::new(task))
        }
    }

    fn random_event(&mut self, job: &Job) -> Option<JobEvent> {
        let call = |act| {
            JobEvent::WorkerCall(
                WorkerIdentity {
                    socket: None,
                    ..self.worker
                },
                Some(job.state.attempt),
                act,
            )
        };

        let sleep = WaitRequest {
            sleep_ms: Some(700),
            ..WaitRequest::new(WorkerAction::Release {
                delay_ms: None,
                message: None,
            })
        };

        let of_claim = [
            WorkerAction::Complete(Json::null()),
            WorkerAction::Complete(Json::null()),
            WorkerAction::Fail {
                error: Json::from_value("failed"),
                retry: None,
                retry_in_ms: Some(0),
            },
            WorkerAction::Wait(Box::new(sleep)),
            WorkerAction::Renew(ProgressReport::default()),
        ];

        let mut events = Vec::from(of_claim.map(call));
        events.extend([
            JobEvent::Claim(self.worker, None),
            JobEvent::End {
                outcome: TaskOutcome::cancelled(None),
                by: None,
                provider: None,
            },
        ]);

        // The worker of an expired claim may come back.
        let (first, chance) = if job.state.claim.is_some() {
            (0, 12)
        } else {
            (5, 60)
        };
        events.into_iter().nth(first + self.below(chance))
    }

    async fn change_rule(&mut self) {
        let name = ["each", "fleet", "rate"][self.below(3)];
        let wanted = [
            json!({}),
            json!({ "capability": "code" }),
            json!({ "org": "1" }),
        ][self.below(3)]
        .clone();

        let most = self.below(4);
        let rule = match name {
            "each" => {
                json!({ "match": wanted, "per": "org", "running": most, "exceptions": { "2": { "running": 2 } } })
            }
            "fleet" => json!({ "match": wanted, "running": 2 * most }),
            _ => {
                json!({ "match": wanted, "per": "capability", "use": { "tasks": most }, "every_ms": WINDOW_MS })
            }
        };

        let rule = (self.below(5) > 0).then(|| Json::from_value(&rule).parse::<Rule>().unwrap());
        self.fixture
            .store
            .change_rule(self.owner, name.into(), rule.clone(), self.now)
            .await
            .unwrap();
        self.rules.remove(name);
        self.rules.extend(rule.map(|rule| (name.into(), rule)));
    }

    /// Applies a batch as a node would: with the ticks that are due, and a scan of each lane.
    /// Returns whether it has changed a task.
    async fn apply(
        &mut self,
        mut events: Vec<(TaskId, JobEvent)>,
        new_jobs: Vec<Job>,
        free: usize,
    ) -> bool {
        let due = self.fixture.store.work_due(self.now, 500).await.unwrap();
        events.extend(due.jobs.iter().map(|(id, _)| (*id, JobEvent::Tick)));
        let worker = FreeWorker {
            worker: self.worker,
            lease_ms: Some(LEASE_MS),
            filter: Arc::default(),
            free_slots: free,
            load: WorkerLoad::default(),
        };

        let lanes =
            CAPABILITIES.map(|capability| QueueAudience::Owner(self.owner).lane(capability));
        let batch = Batch {
            now: self.now,
            claims_max: 1_000,
            events,
            new_jobs,
            has_due_counters: due.counter_due_at.is_some(),
            scans: lanes
                .map(|lane| LaneScan {
                    lane,
                    from: LANE_START,
                    workers: vec![1],
                    extra_rows: 20,
                })
                .into(),
            workers: [(1, worker)].into(),
            ..Batch::default()
        };

        let result = self
            .fixture
            .store
            .apply_batch(Arc::new(batch))
            .await
            .unwrap();

        let before = self.jobs.clone();
        self.jobs.extend(result.jobs.clone());
        for job in result.jobs.values() {
            self.has_limited |= job.is_blocked_by_rule();
            self.check_claim(before.get(&job.id).map(Arc::as_ref), job);
        }

        self.check_counts().await;
        result.jobs.values().any(|job| job.is_changed)
    }

    fn running(&self, rule: &Rule, value: &Option<String>) -> usize {
        let claimed = self
            .jobs
            .values()
            .filter(|job| job.state.phase == JobPhase::Claimed);
        claimed
            .filter(|job| value_for(rule, job).as_ref() == Some(value))
            .count()
    }

    fn started(&self, name: &str, value: &Option<String>, within_ms: i64) -> usize {
        let starts = self
            .starts
            .get(&(name.into(), value.clone()))
            .into_iter()
            .flatten();
        starts
            .filter(|at| self.now.ms_since(**at) < within_ms)
            .count()
    }

    /// Checks that a new claim does not exceed any rule's limit.
    fn check_claim(&mut self, before: Option<&Job>, job: &Job) {
        let is_start =
            job.state.attempt > 0 && before.is_none_or(|before| before.state.attempt == 0);
        let is_new = job.state.phase == JobPhase::Claimed
            && before.is_none_or(|job| job.state.phase != JobPhase::Claimed);
        for (name, rule) in &self.rules {
            let Some(value) = value_for(rule, job) else {
                continue;
            };

            if let Some(most) = rule.running_for(value.as_deref()).filter(|_| is_new) {
                assert!(
                    self.running(rule, &value) <= most as usize,
                    "{name} is exceeded by {:?}",
                    job.id
                );
            }

            if let Some(most) = starts_max(rule, value.as_deref()).filter(|_| is_start) {
                self.starts
                    .entry((name.clone(), value.clone()))
                    .or_default()
                    .push(self.now);
                assert!(
                    self.started(name, &value, WINDOW_MS) <= most,
                    "{name} is exceeded"
                );
            }
        }
    }

    /// Checks that each rule counts exactly the current claims.
    async fn check_counts(&self) {
        for (name, rule) in self.rules.iter().filter(|(_, rule)| rule.limits_running()) {
            let view = self.fixture.store.rule_view(
                self.owner,
                (name.clone(), rule.clone()),
                None,
                self.now,
            );

            let claimed = self
                .jobs
                .values()
                .filter(|job| job.state.phase == JobPhase::Claimed);
            let alive = claimed.filter(|job| value_for(rule, job).is_some()).count();
            assert_eq!(
                view.await.unwrap().in_use.running,
                Some(alive as u64),
                "{name}"
            );
        }
    }

    /// Provides free workers and lets time pass. Then checks that a task is still waiting only if a
    /// rule blocks it.
    async fn check_nothing_starves(&mut self) {
        for _ in 0..2 {
            self.now = self.now.plus_ms(1_100);
            while self.apply(Vec::new(), Vec::new(), 500).await
                || self.apply(Vec::new(), Vec::new(), 500).await
            {}
        }

        for job in self.jobs.values().filter(|job| job.is_blocked_by_rule()) {
            let is_full = |(name, rule): (&String, &Rule)| {
                let Some(value) = value_for(rule, job) else {
                    return false;
                };
                let started = self.started(name, &value, WINDOW_MS + WINDOW_MS / 100);
                rule.running_for(value.as_deref())
                    .is_some_and(|most| self.running(rule, &value) >= most as usize)
                    || job.state.attempt == 0
                        && starts_max(rule, value.as_deref()).is_some_and(|most| started >= most)
            };

            assert!(
                self.rules.iter().any(is_full),
                "{:?} fits, and waits: {:?}",
                task_of(job),
                self.rules
            );
        }
    }

    async fn step(&mut self) {
        let pause_ms = self.below(900) as i64;
        self.now = self.now.plus_ms(pause_ms);
        if self.below(8) == 0 {
            self.change_rule().await;
        }

        let open: Vec<_> = self
            .jobs
            .values()
            .filter(|job| !job.state.status().is_final())
            .cloned()
            .collect();
        let events = open
            .iter()
            .filter_map(|job| Some((job.id, self.random_event(job)?)))
            .collect();

        let new_jobs = (0..self.below(4)).map(|_| self.new_job()).collect();
        let free = self.below(5);
        self.apply(events, new_jobs, free).await;
    }
}

pub async fn no_rule_is_exceeded_no_claim_leaks_and_no_task_starves(fixture: Fixture) {
    let store = fixture.store.as_ref();
    let owner = user(1).id;
    store.create_user(user(1)).await.unwrap();
    let client = add_agent(store, 1, Some(owner)).await;
    let worker = WorkerIdentity {
        agent: add_agent(store, 2, Some(owner)).await.id,
        socket: None,
    };

    let seed = std::env::vars()
        .find(|(name, _)| name == "TEST_SEED")
        .and_then(|(_, seed)| seed.parse().ok());
    let mut world = World {
        fixture,
        owner,
        client,
        worker,
        random: seed.unwrap_or(55),
        now: at(0),
        rules: BTreeMap::new(),
        jobs: BTreeMap::new(),
        starts: HashMap::new(),
        has_limited: false,
    };

    for step in 1..=STEPS {
        world.step().await;
        if step % 10 == 0 {
            world.check_nothing_starves().await;
        }
        if step % 50 == 0 {
            world.fixture = world.fixture.reopened().await;
        }
    }

    assert!(world.has_limited);
    world.fixture.close().await;
}
