//! Tests what a handler may do after it has caught a failure, in the same attempt and in a replay.

use serde_json::{Value, json};

use super::server::{Server, identity_of};
use crate::error::Error;
use crate::worker::replay::engine::{GoingOn, Replay};
use crate::worker::replay::records::{ROOT, RecordKind, RecordStatus};
use crate::worker::replay::scope::OperationIdentity;

pub fn declined() -> Error {
    Error::new("declined")
}

pub fn begin(replay: &mut Replay, name: &str) -> String {
    replay.enter(ROOT, identity_of(name), true).unwrap()
}

pub fn write(replay: &mut Replay, key: &str, text: &str) {
    let part = json!({ "type": "text", "text": text });
    replay.write(key, part.into()).unwrap();
}

pub fn complete(replay: &mut Replay, key: &str) {
    replay.finish(key, |record| record.complete(Value::Null));
    replay.commit(key, &[key.to_owned()]);
    replay.leave(key);
}

pub fn next_attempt(server: &mut Server, mut replay: Replay) -> Replay {
    replay.save_all();
    server.drain(&mut replay.outbox);
    server.claim()
}

/// Runs a charge that writes `text` and fails, or replays that charge.
pub fn fail_charge(replay: &mut Replay, text: Option<&str>) {
    let charge = begin(replay, "step:charge");
    if replay.records.get(&charge).is_some() {
        replay.restore_output(&charge).unwrap();
        replay.replay_failure(&charge, &declined());
    } else {
        if let Some(text) = text {
            write(replay, &charge, text);
        }
        replay.record_failure(&charge, &declined(), false);
    }
    replay.leave(&charge);
}

/// Returns the replay of a handler that was killed in its fallback, just after the failed charge.
fn replay_after_fallback() -> Replay {
    let mut server = Server::default();
    let mut replay = server.claim();
    fail_charge(&mut replay, None);
    let invoice = begin(&mut replay, "step:invoice");
    assert!(!replay.may_act_at_once(&invoice));
    assert_eq!(replay.go_on_with_operation(&invoice), GoingOn::AtOnce);
    assert!(!replay.may_act_at_once(&invoice));

    server.drain(&mut replay.outbox);
    assert!(replay.may_act_at_once(&invoice));
    let mut replay = server.claim();
    let charge = replay.records.get("/step:charge#1").unwrap();
    assert_eq!(charge.status, RecordStatus::Caught);
    fail_charge(&mut replay, None);
    replay
}

#[test]
fn a_replay_that_skips_the_fallback_diverges_and_names_the_step() {
    let mut replay = replay_after_fallback();
    let passed_on = replay.check_failure(ROOT, &declined()).unwrap_err();
    assert_eq!(passed_on.code(), Some("replay_diverged"));
    assert!(passed_on.to_string().contains("the step 'charge' failed"));
    assert_eq!(replay.go_on_with_return(ROOT), Err(passed_on));

    begin(&mut replay, "step:invoice");
    assert_eq!(replay.check_failure(ROOT, &declined()), Ok(()));
}

#[test]
fn an_unrelated_error_does_not_reopen_a_handled_failure() {
    let mut replay = replay_after_fallback();
    let blame = replay.prepare_retry(&Error::new("the database is down"), ROOT);
    assert!(blame.failed.is_empty());
}

#[test]
fn an_equal_error_inside_a_step_does_not_reopen_the_caught_step_before_it() {
    let mut replay = Server::default().claim();
    let order = begin(&mut replay, "step:order");
    let [charge, invoice] = ["step:charge", "step:invoice"].map(|name| {
        let key = replay.enter(&order, identity_of(name), true).unwrap();
        replay.record_failure(&key, &declined(), false);
        replay.leave(&key);
        key
    });
    replay.record_failure(&order, &declined(), false);
    replay.leave(&order);

    let blame = replay.prepare_retry(&declined(), ROOT);
    assert_eq!(blame.failed, [invoice, order]);
    let charge = replay.records.get(&charge).unwrap();
    assert_eq!(charge.status, RecordStatus::Caught);
}

