//! A task after a database failover that may have lost commits.

use super::era::{DoubtfulFailover, LostCommit, NodeEvidence, TaskLoss};
use super::event::{JobEvent, ProgressReport, WorkerAction, WorkerIdentity, WorkerSocket};
use super::job::Job;
use super::state::JobPhase;
use crate::base::database_history::{CommitLoss, DatabaseHistory};
use crate::base::error_code::ErrorCode;
use crate::base::ids::{AgentId, TaskId, UserId};
use crate::base::json::Json;
use crate::base::time::Timestamp;
use crate::tasks::fixture::TaskBuilder;
use crate::tasks::record::{TaskRequest, TaskStatus};

const ERA: u64 = 1_000;
const AGENT: AgentId = AgentId::from_bytes([1; 16]);
const REST: WorkerIdentity = WorkerIdentity {
    agent: AGENT,
    socket: None,
};

const fn on_socket(id: u64) -> WorkerIdentity {
    WorkerIdentity {
        agent: AGENT,
        socket: Some(WorkerSocket { node_id: 1, id }),
    }
}

fn at(ms: i64) -> Timestamp {
    Timestamp::from_unix_ms(ms)
}

fn queued(tries_max: u32) -> Job {
    let client = AgentId::from_bytes([2; 16]);
    let owner = UserId::from_bytes([4; 16]);
    let builder = TaskBuilder::new(TaskId::from_bytes([3; 16]), client).owned_by(Some(owner));
    let task = builder.queued(&TaskRequest::default()).unwrap();
    let mut job = Job::from_stored_task(task, None);
    job.state.policy.tries_max = tries_max;
    job
}

/// Returns a task that the worker claimed at 100 ms.
fn claimed(worker: WorkerIdentity, tries_max: u32) -> Job {
    let mut job = queued(tries_max);
    job.apply(&JobEvent::Claim(worker, None), at(100), 0)
        .unwrap();
    job
}

fn apply(job: &mut Job, evidence: NodeEvidence, event: &JobEvent) -> Result<(), ErrorCode> {
    job.enter_era(Some(DoubtfulFailover { era: ERA, evidence }));
    job.apply(event, at(2_000), 0)
        .map_err(|refusal| refusal.code)
}

fn complete(worker: WorkerIdentity) -> JobEvent {
    JobEvent::WorkerCall(worker, Some(1), WorkerAction::Complete(Json::null()))
}

fn report(job: &mut Job, commit: LostCommit, attempt: u32, version: Option<i64>) {
    let loss = TaskLoss {
        commit,
        attempt,
        version: version.map(at),
    };
    apply(job, NodeEvidence::Complete, &JobEvent::CommitLost(loss)).unwrap();
}

fn has_failed_clearly(job: &Job) -> bool {
    let error = job.task().unwrap().error.as_ref();
    error.is_some_and(|error| error.as_str().contains("commits_lost"))
}

fn hold_reason(job: &Job) -> Option<&'static str> {
    job.task().unwrap().hold_view(|_| false)?.reason
}

fn release(job: &mut Job) {
    apply(job, NodeEvidence::Complete, &JobEvent::ReleaseHold).unwrap();
}

#[test]
fn a_claim_without_testimony_is_judged_by_the_nodes_evidence() {
    use NodeEvidence::{Awaited, Complete, LossCertain, LossPossible};
    let (old, new) = (on_socket(7), on_socket(8));

    for (claimant, caller, tries_max, evidence, expected) in [
        (old, old, 3, LossCertain, "completed"),
        (old, new, 3, Complete, "completed"),
        (old, new, 3, Awaited, "refused"),
        (old, new, 3, LossPossible, "held"),
        (old, new, 1, LossPossible, "held"),
        (old, new, 1, LossCertain, "held"),
        (REST, REST, 1, Complete, "completed"),
        (REST, REST, 3, LossPossible, "held"),
        (REST, REST, 3, LossCertain, "held"),
    ] {
        let mut job = claimed(claimant, tries_max);
        let result = apply(&mut job, evidence, &complete(caller));
        let is_held = hold_reason(&job) == Some("possible_loss");
        let outcome = match (result, job.state.status()) {
            (Ok(()), TaskStatus::Completed) => "completed",
            (Err(ErrorCode::StoreUnavailable), TaskStatus::InProgress) => "refused",
            (Err(ErrorCode::ClaimLost), TaskStatus::Pending) if is_held => "held",
            _ => "inconsistent",
        };
        assert_eq!(outcome, expected, "{caller:?} {tries_max} {evidence:?}");
    }
}

