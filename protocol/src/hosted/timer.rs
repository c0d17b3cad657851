//! The timers of hosted agents, which call a method of an instance once or repeatedly.

use serde::{Deserialize, Serialize};
use smol_str::SmolStr;

use super::cron::next_occurrence;
use crate::base::backoff::Backoff;
use crate::base::idempotency;
use crate::base::idempotency::Hash;
use crate::base::json::{Json, given};
use crate::base::time::Timestamp;

const PAYLOAD_BYTES_MAX: usize = 64 * 1024;
/// Maximum length of names and cron expressions.
const NAME_BYTES_MAX: usize = 256;
/// The maximum interval of a repeating timer, in seconds.
const EVERY_S_MAX: f64 = 30.0 * 86_400.0;
/// The maximum delay in seconds, which is the range of a JavaScript date.
const AFTER_S_MAX: f64 = 8.64e12;
/// How often a failing method is tried by default.
const DEFAULT_ATTEMPTS: u32 = 3;
const ATTEMPTS_MAX: u32 = 100;
/// Default initial and maximum retry backoff.
const DEFAULT_PAUSE_MS: u64 = 100;
const DEFAULT_PAUSE_MAX_MS: u64 = 3_000;
/// The upper limit on any retry delay. The delay is limited because the instance's other timers
/// cannot run while one timer waits for a retry.
const PAUSE_LIMIT_MS: u64 = 3_600_000;

/// A request to schedule a method. Exactly one of `at`, `after_s`, `every_s`, `cron` and `queue`
/// must be set.
#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default)]
pub struct TimerRequest {
    /// The name of the method.
    pub call: SmolStr,
    /// The method's argument.
    #[serde(deserialize_with = "given")]
    pub payload: Option<Json>,
    /// Runs once at this time, in Unix milliseconds.
    pub at: Option<f64>,
    /// Runs once after this delay.
    pub after_s: Option<f64>,
    /// Repeats at this interval.
    pub every_s: Option<f64>,
    /// Repeats according to a cron expression, in UTC.
    pub cron: Option<String>,
    /// Replaces an existing timer with the same id.
    pub id: Option<SmolStr>,
    /// Whether an identical existing timer is reused. By default, a recurring timer reuses one, unless
    /// the request has an `id` and that timer has another.
    pub idempotent: Option<bool>,
    /// Maximum attempts.
    pub attempts: Option<u32>,
    /// The initial retry backoff, doubled after each failure.
    pub pause_ms: Option<u64>,
    pub pause_max_ms: Option<u64>,
    /// Runs once, as soon as the earlier queued calls have run.
    pub queue: bool,
    /// Whether the timer must stay when the instance's startup code sets a similar one. The server
    /// only stores this mark, and the host does the replacing.
    pub kept: Option<bool>,
    /// The id of the one-off timer that is currently running. Deduplication must ignore that timer,
    /// because it is about to be deleted.
    #[serde(skip)]
    pub running_timer_id: Option<SmolStr>,
}

/// A method that runs later.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct HostedTimer {
    /// Unique within the instance.
    pub id: SmolStr,
    /// The name of the method.
    pub call: SmolStr,
    /// The method's argument.
    pub payload: Json,
    /// Whether the request had no payload. In that case `payload` is set to `null` instead of being
    /// left out, because some libraries require a `payload` field.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub no_payload: bool,
    /// When the timer runs next, in milliseconds since 1970.
    pub at: i64,
    /// See [`TimerRequest::after_s`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub after_s: Option<f64>,
    /// See [`TimerRequest::every_s`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub every_s: Option<f64>,
    /// See [`TimerRequest::cron`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cron: Option<String>,
    /// See [`TimerRequest::attempts`].
    pub attempts: u32,
    /// See [`TimerRequest::pause_ms`].
    pub pause_ms: u64,
    /// See [`TimerRequest::pause_max_ms`].
    pub pause_max_ms: u64,
    /// See [`TimerRequest::queue`].
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub queue: bool,
    /// See [`TimerRequest::kept`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub kept: Option<bool>,
}

