//! Notifies agents and users of task events on their own topics, and replays the missed events when
//! they reconnect. This module calls such an agent or user a reader.
//!
//! A notification counts as received once the connection shows activity after the notification was
//! sent. Each reader has a cursor that records which notifications it has received. The cursor is
//! shared by all of the reader's connections, and is stored periodically. Missed events are derived
//! from the cursor and the task records. A half-open connection, a killed node or a long absence
//! therefore loses no notification, and a received notification is not repeated.

mod feed;

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::sync::Arc;

use muster_protocol::agents::account::Owner;
use muster_protocol::base::ids::AgentId;
use muster_protocol::base::json::Json;
use muster_protocol::base::time::Timestamp;
use muster_protocol::tasks::channel::Side;
use muster_protocol::tasks::channel::task_view::task_payload;
use muster_protocol::tasks::hiring::{Hiring, HiringView};
use muster_protocol::tasks::news::{self, About, Change, NoticeCursor, TaskNews, topic_of};
use muster_protocol::tasks::record::Task;
use parking_lot::Mutex;
use serde::Serialize;
use smol_str::SmolStr;

use crate::context::Context;
use crate::egress::Outlet;
use crate::egress::liveness::PeerLiveness;
use crate::files::Files;
use crate::ports::store::StoreResult;

pub use self::feed::Joined;

/// The maximum number of missed tasks of each kind (assigned, withdrawn and ended) that are
/// replayed to a new subscriber. If there are more, the newest are sent.
const MISSED_MAX: usize = 1_000;
/// The maximum number of cursors that one transaction stores.
const MARKS_AT_ONCE: usize = 1_000;

/// Publishes task notifications and tracks their delivery.
pub struct News {
    context: Arc<Context>,
    files: Arc<Files>,
    node: SmolStr,
    marks: Mutex<HashMap<Owner, Mark>>,
}

/// The delivery cursor that a reader's connections to this node share.
struct Mark {
    heard: NoticeCursor,
    /// The number of subscriptions that use the cursor.
    joins: usize,
    /// Whether the cursor has changes that are not stored yet.
    is_new: bool,
}

/// Notifications that a reader may have missed.
struct Missed {
    heard: NoticeCursor,
    /// Whether the store has a cursor for the reader.
    is_kept: bool,
    /// The missed task changes, oldest first.
    news: Vec<TaskNews>,
    read_at: Timestamp,
}

impl News {
    #[must_use]
    pub fn new(context: &Arc<Context>, files: Arc<Files>) -> Arc<Self> {
        Arc::new(Self {
            context: context.clone(),
            files,
            node: context.cluster.me().name.clone(),
            marks: Mutex::default(),
        })
    }

    /// Notifies everyone affected by a task change. `ended_by` is the agent that ended the task, if
    /// any.
    pub(crate) fn tell(
        &self,
        task: &Task,
        hiring: Option<&Hiring>,
        change: Change,
        ended_by: Option<AgentId>,
    ) {
        for reader in news::readers(task) {
            for (event, about) in news::events(reader, task, change, ended_by) {
                if matches!(about, About::Task) || hiring.is_some() {
                    let payload =
                        || payload(reader, about, task, hiring).unwrap_or_else(Json::null);
                    self.context
                        .pubsub
                        .publish_with(&topic_of(reader), event, payload);
                }
            }
        }
    }

    /// Subscribes a connection to the reader's own topic. Call [`Joined::begin`] after replying to
    /// the join request.
    pub async fn join(
        self: &Arc<Self>,
        reader: Owner,
        subscriber: &Arc<Outlet>,
        liveness: &Arc<PeerLiveness>,
    ) -> Joined {
        Joined::new(self, reader, subscriber, liveness).await
    }

    /// Returns the time from which to replay notifications for a reader that has no cursor. This is
    /// when the reader was last seen, or the current time for a new reader.
    #[must_use]
    pub fn heard_until(&self, last_seen_at: Option<Timestamp>) -> Timestamp {
        last_seen_at.unwrap_or_else(|| self.context.environment.now())
    }

