//! When cleanups may start, and when a retry may follow them.

use super::progress::{StoredCleanup, check_only_undos_submitted, progress_of, undone_steps};
use super::stopping::{RunningWork, StopProgress};
use super::{CleanupCondition, CleanupStatus, CleanupView};
use crate::base::ids::TaskId;
use crate::base::time::Timestamp;
use crate::tasks::record::TaskStatus;
use crate::tasks::record::prerequisite::CleanupProgress;

fn submitted(name: &str, undone_step: Option<u32>, status: TaskStatus) -> StoredCleanup {
    let task = TaskId::from_bytes([name.as_bytes()[0]; 16]);
    StoredCleanup {
        is_private: false,
        view: CleanupView {
            id: name.into(),
            capability: name.into(),
            when: CleanupCondition::Unsuccessful,
            status: CleanupStatus::Submitted,
            task_id: Some(task),
            undoes: undone_step.map(|number| format!("step {number}")),
        },
        registered_in: TaskId::from_bytes([1; 16]),
        step: [3; 16],
        owner: [2; 16],
        undone_step,
        newest_task: Some((task, status)),
    }
}

#[test]
fn a_retry_names_the_cleanup_that_runs_now() {
    let cleanups = [
        submitted("a", Some(1), TaskStatus::Pending),
        submitted("b", Some(2), TaskStatus::InProgress),
        submitted("c", None, TaskStatus::Failed),
    ];
    let CleanupProgress::Open(awaited) = progress_of(&cleanups, true) else {
        panic!("two cleanups are open");
    };
    assert_eq!(awaited.capability, "b");
    assert_eq!(progress_of(&cleanups[2..], true), CleanupProgress::Ended);
}

#[test]
fn an_undo_that_did_not_complete_stops_only_a_retry_without_from() {
    for status in [TaskStatus::Failed, TaskStatus::Cancelled] {
        let cleanups = [
            submitted("a", Some(4), TaskStatus::Completed),
            submitted("b", Some(7), status),
        ];
        let CleanupProgress::UndoFailed(message) = progress_of(&cleanups, true) else {
            panic!("the second undo did not complete");
        };
        assert!(message.contains("'step 7'"), "{message}");
        assert!(message.ends_with("`from` set to 4"), "{message}");
        assert_eq!(progress_of(&cleanups, false), CleanupProgress::Ended);
    }
}

#[test]
fn an_undo_whose_task_was_deleted_stops_only_a_retry_without_from() {
    let mut cleanups = [submitted("a", Some(4), TaskStatus::Failed)];
    cleanups[0].newest_task = None;
    let CleanupProgress::UndoFailed(message) = progress_of(&cleanups, true) else {
        panic!("the undo may not have completed");
    };
    assert!(message.ends_with("`from` set to 4"), "{message}");
    assert_eq!(progress_of(&cleanups, false), CleanupProgress::Ended);
}

#[test]
fn a_skipped_undo_stops_a_retry_only_if_another_undo_was_submitted() {
    let mut skipped = submitted("b", Some(7), TaskStatus::Pending);
    skipped.view.status = CleanupStatus::Skipped;
    skipped.view.task_id = None;
    skipped.newest_task = None;
    let cleanups = [submitted("a", Some(4), TaskStatus::Completed), skipped];

    let CleanupProgress::UndoFailed(message) = progress_of(&cleanups, true) else {
        panic!("the retry would repeat step 7, which was not undone");
    };
    assert!(message.contains("'step 7' was skipped"), "{message}");
    assert_eq!(progress_of(&cleanups, false), CleanupProgress::Ended);
    assert_eq!(progress_of(&cleanups[1..], true), CleanupProgress::Ended);
}

#[test]
fn only_a_cleanup_that_is_no_undo_requires_from() {
    let cleanups = [
        submitted("a", Some(3), TaskStatus::Completed),
        submitted("b", None, TaskStatus::Completed),
    ];
    assert_eq!(undone_steps(&cleanups), [3]);
    assert!(check_only_undos_submitted(&cleanups[..1]).is_ok());
    let refusal = check_only_undos_submitted(&cleanups).unwrap_err();
    assert!(
        refusal
            .message_or_default()
            .contains("step 3 at the latest")
    );
}

#[test]
fn a_cleanup_waits_for_running_work_for_at_most_a_minute() {
    let second = |number: i64| Timestamp::from_unix_ms(number * 1_000);
    for (has_open_cancelled_child, awaited_until, now, expected) in [
        (false, None, 100, StopProgress::Stopped),
        (false, Some(99), 100, StopProgress::Unconfirmed),
        (false, Some(105), 104, StopProgress::Stopping),
        (false, Some(105), 105, StopProgress::Unconfirmed),
        (false, Some(170), 159, StopProgress::Stopping),
        (false, Some(170), 160, StopProgress::Unconfirmed),
        (true, None, 159, StopProgress::Stopping),
        (true, None, 160, StopProgress::Unconfirmed),
    ] {
        let work = RunningWork {
            has_open_cancelled_child,
            awaited_until: awaited_until.map(second),
        };
        assert_eq!(
            work.progress(second(100), second(now)),
            expected,
            "{work:?} at {now}"
        );
    }
}