#[test]
fn testimony_keeps_a_claim_only_if_it_is_from_this_era_and_attempt() {
    for (attempt, era, is_kept) in [(1, ERA, true), (1, ERA - 1, false), (2, ERA, false)] {
        let mut job = claimed(on_socket(7), 1);
        let verified = JobEvent::ClaimVerified {
            agent: AGENT,
            attempt,
            era,
        };
        apply(&mut job, NodeEvidence::Awaited, &verified).unwrap();

        let result = apply(&mut job, NodeEvidence::LossCertain, &complete(on_socket(8)));
        assert_eq!(result.is_ok(), is_kept);
    }
}

fn is_stream_in_doubt(job: &Job, evidence: NodeEvidence) -> bool {
    let failover = DoubtfulFailover { era: ERA, evidence };
    failover.leaves_stream_in_doubt(job.task().unwrap(), Some(&job.state))
}

#[test]
fn a_stream_is_in_doubt_unless_a_witness_vouches_for_it() {
    use NodeEvidence::{Awaited, Complete, LossPossible};

    let mut unverified = unclaimed(TaskStatus::InProgress);
    assert!(!is_stream_in_doubt(&unverified, Complete));
    assert!(is_stream_in_doubt(&unverified, LossPossible));
    apply(&mut unverified, LossPossible, &complete(REST)).unwrap_err();
    release(&mut unverified);
    apply(&mut unverified, LossPossible, &complete(REST)).unwrap();
    assert!(is_stream_in_doubt(&unverified, LossPossible));

    let mut verified = claimed(REST, 3);
    let testimony = JobEvent::ClaimVerified {
        agent: AGENT,
        attempt: 1,
        era: ERA,
    };
    apply(&mut verified, Awaited, &testimony).unwrap();
    assert!(!is_stream_in_doubt(&verified, LossPossible));
    apply(&mut verified, LossPossible, &complete(REST)).unwrap();
    assert!(!is_stream_in_doubt(&verified, LossPossible));
}

#[test]
fn a_stream_is_in_doubt_only_if_it_was_open_during_the_failover() {
    let failover = DoubtfulFailover {
        era: ERA,
        evidence: NodeEvidence::LossPossible,
    };

    for (created_ms, ended_ms, is_in_doubt) in [
        (100, None, true),
        (100, Some(500), false),
        (100, Some(2_000), true),
        (1_500, None, false),
    ] {
        let builder = TaskBuilder::new(TaskId::from_bytes([3; 16]), AgentId::from_bytes([2; 16]));
        let mut task = builder.created_at(at(created_ms)).for_provider(AGENT);
        if let Some(ended_ms) = ended_ms {
            task.status = TaskStatus::Cancelled;
            task.ended_at = Some(at(ended_ms));
        }
        assert_eq!(failover.leaves_stream_in_doubt(&task, None), is_in_doubt);
    }
}

#[test]
fn the_attempt_number_of_a_lost_claim_is_not_issued_again() {
    let mut job = queued(3);
    let claim = JobEvent::Claim(on_socket(8), None);
    apply(&mut job, NodeEvidence::Complete, &claim).unwrap();
    assert!(job.state.attempt > 1_000 && job.state.is_first_attempt());
    assert_ne!(job.task().unwrap().stream_generation(), 0);

    let late = apply(&mut job, NodeEvidence::Complete, &complete(on_socket(7)));
    assert_eq!(late, Err(ErrorCode::ClaimLost));
}

#[test]
fn a_loss_holds_a_task_once_however_many_witnesses_report_it() {
    let mut job = claimed(on_socket(7), 3);
    report(&mut job, LostCommit::Work, 1, None);
    assert_eq!(job.state.phase, JobPhase::Unreleased);
    release(&mut job);

    let claim = JobEvent::Claim(on_socket(8), None);
    apply(&mut job, NodeEvidence::Complete, &claim).unwrap();
    report(&mut job, LostCommit::Work, 1, Some(500));
    assert_eq!(job.state.phase, JobPhase::Claimed);
    assert_eq!(job.state.tries_used(), 0);
}

#[test]
fn a_version_is_compared_with_the_task_as_the_failover_left_it() {
    let mut job = queued(3);
    let claim = JobEvent::Claim(on_socket(8), None);
    apply(&mut job, NodeEvidence::Complete, &claim).unwrap();

    report(&mut job, LostCommit::Cancellation, 0, Some(0));
    assert_eq!(job.state.status(), TaskStatus::InProgress);
    report(&mut job, LostCommit::Cancellation, 0, Some(500));
    assert_eq!(job.state.status(), TaskStatus::Cancelled);
}

#[test]
fn a_task_is_held_whatever_it_has_lost_and_however_few_tries_it_has() {
    for (mut job, commit) in [
        (claimed(REST, 3), LostCommit::Input),
        (claimed(REST, 1), LostCommit::Work),
        (queued(1), LostCommit::Work),
    ] {
        report(&mut job, commit, 1, None);
        assert_eq!(hold_reason(&job), Some("commits_lost"), "{commit:?}");
        release(&mut job);
        assert_eq!(job.state.phase, JobPhase::Queued, "{commit:?}");
    }
}

