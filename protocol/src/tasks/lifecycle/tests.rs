//! The machine under random events.

use proptest::collection::vec;
use proptest::option::of;
use proptest::prelude::*;
use proptest::test_runner::RngSeed;

use super::event::{Act, Effect, Event, Report, Socket, Wait, Worker};
use super::state::{Phase, Serving, Work};
use super::suspects::Load;
use crate::base::ids::AgentId;
use crate::base::json::Json;
use crate::base::time::Timestamp;
use crate::queues::matching::barred_until;
use crate::tasks::record::policy::Policy;
use crate::tasks::record::questions::{Answer, AnswersRequest, Question, Respondent};
use crate::tasks::record::waits::Waits;
use crate::tasks::record::{Ending, TaskStatus};

fn at(ms: i64) -> Timestamp {
    Timestamp::from_unix_ms(ms)
}

fn worker() -> impl Strategy<Value = Worker> {
    (1..3_u8, of(0..2_u64)).prop_map(|(agent, id)| Worker {
        agent: AgentId::from_bytes([agent; 16]),
        socket: id.map(|id| Socket { holder: 1, id }),
    })
}

fn event() -> impl Strategy<Value = Event> {
    let act = prop_oneof![
        Just(Act::Renew(Report::default())),
        Just(Act::Hold),
        Just(Act::Complete(Json::null())),
        of(0..9_000_i64).prop_map(|delay_ms| Act::Release {
            delay_ms,
            message: None
        }),
        (of(any::<bool>()), of(0..9_000_i64)).prop_map(|(retry, retry_in_ms)| Act::Fail {
            error: Json::empty_object(),
            retry,
            retry_in_ms
        }),
    ];

    prop_oneof![
        20 => worker().prop_map(|worker| Event::Claim(worker, None)),
        40 => (worker(), of(1..5_u32), act).prop_map(|(worker, attempt, act)| Event::Call(worker, attempt, act)),
        5 => (0..2_u64).prop_map(|id| Event::Confirm(Socket { holder: 1, id }, at(0))),
        5 => (0..2_u64, 0..200_000_i64, 1..9_u32).prop_map(|(socket, until, claims)| {
            Event::SocketLost { socket, heard_at: at(0), until: at(until), load: Load::of_claims(claims) }
        }),
        2 => worker().prop_map(|worker| Event::Disqualify(worker.agent)),
        1 => Just(Event::End(Ending::cancelled(None), None)),
        1 => Just(Event::Accept),
    ]
}

/// Asks, answers and sleeps among the other events.
fn waiting_event() -> impl Strategy<Value = Event> {
    let wait = (
        any::<bool>(),
        of(("[a-f]", any::<bool>())),
        of(0..20_000_i64),
    )
        .prop_map(|(releases, question, sleep_ms)| {
            let act = if releases {
                Act::Release {
                    delay_ms: None,
                    message: None,
                }
            } else {
                Act::Renew(Report::default())
            };

            let ask = |(id, has_default): (String, bool)| Question {
                default: has_default.then(Json::null),
                ..Question::input(id, None)
            };
            let questions = question.map(ask).into_iter().collect();
            Wait {
                questions,
                expires_ms: 60_000,
                sleep_ms: sleep_ms.filter(|_| releases),
                ..Wait::new(act)
            }
        });

    let answer = ("[a-f]", any::<bool>()).prop_map(|(question, value)| AnswersRequest {
        is_forwarded: false,
        answers: vec![Answer {
            question,
            value: Some(Json::of(&value)),
            ..Answer::default()
        }],
        options: None,
    });
    prop_oneof![
        event(),
        (worker(), of(1..5_u32), wait).prop_map(|(worker, attempt, wait)| Event::Call(
            worker,
            attempt,
            Act::Wait(Box::new(wait))
        )),
        answer.prop_map(|request| Event::Answers(Box::new(request), Respondent::Client)),
    ]
}