    async fn missed(&self, reader: Owner, until: Timestamp) -> StoreResult<Missed> {
        let read_at = self.context.environment.now();
        let retention_ms =
            i64::try_from(self.context.limits.message_retention_ms).unwrap_or(i64::MAX);
        let oldest = read_at.plus_ms(-retention_ms);

        // Read the in-memory cursor both before and after the query. A reader that reconnects right
        // after its first subscription has no stored cursor yet, and the in-memory cursor is
        // dropped as soon as it has been stored.
        let in_memory_cursor = || {
            self.marks
                .lock()
                .get(&reader)
                .map(|entry| entry.heard.clone())
        };
        let cursor_before_query = in_memory_cursor();
        let until = cursor_before_query
            .as_ref()
            .map_or(until, NoticeCursor::all_until);
        let (stored_cursor, mut changes) = self
            .context
            .store
            .task_news(reader, until, oldest, MISSED_MAX)
            .await?;

        let is_stored = stored_cursor.is_some();
        let merged_cursor = stored_cursor
            .into_iter()
            .chain(cursor_before_query)
            .chain(in_memory_cursor())
            .reduce(NoticeCursor::and);
        let cursor = merged_cursor.unwrap_or_else(|| {
            // Start a cursor, so that notifications missed from now on can be replayed.
            NoticeCursor::until(if changes.is_empty() { read_at } else { until })
        });
        changes.retain(|changes| changes.is_new_to(&cursor));
        changes.sort_by_key(|changes| changes.at);
        Ok(Missed {
            heard: cursor,
            is_kept: is_stored,
            news: changes,
            read_at,
        })
    }

    /// Registers a subscription with the reader's cursor. `is_stored` says whether the store
    /// already has a cursor for the reader.
    fn begin(&self, reader: Owner, cursor: NoticeCursor, is_stored: bool) {
        let mut cursors = self.marks.lock();
        match cursors.entry(reader) {
            Entry::Vacant(vacant) => {
                vacant.insert(Mark {
                    heard: cursor,
                    joins: 1,
                    is_new: !is_stored,
                });
            }
            Entry::Occupied(mut entry) => {
                let entry = entry.get_mut();
                entry.heard = entry.heard.clone().and(cursor);
                entry.joins += 1;
            }
        }
    }

    /// Unregisters a subscription. The in-memory cursor is dropped once it is unused and stored.
    fn end(&self, reader: Owner) {
        let mut cursors = self.marks.lock();
        if let Some(entry) = cursors.get_mut(&reader) {
            entry.joins -= 1;
            if entry.joins == 0 && !entry.is_new {
                cursors.remove(&reader);
            }
        }
    }

    /// Advances a reader's cursor.
    fn note(&self, reader: Owner, cursor: NoticeCursor) {
        if let Some(entry) = self.marks.lock().get_mut(&reader) {
            let cursor = entry.heard.clone().and(cursor);
            entry.is_new |= cursor != entry.heard;
            entry.heard = cursor;
        }
    }

    /// Stores the cursors that have changed. A periodic job calls this.
    ///
    /// # Errors
    /// Fails if the store cannot be written. The next call tries again.
    pub async fn flush(&self) -> StoreResult<()> {
        let changed_readers: Vec<Owner> = {
            let cursors = self.marks.lock();
            cursors
                .iter()
                .filter(|(_, entry)| entry.is_new)
                .map(|(reader, _)| *reader)
                .collect()
        };

        for readers in changed_readers.chunks(MARKS_AT_ONCE) {
            let snapshots: Vec<(Owner, NoticeCursor)> = {
                let cursors = self.marks.lock();
                readers
                    .iter()
                    .filter_map(|reader| Some((*reader, cursors.get(reader)?.heard.clone())))
                    .collect()
            };
            self.context
                .store
                .note_news_heard(&self.node, snapshots.clone())
                .await?;

            let mut cursors = self.marks.lock();
            for (reader, stored) in snapshots {
                let Some(entry) = cursors.get_mut(&reader) else {
                    continue;
                };
                // The cursor may have advanced during the write.
                entry.is_new = entry.heard != stored;
                if entry.joins == 0 && !entry.is_new {
                    cursors.remove(&reader);
                }
            }
        }

        Ok(())
    }
}

/// Encodes the task or its hiring as the reader may see it. Returns `None` if the event is about a
/// hiring, but `hiring` is `None`.
fn payload(reader: Owner, about: About, task: &Task, hiring: Option<&Hiring>) -> Option<Json> {
    #[derive(Serialize)]
    struct Payload<'a> {
        hiring: HiringView<'a>,
    }

    let side = match reader {
        Owner::Agent(agent) if agent != task.client => Side::Provider,
        _ => Side::Client,
    };
    match about {
        About::Task => Some(task_payload(task, side)),
        About::Hiring => hiring.map(|hiring| {
            Json::of(&Payload {
                hiring: hiring.view(),
            })
        }),
    }
}
