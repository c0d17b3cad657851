//! Follows a conversation's changes, for a user's other devices.
//!
//! Nodes announce each change with its version. A follower that resumes or finds a gap reads the
//! present state of the turns that have changed since its version, so no log is needed.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures_util::{Stream, stream};
use muster_protocol::base::error_code::Refusal;
use muster_protocol::base::ids::{ConversationId, TaskId};
use muster_protocol::base::json::Json;
use muster_protocol::base::time::Timestamp;
use muster_protocol::conversations::attachments::FileForm;
use muster_protocol::conversations::conversation::DeviceCopy;
use muster_protocol::conversations::end_user::without_backend_fields;
use muster_protocol::conversations::view::{TurnChange, TurnView};
use serde_json::json;
use tokio::sync::mpsc;

use super::Conversations;
use crate::ports::store::{StoreError, StoreResult};
use crate::pubsub::{Listener, Subscription};
use crate::tasks::turn_notices::{TURN, UPDATED, conversation_topic};

pub(super) const DELETED: &str = "conversation.deleted";
const RESET: &str = "conversation.reset";
/// A node may die between a commit and its announcement.
const RECHECK: Duration = Duration::from_secs(15);
/// Announcements that wait for a follower. It reads the store in place of further ones.
const WAITING_MAX: usize = 16;
const TURNS_AT_ONCE: usize = 100;

pub struct ConversationEvent {
    pub name: &'static str,
    /// Where a reader that has this event resumes.
    pub version: u64,
    pub data: Json,
}

enum Announcement {
    Turn(Json),
    /// Something has changed that only the store knows.
    Changed,
    Deleted,
}

struct Forwarder(mpsc::Sender<Announcement>);

impl Listener for Forwarder {
    fn hear(&self, event: &str, payload: &Json) {
        let _full_or_gone = self.0.try_send(match event {
            DELETED => Announcement::Deleted,
            // The last place is for one that stands for all that do not fit.
            TURN if self.0.capacity() > 1 => Announcement::Turn(payload.clone()),
            _ => Announcement::Changed,
        });
    }
}

impl Conversations {
    /// The events after a version, or from now on, and the version that they follow. The
    /// conversation need not exist yet. They end when it is deleted or the store fails.
    pub async fn follow(
        self: &Arc<Self>,
        id: ConversationId,
        after: Option<u64>,
        is_end_user: bool,
        form: FileForm,
    ) -> Result<(u64, impl Stream<Item = ConversationEvent> + Send + use<>), Refusal> {
        static LISTENERS: AtomicU64 = AtomicU64::new(0);
        let (sender, announcements) = mpsc::channel(WAITING_MAX);
        let number = LISTENERS.fetch_add(1, Ordering::Relaxed);
        let subscription = self
            .context
            .pubsub
            .listen(conversation_topic(id), number, Arc::new(Forwarder(sender)))
            .await;

        let found = self.store().conversation(id).await?;
        let newest = found.as_ref().map_or(0, |found| found.version);
        let version = after.unwrap_or(newest);
        let follower = Follower {
            conversations: self.clone(),
            id,
            is_end_user,
            form,
            version,
            created_at: found.map(|found| found.created_at),
            is_behind: version != newest,
            reset: None,
            missed: BTreeMap::new(),
            announcements,
            _subscription: subscription,
        };

        let next = |follower: Option<Follower>| async {
            let mut follower = follower?;
            let event = match follower.next().await {
                // A reader that comes back then has nothing of a later conversation with this name.
                Err(StoreError::NotFound) => ConversationEvent {
                    name: DELETED,
                    version: 0,
                    data: Json::of(&json!({ "id": follower.id })),
                },
                event => event.ok()?,
            };
            let follower = (event.name != DELETED).then_some(follower);
            Some((event, follower))
        };
        Ok((version, stream::unfold(Some(follower), next)))
    }
}

enum Missed {
    Turn(TaskId),
    Update(Json),
}

