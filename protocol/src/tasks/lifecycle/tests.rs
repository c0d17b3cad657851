//! The machine under random events.

use proptest::collection::vec;
use proptest::option::of;
use proptest::prelude::*;

use super::event::{
    JobEffect, JobEvent, ProgressReport, WaitRequest, WorkerAction, WorkerIdentity, WorkerSocket,
};
use super::processes::ProcessKey;
use super::state::{JobPhase, JobState, ServingPeriod};
use super::suspects::WorkerLoad;
use crate::base::ids::AgentId;
use crate::base::json::Json;
use crate::base::time::{DAY_MS, Timestamp};
use crate::queues::matching::barred_until;
use crate::tasks::record::policy::JobPolicy;
use crate::tasks::record::questions::{AnswersRequest, Respondent, TaskAnswer, TaskQuestion};
use crate::tasks::record::waits::TaskWaits;
use crate::tasks::record::{TaskOutcome, TaskStatus};

fn at(ms: i64) -> Timestamp {
    Timestamp::from_unix_ms(ms)
}

fn worker() -> impl Strategy<Value = WorkerIdentity> {
    (1..3_u8, of(0..2_u64)).prop_map(|(agent, id)| WorkerIdentity {
        agent: AgentId::from_bytes([agent; 16]),
        socket: id.map(|id| WorkerSocket { node_id: 1, id }),
    })
}

fn event() -> impl Strategy<Value = JobEvent> {
    let act = prop_oneof![
        Just(WorkerAction::Renew(ProgressReport::default())),
        Just(WorkerAction::Reattach),
        Just(WorkerAction::Complete(Json::null())),
        of(0..9_000_i64).prop_map(|delay_ms| WorkerAction::Release {
            delay_ms,
            message: None
        }),
        (of(any::<bool>()), of(0..9_000_i64)).prop_map(|(retry, retry_in_ms)| WorkerAction::Fail {
            error: Json::empty_object(),
            retry,
            retry_in_ms
        }),
    ];

    prop_oneof![
        20 => worker().prop_map(|worker| JobEvent::Claim(worker, None)),
        40 => (worker(), of(1..5_u32), act).prop_map(|(worker, attempt, act)| JobEvent::WorkerCall(worker, attempt, act)),
        5 => (0..2_u64).prop_map(|id| JobEvent::SocketAlive(WorkerSocket { node_id: 1, id }, at(0))),
        5 => (0..2_u64, 0..200_000_i64, 1..9_u32).prop_map(|(socket, until, claims)| {
            JobEvent::SocketLost { socket, last_seen_at: at(0), until: at(until), load: WorkerLoad::from_claim_count(claims) }
        }),
        2 => worker().prop_map(|worker| JobEvent::Disqualify(worker.agent)),
        1 => Just(JobEvent::End { outcome: TaskOutcome::cancelled(None), by: None, provider: None }),
        1 => Just(JobEvent::AcceptResult),
    ]
}

/// Asks, answers and sleeps among the other events.
fn waiting_event() -> impl Strategy<Value = JobEvent> {
    let wait = (
        any::<bool>(),
        of(("[a-f]", any::<bool>())),
        of(0..20_000_i64),
        any::<bool>(),
    )
        .prop_map(|(releases, question, sleep_ms, is_kept)| {
            let act = if releases {
                WorkerAction::Release {
                    delay_ms: None,
                    message: None,
                }
            } else {
                WorkerAction::Renew(ProgressReport::default())
            };

            let ask = |(id, has_default): (String, bool)| TaskQuestion {
                default: has_default.then(Json::null),
                ..TaskQuestion::input(id, None)
            };
            let questions = question.map(ask).into_iter().collect();
            WaitRequest {
                questions,
                expires_ms: 60_000,
                sleep_ms: sleep_ms.filter(|_| releases),
                is_kept,
                ..WaitRequest::new(act)
            }
        });

    let answer = ("[a-f]", any::<bool>()).prop_map(|(question, value)| AnswersRequest {
        is_forwarded: false,
        answers: vec![TaskAnswer {
            question,
            value: Some(Json::from_value(&value)),
            ..TaskAnswer::default()
        }],
        options: None,
    });
    prop_oneof![
        event(),
        (worker(), of(1..5_u32), wait).prop_map(|(worker, attempt, wait)| JobEvent::WorkerCall(
            worker,
            attempt,
            WorkerAction::Wait(Box::new(wait))
        )),
        answer.prop_map(|request| JobEvent::Answers(Box::new(request), Respondent::Client)),
    ]
}

