//! Turns and their changes as clients see them.

use serde_json::json;

use super::*;
use crate::conversations::fixture::*;
use crate::tasks::lifecycle::event::JobEvent;
use crate::tasks::record::TaskOutcome;

#[test]
fn a_turn_shows_its_message_and_its_place() {
    let mut conversation = empty_conversation();
    append(&mut conversation, task(1));
    let second = append(&mut conversation, task(2));
    let expected = json!({
        "id": id(2), "conversation_id": conversation.id, "previous_task_id": id(1), "siblings": [id(2)],
        "status": "pending", "error": null, "questions": [], "last_seq": 0, "created_at": "1970-01-01T00:00:00.000Z",
        "message": { "parts": [{ "type": "text", "text": "hi" }] }, "options": null, "context": null,
    });
    assert_eq!(
        value(TurnView::from_task(second.task().unwrap(), vec![id(2)])),
        expected
    );
}

#[test]
fn the_history_has_the_output_of_a_turn_that_streamed_nothing() {
    let task = Task {
        output: Some(Json::from_value(&json!({ "total": 3 }))),
        ..task(1)
    };
    let parts = value(AssembledOutput::from_ended_task(PartFolder::default(), &task).parts);
    assert_eq!(
        parts,
        json!([{ "type": "data", "name": "output", "data": { "total": 3 }, "seq": 0 }])
    );
}

#[test]
fn a_turn_that_is_created_and_stopped_at_once_has_two_changes_and_only_the_second_has_the_error() {
    let mut conversation = empty_conversation();
    let mut job = append(&mut conversation, task(1));
    apply(&mut job, JobEvent::Claim(WORKER, None));
    let cancellation = JobEvent::End {
        outcome: TaskOutcome::cancelled(None),
        by: None,
        provider: None,
    };
    apply(&mut job, cancellation);
    let changes = TurnChange::from_job(&job, &mut conversation, Timestamp::default());
    let shown = |change: TurnChange| {
        let version = change.version;
        let view = TurnView::from_task(job.task().unwrap(), Vec::new()).as_of(change);
        json!({ "version": version, "status": view.status, "error": view.error })
    };

    let expected = [
        json!({ "version": 1, "status": "pending", "error": null }),
        json!({ "version": 2, "status": "cancelled", "error": { "type": "cancelled" } }),
    ];
    assert_eq!(changes.into_iter().map(shown).collect::<Vec<_>>(), expected);
}

#[test]
fn a_stored_turn_that_has_not_changed_takes_no_version() {
    let mut conversation = empty_conversation();
    assert_eq!(
        TurnChange::from_job(
            &Job::from_stored_task(task(1), None),
            &mut conversation,
            Timestamp::default()
        ),
        []
    );
    assert_eq!(conversation.version, 0);
}
