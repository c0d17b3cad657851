//! Handles the timers that `on_start` duplicates. That hook runs each time the instance wakes, and
//! the timers of earlier starts are still stored.

use std::collections::HashSet;

use super::agent::{Agent, Context};
use super::timer::{Timer, TimerOfStart};
use crate::time::now_ms;

/// Cancels the repeating timers that this start has replaced, and logs a line if it has duplicated a
/// one-time timer. Call this function when `on_start` has returned, because one start may set several
/// similar timers.
pub async fn handle_duplicate_timers<A: Agent>(context: &Context<A>) {
    let of_start = context.shared.timers_of_start.lock().take();
    let of_start = of_start.unwrap_or_default();
    if !of_start.iter().any(may_have_duplicates) {
        return;
    }

    // The check must not make the start fail.
    let mut earlier = context.timers().await.unwrap_or_default();
    let own_ids: HashSet<&String> = of_start.iter().map(|own| &own.timer.id).collect();
    earlier.retain(|timer| {
        let is_repeated =
            |own: &TimerOfStart| may_have_duplicates(own) && does_same_work(&own.timer, timer);
        !own_ids.contains(&timer.id) && may_be_duplicate(timer) && of_start.iter().any(is_repeated)
    });

    for timer in earlier.iter().filter(|timer| repeats(timer)) {
        if let Err(error) = context.cancel_timer(&timer.id).await {
            context.log(format_args!("cannot cancel a replaced timer: {error}"));
        }
    }
    if let Some(timer) = earlier.iter().find(|timer| !repeats(timer)) {
        context.log(format_args!(
            "on_start has scheduled {:?}, but an earlier timer has the same call and payload. Both will \
             run. on_start runs each time the instance wakes, so set the timer's `id` or `idempotent`.",
            timer.call
        ));
    }
}

const fn repeats(timer: &Timer) -> bool {
    timer.every_s.is_some() || timer.cron.is_some()
}

/// A reused timer of unknown origin replaces nothing. Its timing has not changed, so a similar timer
/// is probably not its predecessor.
const fn may_have_duplicates(own: &TimerOfStart) -> bool {
    !own.is_explicit && (!repeats(&own.timer) || own.timer.kept.is_some())
}

/// A one-time timer that is due may have woken the instance. A new timer is then its successor.
fn may_be_duplicate(timer: &Timer) -> bool {
    if repeats(timer) {
        timer.kept != Some(true)
    } else {
        now_ms() < timer.at.unsigned_abs()
    }
}

fn does_same_work(one: &Timer, other: &Timer) -> bool {
    let kind_of = |timer: &Timer| [timer.queue, timer.after_s.is_some(), repeats(timer)];
    one.call == other.call && one.payload == other.payload && kind_of(one) == kind_of(other)
}
