//! Makes the branches of a race continue in the order in which their waits really ended.
//!
//! When a task resumes late, the waits of several branches may already be over. So an operation
//! pauses until it is certain that no operation in another branch ended earlier. The operations in
//! the other branches are called its *rivals*.
//!
//! `replay::race_clocks` contains the rules. This module does the waiting and the requests.
//!
//! To compare operations, each branch has a virtual clock. An operation's *position* is its time on
//! that clock.

use std::time::Duration;

use tokio::time::timeout;

use crate::error::Result;
use crate::worker::attempt::handle::Attempt;
use crate::worker::attempt::outcomes::Inbox;
use crate::worker::attempt::state::AttemptState;
use crate::worker::attempt::stop_reason::StopReason;
use crate::worker::replay::race_clocks::RacePosition;
use crate::worker::replay::records::{Record, RecordKind, RecordStatus};
use crate::worker::replay::scope::Wait;

/// The maximum time to wait for another branch that could continue but is not being polled. The
/// limit prevents a deadlock if the handler keeps a future without polling it.
pub const UNPOLLED_MS_MAX: u64 = 10_000;

/// The action that an operation in a race is about to perform.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum RaceAction {
    /// The operation continues with the answer, event or child result that it waited for. `stored`
    /// is the time at which the server stored that result.
    Outcome { stored: Option<u64>, number: u64 },
    /// The operation's sleep, timeout or backoff ends at this time.
    Timer(u64),
    /// A step calls its function.
    Step,
    /// A branch wins.
    Branch,
}

/// Returns the time from which a new sleep or timeout counts.
pub fn timer_start(attempt: &Attempt, key: &str) -> u64 {
    let replay = &attempt.state.lock().replay;
    let now = attempt.now_ms();
    match replay.races.get(key) {
        Some(operation) if !replay.scope(key).is_restored => operation.timer_start(now),
        _ => now,
    }
}

/// Waits until an operation may perform `action`. Returns at once outside a race.
pub async fn await_race_order(attempt: &Attempt, key: &str, action: RaceAction) -> Result {
    let Some(end) = begin_hold(&mut attempt.state.lock(), key, action) else {
        return Ok(());
    };

    // An empty change wakes the operations in the other branches. They may have been waiting to
    // learn when this operation ends.
    attempt.change(|_| ());
    attempt
        .unless_ended(Box::pin(wait_for_rivals(attempt, key, end, action)))
        .await??;
    attempt.change(|state| {
        let operations = &mut state.replay.races;
        let Some(operation) = operations.get_mut(key) else {
            return;
        };
        operation.is_held = false;
        if action != RaceAction::Branch && operation.kind == RecordKind::Step {
            operations.resume(key, attempt.now_ms(), action != RaceAction::Step);
        }
    });
    Ok(())
}

/// Marks the operation as waiting for the other branches of its race. Returns the virtual time at
/// which the operation wants to continue, or `None` outside a race.
fn begin_hold(
    AttemptState { replay, .. }: &mut AttemptState,
    key: &str,
    action: RaceAction,
) -> Option<RacePosition> {
    let now = replay.now();
    let started_ms = replay.scope(key).started_ms;
    // An operation outside a race need not wait. However, a branch of a race may be awaiting this
    // operation's future, and that branch needs to know when the wait ended. So if the wait began
    // in an earlier attempt, remember its end time.
    let Some(operation) = replay.races.get_mut(key) else {
        if let RaceAction::Outcome {
            stored: Some(stored),
            ..
        }
        | RaceAction::Timer(stored) = action
        {
            let scope = replay.scope_mut(key);
            scope.stored_end =
                (scope.is_restored && scope.identity.kind != RecordKind::Step).then_some(stored);
        }

        return None;
    };

    let end = match action {
        RaceAction::Outcome { stored, number } => {
            operation.wait_end_position(stored.unwrap_or(now), number)
        }
        RaceAction::Timer(until) => operation.wait_end_position(until, 0),
        RaceAction::Step | RaceAction::Branch => operation.position(now),
    };
    operation.hold(
        end,
        matches!(action, RaceAction::Timer(_)).then_some(started_ms),
    );
    Some(end)
}

async fn wait_for_rivals(
    attempt: &Attempt,
    key: &str,
    end: RacePosition,
    action: RaceAction,
) -> Result {
    let known_until = end.time.min(attempt.now_ms());
    let mut unpolled_since = None;
    loop {
        attempt.until_thawed().await?;
        let changed = attempt.next_change();
        let now = attempt.now_ms();
        let skips_unpolled = unpolled_since.is_some_and(|since| now >= since + UNPOLLED_MS_MAX);
        let delay = delay(&mut attempt.state.lock(), key, action, skips_unpolled);
        match delay {
            Some(Delay { ms, is_unpolled }) => {
                unpolled_since = if is_unpolled || skips_unpolled {
                    unpolled_since.or(Some(now))
                } else {
                    None
                };
                let _ = timeout(Duration::from_millis(ms.min(UNPOLLED_MS_MAX)), changed).await;
            }
            // Before a step, do not ask the server about the other branches. A request before every
            // step would be too slow. The check is made when a wait or a branch ends, because that
            // is what decides the race.
            None if action == RaceAction::Step
                || stale_rivals(&mut attempt.state.lock(), key, known_until).is_empty() =>
            {
                return Ok(());
            }
            None => check_rivals(attempt, key, known_until).await?,
        }
    }
}

