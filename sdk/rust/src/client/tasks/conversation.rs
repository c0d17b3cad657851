//! The client's handle for a conversation.

use std::sync::Arc;

use http::Method;
use serde::Serialize;
use serde_json::{Value, json};

use super::submission::Submission;
use crate::client::files::transfers::Transfers;
use crate::client::history::History;
use crate::client::history::attachments::{HistoryFiles, history_query, load_turns};
use crate::client::transport::api::{Api, percent_encoded};
use crate::error::Result;
use crate::json::into_record;
use crate::logging::log_warning;
use crate::parts::{Turn, TurnMessage};

/// A named chat that belongs to the client's agent or to an end user. Each message starts a task,
/// which is called a turn.
#[derive(Clone)]
pub struct Conversation {
    pub(crate) api: Arc<Api>,
    pub(crate) name: String,
    pub(crate) user: Option<String>,
}

impl Conversation {
    /// Selects the conversation with the same name that belongs to this end user.
    #[must_use]
    pub fn user(self, user: &str) -> Self {
        Self {
            user: Some(user.to_owned()),
            ..self
        }
    }

    /// Sends a message as a new turn. The message can be a string or `{"parts": […]}`. The default
    /// target is the target of the previous turn.
    pub fn send(&self, message: impl Serialize) -> Submission {
        let turn = Submission::new(self.api.clone(), message).conversation(&self.name);
        match &self.user {
            Some(user) => turn.user(user),
            None => turn,
        }
    }

    /// Adds a turn whose message is hidden from the end user, who sees only the answer. The turn
    /// starts after all unfinished turns have ended.
    pub fn instruct(&self, instruction: impl Serialize) -> Submission {
        self.send(instruction).instruction()
    }

    /// Returns all turns, oldest first. The list is empty if no message has been sent yet.
    pub async fn turns(&self) -> Result<Vec<Value>> {
        self.turns_at(&self.path("/turns")).await
    }

    async fn turns_at(&self, path: &str) -> Result<Vec<Value>> {
        match self.api.turns(path).await {
            Err(error) if error.code() == Some("not_found") => Ok(Vec::new()),
            turns => turns,
        }
    }

    /// Returns the messages that the end user can see. Hidden instructions are omitted, but their
    /// answers are included.
    pub async fn history(&self) -> Result<History> {
        self.history_with(HistoryFiles::Content).await
    }

    /// Like [`Self::history`], but lets you choose how stored files are included.
    pub async fn history_with(&self, files: HistoryFiles) -> Result<History> {
        let separator = if self.user.is_some() { '&' } else { '?' };
        let path = format!("{}{separator}{}", self.path("/turns"), history_query());
        let mut turns: Vec<Turn> = self
            .turns_at(&path)
            .await?
            .into_iter()
            .map(into_record)
            .collect();
        for turn in &mut turns {
            if turn.is_instruction {
                turn.message = TurnMessage::default();
            }
        }

        let transfers = Transfers {
            api: &self.api,
            task: None,
        };
        load_turns(transfers, &mut turns, files).await?;
        Ok(History::from_turns(&turns))
    }

    /// Sets the title of the conversation. A title can have at most 200 characters.
    pub async fn rename(&self, title: &str) -> Result {
        self.api
            .request(Method::PATCH, &self.path(""), &json!({ "title": title }))
            .await
            .map(drop)
    }

    /// Cancels all unfinished turns.
    pub async fn stop(&self) -> Result {
        self.api
            .post(&self.path("/stop"), &json!({}))
            .await
            .map(drop)
    }

    /// Like [`Self::stop`], but also cancels the background tasks that any turn started.
    pub async fn stop_with_descendants(&self) -> Result {
        self.api
            .post(&self.path("/stop"), &json!({ "descendants": true }))
            .await
            .map(drop)
    }

    /// Stops the conversation, and erases its content. Logs a warning if other owners' agents keep
    /// child tasks of its turns.
    pub async fn delete(&self) -> Result {
        let path = self.path("");
        let removed = self
            .api
            .request(Method::DELETE, &path, &Value::Null)
            .await?;

        let listed = removed["remaining_with_sellers"].as_array().into_iter();
        let sellers: Vec<&str> = listed.flatten().filter_map(Value::as_str).collect();
        if !sellers.is_empty() {
            log_warning(&format!(
                "A conversation was deleted, but other owners' agents keep child tasks that may \
                 contain its content. Ask their owners to delete those tasks. The agents are: {}",
                sellers.join(", ")
            ));
        }
        Ok(())
    }

    fn path(&self, rest: &str) -> String {
        let query = self
            .user
            .as_ref()
            .map(|user| format!("?external_client={}", percent_encoded(user)));
        format!(
            "/api/v1/conversations/{}{rest}{}",
            percent_encoded(&self.name),
            query.unwrap_or_default()
        )
    }
}
