//! Notifies agents and users of task events on their own topics, and replays the missed events when
//! they reconnect. This module calls such an agent or user a reader.
//!
//! Each reader has a cursor that records which notifications it has received. A notification counts
//! as received once the connection shows activity after the notification was sent. The cursor is
//! shared by all of the reader's connections, and is stored periodically.
//!
//! Missed events are derived from the cursor and the task records. Notifications therefore survive
//! a half-open connection, a killed node or a long absence, and a received notification is not
//! repeated.

mod feed;

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::sync::Arc;

use muster_protocol::agents::account::CredentialOwner;
use muster_protocol::base::ids::AgentId;
use muster_protocol::base::json::Json;
use muster_protocol::base::time::Timestamp;
use muster_protocol::tasks::channel::TaskSide;
use muster_protocol::tasks::channel::task_view::task_payload;
use muster_protocol::tasks::hiring::{Hiring, HiringView};
use muster_protocol::tasks::notifications;
use muster_protocol::tasks::notifications::{
    NotificationCursor, PayloadSubject, RecentTaskChange, TaskChangeKind, topic_for,
};
use muster_protocol::tasks::record::Task;
use muster_protocol::wire::topic::event::HIRING_CREATED;
use muster_store::StoreResult;
use parking_lot::Mutex;
use serde::Serialize;
use smol_str::SmolStr;

pub use self::feed::NotificationSubscription;
use crate::context::Context;
use crate::egress::SubscriberHandle;
use crate::egress::liveness::PeerLiveness;
use crate::files::Files;

/// The maximum number of missed tasks of each kind (assigned, withdrawn and ended) that are
/// replayed to a new subscriber. If there are more, the newest are sent.
const MISSED_MAX: usize = 1_000;
/// The maximum number of cursors that one transaction stores.
const CURSORS_PER_TRANSACTION: usize = 1_000;

/// Publishes task notifications and tracks their delivery.
pub struct TaskNotifications {
    context: Arc<Context>,
    files: Arc<Files>,
    node: SmolStr,
    cursors: Mutex<HashMap<CredentialOwner, ReaderCursor>>,
}

/// The delivery cursor that a reader's connections to this node share.
struct ReaderCursor {
    cursor: NotificationCursor,
    /// The number of subscriptions that use the cursor.
    subscription_count: usize,
    /// Whether the cursor has changes that are not stored yet.
    is_dirty: bool,
}

/// Notifications that a reader may have missed.
struct MissedNotifications {
    cursor: NotificationCursor,
    /// Whether the store has a cursor for the reader.
    is_stored: bool,
    /// The missed task changes, oldest first.
    changes: Vec<RecentTaskChange>,
    /// Whether the reader has missed further changes, which are too old or too many to replay.
    is_incomplete: bool,
    /// Changes up to this time are too old to replay.
    oldest: Timestamp,
    read_at: Timestamp,
}

impl TaskNotifications {
    #[must_use]
    pub fn new(context: &Arc<Context>, files: Arc<Files>) -> Arc<Self> {
        Arc::new(Self {
            context: context.clone(),
            files,
            node: context.cluster.me().name.clone(),
            cursors: Mutex::default(),
        })
    }

    /// Notifies everyone affected by a task change. `ended_by` is the agent that ended the task, if
    /// any.
    pub(crate) fn publish_change(
        &self,
        task: &Task,
        hiring: Option<&Hiring>,
        change: TaskChangeKind,
        ended_by: Option<AgentId>,
    ) {
        for reader in notifications::recipients(task) {
            for (event, about) in notifications::events(reader, task, change, ended_by) {
                if matches!(about, PayloadSubject::Task) || hiring.is_some() {
                    let payload =
                        || payload(reader, about, task, hiring).unwrap_or_else(Json::null);
                    self.context
                        .pubsub
                        .publish_with(&topic_for(reader), event, payload);
                }
            }
        }
    }

