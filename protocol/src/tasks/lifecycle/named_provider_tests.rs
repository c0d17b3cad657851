//! A task whose provider works on it without asking for a claim.

use std::slice;
use std::sync::Arc;

use super::event::{
    JobEffect, JobEvent, ProgressReport, Signal, WorkerAction, WorkerIdentity, WorkerSocket,
};
use super::history::{outcome_counts, timeline_events};
use super::job::Job;
use super::state::JobPhase;
use crate::base::error_code::ErrorCode;
use crate::base::ids::{AgentId, TaskId};
use crate::base::json::Json;
use crate::base::time::Timestamp;
use crate::tasks::fixture::TaskBuilder;
use crate::tasks::record::claim_kind::ClaimKind;
use crate::tasks::record::{Task, TaskOutcome, TaskRequest, TaskStatus};

const ID: TaskId = TaskId::from_bytes([1; 16]);
const CLIENT: AgentId = AgentId::from_bytes([2; 16]);
const PROVIDER: AgentId = AgentId::from_bytes([3; 16]);

fn new_task() -> Task {
    TaskBuilder::new(ID, CLIENT).for_provider(PROVIDER)
}

fn apply(job: &mut Job, event: &JobEvent) -> Result<(), ErrorCode> {
    job.apply(event, Timestamp::from_unix_ms(100), 0)
        .map_err(|refusal| refusal.code)
}

fn call(job: &mut Job, action: WorkerAction) {
    let worker = WorkerIdentity {
        agent: PROVIDER,
        socket: None,
    };
    apply(job, &JobEvent::WorkerCall(worker, None, action)).unwrap();
}

fn begun() -> Job {
    let mut job = Job::from_stored_task(new_task(), None);
    call(&mut job, WorkerAction::Renew(ProgressReport::default()));
    job
}

fn claim_kind(job: &Job) -> ClaimKind {
    job.task().unwrap().claim_kind()
}

#[test]
fn a_request_without_options_gets_the_default_record() {
    let request = TaskRequest {
        provider_agent_id: Some(PROVIDER),
        priority: Some(Json::from_value("high")),
        audience: Some(Json::from_value("unknown")),
        agents: Some(Json::null()),
        min_reputation: Some(9.0),
        ..TaskRequest::default()
    };
    let task = TaskBuilder::new(ID, CLIENT).queued(&request).unwrap();
    assert_eq!(task, new_task());
    assert_eq!(task.claim_kind(), ClaimKind::NotBegun);
}

#[test]
fn the_claim_lasts_through_output_progress_notes_and_disqualification() {
    let mut job = begun();
    let report = ProgressReport {
        message: Some("halfway".into()),
        ..ProgressReport::default()
    };
    call(&mut job, WorkerAction::Output { resume: false });
    call(&mut job, WorkerAction::Renew(report));
    apply(&mut job, &JobEvent::Signal(Signal::Steered)).unwrap();
    apply(&mut job, &JobEvent::Disqualify(PROVIDER)).unwrap();

    assert_eq!(claim_kind(&job), ClaimKind::Unlimited(1));
    assert!(job.task().unwrap().has_lasting_claim());
}

#[test]
fn a_claim_that_is_released_or_moved_to_a_socket_must_be_renewed() {
    let mut released = begun();
    let release = WorkerAction::Release {
        delay_ms: None,
        message: None,
    };
    call(&mut released, release);
    assert_eq!(claim_kind(&released), ClaimKind::Renewable);

    let mut moved = begun();
    let worker = WorkerIdentity {
        agent: PROVIDER,
        socket: Some(WorkerSocket { node_id: 1, id: 1 }),
    };
    let reattachment = JobEvent::WorkerCall(worker, Some(1), WorkerAction::Reattach);
    apply(&mut moved, &reattachment).unwrap();
    assert_eq!(claim_kind(&moved), ClaimKind::Renewable);
}

