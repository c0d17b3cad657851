//! Submits tasks and reads their results.
//!
//! ```no_run
//! # async fn ask() -> muster_agents::Result {
//! let muster = muster_agents::Client::from_env()?;
//! let task = muster.submit("support", "Where is my order?").conversation("c1").user("u42").await?;
//! let mut answer = task.text_stream();
//! while let Some(text) = answer.next().await? {
//!     print!("{text}");
//! }
//! # Ok(()) }
//! ```

pub(crate) mod api;
pub(crate) mod attachments;
pub(crate) mod channel;
mod conversation;
mod discovery;
mod disk;
pub(crate) mod file;
pub(crate) mod fleet;
pub(crate) mod history;
mod media_types;
mod presence;
mod questions;
mod rules;
pub(crate) mod schedules;
mod selection;
pub(crate) mod submission;
pub(crate) mod targets;
mod task;
pub(crate) mod transfers;
mod upload;

use std::marker::PhantomData;
use std::sync::Arc;
use std::time::Duration;

use serde::Serialize;
use serde_json::{Value, json};

use self::api::Api;
pub use self::api::FileStream;
pub use self::attachments::HistoryFiles;
pub use self::conversation::Conversation;
use self::discovery::Search;
pub use self::discovery::{DiscoveredAgent, Discovery};
pub use self::file::File;
pub use self::fleet::{Analytics, Balance, Team};
pub use self::history::{History, HistoryMessage};
pub use self::presence::{AgentChange, AgentWatch};
pub use self::questions::OpenQuestion;
pub use self::schedules::Scheduling;
pub use self::selection::BulkResult;
pub use self::submission::Submission;
pub use self::targets::{Deal, Target};
pub use self::task::{Parts, TaskHandle, TextStream};
pub use self::upload::Upload;
use crate::error::{Error, Result};
use crate::key::KeyFn;
use crate::settings;

const KEY_NAME: &str = "MUSTER_CLIENT_KEY";

/// Submits tasks and reads their results. The client retries requests while the server is
/// unavailable. Errors from the server have a [code](Error::code).
#[derive(Clone)]
pub struct Client {
    api: Arc<Api>,
}

impl Client {
    /// Creates a client that uses an agent key or an end-user token.
    pub fn new(url: &str, key: &str) -> Result<Self> {
        Ok(Self {
            api: Api::new(url, key, KEY_NAME)?,
        })
    }

    /// Creates a client for a token that expires. The client calls `key` for each request and
    /// stream, and calls it again if the server rejects the token.
    pub fn with_key_fn<F>(url: &str, key: impl Fn() -> F + Send + Sync + 'static) -> Result<Self>
    where
        F: Future<Output = Result<String>> + Send + 'static,
    {
        Ok(Self {
            api: Api::with_key_fn(url, KeyFn::new(key))?,
        })
    }

    /// Creates a client from `MUSTER_URL` and `MUSTER_CLIENT_KEY`, which are read from the
    /// environment or from `./.env`.
    ///
    /// If `MUSTER_CLIENT_KEY` is not set, the client uses `MUSTER_KEY`.
    pub fn from_env() -> Result<Self> {
        Self::new(&settings::url(), &settings::key(KEY_NAME)?)
    }

    /// Builds a task for a capability name, an agent id or a DID. Await the result to submit the
    /// task.
    pub fn submit(&self, target: &str, input: impl Serialize) -> Submission {
        Submission::new(self.api.clone(), input).target(target)
    }

    /// Like [`Self::submit`], but also accepts a discovered agent or a deal.
    pub fn submit_to(&self, target: impl Into<Target>, input: impl Serialize) -> Submission {
        Submission::new(self.api.clone(), input).to(&target.into())
    }

    /// Returns a handle for an existing task.
    #[must_use]
    pub fn task(&self, id: &str) -> TaskHandle {
        TaskHandle {
            id: id.to_owned(),
            existed: false,
            api: self.api.clone(),
            output: PhantomData,
        }
    }

    /// Returns a handle for the named conversation. Muster creates the conversation when you send
    /// its first message.
    #[must_use]
    pub fn conversation(&self, name: &str) -> Conversation {
        Conversation {
            api: self.api.clone(),
            name: name.to_owned(),
            user: None,
        }
    }

    /// Returns up to `limit` conversations, most recently active first.
    ///
    /// Pass `user` to list the conversations of that end user instead of the client's
    /// conversations. Pass `search` to list only conversations whose title contains every search
    /// word.
    pub async fn conversations(
        &self,
        user: Option<&str>,
        search: Option<&str>,
        limit: usize,
    ) -> Result<Vec<Value>> {
        let fields = [("user", user), ("search", search)];
        let filter = fields
            .into_iter()
            .filter_map(|(name, value)| Some((name, value?)))
            .collect();
        self.select("conversations", filter, limit).await
    }

    /// Returns the agents that have this capability. Each result has an `online` field. To filter
    /// the results, use [`Self::agents`].
    pub async fn discover(&self, capability: &str) -> Result<Vec<Value>> {
        Search::new(capability).run(&self.api).await
    }

    /// Creates a token that lets an end user's browser chat with the given targets. The token is
    /// valid for one hour.
    pub async fn user_token(&self, user: &str, targets: &[&str]) -> Result<String> {
        self.user_token_with(user, targets, json!({}), Duration::from_secs(3_600))
            .await
    }

    /// Like [`Self::user_token`], but with a custom lifetime and with claims that the handler can
    /// read.
    pub async fn user_token_with(
        &self,
        user: &str,
        targets: &[&str],
        claims: Value,
        expires_in: Duration,
    ) -> Result<String> {
        self.user_token_with_tags(user, targets, claims, Value::Null, expires_in)
            .await
    }

    /// Like [`Self::user_token_with`], but also adds tags to the end user's tasks, such as
    /// `json!({"org": "acme"})`.
    pub async fn user_token_with_tags(
        &self,
        user: &str,
        targets: &[&str],
        claims: Value,
        tags: Value,
        expires_in: Duration,
    ) -> Result<String> {
        let seconds = expires_in.as_secs();
        let body = json!({ "peerId": user, "targets": targets, "metadata": claims, "tags": tags, "expiresInSec": seconds });
        match self.api.post("/v1/tokens", &body).await {
            Err(error) if error.code() == Some("unauthorized") => {
                let advice = "This key is not allowed to create end-user tokens. Use the key that `muster init` creates. \
                 If you set up the app yourself, use the agent key of your backend.";
                Err(Error::coded(
                    "unauthorized",
                    format!("{advice} The server responded: {error}"),
                ))
            }
            issued => Ok(text(&issued?["token"]).to_owned()),
        }
    }
}

pub(crate) fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

pub(crate) fn items(value: &Value) -> &[Value] {
    value.as_array().map_or(&[], Vec::as_slice)
}

/// A string as it is, and anything else as JSON.
pub(crate) fn as_text(value: &Value) -> String {
    value
        .as_str()
        .map_or_else(|| value.to_string(), str::to_owned)
}

pub(crate) fn random_key() -> String {
    format!("{:032x}", rand::random::<u128>())
}