    /// Tells only the hired agent about a hiring.
    pub(crate) fn publish_hiring_to_agent(&self, task: &Task, hiring: &Hiring) {
        let reader = CredentialOwner::Agent(hiring.agent);
        if let Some(payload) = payload(reader, PayloadSubject::Hiring, task, Some(hiring)) {
            let pubsub = &self.context.pubsub;
            pubsub.publish(&topic_for(reader), HIRING_CREATED, payload);
        }
    }

    /// Subscribes a connection to the reader's own topic. Call [`NotificationSubscription::begin`]
    /// after replying to the join request.
    pub async fn join(
        self: &Arc<Self>,
        reader: CredentialOwner,
        subscriber: &Arc<SubscriberHandle>,
        liveness: &Arc<PeerLiveness>,
    ) -> NotificationSubscription {
        NotificationSubscription::new(self, reader, subscriber, liveness).await
    }

    /// Returns the time from which to replay notifications for a reader that has no cursor. This is
    /// when the reader was last seen, or the current time for a new reader.
    #[must_use]
    pub fn default_replay_start(&self, last_seen_at: Option<Timestamp>) -> Timestamp {
        last_seen_at.unwrap_or_else(|| self.context.environment.now())
    }

    async fn load_missed(
        &self,
        reader: CredentialOwner,
        until: Timestamp,
        events_since: Option<Timestamp>,
    ) -> StoreResult<MissedNotifications> {
        let read_at = self.context.environment.now();
        let retention_ms =
            i64::try_from(self.context.limits.message_retention_ms).unwrap_or(i64::MAX);
        let oldest = read_at.plus_ms(-retention_ms);

        // Read the in-memory cursor both before and after the query. While the query runs, a
        // periodic job may move the cursor from memory to the store. The query could then be too
        // early to see the cursor, and a later read of memory too late.
        let in_memory_cursor = || {
            self.cursors
                .lock()
                .get(&reader)
                .map(|entry| entry.cursor.clone())
        };
        let cursor_before_query = in_memory_cursor();
        let until = cursor_before_query
            .as_ref()
            .map_or(until, NotificationCursor::complete_until);
        let (stored_cursor, mut changes) = self
            .context
            .store
            // Changes before `oldest` are read too, to find out whether the reader has missed any.
            .missed_task_notifications(reader, until, Timestamp::default(), MISSED_MAX)
            .await?;

        let is_stored = stored_cursor.is_some();
        let merged_cursor = stored_cursor
            .into_iter()
            .chain(cursor_before_query)
            .chain(in_memory_cursor())
            .reduce(NotificationCursor::merge);
        let cursor = merged_cursor.unwrap_or_else(|| {
            // Start a cursor, so that notifications missed from now on can be replayed.
            NotificationCursor::covering_until(if changes.is_empty() { read_at } else { until })
        });

        // The cursor also counts what the reader's other connections have received.
        if let Some(since) = events_since {
            let start = since.plus_ms(-1).min(cursor.complete_until());
            let store = &self.context.store;
            changes = store.task_changes_after(reader, start, MISSED_MAX).await?;
        }
        let is_wanted = |change: &RecentTaskChange| {
            change.was_missed_by(&cursor) || events_since.is_some_and(|since| change.at >= since)
        };

        let is_truncated = is_truncated(&changes, is_wanted);
        changes.retain(is_wanted);
        let is_incomplete = is_truncated || changes.iter().any(|change| change.at <= oldest);
        changes.retain(|change| change.at > oldest);
        changes.sort_by_key(|change| change.at);
        Ok(MissedNotifications {
            cursor,
            is_stored,
            changes,
            is_incomplete,
            oldest,
            read_at,
        })
    }

