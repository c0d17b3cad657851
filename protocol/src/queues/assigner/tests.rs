//! Tests which worker gets which job of a batch.

use std::sync::Arc;

use proptest::collection::vec;
use proptest::prelude::*;

use super::*;
use crate::agents::agent::AgentRegistration;
use crate::base::ids::UserId;
use crate::base::json::Json;
use crate::base::time::Timestamp;
use crate::limits::Limits;
use crate::queues::batch::{FailoverSource, FreeWorker};
use crate::tasks::fixture::TaskBuilder;
use crate::tasks::lifecycle::era::NodeEvidence;
use crate::tasks::lifecycle::event::{WorkerAction, WorkerSocket};
use crate::tasks::lifecycle::job::QueueEntry;
use crate::tasks::position::LANE_START;
use crate::tasks::record::TaskRequest;
use crate::tasks::record::queue_record::Priority;

const OWNER: UserId = UserId::from_bytes([200; 16]);
const CLIENT: AgentId = AgentId::from_bytes([201; 16]);
const AGENT: AgentId = AgentId::from_bytes([202; 16]);

fn id(n: u8) -> TaskId {
    TaskId::from_bytes([n; 16])
}

fn new_job(n: u8) -> Job {
    let task = TaskBuilder::new(id(n), CLIENT)
        .owned_by(Some(OWNER))
        .queued(&TaskRequest::default());
    Job::new_task(Arc::new(task.unwrap()))
}

fn stored_job(n: u8) -> Job {
    let new = new_job(n);
    let entry = QueueEntry {
        lane: new.lane,
        position: Some(n.into()),
        due_at: None,
        state: new.state.clone(),
    };
    Job::from_stored_task(new.task().unwrap().clone(), Some(entry))
}

fn socket(id: u64) -> WorkerIdentity {
    WorkerIdentity {
        agent: AGENT,
        socket: Some(WorkerSocket { node_id: 1, id }),
    }
}

/// Scans one lane for sockets with these free slots, and adds new tasks from the number 100 on.
fn batch(slots: &[usize], new: u8) -> Batch {
    let worker = |id, free| FreeWorker {
        worker: socket(id),
        lease_ms: None,
        filter: Arc::default(),
        free_slots: free,
        load: WorkerLoad::default(),
    };

    Batch {
        scans: vec![LaneScan {
            lane: new_job(0).lane,
            from: LANE_START,
            workers: (0..slots.len() as u64).collect(),
            extra_rows: 0,
        }],
        workers: (0..)
            .zip(slots)
            .map(|(id, free)| (id, worker(id, *free)))
            .collect(),
        new_jobs: (100..100 + new).map(new_job).collect(),
        claims_max: 100,
        ..Batch::default()
    }
}

/// Decides a batch as a store would whose lane has so many waiting tasks.
fn decide(batch: &Batch, named: Vec<Job>, waiting: u8) -> (Vec<Job>, BatchResult) {
    let profile = r#"{"name":"A","did":"did:x:1","capabilities":["code"],"pricing_model":"fixed"}"#;
    let profile: AgentRegistration = serde_json::from_str(profile).unwrap();
    let agent = profile
        .into_agent(AGENT, Some(OWNER), Timestamp::default(), &Limits::default())
        .unwrap();
    let candidate = CandidateAgent {
        sole_capabilities: Vec::new(),
        agent,
        teams: Vec::new(),
        blocked: [].into(),
        is_barred: false,
    };

    let rules = Rulebook::default();
    let mut assigner = Assigner::new(batch, &rules, [(AGENT, candidate)].into(), Vec::new());
    assigner.apply_events(named);
    if let Some(mut cursor) = assigner.begin_scan(&batch.scans[0]) {
        let rows = (0..waiting)
            .take(cursor.limit)
            .map(|n| ((n.into(), [n; 16]), Some(stored_job(n))));
        assigner.assign_queued(&mut cursor, rows.collect());
        assigner.end_scan(cursor);
    }

    assigner.assign_new();
    let (jobs, _, result) = assigner.finish();
    (jobs, result)
}

#[test]
fn workers_are_chosen_round_robin() {
    let (_, result) = decide(&batch(&[3, 1], 2), Vec::new(), 2);
    assert_eq!(
        result.assigned,
        [(0, id(0)), (1, id(1)), (0, id(100)), (0, id(101))]
    );
}

