//! Delivers task notifications to one subscriber of an agent's or a user's topic. That agent or
//! user is called the reader.
//!
//! The feed forwards live events, and replays the events that the reader missed while it was away.
//! Once the connection has read what was sent, the feed advances the reader's cursor, so that no
//! notification is replayed twice.
//!
//! Terms used here:
//!
//! * An *invitation* is a pending request that an agent take part in something, such as a
//!   negotiation. Invitations are replayed after the task events.
//! * `LISTED_MS` is how long a cursor lists recent notifications individually, because changes can
//!   commit later than their timestamps.

use std::collections::{HashMap, HashSet};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use muster_protocol::agents::account::CredentialOwner;
use muster_protocol::base::ids::TaskId;
use muster_protocol::base::json::Json;
use muster_protocol::base::time::Timestamp;
use muster_protocol::tasks::notifications::{
    LISTED_MS, NotificationCursor, RecentTaskChange, TaskChangeKind, TaskNotification,
    notification_from_event, topic_for,
};
use muster_protocol::tasks::record::Task;
use muster_protocol::wire::phoenix::event;
use muster_protocol::wire::topic::event::{
    TASK_CREATED, TASK_EVENTS_OMITTED, TASK_OFFERED, TASK_REVOKED,
};
use muster_protocol::wire::websocket::CloseCode;
use muster_store::{StoreError, StoreResult};
use parking_lot::Mutex;

use super::{MissedNotifications, TaskNotifications, payload};
use crate::agents::invitations::{INVITATIONS_MAX, InvitationTracker};
use crate::egress::liveness::PeerLiveness;
use crate::egress::{SubscriberHandle, WriteClass, WriteOutcome};
use crate::pubsub::{Subscription, TopicListener};
use crate::runtime::span;

/// The delay before a failed store read is retried.
const READ_RETRY_DELAY: Duration = Duration::from_secs(1);

pub(super) struct NotificationFeed {
    reader: CredentialOwner,
    subscriber: Arc<SubscriberHandle>,
    liveness: Arc<PeerLiveness>,
    notifications: Arc<TaskNotifications>,
    /// Whether the socket belongs to a worker that receives its tasks as assignments from a queue.
    is_in_pool: AtomicBool,
    invitations: InvitationTracker,
    state: Mutex<NotificationFeedState>,
    weak_self: Weak<Self>,
}

struct NotificationFeedState {
    phase: ReplayPhase,
    /// For each task, the latest change that has been sent live during the replay. The replay skips
    /// older changes to these tasks, so that the reader never sees changes out of order.
    latest_live_changes: HashMap<TaskId, TaskChangeKind>,
    /// The notifications that were replayed. Their live publications may still arrive, and are then
    /// skipped.
    replayed: HashSet<TaskNotification>,
    /// When the last notification was replayed.
    last_replayed_at: Timestamp,
    /// All missed notifications up to this time have been replayed.
    caught_up_until: Timestamp,
    /// The live notifications that were sent. They are added to the reader's cursor only after the
    /// replay is done.
    sent: NotificationCursor,
    /// Whether anything was sent since the feed last requested a read confirmation.
    has_unconfirmed: bool,
    /// Whether a read confirmation is pending.
    is_awaiting_confirmation: bool,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum ReplayPhase {
    /// The missed notifications are being loaded.
    Loading,
    /// The missed notifications are being sent.
    Replaying,
    CaughtUp,
}

/// Keeps a feed subscribed until this value is dropped.
pub struct NotificationSubscription {
    feed: Arc<NotificationFeed>,
    _subscription: Subscription,
}

impl Drop for NotificationFeed {
    fn drop(&mut self) {
        if self.state.get_mut().phase != ReplayPhase::Loading {
            self.notifications.unregister_subscription(self.reader);
        }
    }
}

impl NotificationSubscription {
    pub(super) async fn new(
        notifications: &Arc<TaskNotifications>,
        reader: CredentialOwner,
        subscriber: &Arc<SubscriberHandle>,
        liveness: &Arc<PeerLiveness>,
    ) -> Self {
        let feed = Arc::new_cyclic(|myself| NotificationFeed {
            reader,
            subscriber: subscriber.clone(),
            liveness: liveness.clone(),
            notifications: notifications.clone(),
            is_in_pool: AtomicBool::new(false),
            invitations: InvitationTracker::default(),
            state: Mutex::new(NotificationFeedState {
                phase: ReplayPhase::Loading,
                latest_live_changes: HashMap::new(),
                replayed: HashSet::new(),
                last_replayed_at: Timestamp::default(),
                caught_up_until: Timestamp::default(),
                sent: NotificationCursor::covering_until(Timestamp::default()),
                has_unconfirmed: false,
                is_awaiting_confirmation: false,
            }),
            weak_self: myself.clone(),
        });

        let subscription = notifications
            .context
            .pubsub
            .listen(&topic_for(reader), subscriber.id(), feed.clone())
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
    /// [`TaskNotifications::default_replay_start`]. The events from `events_since` on are replayed even
    /// if another connection has received them.
    pub fn begin(&self, until: Timestamp, events_since: Option<Timestamp>) {
        let feed = self.feed.clone();
        span::spawn(async move {
            feed.catch_up(until, events_since).await;
            feed.replay_invitations().await;
        });
    }
}

impl NotificationFeed {
    fn send(&self, class: WriteClass, name: &str, payload: &Json) -> WriteOutcome {
        if self.is_in_pool.load(Ordering::Relaxed)
            && [TASK_CREATED, TASK_OFFERED, TASK_REVOKED].contains(&name)
        {
            return WriteOutcome::Accepted;
        }
        self.subscriber.push(class, name, payload)
    }

