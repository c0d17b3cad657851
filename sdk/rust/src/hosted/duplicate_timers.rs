//! Reports the timers that `on_start` duplicates. That hook runs each time the instance wakes, and
//! the timers of earlier starts are still stored.

use std::collections::HashSet;

use super::agent::{Agent, Context};
use super::timer::{Timer, TimerOfStart};
use crate::time::now_ms;

/// Logs a line if an earlier timer does the same work as one of this start. Call this function when
/// `on_start` has returned.
pub async fn warn_of_duplicate_timers<A: Agent>(context: &Context<A>) {
    let of_start = context.shared.timers_of_start.lock().take();
    let of_start = of_start.unwrap_or_default();
    if of_start.iter().all(|own| own.is_explicit) {
        return;
    }

    // The check must not make the start fail.
    let mut earlier = context.timers().await.unwrap_or_default();
    let own_ids: HashSet<&String> = of_start.iter().map(|own| &own.timer.id).collect();
    earlier.retain(|timer| !own_ids.contains(&timer.id) && is_upcoming(timer));

    let duplicate = of_start.iter().find(|own| {
        !own.is_explicit
            && earlier
                .iter()
                .any(|other| does_same_work(&own.timer, other))
    });
    let Some(TimerOfStart { timer, .. }) = duplicate else {
        return;
    };

    let remedy = if repeats(timer) {
        "Cancel the timer that you no longer want. A timer that has an `id` is replaced when its timing changes."
    } else {
        "on_start runs each time the instance wakes, so set the timer's `id` or `idempotent`."
    };
    context.log(format_args!(
        "on_start has scheduled {:?}, but an earlier timer has the same call and payload. Both will \
         run. {remedy}",
        timer.call
    ));
}

const fn repeats(timer: &Timer) -> bool {
    timer.every_s.is_some() || timer.cron.is_some()
}

/// A one-time timer that is due may have woken the instance. A new timer is then its successor.
fn is_upcoming(timer: &Timer) -> bool {
    repeats(timer) || now_ms() < timer.at.unsigned_abs()
}

fn does_same_work(one: &Timer, other: &Timer) -> bool {
    let kind_of = |timer: &Timer| {
        [
            timer.queue,
            timer.after_s.is_some(),
            timer.every_s.is_some(),
            timer.cron.is_some(),
        ]
    };
    one.call == other.call && one.payload == other.payload && kind_of(one) == kind_of(other)
}
