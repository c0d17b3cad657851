//! Delivers task notifications to one subscriber of an agent's or a user's topic. That agent or
//! user is called the reader.
//!
//! The feed forwards live events, and replays the events that the reader missed while it was away.
//! Once the connection has read what was sent, the feed advances the reader's cursor, so that no
//! notification is replayed twice.

use std::collections::{HashMap, HashSet};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use muster_protocol::agents::account::Owner;
use muster_protocol::base::ids::TaskId;
use muster_protocol::base::json::Json;
use muster_protocol::base::time::Timestamp;
use muster_protocol::tasks::news::{
    Change, KEPT_MS, Notice, NoticeCursor, TaskNews, notice_of, topic_of,
};
use muster_protocol::tasks::record::Task;
use muster_protocol::wire::phoenix::event;
use muster_protocol::wire::topic::event::{TASK_CREATED, TASK_OFFERED, TASK_REVOKED};
use muster_protocol::wire::websocket::CloseCode;
use parking_lot::Mutex;

use super::{Missed, News, payload};
use crate::agents::invitations::{INVITATIONS_MAX, Invitations};
use crate::egress::liveness::PeerLiveness;
use crate::egress::{Class, Outcome, Outlet};
use crate::ports::store::{StoreError, StoreResult};
use crate::pubsub::{Listener, Subscription};
use crate::runtime::span;

/// The delay before a failed store read is retried.
const PAUSE: Duration = Duration::from_secs(1);

pub(super) struct Feed {
    reader: Owner,
    outlet: Arc<Outlet>,
    life: Arc<PeerLiveness>,
    news: Arc<News>,
    /// Whether the socket belongs to a worker that receives its tasks as assignments from a queue.
    is_in_pool: AtomicBool,
    invitations: Invitations,
    inner: Mutex<Inner>,
    myself: Weak<Self>,
}

struct Inner {
    progress: Progress,
    /// The latest live change that was sent for each task. Until the replay is done, this prevents
    /// the replay from sending an older change afterwards.
    newest: HashMap<TaskId, Change>,
    /// The notifications that were replayed. Their live publications may still arrive, and are then
    /// skipped.
    missed: HashSet<Notice>,
    /// When the last notification was replayed.
    missed_at: Timestamp,
    /// The time up to which the replay is complete.
    caught_up_until: Timestamp,
    /// The live notifications that were sent. They advance the reader's cursor only after the
    /// replay is done.
    told: NoticeCursor,
    /// Whether anything was sent since the feed last requested a read confirmation.
    is_new: bool,
    /// Whether a read confirmation is pending.
    is_asking: bool,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Progress {
    /// The missed notifications are being loaded.
    Reading,
    /// The missed notifications are being sent.
    Telling,
    CaughtUp,
}

/// Keeps a feed subscribed until this value is dropped.
pub struct Joined {
    feed: Arc<Feed>,
    _subscription: Subscription,
}

impl Drop for Feed {
    fn drop(&mut self) {
        if self.inner.get_mut().progress != Progress::Reading {
            self.news.end(self.reader);
        }
    }
}

impl Joined {
    pub(super) async fn new(
        notifications: &Arc<News>,
        reader: Owner,
        subscriber: &Arc<Outlet>,
        liveness: &Arc<PeerLiveness>,
    ) -> Self {
        let feed = Arc::new_cyclic(|myself| Feed {
            reader,
            outlet: subscriber.clone(),
            life: liveness.clone(),
            news: notifications.clone(),
            is_in_pool: AtomicBool::new(false),
            invitations: Invitations::default(),
            inner: Mutex::new(Inner {
                progress: Progress::Reading,
                newest: HashMap::new(),
                missed: HashSet::new(),
                missed_at: Timestamp::default(),
                caught_up_until: Timestamp::default(),
                told: NoticeCursor::until(Timestamp::default()),
                is_new: false,
                is_asking: false,
            }),
            myself: myself.clone(),
        });

        let subscription = notifications
            .context
            .pubsub
            .listen(&topic_of(reader), subscriber.id(), feed.clone())
            .await;
        Self {
            feed,
            _subscription: subscription,
        }
    }