#[test]
fn a_released_task_is_pending_again_unless_a_worker_pool_takes_it() {
    use TaskStatus::{InProgress, Pending};
    let socket = Some(WorkerSocket { node_id: 1, id: 1 });

    for (may_run_unclaimed, socket, expected) in [
        (true, None, Pending),
        (true, socket, InProgress),
        (false, None, InProgress),
    ] {
        let mut task = new_task();
        task.queue.options.policy.may_run_unclaimed = may_run_unclaimed;
        let mut job = Job::from_stored_task(task, None);
        let worker = WorkerIdentity {
            agent: PROVIDER,
            socket,
        };
        apply(&mut job, &JobEvent::Claim(worker, None)).unwrap();
        assert_eq!(job.state.has_provider_without_socket(), socket.is_none());

        let release = WorkerAction::Release {
            delay_ms: None,
            message: None,
        };
        apply(&mut job, &JobEvent::WorkerCall(worker, Some(1), release)).unwrap();
        assert_eq!(job.task().unwrap().status, expected);
    }
}

#[test]
fn each_reassignment_names_the_former_provider_and_updates_the_policy() {
    let second = AgentId::from_bytes([4; 16]);
    let third = AgentId::from_bytes([5; 16]);
    let mut job = Job::from_stored_task(new_task(), None);

    for (former_provider, provider, may_run_unclaimed) in
        [(PROVIDER, second, true), (second, third, false)]
    {
        let reassignment = JobEvent::Reassign {
            provider,
            by: CLIENT,
            starts_over: false,
            may_run_unclaimed,
        };
        apply(&mut job, &reassignment).unwrap();

        let expected = JobEffect::Reassigned {
            provider,
            former_provider,
            by: CLIENT,
            starts_over: false,
        };
        assert_eq!(job.effects.last(), Some(&expected));
        let policy = job.record().unwrap().options.policy;
        assert_eq!(policy.may_run_unclaimed, may_run_unclaimed);
    }
}

#[test]
fn an_ended_task_remembers_its_claim_and_its_retry_does_not() {
    let mut job = begun();
    call(&mut job, WorkerAction::Complete(Json::null()));
    let outcomes = outcome_counts(slice::from_ref(&job));
    assert_eq!(outcomes[&PROVIDER].counts_for(None).completed, 1);

    let mut reloaded = Job::from_stored_task(job.task().unwrap().clone(), None);
    apply(&mut reloaded, &JobEvent::Tick).unwrap();
    assert_eq!(claim_kind(&reloaded), ClaimKind::Unlimited(1));
    assert!(!reloaded.is_changed);

    let mut record = reloaded.record().unwrap().clone();
    record.has_plain_chunk_keys = true;
    let retry = record.for_retry(ID, Timestamp::default(), Timestamp::default());
    assert!(!retry.has_unlimited_claim && !retry.has_plain_chunk_keys);
}

#[test]
fn an_ending_for_another_provider_is_rejected() {
    for (provider, expected) in [(CLIENT, Err(ErrorCode::NotFound)), (PROVIDER, Ok(()))] {
        let cancellation = JobEvent::End {
            outcome: TaskOutcome::cancelled(None),
            by: None,
            provider: Some(provider),
        };
        assert_eq!(apply(&mut begun(), &cancellation), expected);
    }
}

#[test]
fn an_agent_may_run_a_task_that_it_has_addressed_to_itself() {
    let task = TaskBuilder::new(ID, PROVIDER).for_provider(PROVIDER);
    let mut job = Job::from_stored_task(task, None);
    call(&mut job, WorkerAction::Complete(Json::null()));
    assert!(job.has_just_completed());
}

#[test]
fn a_task_that_is_created_as_failed_waits_in_no_lane() {
    let job = Job::new_task(Arc::new(Task {
        status: TaskStatus::Failed,
        ..new_task()
    }));
    assert_eq!(job.state.phase, JobPhase::Ended(TaskStatus::Failed));
    assert!(!job.needs_position() && job.state.due_at().is_none());
    assert!(!job.record().unwrap().has_unlimited_claim);

    let events = timeline_events(&job);
    let names: Vec<_> = events.iter().map(|event| event.name).collect();
    assert_eq!(names, ["task_created", "task_failed"]);
    assert!(outcome_counts(&[job]).is_empty());
}
