//! Tests replays that differ from the earlier attempt, and attempts that go on under a new claim.

use serde_json::{Value, json};

use super::caught_failures::{begin, complete, declined, fail_charge, next_attempt, write};
use super::server::{Server, identity_of};
use crate::error::Result;
use crate::worker::replay::engine::{GoingOn, Replay};
use crate::worker::replay::records::{ROOT, RecordKind, RecordStatus};
use crate::worker::replay::scope::{OperationIdentity, Wait};
use crate::worker::replay::stops;

fn enter(replay: &mut Replay, parent: &str, kind: RecordKind, name: &str) -> String {
    let identity = OperationIdentity::new(kind, name.into(), name, None);
    replay.enter(parent, identity, true).unwrap()
}

/// Begins a question, and returns whether it must wait for a replay.
fn ask(replay: &mut Replay, parent: &str, name: &str) -> Result<bool> {
    let key = enter(replay, parent, RecordKind::Approval, name);
    let needs_replay = replay.check_question(&key)?;
    replay.record(&key, RecordStatus::Waiting).question = Some(name.into());
    replay.commit(&key, std::slice::from_ref(&key));
    replay.set_wait(&key, Some(Wait::Question(name.into())));
    Ok(needs_replay)
}

fn status_of(replay: &Replay, key: &str) -> RecordStatus {
    replay.records.get(key).unwrap().status
}

#[test]
fn a_skipped_step_stops_a_new_step_and_the_return_even_if_it_has_not_finished() {
    let mut server = Server::default();
    let mut replay = server.claim();
    let key = begin(&mut replay, "step:charge");
    replay.record(&key, RecordStatus::Running);

    let mut replay = next_attempt(&mut server, replay);
    let key = begin(&mut replay, "step:pay");
    let stop = stops::step_not_replayed(&["charge".into()]);
    assert_eq!(replay.check_new_record(&key, &key), Err(stop.clone()));
    assert_eq!(replay.go_on_with_return(ROOT), Err(stop));
    assert!(!replay.records.has_pending());
}

#[test]
fn the_next_try_may_skip_a_last_step_that_reverses_nothing() {
    let mut server = Server::default();
    let mut replay = server.claim();
    let identity = OperationIdentity {
        reverses_nothing: true,
        ..identity_of("step:notify")
    };
    let key = replay.enter(ROOT, identity, true).unwrap();
    complete(&mut replay, &key);
    replay.prepare_retry(&declined(), ROOT);

    let mut replay = next_attempt(&mut server, replay);
    assert_eq!(replay.go_on_with_return(ROOT), Ok(GoingOn::AtOnce));
}

#[test]
fn a_question_covers_the_text_before_it_however_that_is_split() {
    let mut server = Server::default();
    let mut replay = server.claim();
    write(&mut replay, ROOT, "Draft 1");
    ask(&mut replay, ROOT, "send").unwrap();

    let mut replay = next_attempt(&mut server, replay);
    write(&mut replay, ROOT, "Dra");
    write(&mut replay, ROOT, "ft 1");
    assert_eq!(ask(&mut replay, ROOT, "send"), Ok(false));

    let mut replay = next_attempt(&mut server, replay);
    write(&mut replay, ROOT, "Draft 2");
    assert!(stops::is_mismatch(
        &ask(&mut replay, ROOT, "send").unwrap_err()
    ));
}

#[test]
fn a_new_question_is_not_asked_while_readers_have_other_text() {
    for is_unrepeatable in [false, true] {
        let mut server = Server::default();
        let draft = |server: &mut Server, text: &str| {
            let mut replay = server.claim();
            let tool = begin(&mut replay, "step:tool");
            replay.scope_mut(&tool).is_unrepeatable = is_unrepeatable;
            write(&mut replay, &tool, text);
            let save = replay.enter(&tool, identity_of("step:save"), true).unwrap();
            complete(&mut replay, &save);
            server.drain(&mut replay.outbox);
            ask(&mut replay, &tool, "send").ok()
        };

        assert_eq!(draft(&mut server, "Draft 1"), Some(false));
        let needs_replay = draft(&mut server, "Draft 2");
        assert_eq!(needs_replay, (!is_unrepeatable).then_some(true));
    }
}

#[test]
fn a_missed_question_and_an_abandoned_call_are_withdrawn() {
    let mut server = Server::default();
    let mut replay = server.claim();
    ask(&mut replay, ROOT, "old").unwrap();

    let mut replay = next_attempt(&mut server, replay);
    ask(&mut replay, ROOT, "new").unwrap();
    replay.scope_mut(ROOT).has_new_operation = true;
    replay.withdraw_missed_questions(|_| true);
    assert_eq!(status_of(&replay, "/old#1"), RecordStatus::Waiting);
    replay.withdraw_missed_questions(|_| false);
    assert_eq!(status_of(&replay, "/old#1"), RecordStatus::Withdrawn);

    let call = enter(&mut replay, ROOT, RecordKind::Call, "slow");
    replay.record(&call, RecordStatus::Waiting).child = Some("child".into());
    replay.withdraw_open_calls();
    assert_eq!(status_of(&replay, &call), RecordStatus::Withdrawn);
    assert_eq!(status_of(&replay, "/new#1"), RecordStatus::Waiting);
}

#[test]
fn the_time_of_a_handover_does_not_count_in_a_race() {
    let start_step = |replay: &mut Replay| {
        let race = enter(replay, ROOT, RecordKind::Race, "race");
        let branch = enter(replay, &race, RecordKind::Branch, "fast");
        let step = enter(replay, &branch, RecordKind::Step, "work");
        replay.races.get(&step).unwrap().start_time()
    };
    let mut server = Server::default();
    let mut replay = server.claim();
    let start = start_step(&mut replay);
    replay.stop_race_clocks();

    let mut replay = next_attempt(&mut server, replay);
    replay.clock_offset_ms = 60_000;
    assert_eq!(start_step(&mut replay), start);
}

/// Parks and keeps the task twice, and returns the first chunk afterwards.
fn chunk_after_keeping(server: &mut Server, replay: &mut Replay) -> Value {
    replay.save_all();
    server.drain(&mut replay.outbox);
    replay.begin_claim(8);
    replay.begin_claim(9);
    write(replay, ROOT, "More.");
    server.drain(&mut replay.outbox).remove(0)
}

#[test]
fn a_kept_attempt_resumes_only_its_own_valid_output() {
    let resumes = |has_valid: bool, has_partial: bool| {
        let mut server = Server::default();
        let mut replay = server.claim();
        if has_valid {
            write(&mut replay, ROOT, "Hi. ");
        }
        fail_charge(&mut replay, has_partial.then_some("Charg"));
        let chunk = chunk_after_keeping(&mut server, &mut replay);
        (chunk["resume"] == json!(true), replay.is_stream_outdated())
    };

    assert_eq!(resumes(false, false), (false, false));
    assert_eq!(resumes(false, true), (false, false));
    assert_eq!(resumes(true, false), (true, false));
    assert_eq!(resumes(true, true), (true, true));
}