struct Delay {
    ms: u64,
    /// True if the other branch's operation is ready to continue, but has not been polled yet.
    is_unpolled: bool,
}

fn delay(
    state: &mut AttemptState,
    key: &str,
    action: RaceAction,
    skips_unpolled: bool,
) -> Option<Delay> {
    let replay = &state.replay;
    let held = replay.races.get(key)?;
    let (rival, delay) = replay
        .races
        .rivals(key)
        .into_iter()
        .find_map(|(key, rival)| {
            // The other branch's operation (`rival`) may be blocked until a step outside the race
            // has finished writing output. That can take a long time, so a step in this branch may
            // start without waiting for it.
            let is_blocked =
                action == RaceAction::Step && rival.end.is_none() && state.blocked.contains(key);
            let is_ready = may_be_over(state, key);
            let is_unpolled = rival.end.is_none()
                && (is_ready == Some(true) || rival.kind == RecordKind::Message);
            let may_await_outside = rival.is_silent_branch() && rival.end.is_none();
            if may_await_outside && !skips_unpolled && outside_wait_may_be_over(state) {
                // We cannot tell whether the handler is still polling that wait.
                let delay = Delay {
                    ms: u64::MAX,
                    is_unpolled: true,
                };
                return Some((key.to_owned(), delay));
            }

            // If the other branch is still replaying, we do not know yet whether it finished first.
            // Assume that it is replaying if it has records that this replay has not reached.
            // Assume the same if the records do not show how far it got (`jumps`).
            let is_unreached = |record: &Record| {
                record.kind != RecordKind::Message
                    && record.status != RecordStatus::Withdrawn
                    && !replay.has_reached(&record.key)
            };
            let is_replaying = rival.clock.jumps || replay.records.inside(key).any(is_unreached);
            let ms = rival.delay_ms(held, replay.now(), is_ready, is_replaying);
            (ms > 0 && !is_blocked && !(is_unpolled && skips_unpolled))
                .then(|| (key.to_owned(), Delay { ms, is_unpolled }))
        })?;

    if delay.is_unpolled {
        // Wake the other branch's operation directly. Its own timer may fire late, for example if
        // the machine was suspended.
        state.wake(&rival);
    }
    Some(delay)
}

/// Returns whether a restored wait outside any race is fetching its event, or storing its end.
fn outside_wait_may_be_over(AttemptState { replay, .. }: &AttemptState) -> bool {
    let is_outside = |key: &&String| replay.races.get(key).is_none() && replay.may_commit(key);
    replay.working.iter().filter(is_outside).any(|key| {
        let scope = replay.scope(key);
        scope.stored_end.is_some()
            || (scope.is_restored && scope.identity.kind == RecordKind::Event)
    })
}

/// Returns whether an operation's wait may be over, or `None` if the operation is not waiting.
fn may_be_over(
    AttemptState {
        replay,
        outcomes,
        events,
        children,
        is_replay,
        ..
    }: &AttemptState,
    key: &str,
) -> Option<bool> {
    if let Some(listener) = outcomes.message_listeners.get(key) {
        return listener
            .seen_notifications
            .map(|seen_count| seen_count != outcomes.message_notifications);
    }

    let wait = replay.scope(key).wait.as_ref()?;
    let has_items = |listener: &str| outcomes.inboxes.get(listener).is_some_and(Inbox::has_items);

    let is_due = wait.until().is_some_and(|until| until <= replay.now());
    Some(match wait {
        Wait::Question(_) => has_items(key),
        // In a replay, a request to create a child may return an existing child that has already
        // ended. The wait may therefore be over while such a request is pending.
        Wait::Children(listener) => has_items(listener) || (*is_replay && children.is_busy()),
        Wait::Event { name, .. } => is_due || events.may_have_event(name, key),
        Wait::Backoff {
            needs_new_claim: true,
            ..
        }
        | Wait::Replay
        | Wait::Handover => false,
        Wait::Sleep(_) | Wait::Backoff { .. } => is_due,
    })
}

/// Returns the operations in the other branches that are waiting, and whose status may be out of
/// date. A status counts as out of date if it was last checked with the server before
/// `known_until`.
///
/// Each entry has the operation's key and what it waits for, or `None` if it waits for a user's
/// message.
fn stale_rivals(
    state: &mut AttemptState,
    key: &str,
    known_until: u64,
) -> Vec<(String, Option<Wait>)> {
    let rivals = state.replay.races.rivals(key).into_iter();
    let stale = rivals
        .filter(|(key, rival)| rival.checked_at < known_until && may_be_over(state, key).is_some());
    stale
        .map(|(key, _)| (key.to_owned(), state.replay.scope(key).wait.clone()))
        .collect()
}

/// Asks the server whether the waits of the other branches have ended. The worker may not know yet,
/// because a notification can be lost or still in flight.
async fn check_rivals(attempt: &Attempt, key: &str, known_until: u64) -> Result {
    // Only one check runs at a time. Other operations wait for this lock, and can then use this
    // check's result instead of sending their own request.
    let _guard = attempt.checking.lock().await;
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
                None => state.outcomes.message_notifications += 1,
                Some(Wait::Event { name, .. }) => state.notify_event_receivers(Some(&name)),
                Some(_) => {}
            }
            if let Some(rival) = state.replay.races.get_mut(&rival) {
                rival.checked_at = now;
            }
        }
    });
    attempt.check_running()
}