/// Diverges, restores and releases among the other events.
fn holding_event() -> impl Strategy<Value = JobEvent> {
    let diverge = WorkerAction::Diverge {
        error: Json::empty_object(),
        retry: false,
        retry_in_ms: None,
        divergence: None,
        is_from_seller: false,
    };
    prop_oneof![
        20 => waiting_event(),
        5 => worker().prop_map(|worker| JobEvent::Claim(worker, None)),
        10 => (worker(), of(1..5_u32)).prop_map(move |(worker, attempt)| JobEvent::WorkerCall(worker, attempt, diverge.clone())),
        1 => (1..9_i64).prop_map(|ms| JobEvent::Restored { at: at(ms), is_unaccepted_handoff: false }),
        2 => Just(JobEvent::ReleaseHold),
    ]
}

fn work() -> impl Strategy<Value = JobState> {
    (any::<bool>(), 1..5_u32, 0..2_i64, 0..9_000_i64).prop_map(
        |(is_named, tries_max, review, delay_ms)| {
            let deadline_at = Some(at(250_000));
            let lease_ms = Some(5_000);
            let policy = JobPolicy {
                may_run_unclaimed: false,
                has_named_provider: is_named,
                deadline_at,
                tries_max,
                lease_ms,
                quiet_ms: 10_000,
                review_ms: review * 9_000,
                explicit_options: Default::default(),
            };
            JobState::new(policy, JobPhase::Delayed(at(delay_ms)))
        },
    )
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(1_000))]

    #[test]
    fn work_keeps_to_its_table_and_ends_once(mut work in work(), steps in vec((0..8_000_i64, event(), any::<u8>()), 0..80)) {
        let (mut now, mut all) = (0, Vec::new());
        for (ms, event, chance) in steps {
            now += ms;
            all.extend(work.apply_event(&JobEvent::Tick, at(now), chance).0);
            prop_assert!(work.due_at().is_none_or(|due| due > at(now)));
            let before = work.clone();
            let (effects, answer) = work.apply_event(&event, at(now), chance);
            if answer.is_err() {
                prop_assert_eq!((&work, effects.len()), (&before, 0));
            }
            let is_implied = before.policy.has_named_provider && matches!(event, JobEvent::WorkerCall(_, None, _));
            let is_in_table = match (before.phase, work.phase, &event) {
                (from, to, _) if from == to => true,
                (JobPhase::InReview(_), to, JobEvent::AcceptResult) => to == JobPhase::Ended(TaskStatus::Completed),
                (JobPhase::InReview(_) | JobPhase::Ended(_), ..) => false,
                (_, to, JobEvent::End { .. }) => to == JobPhase::Ended(TaskStatus::Cancelled),
                (from, to, JobEvent::Claim(..)) => (from, to, work.attempt) == (JobPhase::Queued, JobPhase::Claimed, before.attempt + 1),
                (.., JobEvent::WorkerCall(worker, attempt, act)) => {
                    let is_newest = before.claim.is_some_and(|claim| claim.agent == worker.agent)
                        && attempt.is_none_or(|attempt| attempt == before.attempt);
                    (is_newest || is_implied) && matches!(act, WorkerAction::Complete(_)) == (work.status() == TaskStatus::Completed)
                }
                (from, ..) => from == JobPhase::Claimed && matches!(work.status(), TaskStatus::Pending | TaskStatus::Failed),
            };
            prop_assert!(is_in_table, "{before:?} by {event:?} to {work:?}");
            if !matches!(event, JobEvent::WorkerCall(_, _, WorkerAction::Fail { .. }) | JobEvent::SocketAlive(..)) {
                prop_assert!(work.failed_attempts.len() <= before.failed_attempts.len());
            }
            prop_assert!(work.status().is_final() || work.tries_used() < work.policy.tries_max);
            prop_assert_eq!(&Json::from_value(&work).parse::<JobState>().unwrap(), &work);
            all.extend(effects);
        }
        all.extend(work.apply_event(&JobEvent::Tick, at(now + 300_000), 0).0);
        prop_assert_eq!(all.iter().filter(|effect| matches!(effect, JobEffect::Ended(..))).count(), 1);
        prop_assert_eq!(all.iter().filter(|effect| **effect == JobEffect::Settle).count(), 1);
    }

    #[test]
    fn each_question_has_one_answer_and_no_parked_task_is_forgotten(mut work in work(), steps in vec((0..4_000_i64, waiting_event()), 0..120)) {
        let (mut now, mut all) = (0, Vec::new());
        for (ms, event) in steps {
            now += ms;
            all.extend(work.apply_event(&JobEvent::Tick, at(now), 0).0);
            let before = work.clone();
            let (effects, answer) = work.apply_event(&event, at(now), 0);
            prop_assert!(answer.is_ok() || (&work, effects.len()) == (&before, 0));
            if work.phase == JobPhase::Parked {
                prop_assert!(work.claim.is_none() && !work.waits.waiting_for().is_empty());
                prop_assert!(work.due_at().is_some_and(|due| due > at(now)));
            }
            prop_assert_eq!(&Json::from_value(&work.waits).parse::<TaskWaits>().unwrap(), &work.waits);
            all.extend(effects);
        }
        // Questions expire first, and then the rest of the deadline runs.
        for ms in [60_000, 400_000] {
            all.extend(work.apply_event(&JobEvent::Tick, at(now + ms), 0).0);
        }
        prop_assert_eq!(all.iter().filter(|effect| matches!(effect, JobEffect::Ended(..))).count(), 1);
        prop_assert_eq!(all.iter().filter(|effect| matches!(effect, JobEffect::Answered { .. })).count(), work.waits.answer_fingerprints.len());
    }

    #[test]
    fn a_held_task_uses_no_try_and_only_a_release_starts_it(mut work in work(), steps in vec((0..4_000_i64, holding_event(), 0..4_u64), 0..120)) {
        work.completed_steps = Some(1);
        let (mut now, mut all) = (0, Vec::new());
        for (ms, event, process) in steps {
            now += ms;
            let before = work.clone();
            all.extend(work.apply_event(&JobEvent::Tick, at(now), 0).0);
            let tries_used = work.tries_used();
            let (effects, answer) = work.apply_event(&event, at(now), 0);
            if answer.is_ok() && matches!(event, JobEvent::Claim(..)) {
                work.processes.current = Some(ProcessKey(process));
            }
            if effects.contains(&JobEffect::Held) {
                prop_assert!(work.status() == TaskStatus::Pending && work.tries_used() <= tries_used);
            }
            if before.waits.needs_release() && !matches!(event, JobEvent::ReleaseHold | JobEvent::End { .. }) {
                prop_assert_eq!((work.status(), work.attempt), (before.status(), before.attempt), "{:?}", event);
                prop_assert!(!work.is_claimable() && work.due_at().is_none() && work.processes.keeper.is_none());
            }
            prop_assert!(work.phase != JobPhase::Unreleased || work.waits.needs_release());
            all.extend(effects);
        }
        all.extend(work.apply_event(&JobEvent::ReleaseHold, at(now), 0).0);
        // An expired question waits a week for a replay that might withdraw it.
        for ms in [60_000, 8 * DAY_MS, 16 * DAY_MS] {
            all.extend(work.apply_event(&JobEvent::Tick, at(now + ms), 0).0);
        }
        prop_assert_eq!(all.iter().filter(|effect| matches!(effect, JobEffect::Ended(..))).count(), 1);
    }

    #[test]
    fn it_does_not_matter_when_the_sweeper_comes(mut work in work(), steps in vec((0..20_000_i64, event()), 0..40)) {
        let (mut swept, mut now) = (work.clone(), 0);
        for (ms, event) in steps {
            prop_assert!(swept.apply_event(&JobEvent::Tick, at(now + ms / 2), 7).1.is_ok());
            now += ms;
            prop_assert_eq!(work.apply_event(&event, at(now), 7).1, swept.apply_event(&event, at(now), 7).1);
            prop_assert_eq!((work.phase, work.attempt, work.active_claim()), (swept.phase, swept.attempt, swept.active_claim()));
        }
    }
}

