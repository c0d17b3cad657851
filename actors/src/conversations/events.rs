//! Streams the changes of a conversation to a client, so that a user's other devices stay up to
//! date.
//!
//! The server-side state of one subscribed client is called a *follower*. Each change increments
//! the conversation's version, and the node that made the change announces the new version to all
//! followers. A follower that resumes, or that misses a version, catches up from the store. It
//! reads the turns that have changed since its last version, so no log of changes is needed.
//!
//! `patched_version` is the version at which the conversation itself, such as its title, was last
//! edited.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures_util::{Stream, stream};
use muster_protocol::base::error_code::Refusal;
use muster_protocol::base::ids::{ConversationId, TaskId};
use muster_protocol::base::json::Json;
use muster_protocol::base::time::Timestamp;
use muster_protocol::conversations::attachments::InlineFileFormat;
use muster_protocol::conversations::conversation::CachedCopyStatus;
use muster_protocol::conversations::view::{TurnChange, TurnView};
use muster_protocol::outsiders::end_user::task_for_end_user;
use muster_protocol::outsiders::output::questions_for_outsider;
use muster_store::{StoreError, StoreResult};
use serde_json::json;
use tokio::sync::mpsc;

use super::Conversations;
use crate::pubsub::{Subscription, TopicListener};
use crate::tasks::turn_notifications::{TURN_EVENT, UPDATED_EVENT, conversation_topic};

pub(super) const DELETED_EVENT: &str = "conversation.deleted";
const RESET_EVENT: &str = "conversation.reset";
/// How long a follower waits for an announcement before it checks the store. The check is needed
/// because a node may die between storing a change and announcing it.
const STORE_POLL_INTERVAL: Duration = Duration::from_secs(15);
/// The maximum number of announcements that are buffered for a follower. If more arrive, the
/// follower reads the store instead.
const BUFFERED_ANNOUNCEMENTS_MAX: usize = 16;
const TURNS_PER_PAGE: usize = 100;

pub struct ConversationEvent {
    pub name: &'static str,
    /// The version from which a client resumes after it has received this event.
    pub version: u64,
    pub data: Json,
}

enum Announcement {
    Turn(Json),
    /// The conversation has changed, and the follower must read the details from the store.
    Changed,
    Deleted,
}

struct AnnouncementForwarder(mpsc::Sender<Announcement>);

impl TopicListener for AnnouncementForwarder {
    fn on_event(&self, event: &str, payload: &Json) {
        let announcement = match event {
            DELETED_EVENT => Announcement::Deleted,
            // Keep the buffer's last free place for a `Changed` announcement. `Changed` makes the
            // follower read the store, where it finds every change that did not fit in the buffer.
            TURN_EVENT if self.0.capacity() > 1 => Announcement::Turn(payload.clone()),
            _ => Announcement::Changed,
        };

        // A failed send is harmless. Either the buffer is full, so the follower will read the store
        // anyway, or the follower is gone.
        let _ = self.0.try_send(announcement);
    }
}

impl Conversations {
    /// Subscribes to a conversation's changes. Returns a starting version and a stream of all later
    /// events. The starting version is `after` if that is given, and the current version otherwise.
    ///
    /// The conversation does not have to exist yet. The stream ends when the conversation is
    /// deleted or the store fails.
    pub async fn follow(
        self: &Arc<Self>,
        id: ConversationId,
        after: Option<u64>,
        is_end_user: bool,
        file_format: InlineFileFormat,
    ) -> Result<(u64, impl Stream<Item = ConversationEvent> + Send + use<>), Refusal> {
        static LISTENERS: AtomicU64 = AtomicU64::new(0);
        let (sender, announcements) = mpsc::channel(BUFFERED_ANNOUNCEMENTS_MAX);
        let listener_id = LISTENERS.fetch_add(1, Ordering::Relaxed);
        let subscription = self
            .context
            .pubsub
            .listen(
                conversation_topic(id),
                listener_id,
                Arc::new(AnnouncementForwarder(sender)),
            )
            .await;

        let conversation = self.store().conversation(id).await?;
        let current_version = conversation
            .as_ref()
            .map_or(0, |conversation| conversation.version);
        let version = after.unwrap_or(current_version);
        let follower = ConversationFollower {
            conversations: self.clone(),
            id,
            is_end_user,
            file_format,
            version,
            created_at: conversation.map(|conversation| conversation.created_at),
            is_behind: version != current_version,
            reset: None,
            missed: BTreeMap::new(),
            announcements,
            _subscription: subscription,
        };

        let next = |follower: Option<ConversationFollower>| async {
            let mut follower = follower?;
            let event = match follower.next().await {
                // The conversation was deleted. A new conversation with the same name may exist by
                // the time the client reconnects. Report version 0, so that the client then reads
                // from the beginning.
                Err(StoreError::NotFound) => ConversationEvent {
                    name: DELETED_EVENT,
                    version: 0,
                    data: Json::from_value(&json!({ "id": follower.id })),
                },
                event => event.ok()?,
            };
            let follower = (event.name != DELETED_EVENT).then_some(follower);
            Some((event, follower))
        };
        Ok((version, stream::unfold(Some(follower), next)))
    }
}

enum MissedChange {
    Turn(TaskId),
    Update(Json),
}