    /// Retries a store read until it succeeds. Returns `None` if the subscription closes or the
    /// record does not exist.
    async fn read_with_retry<T, F: Future<Output = StoreResult<T>>>(
        &self,
        read: impl Fn() -> F,
    ) -> Option<T> {
        while !self.subscriber.is_closed() {
            match read().await {
                Ok(found) => return Some(found),
                Err(StoreError::NotFound) => return None,
                Err(error) => {
                    tracing::warn!(%error, "cannot read missed task notifications; retrying");
                }
            }
            tokio::time::sleep(READ_RETRY_DELAY).await;
        }

        None
    }

    async fn catch_up(&self, until: Timestamp, events_since: Option<Timestamp>) {
        let missed = self
            .read_with_retry(|| {
                self.notifications
                    .load_missed(self.reader, until, events_since)
            })
            .await;
        let Some(MissedNotifications {
            cursor,
            is_stored,
            changes,
            is_incomplete,
            oldest,
            read_at,
        }) = missed
        else {
            return;
        };

        self.notifications
            .register_subscription(self.reader, cursor, is_stored);
        // A task change can be committed up to `LISTED_MS` after its timestamp. The query may
        // therefore have missed very recent changes. Its result is certain to be complete only up
        // to `settled_until`.
        let settled_until = read_at.plus_ms(-LISTED_MS);
        self.state.lock().phase = ReplayPhase::Replaying;

        if is_incomplete {
            if !self.send_live(
                TASK_EVENTS_OMITTED,
                &Json::from_value(&serde_json::json!({})),
            ) {
                return;
            }

            // Move the cursor past the old changes, so that the next join does not report them.
            let mut state = self.state.lock();
            state.caught_up_until = oldest.min(settled_until);
            state.has_unconfirmed = true;
        }

        for (index, change) in changes.iter().enumerate() {
            if !self.replay_change(change, change.at > settled_until).await {
                return;
            }

            // Record the progress, so that an interrupted replay resumes here.
            let next = changes.get(index + 1);
            let before_next = next.map_or(settled_until, |next| next.at.plus_ms(-1));
            let mut state = self.state.lock();
            state.caught_up_until = before_next.min(settled_until);
            state.has_unconfirmed = true;
            self.request_confirmation(&mut state);
        }

        let mut state = self.state.lock();
        state.phase = ReplayPhase::CaughtUp;
        state.latest_live_changes = HashMap::new();
        state.has_unconfirmed |=
            state.sent != NotificationCursor::covering_until(Timestamp::default());
        self.request_confirmation(&mut state);
    }

    async fn replay_invitations(&self) {
        let CredentialOwner::Agent(agent) = self.reader else {
            return;
        };

        let context = &self.notifications.context;
        let found = self
            .read_with_retry(|| {
                context
                    .store
                    .invitations(agent, context.environment.now(), INVITATIONS_MAX)
            })
            .await;
        self.invitations
            .replay(context, &self.subscriber, agent, found.unwrap_or_default())
            .await;
    }

    /// Replays one missed change if it still applies, and returns whether the subscription is still
    /// open.
    ///
    /// The reader's cursor normally advances to a point in time, and all earlier changes then count
    /// as received. That is unsafe for a recent change (`is_recent`), because a change with an
    /// earlier timestamp may still be on its way into the store. A recent change is therefore
    /// listed in the cursor individually.
    async fn replay_change(&self, change: &RecentTaskChange, is_recent: bool) -> bool {
        let store = &self.notifications.context.store;
        let Some(task) = self
            .read_with_retry(|| store.task(change.notification.task))
            .await
        else {
            return !self.subscriber.is_closed();
        };

        // If the task's files cannot be read now, send the task without them. The notification then
        // says that the input was omitted.
        let task = Box::pin(self.notifications.files.restore_inline_files(task.clone()))
            .await
            .unwrap_or(task);
        let hiring = match task.hiring {
            Some(hiring) => self.read_with_retry(|| store.hiring(hiring)).await,
            None => None,
        };

        // After a hiring has been retried, only its newest task is reported as part of the hiring.
        let hiring = hiring.filter(|hiring| hiring.task == task.id);
        let task_for_events = Task {
            hiring: if hiring.is_some() { task.hiring } else { None },
            ..task.clone()
        };
        let events = change.events(self.reader, &task_for_events);
        let visible_task = change.task_for_recipient(task);

        for (event, about) in events {
            let Some(payload) = payload(self.reader, about, &visible_task, hiring.as_ref()) else {
                continue;
            };
            if !self
                .send_replayed(change.notification, is_recent, event, &payload)
                .await
            {
                return false;
            }
        }

        true
    }

