//! Held tasks, and tasks that a worker's process keeps.

use serde_json::json;

use super::event::{
    JobEffect, JobEvent, Signal, WaitRequest, WorkerAction, WorkerIdentity, WorkerSocket,
};
use super::job::Job;
use super::processes::ProcessKey;
use super::state::JobPhase;
use crate::base::error_code::ErrorCode;
use crate::base::ids::{AgentId, TaskId, UserId};
use crate::base::json::Json;
use crate::base::time::{DAY_MS, Timestamp};
use crate::tasks::fixture::TaskBuilder;
use crate::tasks::position::is_held_lane;
use crate::tasks::record::task_hold::Divergence;
use crate::tasks::record::{Side, TaskRequest, TaskStatus, error_type};

const AGENT: AgentId = AgentId::from_bytes([1; 16]);
const WORKER: WorkerIdentity = WorkerIdentity {
    agent: AGENT,
    socket: Some(WorkerSocket { node_id: 1, id: 7 }),
};
const FIRST: Option<ProcessKey> = Some(ProcessKey(1));
const SECOND: Option<ProcessKey> = Some(ProcessKey(2));
const DEADLINE_MS: i64 = 1_000_000;

fn at(ms: i64) -> Timestamp {
    Timestamp::from_unix_ms(ms)
}

fn apply(job: &mut Job, event: &JobEvent, ms: i64) {
    job.apply(event, at(ms), 0).unwrap();
}

fn act(job: &mut Job, action: WorkerAction) {
    let call = JobEvent::WorkerCall(WORKER, Some(job.state.attempt), action);
    apply(job, &call, 0);
}

fn claim(job: &mut Job, process: Option<ProcessKey>) {
    apply(job, &JobEvent::Claim(WORKER, None), 0);
    job.set_process(process);
}

fn write_step(job: &mut Job) {
    let count = job.state.completed_steps.unwrap_or(0) + 1;
    job.record_step_progress(count, job.state.attempt, at(0));
}

/// Parks the task for a moment, and wakes it.
fn sleep(job: &mut Job, is_kept: bool) {
    let release = WorkerAction::Release {
        delay_ms: None,
        message: None,
    };
    let request = WaitRequest {
        sleep_ms: Some(0),
        is_kept,
        ..WaitRequest::new(release)
    };
    act(job, WorkerAction::Wait(Box::new(request)));
    apply(job, &JobEvent::Tick, 0);
}

fn diverge(job: &mut Job, is_from_seller: bool) {
    let error = json!({ "type": "replay_diverged", "message": "no charge", "details": { "step": "charge" } });
    let error = Json::from_value(&error);
    let worker = Side {
        agent: AGENT,
        owner: None,
    };
    let action = WorkerAction::Diverge {
        divergence: Some(Box::new(Divergence::from_error(worker, &error))),
        error,
        retry: false,
        retry_in_ms: None,
        is_from_seller,
    };
    act(job, action);
}

/// Reports an error that allows another try. `has_diverged` says that it came before the recorded steps.
fn raise(job: &mut Job, has_diverged: bool) {
    let error = Json::from_value(&json!({ "type": "NameError" }));
    let action = if has_diverged {
        WorkerAction::Diverge {
            error,
            retry: true,
            retry_in_ms: Some(0),
            divergence: None,
            is_from_seller: false,
        }
    } else {
        WorkerAction::Fail {
            error,
            retry: Some(true),
            retry_in_ms: Some(0),
        }
    };
    act(job, action);
}

/// Returns a task with one try, whose only step the process `FIRST` has just recorded.
fn running() -> Job {
    let builder = TaskBuilder::new(TaskId::from_bytes([3; 16]), AgentId::from_bytes([2; 16]));
    let builder = builder.owned_by(Some(UserId::from_bytes([4; 16])));
    let mut job = Job::from_stored_task(builder.queued(&TaskRequest::default()).unwrap(), None);
    job.state.policy.tries_max = 1;
    job.state.policy.deadline_at = Some(at(DEADLINE_MS));
    claim(&mut job, FIRST);
    write_step(&mut job);
    job
}