fn renewal() -> JobEvent {
    JobEvent::WorkerCall(REST, None, WorkerAction::Renew(ProgressReport::default()))
}

/// Returns a task whose provider has reached this status at 100 ms, without asking for a claim.
fn unclaimed(status: TaskStatus) -> Job {
    let builder = TaskBuilder::new(TaskId::from_bytes([3; 16]), AgentId::from_bytes([2; 16]));
    let mut task = builder.for_provider(AGENT);
    task.queue.options.policy.may_run_unclaimed = true;

    let mut job = Job::from_stored_task(task, None);
    if status != TaskStatus::Pending {
        job.apply(&renewal(), at(100), 0).unwrap();
    }
    if status == TaskStatus::Completed {
        job.apply(&complete(REST), at(100), 0).unwrap();
    }
    job
}

#[test]
fn a_completion_that_overtakes_a_lost_cancellation_is_marked() {
    let mut job = unclaimed(TaskStatus::Completed);
    report(&mut job, LostCommit::Work, 1, None);
    assert!(job.task().unwrap().view().possible_loss_at.is_none());

    report(&mut job, LostCommit::Cancellation, 0, None);
    let task = job.task().unwrap();
    assert_eq!(task.status, TaskStatus::Completed);
    assert!(task.view().possible_loss_at.is_some());
}

#[test]
fn lost_work_fails_a_task_only_if_its_provider_had_begun() {
    for (lost_attempt, has_failed) in [(1, true), (0, false)] {
        let mut job = unclaimed(TaskStatus::Pending);
        report(&mut job, LostCommit::Work, lost_attempt, None);
        assert_eq!(has_failed_clearly(&job), has_failed);
    }
}

#[test]
fn a_provider_that_writes_again_does_not_hide_a_lost_start() {
    use NodeEvidence::{Awaited, Complete, LossCertain};

    for (evidence, has_failed) in [(LossCertain, true), (Complete, false)] {
        let mut job = unclaimed(TaskStatus::Pending);
        apply(&mut job, Awaited, &renewal()).unwrap();
        assert!(is_stream_in_doubt(&job, Awaited));

        let result = apply(&mut job, evidence, &complete(REST));
        assert_eq!(result.is_err(), has_failed);
        assert_eq!(has_failed_clearly(&job), has_failed);
    }
}

#[test]
fn a_provider_that_completes_at_once_does_not_hide_a_lost_start() {
    use NodeEvidence::{Awaited, Complete, LossPossible};
    let completion = JobEvent::WorkerCall(REST, None, WorkerAction::Complete(Json::null()));

    for (evidence, is_doubted) in [(Awaited, true), (LossPossible, true), (Complete, false)] {
        let mut job = unclaimed(TaskStatus::Pending);
        apply(&mut job, evidence, &completion).unwrap();

        let task = job.task().unwrap();
        assert_eq!(task.status, TaskStatus::Completed);
        assert_eq!(task.queue.possible_loss_at.is_some(), is_doubted);
        assert_eq!(is_stream_in_doubt(&job, evidence), is_doubted);
    }
}

#[test]
fn an_unclaimed_task_without_a_witness_fails_or_is_held() {
    use NodeEvidence::{LossCertain, LossPossible};
    use TaskStatus::{Failed, InProgress, Pending};
    let unknown = JobEvent::CommitLost(TaskLoss {
        commit: LostCommit::Unknown,
        attempt: 0,
        version: None,
    });

    for (status, evidence, expected) in [
        (InProgress, LossCertain, Failed),
        (InProgress, LossPossible, InProgress),
        (Pending, LossCertain, Pending),
    ] {
        let mut job = unclaimed(status);
        apply(&mut job, evidence, &unknown).unwrap();

        let task = job.task().unwrap();
        assert_eq!(task.status, expected);
        assert_eq!(has_failed_clearly(&job), expected == Failed);
        assert_eq!(hold_reason(&job).is_some(), expected != Failed);
        // The cleanups of the failed task are held too.
        assert!(job.state.waits.needs_release());
    }
}

#[test]
fn a_lossless_failover_changes_nothing_and_hides_no_earlier_loss() {
    let mut history = DatabaseHistory {
        era: ERA,
        loss: CommitLoss::None,
        has_all_witnesses: true,
        is_awaiting_witnesses: false,
        last_lossy_era: 0,
        was_last_loss_witnessed: false,
    };
    assert_eq!(DoubtfulFailover::find(history), None);

    history.last_lossy_era = 500;
    let earlier = DoubtfulFailover::find(history);
    assert_eq!(earlier.map(|failover| failover.era), Some(500));
    assert_eq!(earlier.unwrap().evidence, NodeEvidence::LossPossible);

    history.was_last_loss_witnessed = true;
    let earlier = DoubtfulFailover::find(history).unwrap();
    assert_eq!(earlier.evidence, NodeEvidence::Complete);
}
