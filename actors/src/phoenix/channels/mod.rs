//! The Phoenix channels. A channel handles the joins and the pushed events of one kind of topic,
//! and each channel has its own file.
//!
//! [`muster_protocol::join_rules`] decides who may join a topic. For most topics,
//! [`JoinedChannel::join`] applies those rules. A channel that must first read from the store
//! applies them in its own `join`.
//!
//! A channel accepts a join by calling the subscriber's `open` method.

mod agent;
mod analytics;
mod discovery;
mod endings;
mod hirer;
mod messages;
mod negotiation;
mod payment;
mod task;
mod task_stream;
mod team;

use std::sync::Arc;

use muster_platform::reply::Reply;
use muster_protocol::agents::account::Scope;
use muster_protocol::agents::agent::Agent;
use muster_protocol::agents::connection_role::ConnectionRole;
use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::base::json::Json;
use muster_protocol::join_rules;
use muster_protocol::wire::phoenix::Ref;
use muster_protocol::wire::topic::{Topic, event};

pub use self::discovery::find;
pub(super) use self::endings::EndingEvent;
use super::socket::{OwnedPayload, PhoenixSocket};
use crate::egress::SubscriberHandle;
use crate::presence::online::OnlineGuard;
use crate::services::Core;
use crate::services::endings::EndingTarget;

/// The state of one joined topic. Dropping it leaves the topic. The variants are boxed, so that a
/// join does not take the memory of the largest variant.
pub enum JoinedChannel {
    /// `agent:<id>`
    Agent(Box<agent::AgentChannel>),
    /// `hirer:<id>`
    Hirer(Box<hirer::HirerChannel>),
    /// `task_stream:<id>`
    TaskStream(task_stream::TaskStreamChannel),
    /// `payment:<id>`
    Payment(Box<payment::PaymentChannel>),
    /// `task:<id>`
    Task(Box<task::TaskChannel>),
    /// `messages:<id>`
    Messages(Box<messages::MessagesChannel>),
    /// `negotiation:<id>`
    Negotiation(Box<negotiation::NegotiationChannel>),
    /// `agents:discovery`
    Discovery(Box<discovery::DiscoveryChannel>),
    /// `analytics:…`
    Analytics(Box<analytics::AnalyticsChannel>),
    /// `team:<id>`
    Team(Box<team::TeamChannel>),
}

/// A message that a client has sent on a topic, either a join request or an event.
#[derive(Clone, Copy)]
pub struct ClientPush<'a> {
    pub socket: &'a Arc<PhoenixSocket>,
    pub subscriber: &'a Arc<SubscriberHandle>,
    pub payload: &'a OwnedPayload,
    pub reference: &'a Ref,
}

impl ClientPush<'_> {
    /// Returns the reply handle for a handler that returns [`PushReply::Later`].
    fn reply_later<T: Send + 'static>(
        self,
        response: impl FnOnce(&T) -> Json + Send + 'static,
    ) -> Reply<T> {
        self.subscriber.reply_later(self.reference, response)
    }
}

/// The reply to a client's push.
pub enum PushReply {
    /// The response to send immediately.
    Now(Json),
    /// The handler has already sent the reply, or has arranged for it to be sent later.
    Later,
}

/// An event with this name makes its handler panic on purpose, and so does the MCP tool with this
/// name. Such a crash is called a *drill*, and works only if the server's settings allow drills.
/// Developers use a drill to test how their client handles a server fault.
pub const DRILL_EVENT: &str = "muster.drill.crash";

impl JoinedChannel {
    /// Authorises a join, subscribes and replies.
    ///
    /// # Errors
    /// Fails if the join is rejected. In that case, no reply has been sent and no resources are
    /// held.
    pub async fn join(push: ClientPush<'_>, topic: Topic) -> Result<Self, Refusal> {
        let socket = push.socket;
        let task_parties = match topic {
            // This channel checks the permission itself, because access may depend on the task's
            // ancestors.
            Topic::TaskStream(Some(task_id)) => {
                let channel = task_stream::TaskStreamChannel::join(push, task_id).await?;
                return Ok(Self::TaskStream(channel));
            }
            // The permission check below needs the task's parties. They are the agent that
            // submitted the task, that agent's owner, and the agent that runs the task.
            Topic::Task(Some(task_id)) => socket.core.streams.parties(task_id).await?,
            _ => None,
        };

        if let Topic::Analytics(scope) = topic {
            // This channel checks the permission itself, because access depends on who owns the
            // agent.
            let channel = analytics::AnalyticsChannel::join(push, scope).await?;
            return Ok(Self::Analytics(Box::new(channel)));
        }

        join_rules::may_join(&socket.principal, topic, task_parties.as_ref())?;
        Ok(match topic {
            Topic::Agent(_) => Self::Agent(agent::AgentChannel::join(push).await?.into()),
            Topic::Hirer(Some(user)) => {
                Self::Hirer(hirer::HirerChannel::join(push, user).await?.into())
            }
            Topic::Task(Some(task)) => {
                Self::Task(task::TaskChannel::join(push, task).await?.into())
            }
            Topic::Messages(Some(agent)) => {
                Self::Messages(messages::MessagesChannel::join(push, agent).await?.into())
            }
            Topic::Negotiation(Some(id)) => Self::Negotiation(
                negotiation::NegotiationChannel::join(push, id)
                    .await?
                    .into(),
            ),
            Topic::Payment(Some(id)) => {
                Self::Payment(payment::PaymentChannel::join(push, id).await?.into())
            }
            Topic::Team(Some(team)) => {
                Self::Team(team::TeamChannel::join(push, team).await?.into())
            }
            Topic::Discovery => {
                Self::Discovery(discovery::DiscoveryChannel::join(push).await?.into())
            }
            _ => return Err(ErrorCode::Unauthorized.into()),
        })
    }

