//! The public side of a subscription to a realtime channel.

use std::collections::VecDeque;
use std::sync::Arc;

use futures_util::future::BoxFuture;
use serde_json::json;
use tokio::sync::{mpsc, oneshot};
use tokio_util::task::AbortOnDropHandle;

use super::connection::{ChannelConnection, UnreadEvents};
use super::events::ChannelEvent;
use super::resumption::SubscribeOptions;
use crate::client::base::Client;
use crate::client::transport::api::Api;
use crate::error::{Error, Result};

impl Client {
    /// Builds a subscription to a realtime channel or to a pattern of channels. The client's agent
    /// must be bound to an app with `muster app bind`.
    ///
    /// ```no_run
    /// # async fn follow(muster: muster_agents::Client) -> muster_agents::Result {
    /// use muster_agents::client::ChannelEvent;
    ///
    /// let mut news = muster.subscribe("news").last(20).await?;
    /// while let ChannelEvent::Message(message) = news.next().await? {
    ///     println!("{}: {}", message.from, message.data);
    /// }
    /// # Ok(()) }
    /// ```
    pub fn subscribe(&self, channel: &str) -> Subscribing {
        Subscribing {
            api: self.api.clone(),
            options: SubscribeOptions {
                channel: channel.to_owned(),
                ..SubscribeOptions::default()
            },
            reports_gaps: false,
        }
    }
}

/// A builder for a [`Subscription`]. Awaiting it returns once the server has confirmed the
/// subscription, so no later message is missed.
#[must_use = "nothing is subscribed until the builder is awaited"]
pub struct Subscribing {
    api: Arc<Api>,
    options: SubscribeOptions,
    reports_gaps: bool,
}

impl Subscribing {
    /// Starts after the stored message with this sequence number.
    pub fn since(mut self, seq: u64) -> Self {
        self.options.since = Some(seq);
        self
    }

    /// Starts with up to this many of the newest stored messages.
    pub fn last(mut self, count: u64) -> Self {
        self.options.last = count;
        self
    }

    /// Joins a group, in which each message goes to only one member.
    pub fn group(mut self, name: &str) -> Self {
        self.options.group = Some(name.to_owned());
        self
    }

    /// Also reports the other peers that are subscribed, and those that join or leave later.
    pub fn presence(mut self) -> Self {
        self.options.presence = true;
        self
    }

    /// Also reports the direct messages that peers send to this client's agent.
    pub fn direct(mut self) -> Self {
        self.options.direct = true;
        self
    }

    /// Reports missed messages as [`ChannelEvent::Gap`] and continues, instead of failing.
    pub fn gaps(mut self) -> Self {
        self.reports_gaps = true;
        self
    }
}

impl IntoFuture for Subscribing {
    type Output = Result<Subscription>;
    type IntoFuture = BoxFuture<'static, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(async move {
            let (on_subscribed, subscribed) = oneshot::channel();
            let (connection, queue) = ChannelConnection::new(self.api, self.options, on_subscribed);
            let connection = AbortOnDropHandle::new(tokio::spawn(connection.run()));
            subscribed.await.map_err(|_| connection_stopped())??;

            Ok(Subscription {
                connection,
                queue,
                events: VecDeque::new(),
                reports_gaps: self.reports_gaps,
                failure: None,
            })
        })
    }
}

fn connection_stopped() -> Error {
    Error::new("the subscription's connection has stopped together with its runtime")
}

/// The events of a realtime channel. After a lost connection, the subscription reconnects and
/// continues after its last message. Drop the subscription to end it.
pub struct Subscription {
    connection: AbortOnDropHandle<()>,
    queue: mpsc::Receiver<Result<UnreadEvents>>,
    events: VecDeque<ChannelEvent>,
    reports_gaps: bool,
    failure: Option<Error>,
}

impl Subscription {
    /// Waits for the next event. It is safe to cancel the wait, for example with a timeout.
    ///
    /// If messages may have been missed, the subscription ends with an error whose code is
    /// `messages_missed`, unless it was built with [`Subscribing::gaps`].
    pub async fn next(&mut self) -> Result<ChannelEvent> {
        loop {
            if let Some(error) = &self.failure {
                return Err(error.clone());
            }

            match self.events.pop_front() {
                Some(ChannelEvent::Gap { reason, message }) if !self.reports_gaps => {
                    self.connection.abort();
                    let error = Error::coded("messages_missed", message);
                    self.failure = Some(error.with_details(json!({ "reason": reason })));
                }
                Some(event) => return Ok(event),
                None => match self.queue.recv().await {
                    Some(Ok(unread)) => self.events.extend(unread.events),
                    Some(Err(error)) => self.failure = Some(error),
                    None => self.failure = Some(connection_stopped()),
                },
            }
        }
    }
}