fn work() -> impl Strategy<Value = Work> {
    (any::<bool>(), 1..5_u32, 0..2_i64, 0..9_000_i64).prop_map(
        |(is_named, tries_max, review, delay_ms)| {
            let deadline_at = Some(at(250_000));
            let lease_ms = Some(5_000);
            let policy = Policy {
                is_named,
                deadline_at,
                tries_max,
                lease_ms,
                quiet_ms: 10_000,
                review_ms: review * 9_000,
                given: None,
            };
            Work::new(policy, Phase::Delayed(at(delay_ms)))
        },
    )
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 1_000, rng_seed: RngSeed::Fixed(16), ..ProptestConfig::default() })]

    #[test]
    fn work_keeps_to_its_table_and_ends_once(mut work in work(), steps in vec((0..8_000_i64, event(), any::<u8>()), 0..80)) {
        let (mut now, mut all) = (0, Vec::new());
        for (ms, event, chance) in steps {
            now += ms;
            all.extend(work.after(&Event::Tick, at(now), chance).0);
            prop_assert!(work.due_at().is_none_or(|due| due > at(now)));
            let before = work.clone();
            let (effects, answer) = work.after(&event, at(now), chance);
            if answer.is_err() {
                prop_assert_eq!((&work, effects.len()), (&before, 0));
            }
            let is_implied = before.policy.is_named && matches!(event, Event::Call(_, None, _));
            let is_in_table = match (before.phase, work.phase, &event) {
                (from, to, _) if from == to => true,
                (Phase::InReview(_), to, Event::Accept) => to == Phase::Ended(TaskStatus::Completed),
                (Phase::InReview(_) | Phase::Ended(_), ..) => false,
                (_, to, Event::End(..)) => to == Phase::Ended(TaskStatus::Cancelled),
                (from, to, Event::Claim(..)) => (from, to, work.attempt) == (Phase::Queued, Phase::Claimed, before.attempt + 1),
                (.., Event::Call(worker, attempt, act)) => {
                    let is_newest = before.claim.is_some_and(|claim| claim.agent == worker.agent)
                        && attempt.is_none_or(|attempt| attempt == before.attempt);
                    (is_newest || is_implied) && matches!(act, Act::Complete(_)) == (work.status() == TaskStatus::Completed)
                }
                (from, ..) => from == Phase::Claimed && matches!(work.status(), TaskStatus::Pending | TaskStatus::Failed),
            };
            prop_assert!(is_in_table, "{before:?} by {event:?} to {work:?}");
            if !matches!(event, Event::Call(_, _, Act::Fail { .. }) | Event::Confirm(..)) {
                prop_assert!(work.tries.len() <= before.tries.len());
            }
            prop_assert!(work.status().is_final() || work.tries_used() < work.policy.tries_max);
            prop_assert_eq!(&Json::of(&work).parse::<Work>().unwrap(), &work);
            all.extend(effects);
        }
        all.extend(work.after(&Event::Tick, at(now + 300_000), 0).0);
        prop_assert_eq!(all.iter().filter(|effect| matches!(effect, Effect::Ended(..))).count(), 1);
        prop_assert_eq!(all.iter().filter(|effect| **effect == Effect::Settle).count(), 1);
    }

    #[test]
    fn each_question_has_one_answer_and_no_parked_task_is_forgotten(mut work in work(), steps in vec((0..4_000_i64, waiting_event()), 0..120)) {
        let (mut now, mut all) = (0, Vec::new());
        for (ms, event) in steps {
            now += ms;
            all.extend(work.after(&Event::Tick, at(now), 0).0);
            let before = work.clone();
            let (effects, answer) = work.after(&event, at(now), 0);
            prop_assert!(answer.is_ok() || (&work, effects.len()) == (&before, 0));
            if work.phase == Phase::Parked {
                prop_assert!(work.claim.is_none() && !work.waits.waiting_for().is_empty());
                prop_assert!(work.due_at().is_some_and(|due| due > at(now)));
            }
            prop_assert_eq!(&Json::of(&work.waits).parse::<Waits>().unwrap(), &work.waits);
            all.extend(effects);
        }
        // Questions expire first, and then the rest of the deadline runs.
        for ms in [60_000, 400_000] {
            all.extend(work.after(&Event::Tick, at(now + ms), 0).0);
        }
        prop_assert_eq!(all.iter().filter(|effect| matches!(effect, Effect::Ended(..))).count(), 1);
        prop_assert_eq!(all.iter().filter(|effect| matches!(effect, Effect::Answered { .. })).count(), work.waits.answered.len());
    }

    #[test]
    fn it_does_not_matter_when_the_sweeper_comes(mut work in work(), steps in vec((0..20_000_i64, event()), 0..40)) {
        let (mut swept, mut now) = (work.clone(), 0);
        for (ms, event) in steps {
            prop_assert!(swept.after(&Event::Tick, at(now + ms / 2), 7).1.is_ok());
            now += ms;
            prop_assert_eq!(work.after(&event, at(now), 7).1, swept.after(&event, at(now), 7).1);
            prop_assert_eq!((work.phase, work.attempt, work.held()), (swept.phase, swept.attempt, swept.held()));
        }
    }
}

