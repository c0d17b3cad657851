//! Delivers task notifications to one join of an agent's or user's topic: live events, and missed
//! ones once.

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

/// Retry delay after a failed store read.
const PAUSE: Duration = Duration::from_secs(1);

pub(super) struct Feed {
    reader: Owner,
    outlet: Arc<Outlet>,
    life: Arc<PeerLiveness>,
    news: Arc<News>,
    /// Whether the socket is in a worker pool, and so receives tasks by assignment.
    is_in_pool: AtomicBool,
    invitations: Invitations,
    inner: Mutex<Inner>,
    myself: Weak<Self>,
}

struct Inner {
    progress: Progress,
    /// The latest live change sent for each task, tracked until the replay is done.
    newest: HashMap<TaskId, Change>,
    /// Replayed notices and the time of the last. Their live publications may still arrive and are
    /// skipped.
    missed: HashSet<Notice>,
    missed_at: Timestamp,
    /// The time up to which the replay is complete.
    caught_up_until: Timestamp,
    /// Live notices sent. They advance the cursor only after the replay is done.
    told: NoticeCursor,
    /// Whether anything was sent since the last read confirmation was requested.
    is_new: bool,
    /// Whether a read confirmation is pending.
    is_asking: bool,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Progress {
    /// Loading missed notifications.
    Reading,
    /// Replaying the missed notifications.
    Telling,
    CaughtUp,
}

/// Keeps a join's feed subscribed.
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
        news: &Arc<News>,
        reader: Owner,
        outlet: &Arc<Outlet>,
        life: &Arc<PeerLiveness>,
    ) -> Self {
        let feed = Arc::new_cyclic(|myself| Feed {
            reader,
            outlet: outlet.clone(),
            life: life.clone(),
            news: news.clone(),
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

        let subscription = news
            .context
            .pubsub
            .listen(&topic_of(reader), outlet.id(), feed.clone())
            .await;
        Self {
            feed,
            _subscription: subscription,
        }
    }

    /// Suppresses the events meant for workers without slots.
    pub fn join_pool(&self) {
        self.feed.is_in_pool.store(true, Ordering::Relaxed);
    }

    /// Starts the replay; call after the join's reply. `until` comes from [`News::heard_until`].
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

    /// Retries a store read until it succeeds. Returns `None` if the join closes or the record does
    /// not exist.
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
            heard,
            is_kept,
            news,
            read_at,
        }) = missed
        else {
            return;
        };

        self.news.begin(self.reader, heard, is_kept);
        // Changes with later timestamps may not all be visible yet.
        let settled_until = read_at.plus_ms(-KEPT_MS);
        self.inner.lock().progress = Progress::Telling;

        for (news, next) in news.iter().zip(news.iter().skip(1).map(Some).chain([None])) {
            if !self.tell_missed(news, news.at > settled_until).await {
                return;
            }
            // Record progress, so that an interrupted replay resumes here.
            let before_next = next.map_or(settled_until, |next| next.at.plus_ms(-1));
            let mut inner = self.inner.lock();
            inner.caught_up_until = before_next.min(settled_until);
            inner.is_new = true;
            self.ask(&mut inner);
        }

        let mut inner = self.inner.lock();
        inner.progress = Progress::CaughtUp;
        inner.newest = HashMap::new();
        inner.is_new |= inner.told != NoticeCursor::until(Timestamp::default());
        self.ask(&mut inner);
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

    /// Replays one notice if it still applies. Returns whether the join is still open. A notice
    /// that `is_recent` is recorded individually in the cursor.
    async fn tell_missed(&self, news: &TaskNews, is_recent: bool) -> bool {
        let store = &self.news.context.store;
        let Some(task) = self.read(|| store.task(news.notice.task)).await else {
            return !self.outlet.is_closed();
        };

        // If its files cannot be read now, the notice says that it leaves the input out.
        let task = Box::pin(self.news.files.inline_task(task.clone()))
            .await
            .unwrap_or(task);
        let hiring = match task.hiring {
            Some(hiring) => self.read(|| store.hiring(hiring)).await,
            None => None,
        };

        // A hiring that was retried tells of its new task alone.
        let hiring = hiring.filter(|hiring| hiring.task == task.id);
        let of_task = Task {
            hiring: task.hiring.filter(|_| hiring.is_some()),
            ..task.clone()
        };
        let events = news.events(self.reader, &of_task);
        let shown = news.shown(task);

        for (event, about) in events {
            let Some(payload) = payload(self.reader, about, &shown, hiring.as_ref()) else {
                continue;
            };
            if !self
                .push_missed(news.notice, is_recent, event, &payload)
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
                let mut inner = self.inner.lock();
                let newest = inner.newest.get(&notice.task);
                if newest.is_some_and(|newest| notice.change.is_superseded_by(*newest)) {
                    return true;
                }

                // Under the lock, so that no newer event of this task slips in after the check.
                match self.send(Class::Stream, event, payload) {
                    Outcome::Taken => {
                        let now = self.news.context.environment.now();
                        inner.missed.insert(notice);
                        inner.missed_at = now;
                        if is_recent {
                            inner.told.note(notice, now);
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

    /// Requests a read confirmation if anything sent is unconfirmed.
    fn ask(&self, inner: &mut Inner) {
        // Live notices must not advance the cursor during the replay, or older ones would count as
        // received.
        let heard = match inner.progress {
            Progress::Reading => return,
            _ if inner.is_asking || !inner.is_new => return,
            Progress::Telling => NoticeCursor::until(inner.caught_up_until),
            Progress::CaughtUp => {
                let nothing = NoticeCursor::until(inner.caught_up_until);
                std::mem::replace(&mut inner.told, nothing.clone()).and(nothing)
            }
        };

        inner.is_new = false;
        inner.is_asking = true;
        let myself = self.myself.clone();
        let note = move || {
            if let Some(feed) = myself.upgrade() {
                feed.has_read(heard);
            }
        };
        self.life.when_read(self.outlet.sink(), Box::new(note));
    }

    fn has_read(&self, heard: NoticeCursor) {
        self.news.note(self.reader, heard);
        let mut inner = self.inner.lock();
        inner.is_asking = false;
        self.ask(&mut inner);
    }

    /// Whether this notice was replayed just before its live publication arrived.
    fn was_missed(&self, inner: &mut Inner, notice: Notice) -> bool {
        if !inner.missed.is_empty()
            && self
                .news
                .context
                .environment
                .now()
                .ms_since(inner.missed_at)
                > KEPT_MS
        {
            inner.missed = HashSet::new();
        }

        inner.missed.contains(&notice)
    }

    /// Pushes a live event. Returns whether the sink accepted it.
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

        let mut inner = self.inner.lock();
        if self.was_missed(&mut inner, notice) || !self.push(name, payload) {
            return;
        }

        if inner.progress != Progress::CaughtUp {
            inner.newest.insert(notice.task, notice.change);
        }

        inner.told.note(notice, self.news.context.environment.now());
        inner.is_new = true;
        self.ask(&mut inner);
    }
}