/// Returns such a task after it has slept, and `process` has claimed it.
fn replaying(process: Option<ProcessKey>) -> Job {
    let mut job = running();
    sleep(&mut job, false);
    claim(&mut job, process);
    job
}

fn diverged() -> Job {
    let mut job = replaying(SECOND);
    diverge(&mut job, false);
    job
}

fn restored() -> Job {
    let mut job = running();
    apply(&mut job, &restore_event(), 0);
    job
}

fn restore_event() -> JobEvent {
    JobEvent::Restored {
        at: at(5),
        is_unaccepted_handoff: false,
    }
}

fn error_of(job: &Job) -> &Json {
    job.task().unwrap().error.as_ref().unwrap()
}

#[test]
fn an_error_before_the_records_holds_the_task_at_its_last_try_and_returns_only_its_own_tries() {
    let mut job = replaying(FIRST);
    job.state.policy.tries_max = 3;
    raise(&mut job, false);
    claim(&mut job, SECOND);
    raise(&mut job, true);
    assert_eq!(
        (job.state.current_hold(), job.state.tries_used()),
        (None, 2)
    );

    claim(&mut job, SECOND);
    raise(&mut job, true);
    assert!(job.state.current_hold().is_some() && job.state.processes.excludes(SECOND));
    assert_eq!(job.state.tries_used(), 1);
}

#[test]
fn an_error_before_the_records_exhausts_the_tries_of_their_sole_writer_or_a_strict_worker() {
    for (process, is_strict) in [(FIRST, false), (SECOND, true)] {
        let mut job = replaying(process);
        job.state.is_strict = is_strict;
        raise(&mut job, true);
        assert_eq!(
            error_type(error_of(&job)).as_deref(),
            Some("tries_exhausted")
        );
    }
}

#[test]
fn a_diverged_task_waits_for_another_process_without_using_a_try() {
    let mut job = diverged();
    let hold = job.task().unwrap().hold_view(|_| true).unwrap();
    assert_eq!(
        (hold.reason, hold.step.as_deref()),
        (Some("replay_diverged"), Some("charge"))
    );
    assert_eq!(job.state.tries_used(), 0);
    assert!(job.effects.contains(&JobEffect::Held) && is_held_lane(job.entry_lane()));
    let excluded = [FIRST, SECOND, None].map(|process| job.state.processes.excludes(process));
    assert_eq!(excluded, [false, true, true]);

    claim(&mut job, FIRST);
    assert!(job.task().unwrap().current_hold().is_none());
    sleep(&mut job, false);
    assert!(job.state.waits.task_hold.is_none() && !is_held_lane(job.entry_lane()));
    assert!(!job.state.processes.excludes(SECOND));
}

#[test]
fn a_task_fails_at_once_if_no_other_code_could_match() {
    let mut strict = replaying(SECOND);
    strict.state.is_strict = true;
    let mut with_two_writers = replaying(SECOND);
    write_step(&mut with_two_writers);

    for (name, mut job, expected) in [
        ("the sole writer", replaying(FIRST), TaskStatus::Failed),
        ("no process", replaying(None), TaskStatus::Failed),
        ("strict", strict, TaskStatus::Failed),
        ("two writers", with_two_writers, TaskStatus::Pending),
    ] {
        diverge(&mut job, false);
        assert_eq!(job.state.status(), expected, "{name}");
    }
}

#[test]
fn a_task_that_has_forgotten_a_process_is_claimed_only_after_a_delay() {
    let mut job = diverged();
    for number in 3..=66 {
        assert_eq!(job.state.phase, JobPhase::Queued);
        claim(&mut job, Some(ProcessKey(number)));
        diverge(&mut job, false);
    }

    assert!(!job.state.processes.excludes(SECOND));
    assert_eq!(job.state.phase, JobPhase::Delayed(at(10_000)));
    assert!(job.state.current_hold().is_some());
}