#[allow(
    clippy::cast_possible_truncation,
    reason = "the cast saturates at the latest representable time"
)]
fn round_ms(ms: f64) -> i64 {
    ms.round() as i64
}

impl HostedTimer {
    /// Builds a timer. `default_id` is used if the request has no id.
    ///
    /// # Errors
    /// Fails with a message for the developer if the request is invalid.
    pub fn new(request: TimerRequest, now: Timestamp, default_id: SmolStr) -> Result<Self, String> {
        let TimerRequest {
            call,
            payload,
            at,
            after_s,
            every_s,
            cron,
            id: requested_id,
            attempts,
            queue,
            kept,
            ..
        } = request;

        let id = requested_id.unwrap_or(default_id);
        let no_payload = payload.is_none();
        let payload = payload.unwrap_or_else(Json::null);
        if [&*id, &*call]
            .iter()
            .any(|name| name.is_empty() || name.len() > NAME_BYTES_MAX)
        {
            return Err(format!(
                "a timer's name and method name must each have 1 to {NAME_BYTES_MAX} bytes"
            ));
        }

        if payload.as_bytes().len() > PAYLOAD_BYTES_MAX {
            return Err(format!(
                "a timer's payload must be at most {PAYLOAD_BYTES_MAX} bytes"
            ));
        }

        let at = match (at, after_s, every_s, cron.as_deref()) {
            (None, None, None, None) if queue => now.unix_ms(),
            (Some(at), None, None, None) => round_ms(at),
            (None, Some(after), None, None) if after <= AFTER_S_MAX => now
                .unix_ms()
                .saturating_add(round_ms(after.max(0.0) * 1_000.0)),
            (None, None, Some(every), None) if every > 0.0 && every <= EVERY_S_MAX => {
                now.unix_ms() + round_ms(every * 1_000.0).max(1)
            }
            (None, None, None, Some(cron)) if cron.len() <= NAME_BYTES_MAX => {
                next_occurrence(cron, now)?.unix_ms()
            }
            _ => {
                return Err(
                    "a timer requires a time, a delay, an interval or a cron expression. Set exactly \
                        one of them. An interval can be at most 30 days"
                        .into(),
                );
            }
        };

        let attempts = attempts.unwrap_or(DEFAULT_ATTEMPTS).clamp(1, ATTEMPTS_MAX);
        let pause_ms = request
            .pause_ms
            .unwrap_or(DEFAULT_PAUSE_MS)
            .min(PAUSE_LIMIT_MS);
        let pause_max_ms = request
            .pause_max_ms
            .unwrap_or(DEFAULT_PAUSE_MAX_MS)
            .clamp(pause_ms, PAUSE_LIMIT_MS);

        Ok(Self {
            id,
            call,
            payload,
            no_payload,
            at,
            after_s,
            every_s,
            cron,
            attempts,
            pause_ms,
            pause_max_ms,
            queue,
            kept,
        })
    }

    /// Returns the delay before the next attempt, after attempt number `attempt` has failed.
    #[must_use]
    pub fn pause_after_ms(&self, attempt: u32) -> u64 {
        Backoff {
            first_ms: self.pause_ms,
            max_ms: self.pause_max_ms,
        }
        .delay_ms(attempt.saturating_sub(1))
    }

    #[must_use]
    pub const fn is_recurring(&self) -> bool {
        self.every_s.is_some() || self.cron.is_some()
    }

    /// Returns a key for detecting duplicate timers. Timers have the same key if they have the same
    /// method, payload and schedule.
    ///
    /// The key leaves out the due time of a one-off timer. The reason is that an agent may set a
    /// timer for "in one hour" every time that it starts. Those timers are duplicates even though
    /// their due times differ.
    #[must_use]
    pub fn deduplication_key(&self) -> Hash {
        let kind = [u8::from(self.queue), u8::from(self.after_s.is_some())];
        let cron = self.cron.as_deref().unwrap_or_default().trim();
        let every = self.every_s.unwrap_or_default().to_be_bytes();
        idempotency::hash(&[
            self.call.as_bytes(),
            self.payload.as_bytes(),
            cron.as_bytes(),
            &every,
            &kind,
        ])
    }

