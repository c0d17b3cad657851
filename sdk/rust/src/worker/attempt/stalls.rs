//! Warns of an attempt that keeps its claim, but seems to get nowhere. The supervisor's loops call
//! these checks every few seconds.

use std::time::Duration;

use tokio::time::Instant;

use super::handle::Attempt;
use super::warnings::WarningCode;

/// Renewals keep a hung handler's claim alive, so the task gets a warning if a handler without a
/// timeout has had nothing else to send for this long.
const NO_PROGRESS_AFTER: Duration = Duration::from_secs(3_600);
/// A parent that can be parked leaves its slot at once. One that stays for this long may be waiting
/// for ever.
const CHILD_BLOCKED_AFTER: Duration = Duration::from_secs(300);

/// Measures for how long one kind of stall has lasted.
pub struct StallWatch {
    last_moved_at: Instant,
    seen_chunks: u64,
}

impl StallWatch {
    pub fn new(now: Instant) -> Self {
        Self {
            last_moved_at: now,
            seen_chunks: 0,
        }
    }

    /// Warns if the handler has long had nothing to send, although it is not waiting.
    pub fn check_progress(&mut self, attempt: &Attempt, has_news: bool, now: Instant) {
        // A raw handler sends its chunks itself, so only their count shows its progress.
        let sent_chunks = attempt.state.lock().replay.outbox.sent_chunks;
        let has_written = sent_chunks != self.seen_chunks;
        self.seen_chunks = sent_chunks;

        if has_news || has_written || attempt.state.lock().replay.is_waiting() {
            self.last_moved_at = now;
        } else if now.duration_since(self.last_moved_at) > NO_PROGRESS_AFTER {
            attempt.warn(WarningCode::NoProgress, None);
        }
    }

    /// Warns if the attempt has long kept one of its children from starting.
    pub fn check_children(&mut self, attempt: &Attempt, now: Instant) {
        let blocks_child = attempt.state.lock().blocks_child();
        if !blocks_child {
            self.last_moved_at = now;
        } else if now.duration_since(self.last_moved_at) > CHILD_BLOCKED_AFTER {
            attempt.warn(WarningCode::ChildBlocked, None);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use parking_lot::Mutex;

    use super::*;
    use crate::worker::attempt::interruptions::tests::{begin, new_attempt};
    use crate::worker::replay::records::ROOT;
    use crate::worker::replay::scope::Wait;

    /// Returns an attempt, and the text of its log.
    fn logged_attempt() -> (Attempt, Arc<Mutex<String>>) {
        let log = Arc::new(Mutex::new(String::new()));
        let written = log.clone();
        let mut attempt = new_attempt();
        attempt.log = Arc::new(move |line: &str| written.lock().push_str(line));
        (attempt, log)
    }

    #[tokio::test]
    async fn a_handler_is_reported_after_an_hour_without_news_or_waits() {
        let (attempt, log) = logged_attempt();
        let start = Instant::now();
        let mut watch = StallWatch::new(start);
        let mut check = |minutes: u64, has_news: bool| {
            let now = start + Duration::from_secs(minutes * 60);
            watch.check_progress(&attempt, has_news, now);
        };

        check(50, true);
        check(100, false);
        let key = begin(&attempt, ROOT, "search");
        let sleep = Some(Wait::Sleep(u64::MAX));
        attempt.state.lock().replay.set_wait(&key, sleep);
        check(200, false);
        attempt.state.lock().replay.set_wait(&key, None);
        check(259, false);
        assert!(log.lock().is_empty());

        check(261, false);
        assert!(log.lock().contains("no_progress"));
    }

    #[tokio::test]
    async fn a_raw_handler_that_streams_is_not_reported() {
        let (attempt, log) = logged_attempt();
        let start = Instant::now();
        let mut watch = StallWatch::new(start);

        for hours in 1..=3 {
            attempt.state.lock().replay.outbox.sent_chunks += 1;
            let now = start + Duration::from_secs(hours * 3_600);
            watch.check_progress(&attempt, false, now);
        }
        assert!(log.lock().is_empty());
    }

    #[tokio::test]
    async fn a_parent_is_reported_after_it_has_blocked_a_child_for_five_minutes() {
        let (attempt, log) = logged_attempt();
        let start = Instant::now();
        let mut watch = StallWatch::new(start);
        let mut check = |minutes: u64| {
            watch.check_children(&attempt, start + Duration::from_secs(minutes * 60));
        };

        let key = begin(&attempt, ROOT, "count");
        let wait = Some(Wait::Children(key.clone()));
        attempt.state.lock().replay.set_wait(&key, wait);
        attempt.state.lock().outcomes.listen("child:c".into(), &key);
        check(10);
        attempt.state.lock().children.blocked.insert("c".into());
        check(14);
        assert!(log.lock().is_empty());

        check(16);
        assert!(log.lock().contains("child_blocked"));
        assert!(attempt.check_running().is_ok());
    }
}