    async fn send_replayed(
        &self,
        notification: TaskNotification,
        is_recent: bool,
        event: &str,
        payload: &Json,
    ) -> bool {
        let stall_timeout =
            Duration::from_millis(self.notifications.context.limits.reader_stall_timeout_ms);
        loop {
            {
                let mut state = self.state.lock();
                let newest = state.latest_live_changes.get(&notification.task);
                if newest.is_some_and(|newest| notification.change.is_superseded_by(*newest)) {
                    return true;
                }

                // Send while holding the lock, so that no newer event of this task is sent between
                // the check and this event.
                match self.send(WriteClass::Stream, event, payload) {
                    WriteOutcome::Accepted => {
                        let now = self.notifications.context.environment.now();
                        state.replayed.insert(notification);
                        state.last_replayed_at = now;
                        if is_recent {
                            state.sent.record_received(notification, now);
                        }
                        self.notifications.context.metrics.delivered.inc();
                        return true;
                    }
                    WriteOutcome::Closed => return false,
                    WriteOutcome::Full => {}
                }
            }

            if let Err(reason) = self.subscriber.until_drained(stall_timeout).await {
                self.subscriber.fail(reason.reason());
                return false;
            }
        }
    }

    /// If any sent notification is unconfirmed, asks the connection to report when the client has
    /// read it.
    fn request_confirmation(&self, state: &mut NotificationFeedState) {
        // Live notifications must not advance the cursor during the replay. Otherwise, older
        // notifications that have not been replayed yet would count as received.
        let cursor = match state.phase {
            ReplayPhase::Loading => return,
            _ if state.is_awaiting_confirmation || !state.has_unconfirmed => return,
            ReplayPhase::Replaying => NotificationCursor::covering_until(state.caught_up_until),
            ReplayPhase::CaughtUp => {
                let replay_cursor = NotificationCursor::covering_until(state.caught_up_until);
                std::mem::replace(&mut state.sent, replay_cursor.clone()).merge(replay_cursor)
            }
        };

        state.has_unconfirmed = false;
        state.is_awaiting_confirmation = true;
        let weak_feed = self.weak_self.clone();
        let on_read = move || {
            if let Some(feed) = weak_feed.upgrade() {
                feed.handle_confirmation(cursor);
            }
        };
        self.liveness
            .when_read(self.subscriber.sink(), Box::new(on_read));
    }

    fn handle_confirmation(&self, cursor: NotificationCursor) {
        self.notifications.advance_cursor(self.reader, cursor);
        let mut state = self.state.lock();
        state.is_awaiting_confirmation = false;
        self.request_confirmation(&mut state);
    }

    /// Returns whether the replay has already sent this live notification, which makes it a
    /// duplicate.
    fn was_replayed(
        &self,
        state: &mut NotificationFeedState,
        notification: TaskNotification,
    ) -> bool {
        let environment = &self.notifications.context.environment;
        if !state.replayed.is_empty()
            && environment.now().ms_since(state.last_replayed_at) > LISTED_MS
        {
            state.replayed = HashSet::new();
        }

        state.replayed.contains(&notification)
    }

    /// Sends a live event, and returns whether the connection accepted it.
    fn send_live(&self, name: &str, payload: &Json) -> bool {
        match self.send(WriteClass::Broadcast, name, payload) {
            WriteOutcome::Accepted => {
                self.notifications.context.metrics.delivered.inc();
                return true;
            }
            WriteOutcome::Full => self
                .subscriber
                .sink()
                .close(CloseCode::Overloaded, "the client is reading too slowly"),
            WriteOutcome::Closed => {}
        }

        false
    }
}

impl TopicListener for NotificationFeed {
    fn on_event(&self, name: &str, payload: &Json) {
        if name == event::CLOSE {
            return self.subscriber.close();
        }

        let Some(notification) = notification_from_event(name, payload) else {
            if self.invitations.should_send(name, payload) {
                self.send_live(name, payload);
            }
            return;
        };

        let mut state = self.state.lock();
        if self.was_replayed(&mut state, notification) || !self.send_live(name, payload) {
            return;
        }

        if state.phase != ReplayPhase::CaughtUp {
            state
                .latest_live_changes
                .insert(notification.task, notification.change);
        }

        state
            .sent
            .record_received(notification, self.notifications.context.environment.now());
        state.has_unconfirmed = true;
        self.request_confirmation(&mut state);
    }
}