    /// Returns what an event would end, or `None` if the event ends no task.
    pub(super) fn ending_target(&self, push: ClientPush<'_>, event: &str) -> Option<EndingTarget> {
        let ending = EndingEvent::parse(event)?;
        match self {
            Self::Agent(_) => ending.named_target(push),
            Self::Task(channel) if ending == EndingEvent::JoinedTask => {
                Some(EndingTarget::Task(channel.task_id()))
            }
            _ => None,
        }
    }

    /// Checks that the credential has the scope that an event needs, and then handles the event.
    /// `is_exempt` means that the event is already known to be the first ending of a task.
    ///
    /// # Errors
    /// Fails if the event is rejected.
    pub async fn push(
        &mut self,
        push: ClientPush<'_>,
        event: &str,
        is_exempt: bool,
    ) -> Result<PushReply, Refusal> {
        let socket = push.socket;
        if socket.core.allows_crash_drills && event == DRILL_EVENT {
            #[allow(clippy::panic, reason = "a crash drill crashes")]
            {
                panic!("crash drill");
            }
        }

        if !matches!(self, Self::Hirer(_) | Self::TaskStream(_)) {
            socket.principal.require(required_scope(event))?;
        }

        // This function runs for every stream chunk, so its future should be small. Chunks arrive
        // on the agent channel. The other channels' futures are boxed, so that they do not add to
        // the size.
        match self {
            Self::Agent(channel) => channel.push(push, event, is_exempt).await,
            Self::Task(channel) => Box::pin(channel.push(push, event)).await,
            Self::Discovery(channel) => Box::pin(channel.push(push, event)).await,
            Self::Messages(channel) => Box::pin(channel.push(push, event)).await,
            Self::Analytics(channel) => Box::pin(channel.push(push, event)).await,
            Self::Payment(channel) => Box::pin(channel.push(push, event)).await,
            Self::Negotiation(channel) => Box::pin(channel.push(push, event)).await,
            Self::Team(channel) => Box::pin(channel.push(push, event)).await,
            Self::Hirer(_) | Self::TaskStream(_) => Err(ErrorCode::UnknownEvent.into()),
        }
    }
}

/// Reloads the agent's record, which may have changed since the socket connected.
async fn current_agent(socket: &PhoenixSocket) -> Result<Arc<Agent>, Refusal> {
    let id = socket.principal.acting_agent()?;
    let agent = socket.core.agents.get(id).await?;
    require_may_connect(&agent)?;
    Ok(Arc::new(agent))
}

fn require_may_connect(agent: &Agent) -> Result<(), Refusal> {
    if agent.status.may_connect() {
        Ok(())
    } else {
        Err(ErrorCode::Unauthorized.into())
    }
}

/// Records that an agent has one more connection, which keeps the agent online.
///
/// The agent's record may have changed after the caller read it. To detect that, the caller calls
/// [`crate::presence::online::Online::change_count`] before reading the record, and passes the
/// result as `changes_before_read`. If the count is different now, this function reads the record
/// again.
async fn mark_online(
    core: &Core,
    agent: Arc<Agent>,
    changes_before_read: u64,
    own_topic: bool,
    role: ConnectionRole,
) -> Result<OnlineGuard, Refusal> {
    let agent_id = agent.id;
    let online_guard = core.online.add_connection(agent, own_topic, role);
    if core.online.change_count() != changes_before_read {
        let agent = core.agents.get(agent_id).await?;
        core.online.apply_record(&Arc::new(agent));
    }
    Ok(online_guard)
}

/// Returns the credential scope that an event needs. Any event that is not listed needs the write
/// scope.
fn required_scope(event_name: &str) -> Scope {
    match event_name {
        event::DISCOVER
        | event::TASK_HISTORY
        | event::CONVERSATION_LIST
        | event::CONVERSATION_GET
        | event::REQUEST_METRICS
        | event::REQUEST_REVENUE
        | event::REQUEST_HEATMAP
        | event::REQUEST_BENCHMARKS
        | event::REQUEST_TIME_SERIES
        | event::SUBSCRIBE_ALERTS => Scope::Read,
        _ => Scope::Write,
    }
}