const REST: WorkerIdentity = WorkerIdentity {
    agent: AgentId::from_bytes([1; 16]),
    socket: None,
};
const ON_SOCKET: WorkerIdentity = WorkerIdentity {
    socket: Some(WorkerSocket { node_id: 1, id: 7 }),
    ..REST
};

fn claimed_by(worker: WorkerIdentity) -> JobState {
    let mut work = JobState::new(
        JobPolicy {
            quiet_ms: 10_000,
            ..JobPolicy::default()
        },
        JobPhase::Queued,
    );
    work.apply_event(&JobEvent::Claim(worker, Some(5_000)), at(0), 0)
        .1
        .unwrap();
    work
}

#[test]
fn lease_grace_and_silence_count_from_when_a_node_serves_again() {
    let closed = JobEvent::SocketLost {
        socket: 7,
        last_seen_at: at(0),
        until: at(10_000),
        load: WorkerLoad::default(),
    };

    let mut in_grace = claimed_by(ON_SOCKET);
    in_grace.apply_event(&closed, at(0), 0).1.unwrap();
    let check = JobEvent::SocketAlive(WorkerSocket { node_id: 1, id: 7 }, at(0));
    for (mut work, allowed_ms) in [
        (claimed_by(REST), 5_000),
        (in_grace, 10_000),
        (claimed_by(ON_SOCKET), 10_000),
    ] {
        work.restart_timeouts_after_outage(ServingPeriod {
            since: at(100_000),
            grace_ms: 10_000,
        });
        let event = if work.lease_expires_at().is_some() {
            &JobEvent::Tick
        } else {
            &check
        };
        work.apply_event(event, at(100_000 + allowed_ms - 1), 0)
            .1
            .unwrap();
        assert_eq!(work.phase, JobPhase::Claimed);
        work.apply_event(event, at(100_000 + allowed_ms), 0)
            .1
            .unwrap();
        assert_eq!(work.phase, JobPhase::Queued);
    }
}