struct Follower {
    conversations: Arc<Conversations>,
    id: ConversationId,
    is_end_user: bool,
    form: FileForm,
    /// The version of the last event, counting the events in `missed`.
    version: u64,
    /// Tells the conversation from a later one of the same name.
    created_at: Option<Timestamp>,
    is_behind: bool,
    /// It precedes the events in `missed`.
    reset: Option<ConversationEvent>,
    /// By version.
    missed: BTreeMap<u64, Missed>,
    announcements: mpsc::Receiver<Announcement>,
    _subscription: Subscription,
}

impl Follower {
    /// `NotFound` once the conversation is deleted.
    async fn next(&mut self) -> StoreResult<ConversationEvent> {
        loop {
            if let Some(reset) = self.reset.take() {
                return Ok(reset);
            }

            match self.missed.pop_first() {
                Some((version, Missed::Update(data))) => {
                    return Ok(ConversationEvent {
                        name: UPDATED,
                        version,
                        data,
                    });
                }
                Some((version, Missed::Turn(task))) => {
                    return Ok(turn_event(version, &self.turn(task).await?));
                }
                None if self.is_behind => self.catch_up().await?,
                None => {
                    if let Some(change) = self.next_announced().await? {
                        self.version = change.version;
                        return Ok(turn_event(
                            self.version,
                            &self.turn(change.task).await?.as_of(change),
                        ));
                    }
                }
            }
        }
    }

    /// Waits for an announcement, and returns it if it is of the next version.
    async fn next_announced(&mut self) -> StoreResult<Option<TurnChange>> {
        let change = match tokio::time::timeout(RECHECK, self.announcements.recv()).await {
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
            return if self.version == 0 && self.created_at.is_none() {
                Ok(())
            } else {
                Err(StoreError::NotFound)
            };
        };

        self.created_at = Some(conversation.created_at);
        match conversation.copy_at(self.version) {
            DeviceCopy::OfDeleted => return Err(StoreError::NotFound),
            DeviceCopy::Restored => {
                self.version = conversation.version;
                let data = Json::of(&conversation.view());
                self.reset = Some(ConversationEvent {
                    name: RESET,
                    version: self.version,
                    data: data.clone(),
                });
                // Pages that know no reset load a conversation again when it is updated.
                self.missed.insert(self.version, Missed::Update(data));
                return Ok(());
            }
            DeviceCopy::Valid if conversation.version == self.version => return Ok(()),
            DeviceCopy::Valid => {}
        }

        let mut turns = store
            .turns_changed(self.id, self.version, TURNS_AT_ONCE)
            .await?;
        self.is_behind = turns.len() == TURNS_AT_ONCE;
        let upto = turns
            .last()
            .filter(|_| self.is_behind)
            .map_or(conversation.version, |last| {
                last.version.min(conversation.version)
            });

        // Later changes are announced.
        turns.retain(|turn| turn.version <= upto);
        self.missed.extend(
            turns
                .into_iter()
                .map(|turn| (turn.version, Missed::Turn(turn.position.task))),
        );

        if (self.version + 1..=upto).contains(&conversation.patched_version) {
            self.missed.insert(
                conversation.patched_version,
                Missed::Update(Json::of(&conversation.view())),
            );
        }

        self.version = upto;
        Ok(())
    }

    async fn turn(&self, task: TaskId) -> StoreResult<TurnView> {
        let stored = self.conversations.stored_turn(self.id, task, false).await?;
        let task = if self.is_end_user {
            without_backend_fields(stored.task)
        } else {
            stored.task
        };
        let presented = self
            .conversations
            .files
            .present_turn(TurnView::of(&task, stored.siblings), self.form);
        Box::pin(presented)
            .await
            .map_err(|refusal| StoreError::Unavailable(refusal.sentence().into()))
    }
}

fn turn_event(version: u64, turn: &TurnView) -> ConversationEvent {
    ConversationEvent {
        name: TURN,
        version,
        data: Json::of(turn),
    }
}
