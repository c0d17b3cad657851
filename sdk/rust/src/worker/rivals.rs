//! Holds an operation in a race back until no other branch can have come first.
//! [`super::contenders`] has the rules.

use std::time::Duration;

use tokio::time::timeout;

use super::attempt::Attempt;
use super::contenders::Position;
use super::records::{Kind, Record, Status};
use super::scope::Wait;
use super::state::State;
use super::stopping::StopReason;
use crate::error::Result;

/// A handler may keep a future without polling it. After this long, such a future no longer holds
/// anything back.
pub const UNPOLLED_MS_MAX: u64 = 10_000;

/// What an operation is about to do.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Next {
    /// It takes what has come for its wait. `stored` is absent if the server has named no time.
    Outcome { stored: Option<u64>, number: u64 },
    /// Its sleep, timeout or backoff ends at this time.
    Timer(u64),
    /// A step calls its function.
    Step,
    /// A branch wins.
    Branch,
}

/// The time from which a new sleep or timeout counts.
pub fn timer_start(attempt: &Attempt, key: &str) -> u64 {
    let replay = &attempt.state.lock().replay;
    let now = attempt.now_ms();
    let contender = replay
        .contenders
        .get(key)
        .filter(|_| !replay.scope(key).is_restored);
    contender.map_or(now, |contender| contender.timer_start(now))
}

/// Returns at once outside races.
pub async fn order(attempt: &Attempt, key: &str, next: Next) -> Result {
    let Some(end) = begin_hold(&mut attempt.state.lock(), key, next) else {
        return Ok(());
    };

    attempt.change(|_| ());
    attempt
        .unless_ended(Box::pin(hold(attempt, key, end, next)))
        .await??;
    attempt.change(|state| {
        let contenders = &mut state.replay.contenders;
        let Some(contender) = contenders.get_mut(key) else {
            return;
        };
        contender.is_held = false;
        if next != Next::Branch && contender.kind == Kind::Step {
            contenders.resume(key, attempt.now_ms(), next != Next::Step);
        }
    });
    Ok(())
}

/// Returns the operation's position, or `None` outside races.
fn begin_hold(State { replay, .. }: &mut State, key: &str, next: Next) -> Option<Position> {
    let now = replay.now();
    let started_ms = replay.scope(key).started_ms;
    let Some(contender) = replay.contenders.get_mut(key) else {
        if let Next::Outcome {
            stored: Some(stored),
            ..
        }
        | Next::Timer(stored) = next
        {
            let scope = replay.scope_mut(key);
            scope.stored_end =
                (scope.is_restored && scope.identity.kind != Kind::Step).then_some(stored);
        }

        return None;
    };

    let end = match next {
        Next::Outcome { stored, number } => contender.position_of(stored.unwrap_or(now), number),
        Next::Timer(until) => contender.position_of(until, 0),
        Next::Step | Next::Branch => contender.position(now),
    };
    contender.hold(end, matches!(next, Next::Timer(_)).then_some(started_ms));
    Some(end)
}

async fn hold(attempt: &Attempt, key: &str, end: Position, next: Next) -> Result {
    let known_until = end.time.min(attempt.now_ms());
    let mut unpolled_since = None;
    loop {
        let changed = attempt.next_change();
        let now = attempt.now_ms();
        let skips_unpolled = unpolled_since.is_some_and(|since| now >= since + UNPOLLED_MS_MAX);
        let delay = delay(&mut attempt.state.lock(), key, next, skips_unpolled);
        match delay {
            Some(Delay { ms, is_unpolled }) => {
                unpolled_since = unpolled_since
                    .or(Some(now))
                    .filter(|_| is_unpolled || skips_unpolled);
                let _elapsed =
                    timeout(Duration::from_millis(ms.min(UNPOLLED_MS_MAX)), changed).await;
            }
            // A request before every step would cost too much, and only the end of a wait or a
            // branch decides the race.
            None if next == Next::Step
                || stale_rivals(&mut attempt.state.lock(), key, known_until).is_empty() =>
            {
                return Ok(());
            }
            None => check(attempt, key, known_until).await?,
        }
    }
}

struct Delay {
    ms: u64,
    /// Whether the rival needs only to be polled in order to go on.
    is_unpolled: bool,
}

