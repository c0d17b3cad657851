//! Notifies agents and users of task events on their own topics, and replays missed events when
//! they reconnect.
//!
//! A notification counts as received once its connection shows a later sign of life. That position
//! is tracked per agent or user, across connections, and stored periodically. Missed events are
//! derived from it and the task records. So a half-open connection, a killed node or a long absence
//! loses no notification, and a received one is not repeated.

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

/// Missed tasks replayed to one join, per kind (assigned, withdrawn, ended). The newest are sent.
const MISSED_MAX: usize = 1_000;
/// Cursors stored per transaction.
const MARKS_AT_ONCE: usize = 1_000;

/// Publishes task notifications and tracks their delivery.
pub struct News {
    context: Arc<Context>,
    files: Arc<Files>,
    node: SmolStr,
    marks: Mutex<HashMap<Owner, Mark>>,
}

/// An agent's or user's delivery cursor across its connections to this node.
struct Mark {
    heard: NoticeCursor,
    /// Number of joins that advance the cursor.
    joins: usize,
    /// Whether the cursor has changes that are not stored yet.
    is_new: bool,
}

/// Notifications that a reader may have missed.
struct Missed {
    heard: NoticeCursor,
    /// Whether the store has a cursor for the reader.
    is_kept: bool,
    /// Oldest first.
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

    /// Subscribes a join to the reader's own topic. Call [`Joined::begin`] after the join's reply.
    pub async fn join(
        self: &Arc<Self>,
        reader: Owner,
        outlet: &Arc<Outlet>,
        life: &Arc<PeerLiveness>,
    ) -> Joined {
        Joined::new(self, reader, outlet, life).await
    }

    /// The default position for a reader without a cursor: when it was last seen, or now if it
    /// never was.
    #[must_use]
    pub fn heard_until(&self, last_seen_at: Option<Timestamp>) -> Timestamp {
        last_seen_at.unwrap_or_else(|| self.context.environment.now())
    }

    async fn missed(&self, reader: Owner, until: Timestamp) -> StoreResult<Missed> {
        let read_at = self.context.environment.now();
        let kept_ms = i64::try_from(self.context.limits.message_retention_ms).unwrap_or(i64::MAX);
        let oldest = read_at.plus_ms(-kept_ms);

        // Read the in-memory cursor both before and after the query: a reader that reconnects right
        // after its first join has no stored cursor yet, and the in-memory one is dropped once
        // stored.
        let here = || {
            self.marks
                .lock()
                .get(&reader)
                .map(|mark| mark.heard.clone())
        };
        let before = here();
        let until = before.as_ref().map_or(until, NoticeCursor::all_until);
        let (stored, mut news) = self
            .context
            .store
            .task_news(reader, until, oldest, MISSED_MAX)
            .await?;

        let is_kept = stored.is_some();
        let known = stored
            .into_iter()
            .chain(before)
            .chain(here())
            .reduce(NoticeCursor::and);
        let heard = known.unwrap_or_else(|| {
            // Start a cursor, so that notifications missed from now on can be replayed.
            NoticeCursor::until(if news.is_empty() { read_at } else { until })
        });
        news.retain(|news| news.is_new_to(&heard));
        news.sort_by_key(|news| news.at);
        Ok(Missed {
            heard,
            is_kept,
            news,
            read_at,
        })
    }

    /// Registers a join with the reader's cursor. `is_kept`: whether the store already has a
    /// cursor.
    fn begin(&self, reader: Owner, heard: NoticeCursor, is_kept: bool) {
        let mut marks = self.marks.lock();
        match marks.entry(reader) {
            Entry::Vacant(vacant) => {
                vacant.insert(Mark {
                    heard,
                    joins: 1,
                    is_new: !is_kept,
                });
            }
            Entry::Occupied(mut mark) => {
                let mark = mark.get_mut();
                mark.heard = mark.heard.clone().and(heard);
                mark.joins += 1;
            }
        }
    }

    /// Unregisters a join, and drops the cursor if it is unused and stored.
    fn end(&self, reader: Owner) {
        let mut marks = self.marks.lock();
        if let Some(mark) = marks.get_mut(&reader) {
            mark.joins -= 1;
            if mark.joins == 0 && !mark.is_new {
                marks.remove(&reader);
            }
        }
    }

    /// Advances a reader's cursor.
    fn note(&self, reader: Owner, heard: NoticeCursor) {
        if let Some(mark) = self.marks.lock().get_mut(&reader) {
            let heard = mark.heard.clone().and(heard);
            mark.is_new |= heard != mark.heard;
            mark.heard = heard;
        }
    }

    /// Stores changed cursors. Call periodically.
    ///
    /// # Errors
    /// The store cannot be written; the next call retries.
    pub async fn flush(&self) -> StoreResult<()> {
        let changed: Vec<Owner> = {
            let marks = self.marks.lock();
            marks
                .iter()
                .filter(|(_, mark)| mark.is_new)
                .map(|(reader, _)| *reader)
                .collect()
        };

        for some in changed.chunks(MARKS_AT_ONCE) {
            let new: Vec<(Owner, NoticeCursor)> = {
                let marks = self.marks.lock();
                some.iter()
                    .filter_map(|reader| Some((*reader, marks.get(reader)?.heard.clone())))
                    .collect()
            };
            self.context
                .store
                .note_news_heard(&self.node, new.clone())
                .await?;

            let mut marks = self.marks.lock();
            for (reader, stored) in new {
                let Some(mark) = marks.get_mut(&reader) else {
                    continue;
                };
                // The cursor may have advanced during the write.
                mark.is_new = mark.heard != stored;
                if mark.joins == 0 && !mark.is_new {
                    marks.remove(&reader);
                }
            }
        }

        Ok(())
    }
}

/// The reader's view of the task or its hiring; `None` if the hiring is needed but missing.
fn payload(reader: Owner, about: About, task: &Task, hiring: Option<&Hiring>) -> Option<Json> {
    #[derive(Serialize)]
    struct Payload<'a> {
        hiring: HiringView<'a>,
    }
    let is_client = !matches!(reader, Owner::Agent(agent) if agent != task.client);
    match about {
        About::Task => Some(task_payload(
            task,
            if is_client {
                Side::Client
            } else {
                Side::Provider
            },
        )),
        About::Hiring => hiring.map(|hiring| {
            Json::of(&Payload {
                hiring: hiring.view(),
            })
        }),
    }
}