    /// Marks the socket as a worker that receives assignments. The feed then stops sending the
    /// events that announce, offer and revoke tasks.
    pub fn join_pool(&self) {
        self.feed.is_in_pool.store(true, Ordering::Relaxed);
    }

    /// Starts the replay. Call this after replying to the join request. `until` comes from
    /// [`News::heard_until`].
    pub fn begin(&self, until: Timestamp) {
        let feed = self.feed.clone();
        span::spawn(async move {
            feed.catch_up(until).await;
            feed.replay_invitations().await;
        });
    }
}

impl Feed {
    fn send(&self, class: Class, name: &str, payload: &Json) -> Outcome {
        if self.is_in_pool.load(Ordering::Relaxed)
            && [TASK_CREATED, TASK_OFFERED, TASK_REVOKED].contains(&name)
        {
            return Outcome::Taken;
        }
        self.outlet.push(class, name, payload)
    }

    /// Retries a store read until it succeeds. Returns `None` if the subscription closes or the
    /// record does not exist.
    async fn read<T, F: Future<Output = StoreResult<T>>>(&self, read: impl Fn() -> F) -> Option<T> {
        while !self.outlet.is_closed() {
            match read().await {
                Ok(found) => return Some(found),
                Err(StoreError::NotFound) => return None,
                Err(error) => {
                    tracing::warn!(%error, "cannot read missed task notifications; retrying");
                }
            }
            tokio::time::sleep(PAUSE).await;
        }

        None
    }

    async fn catch_up(&self, until: Timestamp) {
        let missed = self.read(|| self.news.missed(self.reader, until)).await;
        let Some(Missed {
            heard: cursor,
            is_kept: is_stored,
            news: changes,
            read_at,
        }) = missed
        else {
            return;
        };

        self.news.begin(self.reader, cursor, is_stored);
        // Changes with later timestamps may not all have been committed yet.
        let settled_until = read_at.plus_ms(-KEPT_MS);
        self.inner.lock().progress = Progress::Telling;

        for (index, change) in changes.iter().enumerate() {
            if !self.tell_missed(change, change.at > settled_until).await {
                return;
            }

            // Record the progress, so that an interrupted replay resumes here.
            let next = changes.get(index + 1);
            let before_next = next.map_or(settled_until, |next| next.at.plus_ms(-1));
            let mut state = self.inner.lock();
            state.caught_up_until = before_next.min(settled_until);
            state.is_new = true;
            self.ask(&mut state);
        }

        let mut state = self.inner.lock();
        state.progress = Progress::CaughtUp;
        state.newest = HashMap::new();
        state.is_new |= state.told != NoticeCursor::until(Timestamp::default());
        self.ask(&mut state);
    }

    async fn replay_invitations(&self) {
        let Owner::Agent(agent) = self.reader else {
            return;
        };

        let context = &self.news.context;
        let found = self
            .read(|| {
                context
                    .store
                    .invitations(agent, context.environment.now(), INVITATIONS_MAX)
            })
            .await;
        self.invitations
            .replay(context, &self.outlet, agent, found.unwrap_or_default())
            .await;
    }

    /// Replays one missed change if it still applies, and returns whether the subscription is still
    /// open. A recent change is recorded individually in the cursor, because earlier changes may
    /// still be committed after it.
    async fn tell_missed(&self, change: &TaskNews, is_recent: bool) -> bool {
        let store = &self.news.context.store;
        let Some(task) = self.read(|| store.task(change.notice.task)).await else {
            return !self.outlet.is_closed();
        };

        // If the task's files cannot be read now, the notification omits the input and says so.
        let task = Box::pin(self.news.files.inline_task(task.clone()))
            .await
            .unwrap_or(task);
        let hiring = match task.hiring {
            Some(hiring) => self.read(|| store.hiring(hiring)).await,
            None => None,
        };

        // After a hiring has been retried, only its newest task is reported as part of the hiring.
        let hiring = hiring.filter(|hiring| hiring.task == task.id);
        let task_for_events = Task {
            hiring: if hiring.is_some() { task.hiring } else { None },
            ..task.clone()
        };
        let events = change.events(self.reader, &task_for_events);
        let visible_task = change.shown(task);

        for (event, about) in events {
            let Some(payload) = payload(self.reader, about, &visible_task, hiring.as_ref()) else {
                continue;
            };
            if !self
                .push_missed(change.notice, is_recent, event, &payload)
                .await
            {
                return false;
            }
        }

        true
    }