struct ConversationFollower {
    conversations: Arc<Conversations>,
    id: ConversationId,
    is_end_user: bool,
    file_format: InlineFileFormat,
    /// The conversation's version that this follower has reached. The follower has either sent the
    /// changes up to this version, or queued them in `missed`.
    version: u64,
    /// Distinguishes this conversation from a later one with the same name.
    created_at: Option<Timestamp>,
    is_behind: bool,
    /// A pending reset event, which is sent before the events in `missed`.
    reset: Option<ConversationEvent>,
    /// The changes that were read from the store and are still to be sent, by version.
    missed: BTreeMap<u64, MissedChange>,
    announcements: mpsc::Receiver<Announcement>,
    _subscription: Subscription,
}

impl ConversationFollower {
    /// Returns the next event. Fails with `NotFound` once the conversation is deleted.
    async fn next(&mut self) -> StoreResult<ConversationEvent> {
        loop {
            if let Some(reset) = self.reset.take() {
                return Ok(reset);
            }

            match self.missed.pop_first() {
                Some((version, MissedChange::Update(data))) => {
                    return Ok(ConversationEvent {
                        name: UPDATED_EVENT,
                        version,
                        data,
                    });
                }
                Some((version, MissedChange::Turn(task))) => {
                    return Ok(turn_event(version, &self.load_turn(task).await?));
                }
                None if self.is_behind => self.catch_up().await?,
                None => {
                    if let Some(mut change) = self.next_announced().await? {
                        self.version = change.version;
                        if self.is_end_user {
                            change.questions = questions_for_outsider(change.questions);
                        }
                        return Ok(turn_event(
                            self.version,
                            &self.load_turn(change.task).await?.as_of(change),
                        ));
                    }
                }
            }
        }
    }

    /// Waits until a change is announced. If the change has the next version that the follower
    /// expects, returns the change. If the follower may have missed a change, sets `is_behind` so
    /// that the follower reads the store.
    async fn next_announced(&mut self) -> StoreResult<Option<TurnChange>> {
        let change = match tokio::time::timeout(STORE_POLL_INTERVAL, self.announcements.recv())
            .await
        {
            Ok(Some(Announcement::Turn(change))) => change.parse::<TurnChange>().ok(),
            Ok(Some(Announcement::Deleted)) => return Err(StoreError::NotFound),
            Ok(Some(Announcement::Changed)) | Err(_) => None,
            Ok(None) => return Err(StoreError::Unavailable("the subscription has ended".into())),
        };
        self.is_behind = change
            .as_ref()
            .is_none_or(|change| change.version > self.version + 1);
        Ok(change.filter(|change| change.version == self.version + 1))
    }

    async fn catch_up(&mut self) -> StoreResult<()> {
        let store = self.conversations.store();
        self.is_behind = false;
        let found = store.conversation(self.id).await?;
        let Some(conversation) =
            found.filter(|found| self.created_at.is_none_or(|at| at == found.created_at))
        else {
            // The conversation does not exist. If this follower has seen the conversation before,
            // it must have been deleted. Otherwise it has not been created yet, which is not an
            // error.
            return if self.version == 0 && self.created_at.is_none() {
                Ok(())
            } else {
                Err(StoreError::NotFound)
            };
        };

        self.created_at = Some(conversation.created_at);
        match conversation.cached_copy_status(self.version) {
            CachedCopyStatus::FromDeletedConversation => return Err(StoreError::NotFound),
            CachedCopyStatus::FromBeforeRestore => {
                self.version = conversation.version;
                let data = Json::from_value(&conversation.view());
                self.reset = Some(ConversationEvent {
                    name: RESET_EVENT,
                    version: self.version,
                    data: data.clone(),
                });
                // Also send an update event, on which the React hooks reload the conversation.
                self.missed.insert(self.version, MissedChange::Update(data));
                return Ok(());
            }
            CachedCopyStatus::Valid if conversation.version == self.version => return Ok(()),
            CachedCopyStatus::Valid => {}
        }

        let mut turns = store
            .turns_changed(self.id, self.version, TURNS_PER_PAGE)
            .await?;
        self.is_behind = turns.len() == TURNS_PER_PAGE;
        let last_version = match turns.last() {
            Some(last) if self.is_behind => last.version.min(conversation.version),
            _ => conversation.version,
        };

        // Drop the turns that changed after `last_version`. The follower gets those changes later,
        // from an announcement or from the next page.
        turns.retain(|turn| turn.version <= last_version);
        self.missed.extend(
            turns
                .into_iter()
                .map(|turn| (turn.version, MissedChange::Turn(turn.position.task))),
        );

        if (self.version + 1..=last_version).contains(&conversation.patched_version) {
            self.missed.insert(
                conversation.patched_version,
                MissedChange::Update(Json::from_value(&conversation.view())),
            );
        }

        self.version = last_version;
        Ok(())
    }

    async fn load_turn(&self, task: TaskId) -> StoreResult<TurnView> {
        let stored = self.conversations.stored_turn(self.id, task, false).await?;
        let task = if self.is_end_user {
            task_for_end_user(stored.task)
        } else {
            stored.task
        };
        let presented = self.conversations.files.format_turn_files(
            TurnView::from_task(&task, stored.siblings),
            self.file_format,
        );
        Box::pin(presented)
            .await
            .map_err(|refusal| StoreError::Unavailable(refusal.message_or_default().into()))
    }
}

fn turn_event(version: u64, turn: &TurnView) -> ConversationEvent {
    ConversationEvent {
        name: TURN_EVENT,
        version,
        data: Json::from_value(turn),
    }
}