#[test]
fn a_new_task_does_not_overtake_one_that_the_same_batch_requeues() {
    let mut claimed = Job {
        as_created: None,
        ..new_job(1)
    };
    claimed
        .apply(&JobEvent::Claim(socket(9), None), Timestamp::default(), 0)
        .unwrap();

    let batch = Batch {
        events: vec![(id(1), JobEvent::Undelivered(1))],
        ..batch(&[1], 1)
    };
    let (jobs, result) = decide(&batch, vec![claimed], 0);
    assert_eq!(result.assigned, []);
    assert!(jobs.iter().all(Job::needs_position));
}

#[test]
fn a_completion_from_before_a_failover_must_be_repeated() {
    #[derive(Debug)]
    struct LossyFailover;
    impl FailoverSource for LossyFailover {
        fn doubtful_failover(&self) -> Option<DoubtfulFailover> {
            Some(DoubtfulFailover {
                era: 5,
                evidence: NodeEvidence::Complete,
            })
        }
    }

    for (events_era, expected) in [(0, Err(ErrorCode::StoreUnavailable)), (5, Ok(1))] {
        let mut claimed = Job {
            as_created: None,
            ..new_job(1)
        };
        claimed
            .apply(&JobEvent::Claim(socket(9), None), Timestamp::default(), 0)
            .unwrap();

        let completion = WorkerAction::Complete(Json::null());
        let batch = Batch {
            events: vec![(id(1), JobEvent::WorkerCall(socket(9), Some(1), completion))],
            failovers: Some(Arc::new(LossyFailover)),
            events_era,
            ..batch(&[1], 0)
        };
        let (_, mut result) = decide(&batch, vec![claimed], 0);
        let outcome = result.event_results.remove(0);
        assert_eq!(outcome.map_err(|refusal| refusal.code), expected);
    }
}

#[test]
fn new_tasks_compete_for_few_slots_as_they_would_in_their_lane() {
    let job = |(n, customer, priority): (u8, &str, Priority)| {
        let mut task = Task {
            external_client: Some(customer.into()),
            ..new_job(n).task().unwrap().clone()
        };
        task.queue.options.priority = priority;
        Job::new_task(Arc::new(task))
    };

    let new = [
        (1, "a", Priority::Idle),
        (2, "a", Priority::Urgent),
        (3, "a", Priority::Urgent),
        (4, "b", Priority::Idle),
    ];

    let (_, result) = decide(
        &Batch {
            new_jobs: new.map(job).into(),
            ..batch(&[2], 0)
        },
        Vec::new(),
        0,
    );
    assert_eq!(result.assigned, [(0, id(2)), (0, id(4))]);
}

#[test]
fn only_its_provider_claims_a_task_that_names_one() {
    let addressed = |n, provider| {
        Job::from_stored_task(TaskBuilder::new(id(n), CLIENT).for_provider(provider), None)
    };
    let claim = JobEvent::Claim(socket(0), None);
    let batch = Batch {
        events: vec![(id(1), claim.clone()), (id(2), claim)],
        ..batch(&[], 0)
    };
    let (jobs, result) = decide(&batch, vec![addressed(1, AGENT), addressed(2, CLIENT)], 0);
    assert_eq!(
        result.event_results,
        [Ok(1), Err(ErrorCode::NotFound.into())]
    );
    let [claimed, other] = &jobs[..] else {
        panic!("both jobs are returned")
    };
    assert_eq!(claimed.record().unwrap().recent_workers, [AGENT]);
    assert!(!other.is_changed);
}

proptest! {
    #[test]
    fn free_slots_go_to_the_oldest_tasks_within_every_limit(
        slots in vec(0..4_usize, 0..5), waiting in 0..12_u8, new in 0..12_u8, claims_max in 1..12_usize,
    ) {
        let (jobs, result) = decide(&Batch { claims_max, ..batch(&slots, new) }, Vec::new(), waiting);
        let room = claims_max.min(slots.iter().sum());
        let oldest: Vec<TaskId> = (0..waiting).chain(100..100 + new).take(room).map(id).collect();
        prop_assert_eq!(&result.assigned.iter().map(|(_, task)| *task).collect::<Vec<_>>(), &oldest);
        for (worker, free) in (0..).zip(slots) {
            prop_assert!(result.assigned.iter().filter(|(chosen, _)| *chosen == worker).count() <= free);
        }
        prop_assert_eq!(jobs.iter().filter(|job| job.as_created.is_some()).count(), usize::from(new));
        prop_assert!(jobs.iter().all(|job| job.needs_position() != oldest.contains(&job.id)));
    }
}
