//! Waits for a time, and for steering messages.

use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use serde_json::{Value, json};
use sha2::{Digest, Sha256};

use super::attempt::Attempt;
use super::operation::Operation;
use super::outcomes::MessageListener;
use super::records::{Kind, Status};
use super::rivals::{Next, order, timer_start};
use super::scope::{Identity, Recognition, Wait};
use crate::client::api::task_path;
use crate::client::file::without_signatures;
use crate::client::{items, text};
use crate::error::{Error, Result};

/// A shorter sleep keeps its slot, and is worth no request about the deadline.
const SHORT_SLEEP_MS: u64 = 2_000;
/// The number that `ms_of` gives to 1 January 1970 when it counts days.
const DAYS_TO_1970: u64 = 719_469;

pub(crate) fn milliseconds(duration: Duration) -> u64 {
    duration.as_millis().try_into().unwrap_or(u64::MAX)
}

pub(super) fn now_ms() -> u64 {
    UNIX_EPOCH.elapsed().map_or(0, milliseconds)
}

/// One of the server's times, such as `2026-01-31T12:00:00.000Z`, in Unix milliseconds.
pub(super) fn ms_of(time: &Value) -> Option<u64> {
    let fields = time
        .as_str()?
        .strip_suffix('Z')?
        .split(['-', 'T', ':', '.']);
    let fields: Vec<u64> = fields
        .map(|field| field.parse::<u16>().ok().map(u64::from))
        .collect::<Option<_>>()?;
    let [year, month, day, hour, minute, second, ms] = fields[..] else {
        return None;
    };

    // A year that begins in March has its leap day last.
    let (year, month) = if month > 2 {
        (year, month - 3)
    } else {
        (year.checked_sub(1)?, month + 9)
    };
    let days = year * 365 + year / 4 - year / 100 + year / 400 + (153 * month + 2) / 5 + day;
    Some((((days.checked_sub(DAYS_TO_1970)? * 24 + hour) * 60 + minute) * 60 + second) * 1_000 + ms)
}

pub(super) fn digest(mut value: Value) -> String {
    value.sort_all_objects();
    Sha256::digest(without_signatures(value.to_string()))[..12]
        .iter()
        .map(|byte| format!("{byte:02x}"))
        .collect()
}

/// Moves a default deadline that a wait comes close to. Returns false if the client's own is in the
/// way.
pub(super) async fn make_time(attempt: &Attempt, ms: u64) -> Result<bool> {
    if ms <= SHORT_SLEEP_MS {
        return Ok(true);
    }
    match attempt.send("renew", json!({ "needs_ms": ms })).await {
        Err(error) if error.details()["field"] == "needs_ms" => Ok(false),
        renewed => renewed.map(|()| true),
    }
}

/// A retry has a new deadline, which an inherited wait has not moved yet.
pub(super) async fn make_time_again(operation: &Operation) -> Result {
    let until = operation.read(|record| {
        if record.attempt == 0 {
            record.state.until
        } else {
            0
        }
    });

    let attempt = &operation.attempt;
    make_time(attempt, until.unwrap_or(0).saturating_sub(attempt.now_ms()))
        .await
        .map(drop)
}

pub(super) async fn wait_until(operation: &Operation, wait: Wait) -> Result {
    let Operation { attempt, key, .. } = operation;
    let until = match wait {
        Wait::Backoff {
            needs_new_attempt: true,
            ..
        } => u64::MAX,
        _ => wait.until().unwrap_or(0),
    };
    let left = Duration::from_millis(until.saturating_sub(attempt.now_ms()));
    if left.is_zero() {
        return Ok(());
    }

    let due = attempt.until_woken(key, |_| (until <= attempt.now_ms()).then_some(()));
    operation
        .wait(wait, async {
            tokio::time::timeout(left, due).await.unwrap_or(Ok(()))
        })
        .await
}

pub(super) async fn sleep(attempt: &Arc<Attempt>, duration: Duration) -> Result {
    let ms = milliseconds(duration);
    // A sleep's key leaves out its duration, which is often computed from the clock.
    let identity = Identity {
        recognition: Recognition::Sleep,
        ..Identity::new(Kind::Sleep, "sleep".into(), "", Some(ms.to_string()))
    };
    let operation = Operation::begin(attempt, identity).await?;
    if operation.is_finished() {
        return operation.end(Ok(())).await;
    }

    if operation.earlier == Some(Status::Waiting) {
        make_time_again(&operation).await?;
    } else {
        let until = timer_start(attempt, &operation.key).saturating_add(ms);
        // In a race a sleep is a timeout, which need not end.
        if !make_time(attempt, ms).await? && !is_in_race(&operation) {
            // A replay builds this text again, so rewording it could make a parked task diverge.
            return Err(Error::fatal(format!(
                "a sleep of {ms} ms would end after the deadline that the task's caller has set"
            )));
        }

        operation
            .commit_wait(None, |record| record.state.until = until)
            .await?;
    }

    let until = operation.read(|record| record.state.until).unwrap_or(0);
    wait_until(&operation, Wait::Sleep(until)).await?;
    order(attempt, &operation.key, Next::Timer(until)).await?;
    attempt.state.lock().replay.finish(&operation.key, |_| {});
    operation.end(Ok(())).await
}