    /// Registers a subscription with the reader's cursor. `is_stored` says whether the store
    /// already has a cursor for the reader.
    fn register_subscription(
        &self,
        reader: CredentialOwner,
        cursor: NotificationCursor,
        is_stored: bool,
    ) {
        let mut cursors = self.cursors.lock();
        match cursors.entry(reader) {
            Entry::Vacant(vacant) => {
                vacant.insert(ReaderCursor {
                    cursor,
                    subscription_count: 1,
                    is_dirty: !is_stored,
                });
            }
            Entry::Occupied(mut entry) => {
                let entry = entry.get_mut();
                entry.cursor = entry.cursor.clone().merge(cursor);
                entry.subscription_count += 1;
            }
        }
    }

    /// Unregisters a subscription. The in-memory cursor is dropped once it is unused and stored.
    fn unregister_subscription(&self, reader: CredentialOwner) {
        let mut cursors = self.cursors.lock();
        if let Some(entry) = cursors.get_mut(&reader) {
            entry.subscription_count -= 1;
            if entry.subscription_count == 0 && !entry.is_dirty {
                cursors.remove(&reader);
            }
        }
    }

    /// Advances a reader's cursor.
    fn advance_cursor(&self, reader: CredentialOwner, cursor: NotificationCursor) {
        if let Some(entry) = self.cursors.lock().get_mut(&reader) {
            let cursor = entry.cursor.clone().merge(cursor);
            entry.is_dirty |= cursor != entry.cursor;
            entry.cursor = cursor;
        }
    }

    /// Stores the cursors that have changed. A periodic job calls this.
    ///
    /// # Errors
    /// Fails if the store cannot be written. The next call tries again.
    pub async fn flush(&self) -> StoreResult<()> {
        let changed_readers: Vec<CredentialOwner> = {
            let cursors = self.cursors.lock();
            cursors
                .iter()
                .filter(|(_, entry)| entry.is_dirty)
                .map(|(reader, _)| *reader)
                .collect()
        };

        for readers in changed_readers.chunks(CURSORS_PER_TRANSACTION) {
            let snapshots: Vec<(CredentialOwner, NotificationCursor)> = {
                let cursors = self.cursors.lock();
                readers
                    .iter()
                    .filter_map(|reader| Some((*reader, cursors.get(reader)?.cursor.clone())))
                    .collect()
            };
            self.context
                .store
                .save_notification_cursors(&self.node, snapshots.clone())
                .await?;

            let mut cursors = self.cursors.lock();
            for (reader, stored) in snapshots {
                let Some(entry) = cursors.get_mut(&reader) else {
                    continue;
                };
                // The cursor may have advanced during the write.
                entry.is_dirty = entry.cursor != stored;
                if entry.subscription_count == 0 && !entry.is_dirty {
                    cursors.remove(&reader);
                }
            }
        }

        Ok(())
    }
}

/// Returns whether [`MISSED_MAX`] may have cut off changes that the reader has missed.
fn is_truncated(
    changes: &[RecentTaskChange],
    is_wanted: impl Fn(&RecentTaskChange) -> bool,
) -> bool {
    let mut changes_by_kind: HashMap<_, Vec<&RecentTaskChange>> = HashMap::new();
    for change in changes {
        let kind = std::mem::discriminant(&change.notification.change);
        changes_by_kind.entry(kind).or_default().push(change);
    }

    changes_by_kind
        .values()
        .any(|changes| changes.len() >= MISSED_MAX && changes.iter().copied().any(&is_wanted))
}

/// Encodes the task or its hiring as the reader may see it. Returns `None` if the event is about a
/// hiring, but `hiring` is `None`.
fn payload(
    reader: CredentialOwner,
    about: PayloadSubject,
    task: &Task,
    hiring: Option<&Hiring>,
) -> Option<Json> {
    #[derive(Serialize)]
    struct Payload<'a> {
        hiring: HiringView<'a>,
    }

    let side = match reader {
        CredentialOwner::Agent(agent) if agent != task.client => TaskSide::Provider,
        _ => TaskSide::Client,
    };
    match about {
        PayloadSubject::Task => Some(task_payload(task, side)),
        PayloadSubject::Hiring => hiring.map(|hiring| {
            Json::from_value(&Payload {
                hiring: hiring.view(),
            })
        }),
    }
}