#[test]
fn a_refund_that_fails_after_the_blamed_step_may_have_had_its_effect() {
    let mut replay = Server::default().claim();
    fail_charge(&mut replay, None);
    let refund = begin(&mut replay, "step:refund");
    replay.record_failure(&refund, &Error::new("no response"), false);
    replay.leave(&refund);

    let blame = replay.prepare_retry(&declined(), ROOT);
    assert!(blame.later.is_empty());
    assert_eq!(blame.failed_later, [refund]);
}

#[test]
fn the_partial_output_of_a_caught_step_is_taken_back() {
    let mut server = Server::default();
    let mut replay = server.claim();
    write(&mut replay, ROOT, "Hi. ");
    fail_charge(&mut replay, Some("Charg"));
    assert_eq!(replay.go_on_with_write(ROOT), GoingOn::AfterParking);

    let mut replay = next_attempt(&mut server, replay);
    write(&mut replay, ROOT, "Hi. ");
    fail_charge(&mut replay, None);
    assert_eq!(replay.go_on_with_write(ROOT), GoingOn::AtOnce);
    write(&mut replay, ROOT, "Sorry.");
    assert_eq!(replay.go_on_with_return(ROOT), Ok(GoingOn::AtOnce));

    server.drain(&mut replay.outbox);
    assert_eq!(server.text, "Hi. Sorry.");
}

#[test]
fn permanent_text_of_a_caught_step_is_taken_back() {
    let mut server = Server::default();
    let mut replay = server.claim();
    write(&mut replay, ROOT, "Hi. ");
    let outer = begin(&mut replay, "step:draft");
    let inner = replay.enter(&outer, identity_of("step:a"), true).unwrap();
    write(&mut replay, &inner, "A");
    complete(&mut replay, &inner);
    replay.record_failure(&outer, &declined(), false);
    replay.leave(&outer);

    assert_eq!(replay.go_on_with_write(ROOT), GoingOn::AfterParking);

    let mut replay = next_attempt(&mut server, replay);
    write(&mut replay, ROOT, "Hi. ");
    begin(&mut replay, "step:draft");
    replay.restore_output(&outer).unwrap();
    replay.leave(&outer);
    write(&mut replay, ROOT, "Sorry.");
    server.drain(&mut replay.outbox);
    assert_eq!(server.text, "Hi. Sorry.");
}

#[test]
fn a_failed_childs_text_is_taken_back_but_not_the_text_before_it() {
    let identity = || OperationIdentity::new(RecordKind::Call, "call:a".into(), "a", None);
    let task_part = json!({ "type": "task", "status": "failed" });
    let mut server = Server::default();
    let mut replay = server.claim();
    write(&mut replay, ROOT, "Hi. ");
    let call = replay.enter(ROOT, identity(), true).unwrap();
    replay.record(&call, RecordStatus::Waiting);
    replay.commit(&call, std::slice::from_ref(&call));
    write(&mut replay, &call, "Half an ans");
    replay.record_failed_stream(&call, task_part.clone().into(), |record| {
        record.status = RecordStatus::Caught;
    });
    replay.leave(&call);
    assert_eq!(replay.go_on_with_return(ROOT), Ok(GoingOn::AfterParking));

    let mut replay = next_attempt(&mut server, replay);
    write(&mut replay, ROOT, "Hi. ");
    replay.enter(ROOT, identity(), true).unwrap();
    replay.restore_output(&call).unwrap();
    replay.leave(&call);
    write(&mut replay, ROOT, "Sorry.");

    let requests = server.drain(&mut replay.outbox);
    assert_eq!(requests[0]["part"], task_part);
    assert_eq!(server.text, "Hi. Sorry.");
}

#[test]
fn a_step_that_is_named_after_the_task_finds_its_record_in_a_retry() {
    let mut server = Server::default();
    let mut replay = server.claim();
    let key = begin(&mut replay, "step:pay t1");
    complete(&mut replay, &key);
    server.drain(&mut replay.outbox);

    let mut replay = server.retried().claim();
    replay.task_ids = vec!["t1".into(), "t2".into()];
    assert_eq!(begin(&mut replay, "step:pay t2"), key);
}