#[test]
fn a_task_is_no_longer_held_once_it_has_lost_a_worker_that_found_no_mismatch() {
    let mut job = diverged();
    job.state.policy.tries_max = 3;
    job.state.policy.quiet_ms = 1_000;
    claim(&mut job, FIRST);
    write_step(&mut job);

    let silence = JobEvent::SocketAlive(WORKER.socket.unwrap(), at(0));
    apply(&mut job, &silence, 2_000);
    assert_eq!(job.state.status(), TaskStatus::Pending);
    assert_eq!(job.state.current_hold(), None);
}

#[test]
fn a_release_lets_every_process_try_again() {
    let mut job = diverged();
    apply(&mut job, &JobEvent::ReleaseHold, 0);
    assert!(!job.state.processes.excludes(SECOND) && !is_held_lane(job.entry_lane()));

    let refusal = job.apply(&JobEvent::ReleaseHold, at(0), 0).unwrap_err();
    assert_eq!(refusal.code, ErrorCode::TaskNotActive);
}

#[test]
fn the_deadline_ends_a_diverged_task_and_tells_a_buyer_no_cause() {
    for is_from_seller in [false, true] {
        let mut job = replaying(SECOND);
        diverge(&mut job, is_from_seller);
        apply(&mut job, &JobEvent::Tick, DEADLINE_MS);

        let error = error_of(&job);
        assert_eq!(error_type(error).as_deref(), Some("deadline_exceeded"));
        assert!(error.as_str().contains("held"));
        assert_eq!(error.as_str().contains("charge"), !is_from_seller);
    }
}

#[test]
fn the_time_until_a_release_counts_against_no_deadline() {
    let mut job = restored();
    assert_eq!((job.state.due_at(), job.needs_position()), (None, false));
    apply(&mut job, &JobEvent::Tick, DAY_MS);
    assert!(
        job.apply(&JobEvent::Claim(WORKER, None), at(DAY_MS), 0)
            .is_err()
    );

    apply(&mut job, &JobEvent::ReleaseHold, DAY_MS);
    assert!(job.needs_position());
    assert_eq!(job.state.due_at(), Some(at(DAY_MS + DEADLINE_MS)));
}

#[test]
fn a_new_message_supersedes_a_held_turn() {
    let supersede = JobEvent::Signal(Signal::CancelIfAskingOrHeld(Json::empty_object()));
    for (mut job, expected) in [
        (running(), TaskStatus::InProgress),
        (diverged(), TaskStatus::Cancelled),
        (restored(), TaskStatus::Cancelled),
    ] {
        apply(&mut job, &supersede, 0);
        apply(&mut job, &JobEvent::Tick, 0);
        assert_eq!(job.state.status(), expected);
        assert!(job.task().unwrap().current_hold().is_none());
    }
}

#[test]
fn a_keeper_is_dismissed_unless_it_gets_its_task_back() {
    let by_keeper: fn(&mut Job) = |job| claim(job, FIRST);
    let by_other: fn(&mut Job) = |job| claim(job, SECOND);
    let by_deadline: fn(&mut Job) = |job| apply(job, &JobEvent::Tick, DEADLINE_MS);
    let by_restore: fn(&mut Job) = |job| apply(job, &restore_event(), 0);

    for (number, change) in [by_keeper, by_other, by_deadline, by_restore]
        .iter()
        .enumerate()
    {
        let mut job = running();
        sleep(&mut job, true);
        change(&mut job);

        let is_dismissal = |effect: &JobEffect| matches!(effect, JobEffect::KeeperDismissed(..));
        assert_eq!(job.effects.iter().any(is_dismissal), number > 0, "{number}");
        assert_eq!(job.assignment().unwrap().is_kept, number == 0, "{number}");
    }
}