#[test]
fn a_repeated_restore_event_keeps_the_new_claim_and_another_restore_does_not() {
    let restored = |ms| JobEvent::Restored {
        at: at(ms),
        is_unaccepted_handoff: false,
    };
    let mut work = claimed_by(ON_SOCKET);
    for event in [
        restored(5),
        JobEvent::ReleaseHold,
        JobEvent::Claim(ON_SOCKET, None),
        restored(5),
    ] {
        work.apply_event(&event, at(10), 0).1.unwrap();
    }

    assert_eq!(
        (work.phase, work.attempt, work.tries_used()),
        (JobPhase::Claimed, 6_002, 0)
    );
    assert!(!work.is_first_attempt());
    work.apply_event(&restored(6), at(10), 0).1.unwrap();
    assert!(
        work.apply_event(
            &JobEvent::WorkerCall(ON_SOCKET, Some(6_002), WorkerAction::Reattach),
            at(10),
            0
        )
        .1
        .is_err()
    );
    assert_eq!(work.phase, JobPhase::Unreleased);
}

#[test]
fn each_five_strikes_bar_twice_as_long_up_to_an_hour() {
    let minutes = [4, 5, 6, 10, 30, 35, 500]
        .map(|strikes| barred_until(strikes, at(0)).map_or(0, |until| until.unix_ms() / 60_000));
    assert_eq!(minutes, [0, 1, 0, 2, 32, 60, 60]);
}