const REST: Worker = Worker {
    agent: AgentId::from_bytes([1; 16]),
    socket: None,
};
const ON_SOCKET: Worker = Worker {
    socket: Some(Socket { holder: 1, id: 7 }),
    ..REST
};

fn claimed_by(worker: Worker) -> Work {
    let mut work = Work::new(
        Policy {
            quiet_ms: 10_000,
            ..Policy::default()
        },
        Phase::Queued,
    );
    work.after(&Event::Claim(worker, Some(5_000)), at(0), 0)
        .1
        .unwrap();
    work
}

#[test]
fn lease_grace_and_silence_count_from_when_a_node_serves_again() {
    let closed = Event::SocketLost {
        socket: 7,
        heard_at: at(0),
        until: at(10_000),
        load: Load::default(),
    };

    let mut in_grace = claimed_by(ON_SOCKET);
    in_grace.after(&closed, at(0), 0).1.unwrap();
    let check = Event::Confirm(Socket { holder: 1, id: 7 }, at(0));
    for (mut work, allowed_ms) in [
        (claimed_by(REST), 5_000),
        (in_grace, 10_000),
        (claimed_by(ON_SOCKET), 10_000),
    ] {
        work.resume(Serving {
            since: at(100_000),
            grace_ms: 10_000,
        });
        let event = if work.lease_expires_at().is_some() {
            &Event::Tick
        } else {
            &check
        };
        work.after(event, at(100_000 + allowed_ms - 1), 0)
            .1
            .unwrap();
        assert_eq!(work.phase, Phase::Claimed);
        work.after(event, at(100_000 + allowed_ms), 0).1.unwrap();
        assert_eq!(work.phase, Phase::Queued);
    }
}

#[test]
fn a_repeated_restore_event_keeps_the_new_claim_and_another_restore_does_not() {
    let restored = |ms| Event::Restored {
        at: at(ms),
        is_only_offered: false,
    };
    let mut work = claimed_by(ON_SOCKET);
    for event in [restored(5), Event::Claim(ON_SOCKET, None), restored(5)] {
        work.after(&event, at(10), 0).1.unwrap();
    }

    assert_eq!(
        (work.phase, work.attempt, work.tries_used()),
        (Phase::Claimed, 6_002, 0)
    );
    assert!(!work.is_first_attempt());
    work.after(&restored(6), at(10), 0).1.unwrap();
    assert!(
        work.after(&Event::Call(ON_SOCKET, Some(6_002), Act::Hold), at(10), 0)
            .1
            .is_err()
    );
    assert_eq!(work.phase, Phase::Queued);
}

#[test]
fn each_five_strikes_bar_twice_as_long_up_to_an_hour() {
    let minutes = [4, 5, 6, 10, 30, 35, 500]
        .map(|strikes| barred_until(strikes, at(0)).map_or(0, |until| until.unix_ms() / 60_000));
    assert_eq!(minutes, [0, 1, 0, 2, 32, 60, 60]);
}