    async fn push_missed(
        &self,
        notice: Notice,
        is_recent: bool,
        event: &str,
        payload: &Json,
    ) -> bool {
        let stall_timeout = Duration::from_millis(self.news.context.limits.reader_stall_timeout_ms);
        loop {
            {
                let mut state = self.inner.lock();
                let newest = state.newest.get(&notice.task);
                if newest.is_some_and(|newest| notice.change.is_superseded_by(*newest)) {
                    return true;
                }

                // Send while holding the lock, so that no newer event of this task is sent between
                // the check and this event.
                match self.send(Class::Stream, event, payload) {
                    Outcome::Taken => {
                        let now = self.news.context.environment.now();
                        state.missed.insert(notice);
                        state.missed_at = now;
                        if is_recent {
                            state.told.note(notice, now);
                        }
                        self.news.context.metrics.delivered.inc();
                        return true;
                    }
                    Outcome::Gone => return false,
                    Outcome::Full => {}
                }
            }

            if let Err(reason) = self.outlet.until_drained(stall_timeout).await {
                self.outlet.fail(reason.reason());
                return false;
            }
        }
    }

    /// If any sent notification is unconfirmed, asks the connection to report when the client has
    /// read it.
    fn ask(&self, state: &mut Inner) {
        // Live notifications must not advance the cursor during the replay. Otherwise, older
        // notifications that have not been replayed yet would count as received.
        let cursor = match state.progress {
            Progress::Reading => return,
            _ if state.is_asking || !state.is_new => return,
            Progress::Telling => NoticeCursor::until(state.caught_up_until),
            Progress::CaughtUp => {
                let replay_cursor = NoticeCursor::until(state.caught_up_until);
                std::mem::replace(&mut state.told, replay_cursor.clone()).and(replay_cursor)
            }
        };

        state.is_new = false;
        state.is_asking = true;
        let weak_feed = self.myself.clone();
        let on_read = move || {
            if let Some(feed) = weak_feed.upgrade() {
                feed.has_read(cursor);
            }
        };
        self.life.when_read(self.outlet.sink(), Box::new(on_read));
    }

    fn has_read(&self, cursor: NoticeCursor) {
        self.news.note(self.reader, cursor);
        let mut state = self.inner.lock();
        state.is_asking = false;
        self.ask(&mut state);
    }

    /// Returns whether this notification was replayed just before its live publication arrived.
    fn was_missed(&self, state: &mut Inner, notice: Notice) -> bool {
        let environment = &self.news.context.environment;
        if !state.missed.is_empty() && environment.now().ms_since(state.missed_at) > KEPT_MS {
            state.missed = HashSet::new();
        }

        state.missed.contains(&notice)
    }

    /// Sends a live event, and returns whether the connection accepted it.
    fn push(&self, name: &str, payload: &Json) -> bool {
        match self.send(Class::Broadcast, name, payload) {
            Outcome::Taken => {
                self.news.context.metrics.delivered.inc();
                return true;
            }
            Outcome::Full => self
                .outlet
                .sink()
                .close(CloseCode::Overloaded, "the client is reading too slowly"),
            Outcome::Gone => {}
        }

        false
    }
}

impl Listener for Feed {
    fn hear(&self, name: &str, payload: &Json) {
        if name == event::CLOSE {
            return self.outlet.close();
        }

        let Some(notice) = notice_of(name, payload) else {
            if self.invitations.admit(name, payload) {
                self.push(name, payload);
            }
            return;
        };

        let mut state = self.inner.lock();
        if self.was_missed(&mut state, notice) || !self.push(name, payload) {
            return;
        }

        if state.progress != Progress::CaughtUp {
            state.newest.insert(notice.task, notice.change);
        }

        state.told.note(notice, self.news.context.environment.now());
        state.is_new = true;
        self.ask(&mut state);
    }
}