    /// Returns the timer with its next due time, or `None` if it does not recur. Missed runs are
    /// skipped.
    #[must_use]
    pub fn next_run(mut self, now: Timestamp) -> Option<Self> {
        if let Some(every) = self.every_s {
            let every = round_ms(every * 1_000.0).max(1);
            let missed = (now.unix_ms() - self.at).max(0) / every;
            self.at += (missed + 1) * every;
            return Some(self);
        }

        self.at = next_occurrence(self.cron.as_deref()?, now).ok()?.unix_ms();
        Some(self)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOON: i64 = 1_764_590_400_000;

    fn wish(text: &str) -> TimerRequest {
        serde_json::from_str(text).unwrap()
    }

    fn timer(text: &str) -> Result<HostedTimer, String> {
        HostedTimer::new(wish(text), Timestamp::from_unix_ms(NOON), "t1".into())
    }

    #[test]
    fn a_time_is_said_in_one_of_four_ways() {
        let at = |text: &str| timer(text).unwrap().at - NOON;
        assert_eq!(at(r#"{"call":"a","at":1764590401000}"#), 1_000);
        assert_eq!(at(r#"{"call":"a","after_s":0.5}"#), 500);
        assert_eq!(at(r#"{"call":"a","every_s":60}"#), 60_000);
        assert_eq!(at(r#"{"call":"a","cron":" 30 12 * * * "}"#), 1_800_000);
        assert_eq!(
            at(r#"{"call":"a","after_s":-1}"#),
            0,
            "what is overdue runs at once"
        );

        for wrong in [
            "{}",
            r#"{"call":"a"}"#,
            r#"{"call":"a","every_s":0}"#,
            r#"{"call":"a","every_s":2592001}"#,
            r#"{"call":"a","after_s":1,"every_s":1}"#,
            r#"{"call":"a","cron":"every day"}"#,
            r#"{"call":"a","cron":"0 0 30 2 *"}"#,
            r#"{"call":"a","after_s":1,"id":""}"#,
        ] {
            assert!(timer(wrong).is_err(), "{wrong}");
        }
    }

    #[test]
    fn what_comes_again_makes_up_for_nothing() {
        let late = Timestamp::from_unix_ms(NOON + 150_000);
        let every = timer(r#"{"call":"a","every_s":60}"#).unwrap();
        assert_eq!(every.next_run(late).unwrap().at, NOON + 180_000);
        let cron = timer(r#"{"call":"a","cron":"* * * * *"}"#).unwrap();
        assert_eq!(cron.next_run(late).unwrap().at, NOON + 180_000);
        assert_eq!(
            timer(r#"{"call":"a","after_s":1}"#).unwrap().next_run(late),
            None
        );
    }

    #[test]
    fn timers_are_alike_that_do_the_same_in_the_same_rhythm() {
        let like = |text: &str| timer(text).unwrap().deduplication_key();
        let one = like(r#"{"call":"a","cron":"* * * * *","id":"x"}"#);
        assert_eq!(
            one,
            like(r#"{"call":"a","cron":"* * * * * ","payload":null}"#)
        );

        assert_ne!(one, like(r#"{"call":"a","cron":"* * * * *","payload":1}"#));
        assert_ne!(
            like(r#"{"call":"a","every_s":1}"#),
            like(r#"{"call":"a","every_s":2}"#)
        );
    }

    #[test]
    fn pauses_grow_to_three_seconds() {
        let timer = timer(r#"{"call":"a","queue":true}"#).unwrap();
        assert_eq!(
            [1, 2, 3, 6, 50].map(|attempt| timer.pause_after_ms(attempt)),
            [100, 200, 400, 3_000, 3_000]
        );
    }
}
