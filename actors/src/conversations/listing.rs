//! Lists an owner's conversations, and waits for that list to change.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use muster_protocol::base::json::Json;
use muster_protocol::conversations::conversation::{Conversation, ConversationOwner};
use muster_protocol::conversations::listing::{TitleSearch, revision};
use muster_store::StoreResult;
use muster_store::types::{PageRequest, ResultPage};
use tokio::sync::Notify;

use super::Conversations;
use crate::pubsub::TopicListener;
use crate::tasks::turn_notifications::list_topic;

struct ListChangeListener(Notify);

impl TopicListener for ListChangeListener {
    fn on_event(&self, _: &str, _: &Json) {
        self.0.notify_one();
    }
}

/// Which conversations to list.
#[derive(Clone)]
pub struct ListRequest {
    pub owner: ConversationOwner,
    pub search: Option<TitleSearch>,
    pub page: PageRequest,
}

impl Conversations {
    pub async fn list(&self, request: ListRequest) -> StoreResult<ResultPage<Conversation>> {
        match request.search {
            Some(search) => {
                self.store()
                    .search_conversations(request.owner, search, request.page)
                    .await
            }
            None => {
                self.store()
                    .conversations(request.owner, request.page)
                    .await
            }
        }
    }

    /// Returns the list as soon as its revision differs from `known_revision`, or when `deadline`
    /// resolves.
    pub async fn list_when_changed(
        &self,
        request: ListRequest,
        known_revision: &str,
        deadline: impl Future<Output = ()>,
    ) -> StoreResult<ResultPage<Conversation>> {
        static LISTENERS: AtomicU64 = AtomicU64::new(0);
        let changed = Arc::new(ListChangeListener(Notify::new()));
        let listener_id = LISTENERS.fetch_add(1, Ordering::Relaxed);
        let _subscription = self
            .context
            .pubsub
            .listen(list_topic(&request.owner), listener_id, changed.clone())
            .await;

        let mut deadline = std::pin::pin!(deadline);
        loop {
            let page = self.list(request.clone()).await?;
            if revision(&page.items, page.total) != known_revision {
                return Ok(page);
            }
            tokio::select! {
                () = changed.0.notified() => {}
                () = &mut deadline => return Ok(page),
            }
        }
    }
}
