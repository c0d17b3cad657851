//! Tests of statuses and endings.

use super::*;
use crate::base::error_code::ErrorCode;
use crate::base::ids::{AgentId, TaskId};
use crate::base::json::Json;
use crate::base::time::Timestamp;
use crate::tasks::fixture::TaskBuilder;

#[test]
fn final_states_are_final_and_begun_work_stays_where_it_is() {
    use TaskAction::*;
    use TaskStatus::*;
    for action in [Emit, Reassign] {
        for status in [Completed, Failed, Cancelled] {
            let refusal = status.after(action).unwrap_err();
            assert_eq!(
                (refusal.code, refusal.status),
                (ErrorCode::TaskNotActive, Some(status.as_str()))
            );
        }
        assert!(Pending.after(action).is_ok());
    }

    assert_eq!(Pending.after(Emit), Ok(InProgress));
    assert!(InProgress.after(Reassign).is_err());
    assert_eq!(InProgress.after(Emit), Ok(InProgress));
}

#[test]
fn a_final_state_stands_whatever_the_clocks_show() {
    let at = Timestamp::from_unix_ms;
    let task = |status, ms| {
        let builder = TaskBuilder::new(TaskId::from_bytes([1; 16]), AgentId::from_bytes([1; 16]));
        Task {
            status,
            updated_at: at(ms),
            ..builder.for_provider(AgentId::from_bytes([2; 16]))
        }
    };
    let pending = task(TaskStatus::Pending, 30_000);
    let begun = task(TaskStatus::InProgress, 30_001);
    assert!(begun.supersedes(&pending) && !pending.supersedes(&begun));

    for status in [
        TaskStatus::Completed,
        TaskStatus::Failed,
        TaskStatus::Cancelled,
    ] {
        let ended = task(status, 10);
        assert!(
            ended.supersedes(&begun) && !begun.supersedes(&ended),
            "{status:?}"
        );
    }
}

#[test]
fn endings_name_their_event() {
    let (event, payload) = TaskOutcome::cancelled(None).stream_event();
    assert_eq!(
        (event, payload.as_str()),
        ("stream.error", r#"{"error":{"type":"cancelled"}}"#)
    );
    let (event, payload) = TaskOutcome::completed(Json::null()).stream_event();
    assert_eq!(
        (event, payload.as_str()),
        ("stream.done", r#"{"result":null}"#)
    );
}
