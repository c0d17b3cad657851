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

// Each module uses only the modules that are listed above it.
pub(crate) mod transport;

pub(crate) mod signing;

mod base;

pub(crate) mod files;

pub(crate) mod history;

pub(crate) mod tasks;

pub(crate) mod agents;

pub(crate) mod channels;

use std::time::Duration;

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use self::agents::discovery::Search;
pub use self::agents::discovery::{CapabilityPrice, DiscoveredAgent, Discovery};
pub use self::agents::methods::{Analytics, Balance, Team};
pub use self::agents::presence::{AgentChange, AgentWatch};
pub use self::agents::refunds::{Dispute, Refund};
pub use self::agents::selling::{BenchmarkFigures, Benchmarks, DealStatus};
pub use self::base::Client;
pub use self::channels::events::{
    ChannelEvent, ChannelMessage, DirectMessage, GapReason, Peer, Publication,
};
pub use self::channels::subscription::{Subscribing, Subscription};
pub use self::files::file::File;
pub use self::files::streams::FileStream;
pub use self::files::upload::Upload;
pub use self::history::History;
pub use self::history::attachments::HistoryFiles;
pub use self::history::message::HistoryMessage;
pub use self::tasks::conversation::Conversation;
pub use self::tasks::handle::{Parts, TaskHandle, TextStream};
pub use self::tasks::questions::OpenQuestion;
pub use self::tasks::schedules::Scheduling;
pub use self::tasks::selection::BulkResult;
pub use self::tasks::submission::Submission;
pub use self::tasks::targets::{Deal, Target};
pub use self::tasks::warnings::TaskWarning;
use self::transport::responses::parse_response;
use crate::error::{Error, Result};

impl Client {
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
        TaskHandle::new(self.api.clone(), id.to_owned(), false)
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
            response => {
                let issued: IssuedToken = parse_response("a token", response?)?;
                Ok(issued.token)
            }
        }
    }
}

#[derive(Deserialize)]
struct IssuedToken {
    token: String,
}