fn delay(state: &mut State, key: &str, next: Next, skips_unpolled: bool) -> Option<Delay> {
    let replay = &state.replay;
    let held = replay.contenders.get(key)?;
    let (rival, delay) = replay
        .contenders
        .rivals(key)
        .into_iter()
        .find_map(|(key, rival)| {
            // The rival cannot begin its wait until a step outside the race has stopped writing,
            // which may take long.
            let is_blocked =
                next == Next::Step && rival.end.is_none() && state.blocked.contains(key);
            let has_news = has_news(state, key);
            let is_unpolled =
                rival.end.is_none() && (has_news == Some(true) || rival.kind == Kind::Message);

            // Such records may have ended long ago.
            let is_unreached = |record: &Record| {
                record.kind != Kind::Message
                    && record.status != Status::Withdrawn
                    && !replay.has_reached(&record.key)
            };
            let is_replaying = rival.clock.jumps || replay.records.inside(key).any(is_unreached);
            let ms = rival.delay_ms(held, replay.now(), has_news, is_replaying);
            (ms > 0 && !is_blocked && !(is_unpolled && skips_unpolled))
                .then(|| (key.to_owned(), Delay { ms, is_unpolled }))
        })?;

    if delay.is_unpolled {
        // Its timer is late if the machine was suspended.
        state.wake(&rival);
    }
    Some(delay)
}

/// Whether an operation's wait may be over. `None` if it does not wait.
fn has_news(
    State {
        replay,
        outcomes,
        events,
        children,
        is_replay,
        ..
    }: &State,
    key: &str,
) -> Option<bool> {
    if let Some(listener) = outcomes.message_listeners.get(key) {
        return listener.seen_news.map(|seen| seen != outcomes.message_news);
    }

    let wait = replay.scope(key).wait.as_ref()?;
    let has_mail = |listener: &str| {
        outcomes
            .inboxes
            .get(listener)
            .is_some_and(|inbox| inbox.created.len() + inbox.ended.len() > 0)
    };

    let is_due = wait.until().is_some_and(|until| until <= replay.now());
    Some(match wait {
        Wait::Question(_) => has_mail(key),
        // In a replay, a child that is being created may turn out to exist and to have ended.
        Wait::Children(listener) => has_mail(listener) || (*is_replay && children.is_busy()),
        Wait::Event { name, .. } => is_due || events.has_news(name, key),
        Wait::Backoff {
            needs_new_attempt: true,
            ..
        }
        | Wait::Handover => false,
        Wait::Sleep(_) | Wait::Backoff { .. } => is_due,
    })
}

/// The waiting rivals that the server has not been asked about since this time. A listener for
/// messages has no `Wait`.
fn stale_rivals(state: &mut State, key: &str, known_until: u64) -> Vec<(String, Option<Wait>)> {
    let rivals = state.replay.contenders.rivals(key).into_iter();
    let stale = rivals
        .filter(|(key, rival)| rival.checked_at < known_until && has_news(state, key).is_some());
    stale
        .map(|(key, _)| (key.to_owned(), state.replay.scope(key).wait.clone()))
        .collect()
}

/// Asks the server about the rivals' waits, because an announcement may be lost or still on its
/// way.
async fn check(attempt: &Attempt, key: &str, known_until: u64) -> Result {
    // Operations that end together share one request.
    let _only_one = attempt.checking.lock().await;
    let now = attempt.now_ms();
    let stale = stale_rivals(&mut attempt.state.lock(), key, known_until);
    if stale
        .iter()
        .any(|(_, wait)| matches!(wait, Some(Wait::Question(_) | Wait::Children(_))))
        && let Err(error) = attempt.refresh().await
    {
        (attempt.log)(&format!(
            "task {}: cannot read the step records: {error}",
            attempt.id()
        ));
        attempt.stop(StopReason::Lost);
    }

    attempt.change(|state| {
        for (rival, wait) in stale {
            match wait {
                None => state.outcomes.message_news += 1,
                Some(Wait::Event { name, .. }) => state.note_events(Some(&name)),
                Some(_) => {}
            }
            if let Some(rival) = state.replay.contenders.get_mut(&rival) {
                rival.checked_at = now;
            }
        }
    });
    attempt.check_running()
}