fn is_in_race(Operation { attempt, key, .. }: &Operation) -> bool {
    let replay = &attempt.state.lock().replay;
    replay
        .scope(key)
        .path
        .iter()
        .any(|outer| replay.scope(outer).identity.kind == Kind::Race)
}

/// The steering messages of a task. A replay receives the previously read messages again.
pub struct Messages {
    attempt: Arc<Attempt>,
    scope: String,
    prefix: String,
    taken: u32,
}

impl Messages {
    pub(super) fn new(attempt: Arc<Attempt>) -> Self {
        let scope = attempt.scope().unwrap_or_default();
        let prefix = attempt
            .state
            .lock()
            .replay
            .next_key(&scope, "messages".into());

        Self {
            attempt,
            scope,
            prefix,
            taken: 0,
        }
    }

    /// Waits for the next message.
    pub async fn next(&mut self) -> Result<String> {
        let reader = Reader::new(self, true);
        loop {
            let news = self.attempt.state.lock().outcomes.message_news;
            if let Some(message) = self.take(&reader.key, true).await? {
                return Ok(message);
            }
            reader.set_seen_news(Some(news));
            let has_news = self
                .attempt
                .until(|state| (state.outcomes.message_news != news).then_some(()));
            self.attempt.unless_ended(has_news).await?;
            reader.set_seen_news(None);
        }
    }

    /// Returns the next message, or `None` if no message has arrived.
    pub async fn try_next(&mut self) -> Result<Option<String>> {
        let reader = Reader::new(self, false);
        let is_replaying = self
            .attempt
            .state
            .lock()
            .replay
            .scope(&self.scope)
            .is_replaying;
        self.take(&reader.key, !is_replaying).await
    }

    async fn take(&mut self, key: &str, may_be_new: bool) -> Result<Option<String>> {
        let recorded = || {
            self.attempt
                .state
                .lock()
                .replay
                .records
                .get(key)
                .map(|record| text(&record.result).to_owned())
        };
        if may_be_new && recorded().is_none() {
            self.record_next(key).await?;
        }

        self.attempt.change(|state| state.replay.show_message(key));
        let message = recorded();
        self.taken += u32::from(message.is_some());
        Ok(message)
    }

    async fn record_next(&self, key: &str) -> Result {
        let attempt = &self.attempt;
        let path = task_path(attempt.id(), "/messages?steering=true");
        let steering = attempt.unless_ended(attempt.api.get(&path)).await??;
        for message in items(&steering) {
            let id = text(&message["id"]);
            if attempt.state.lock().message_ids.contains(id) {
                continue;
            }

            order(
                attempt,
                key,
                Next::Outcome {
                    stored: ms_of(&message["inserted_at"]),
                    number: 0,
                },
            )
            .await?;

            let state = &mut *attempt.state.lock();
            // Another listener may have taken it meanwhile.
            if state.message_ids.insert(id.to_owned()) {
                state
                    .replay
                    .take_message(&self.scope, key, id, text(&message["content"]));
                return Ok(());
            }

            if let Some(contender) = state.replay.contenders.get_mut(key) {
                contender.end = None;
            }
        }

        Ok(())
    }
}

/// Makes the reading of one message known to the supervisor and to a race around it, until it is
/// dropped.
struct Reader {
    attempt: Arc<Attempt>,
    key: String,
}

impl Reader {
    fn new(
        Messages {
            attempt,
            scope,
            prefix,
            taken,
        }: &Messages,
        listens: bool,
    ) -> Self {
        let key = format!("{prefix}/{}", taken + 1);
        let now = attempt.now_ms();
        let state = &mut *attempt.state.lock();
        state
            .replay
            .contenders
            .join(scope, Kind::Message, &key, &state.replay.records, now);

        if listens {
            let listener = MessageListener {
                scope: scope.clone(),
                seen_news: None,
                reads_since: now,
            };
            state
                .outcomes
                .message_listeners
                .insert(key.clone(), listener);
        }

        Self {
            attempt: attempt.clone(),
            key,
        }
    }

    fn set_seen_news(&self, news: Option<u64>) {
        self.attempt.change(|state| {
            if let Some(listener) = state.outcomes.message_listeners.get_mut(&self.key) {
                listener.seen_news = news;
                listener.reads_since = self.attempt.now_ms();
            }
        });
    }
}

impl Drop for Reader {
    fn drop(&mut self) {
        self.attempt.change(|state| {
            state.outcomes.message_listeners.remove(&self.key);
            state
                .replay
                .contenders
                .leave(&self.key, self.attempt.now_ms());
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_servers_times_are_read_as_unix_milliseconds() {
        assert_eq!(ms_of(&json!("1970-01-01T00:00:00.001Z")), Some(1));
        assert_eq!(
            ms_of(&json!("2028-02-29T23:59:58.999Z")),
            Some(1_835_481_598_999)
        );
        assert_eq!(ms_of(&Value::Null), None);
    }
}
