//! The paths of the Phoenix sockets, the topics that each socket serves, and the names of events.
//!
//! Several names refer to a hiring. The *hirer* is the user who hires an agent at its listed price.
//!
//! An agent is *unpublished* if searches may not list it.

mod unmatched;

pub use self::unmatched::{NOT_JOINED, why_unmatched};
use crate::base::ids::{AgentId, NegotiationId, PaymentChannelId, TaskId, TeamId, UserId};

/// One of the URL paths at which a Phoenix socket is served. Each path serves its own set of
/// topics.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Mount {
    /// `/socket/agent`
    Agent,
    /// `/socket/hirer`
    Hirer,
    /// `/socket`
    Main,
    /// `/user_socket`
    User,
}

impl Mount {
    pub const ALL: &'static [Self] = &[Self::Agent, Self::Hirer, Self::Main, Self::User];

    /// Returns the path without the transport's suffix, such as `/websocket`.
    #[must_use]
    pub const fn path(self) -> &'static str {
        match self {
            Self::Agent => "/socket/agent",
            Self::Hirer => "/socket/hirer",
            Self::Main => "/socket",
            Self::User => "/user_socket",
        }
    }
}

/// A parsed topic name. An inner `None` means that the prefix is known but the id is invalid.
/// Nobody may join such a topic.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Topic {
    /// `agent:<id>`: an agent's own events, and its presence.
    Agent(Option<AgentId>),
    /// `hirer:<user id>`: a user's hirings.
    Hirer(Option<UserId>),
    /// `task_stream:<task id>`: a task's output.
    TaskStream(Option<TaskId>),
    /// `payment:<channel id>`: a payment channel.
    Payment(Option<PaymentChannelId>),
    /// `task:<task id>`: data exchanged by a task's two agents.
    Task(Option<TaskId>),
    /// `messages:<agent id>`: messages from other agents.
    Messages(Option<AgentId>),
    /// `negotiation:<id>`: offers between two agents.
    Negotiation(Option<NegotiationId>),
    /// `agents:discovery`: who is online.
    Discovery,
    /// `analytics:…`: metrics.
    Analytics(AnalyticsScope),
    /// `team:<id>`: a team's events.
    Team(Option<TeamId>),
}

/// The subject of an analytics topic's metrics.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum AnalyticsScope {
    /// `analytics:agent:<id>`: one agent.
    Agent(Option<AgentId>),
    /// `analytics:user:<id>`: totals for a user's agents.
    User(Option<UserId>),
    /// `analytics:global`: totals for all agents.
    Global,
}

impl AnalyticsScope {
    fn parse(name: &str) -> Option<Self> {
        if name == "global" {
            return Some(Self::Global);
        }
        match name.split_once(':')? {
            ("agent", id) => Some(Self::Agent(id.parse().ok())),
            ("user", id) => Some(Self::User(id.parse().ok())),
            _ => None,
        }
    }

    fn name(self) -> Option<String> {
        match self {
            Self::Agent(agent) => agent.map(|agent| format!("analytics:agent:{agent}")),
            Self::User(user) => user.map(|user| format!("analytics:user:{user}")),
            Self::Global => Some("analytics:global".to_owned()),
        }
    }
}

/// The presence topic for online agents.
pub const DISCOVERY: &str = "agents:discovery";

/// An internal topic that tells all nodes which unpublished agents are online. An agent is
/// unpublished if searches may not list it. Clients cannot join this topic.
pub const UNPUBLISHED: &str = "agents:unpublished";

impl Topic {
    /// Parses a topic name. Returns `None` if this socket does not serve the topic, which clients
    /// see as "unmatched topic".
    #[must_use]
    pub fn parse(mount: Mount, name: &str) -> Option<Self> {
        if name == DISCOVERY {
            return (mount == Mount::Main).then_some(Self::Discovery);
        }

        let (prefix, id) = name.split_once(':')?;
        match (mount, prefix) {
            (Mount::Agent, "agent") => Some(Self::Agent(id.parse().ok())),
            (Mount::Hirer, "hirer") => Some(Self::Hirer(id.parse().ok())),
            (Mount::Main, "payment") => Some(Self::Payment(id.parse().ok())),
            (Mount::Agent | Mount::Hirer, "task_stream") => Some(Self::TaskStream(id.parse().ok())),
            (Mount::Main, "task") => Some(Self::Task(id.parse().ok())),
            (Mount::User | Mount::Main, "messages") => Some(Self::Messages(id.parse().ok())),
            (Mount::Main, "analytics") => AnalyticsScope::parse(id).map(Self::Analytics),
            (Mount::Main, "negotiation") => Some(Self::Negotiation(id.parse().ok())),
            (Mount::Main, "team") => Some(Self::Team(id.parse().ok())),
            _ => None,
        }
    }

    /// Returns the canonical name, or `None` if the id is invalid.
    #[must_use]
    pub fn name(self) -> Option<String> {
        match self {
            Self::Agent(id) => id.map(agent_topic),
            Self::Hirer(id) => id.map(hirer_topic),
            Self::TaskStream(id) => id.map(task_stream_topic),
            Self::Task(id) => id.map(task_topic),
            Self::Messages(id) => id.map(messages_topic),
            Self::Discovery => Some(DISCOVERY.to_owned()),
            Self::Analytics(scope) => scope.name(),
            Self::Negotiation(id) => id.map(negotiation_topic),
            Self::Payment(id) => id.map(payment_topic),
            Self::Team(id) => id.map(team_topic),
        }
    }
}

/// Separates a topic from its subtopic. Never occurs in a topic that clients can join.
const SUBTOPIC_SEPARATOR: char = '#';

/// Returns the name of an internal subtopic, which carries events that only some subscribers need.
/// Clients see the parent topic's name.
#[must_use]
pub fn subtopic(topic: &str, name: &str) -> String {
    format!("{topic}{SUBTOPIC_SEPARATOR}{name}")
}

/// Removes the subtopic, if any, and returns the name that clients see.
#[must_use]
pub fn without_subtopic(topic: &str) -> &str {
    topic
        .split_once(SUBTOPIC_SEPARATOR)
        .map_or(topic, |(topic, _)| topic)
}

/// The topic of an agent's own events.
#[must_use]
pub fn agent_topic(agent_id: AgentId) -> String {
    format!("agent:{agent_id}")
}

/// The topic of a user's hirings.
#[must_use]
pub fn hirer_topic(user_id: UserId) -> String {
    format!("hirer:{user_id}")
}

/// The topic of an agent's messages.
#[must_use]
pub fn messages_topic(agent_id: AgentId) -> String {
    format!("messages:{agent_id}")
}

/// The topic of a task's output.
#[must_use]
pub fn task_stream_topic(task_id: TaskId) -> String {
    format!("task_stream:{task_id}")
}

#[must_use]
pub fn payment_topic(channel_id: PaymentChannelId) -> String {
    format!("payment:{channel_id}")
}

/// The topic of a task's channel.
#[must_use]
pub fn task_topic(task_id: TaskId) -> String {
    format!("task:{task_id}")
}

/// Internal topic that carries a task channel's events between nodes. Clients cannot join it.
#[must_use]
pub fn task_channel_topic(task_id: TaskId) -> String {
    format!("task_channel:{task_id}")
}

#[must_use]
pub fn negotiation_topic(negotiation_id: NegotiationId) -> String {
    format!("negotiation:{negotiation_id}")
}

#[must_use]
pub fn team_topic(team_id: TeamId) -> String {
    format!("team:{team_id}")
}

/// The internal topic that Muster uses to close one member's subscriptions to a team. Clients
/// cannot join it.
#[must_use]
pub fn team_member_topic(team_id: TeamId, agent_id: AgentId) -> String {
    format!("team:{team_id}:{agent_id}")
}

/// Event names. Their payloads are described in [`crate::wire::catalog`].
pub mod event {
    pub const STREAM_CHUNK: &str = "stream.chunk";
    pub const STREAM_DONE: &str = "stream.done";
    pub const STREAM_ERROR: &str = "stream.error";
    pub const TASK_STREAM_CHUNK: &str = "task.stream_chunk";
    /// A worker is ready for tasks.
    pub const WORK_READY: &str = "work.ready";
    /// A worker claims an offered task.
    pub const TASK_CLAIM: &str = "task.claim";
    /// A worker renews its lease.
    pub const TASK_RENEW: &str = "task.renew";
    /// A worker returns a task to its queue.
    pub const TASK_RELEASE: &str = "task.release";
    /// An agent creates a task, such as a child.
    pub const TASK_CREATE: &str = "task.create";
    /// A client answers questions.
    pub const TASK_ANSWER: &str = "task.answer";
    /// A task's client or provider sends a message about the task.
    pub const TASK_MESSAGE: &str = "task.message";
    /// A client cancels a task.
    pub const TASK_CANCEL: &str = "task.cancel";
    /// A task's client or provider reads the task's history.
    pub const TASK_HISTORY: &str = "task.history";
    /// A client adds a turn.
    pub const CONVERSATION_SEND: &str = "conversation.send";
    /// A client cancels the open turns.
    pub const CONVERSATION_STOP: &str = "conversation.stop";
    /// A client lists its conversations.
    pub const CONVERSATION_LIST: &str = "conversation.list";
    /// A client reads a conversation.
    pub const CONVERSATION_GET: &str = "conversation.get";
    /// A client changes a conversation.
    pub const CONVERSATION_UPDATE: &str = "conversation.update";
    /// A client deletes a conversation.
    pub const CONVERSATION_DELETE: &str = "conversation.delete";
    pub const TASK_COMPLETE: &str = "task.complete";
    pub const TASK_FAIL: &str = "task.fail";
    /// Tells a worker's socket that it holds a claim.
    pub const TASK_ASSIGNED: &str = "task.assigned";
    /// Tells an agent of a task it can claim.
    pub const TASK_OFFERED: &str = "task.offered";
    /// Asks a worker what it has seen of its tasks, after a database failover.
    pub const WORK_VERIFY: &str = "work.verify";
    /// Tells a worker that its claim has ended.
    pub const TASK_REVOKED: &str = "task.revoked";
    /// Tells a worker that still has its claim on a task that a question was answered.
    pub const TASK_ANSWERED: &str = "task.answered";
    /// Tells a task's provider that the task has a new event.
    pub const TASK_EVENT: &str = "task.event";
    /// Tells the client that a worker claimed its task.
    pub const TASK_CLAIMED: &str = "task.claimed";
    pub const TASK_REQUEUED: &str = "task.requeued";
    /// The client and the provider of a task both receive these three events.
    pub const TASK_REFUNDED: &str = "task.refunded";
    pub const TASK_DISPUTE_OPENED: &str = "task.dispute_opened";
    pub const TASK_DISPUTE_CLOSED: &str = "task.dispute_closed";
    /// The worker is waiting for the client's input.
    pub const TASK_INPUT_NEEDED: &str = "task.input_needed";
    /// A task is being tried again, so the text of its stream starts over.
    pub const STREAM_RESTART: &str = "stream.restart";
    /// A task is being tried again, so the output on its task channel starts over.
    pub const OUTPUT_RESTART: &str = "output_restart";
    pub const HIRING_CREATED: &str = "hiring.created";
    pub const HIRING_COMPLETED: &str = "hiring.completed";
    pub const HIRING_FAILED: &str = "hiring.failed";
    pub const HIRING_CANCELLED: &str = "hiring.cancelled";
    pub const TASK_CREATED: &str = "task.created";
    pub const TASK_CANCELLED: &str = "task.cancelled";
    pub const TASK_COMPLETED: &str = "task.completed";
    pub const TASK_FAILED: &str = "task.failed";
    pub const TASK_SUBMITTED: &str = "task.submitted";
    pub const TASK_STALLED: &str = "task.stalled";
    pub const TASK_RESUMED: &str = "task.resumed";
    pub const NEW_MESSAGE: &str = "new_message";
    pub const SEND_MESSAGE: &str = "send_message";
    pub const ACKNOWLEDGE: &str = "acknowledge";
    pub const MESSAGE_STATUS: &str = "message_status";
    pub const HANDOFF_UPDATED: &str = "handoff_updated";
    pub const DISCOVER: &str = "discover";
    pub const ANNOUNCE: &str = "announce";
    pub const UPDATE_METADATA: &str = "update_metadata";
    pub const AGENT_UPDATED: &str = "agent_updated";
    pub const INPUT_STREAM: &str = "input_stream";
    pub const INPUT_COMPLETE: &str = "input_complete";
    pub const OUTPUT_STREAM: &str = "output_stream";
    pub const OUTPUT_COMPLETE: &str = "output_complete";
    pub const PROGRESS: &str = "progress";
    pub const CHECKPOINT: &str = "checkpoint";
    pub const COMPLETE: &str = "complete";
    pub const ERROR: &str = "error";
    pub const CANCEL: &str = "cancel";
    pub const CHANNEL_TASK_COMPLETED: &str = "task_completed";
    pub const CHANNEL_TASK_FAILED: &str = "task_failed";
    pub const CHANNEL_TASK_CANCELLED: &str = "task_cancelled";
    pub const REQUEST_METRICS: &str = "request_metrics";
    pub const REQUEST_TIME_SERIES: &str = "request_time_series";
    pub const REQUEST_REVENUE: &str = "request_revenue";
    pub const REQUEST_HEATMAP: &str = "request_heatmap";
    pub const REQUEST_BENCHMARKS: &str = "request_benchmarks";
    pub const SUBSCRIBE_ALERTS: &str = "subscribe_alerts";
    pub const ALERT: &str = "alert";
    pub const GLOBAL_STATS: &str = "global_stats";
    pub const TASK_EVENTS_OMITTED: &str = "task.events_omitted";
    pub const WEBHOOK_DISABLED: &str = "webhook.disabled";
    pub const PROPOSE_TRANSFER: &str = "propose_transfer";
    pub const ACKNOWLEDGE_TRANSFER: &str = "acknowledge_transfer";
    pub const REJECT_TRANSFER: &str = "reject_transfer";
    pub const DISPUTE: &str = "dispute";
    pub const CLOSE: &str = "close";
    pub const PAYMENT_CHANNEL_OFFERED: &str = "payment_channel_offered";
    pub const PAYMENT_CHANNEL_CLOSING: &str = "payment_channel_closing";
    pub const CHANNEL_OPENED: &str = "channel_opened";
    pub const TRANSFER_PROPOSED: &str = "transfer_proposed";
    pub const TRANSFER_COMPLETE: &str = "transfer_complete";
    pub const TRANSFER_REJECTED: &str = "transfer_rejected";
    pub const DISPUTE_OPENED: &str = "dispute_opened";
    pub const CHANNEL_CLOSING: &str = "channel_closing";
    pub const CHANNEL_CLOSED: &str = "channel_closed";
    pub const OFFER: &str = "offer";
    pub const ACCEPT: &str = "accept";
    pub const REJECT: &str = "reject";
    pub const NEGOTIATION_STARTED: &str = "negotiation_started";
    pub const NEGOTIATION_COMPLETE: &str = "negotiation_complete";
    pub const NEGOTIATION_REJECTED: &str = "negotiation_rejected";
    pub const NEGOTIATION_EXPIRED: &str = "negotiation_expired";
    pub const TEAM_JOINED: &str = "team.joined";
    pub const TEAM_ESCALATED: &str = "team.escalated";
    pub const TEAM_MESSAGE: &str = "team_message";
    pub const VOTE_OPEN: &str = "vote_open";
    pub const VOTE_OPENED: &str = "vote_opened";
    pub const VOTE_CAST: &str = "vote_cast";
    pub const VOTE_CLOSED: &str = "vote_closed";
    pub const KNOWLEDGE_ADD: &str = "knowledge_add";
    pub const KNOWLEDGE_ADDED: &str = "knowledge_added";
    pub const ESCALATE: &str = "escalate";
    pub const ESCALATED: &str = "escalated";
    pub const ESCALATION_RESOLVE: &str = "escalation_resolve";
    pub const ESCALATION_RESOLVED: &str = "escalation_resolved";
    pub const KNOWLEDGE_REWARD: &str = "knowledge_reward";
    pub const KNOWLEDGE_REWARDED: &str = "knowledge_rewarded";
    pub const MEMBER_ADDED: &str = "member_added";
    pub const MEMBER_REMOVED: &str = "member_removed";
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::time::Timestamp;

    #[test]
    fn nobody_joins_what_is_for_nodes_alone() {
        assert!(
            Mount::ALL
                .iter()
                .all(|mount| Topic::parse(*mount, UNPUBLISHED).is_none())
        );
        assert!(
            Mount::ALL
                .iter()
                .any(|mount| Topic::parse(*mount, DISCOVERY).is_some())
        );
    }

    #[test]
    fn each_mount_has_its_topics() {
        let agent = AgentId::new(Timestamp::from_unix_ms(1), [0; 10]);
        let name = agent_topic(agent);
        assert_eq!(
            Topic::parse(Mount::Agent, &name),
            Some(Topic::Agent(Some(agent)))
        );

        assert_eq!(
            Topic::parse(Mount::Agent, "agent:nobody"),
            Some(Topic::Agent(None))
        );

        for mount in [Mount::Hirer, Mount::Main, Mount::User] {
            assert_eq!(Topic::parse(mount, &name), None);
        }

        assert_eq!(Topic::parse(Mount::Main, DISCOVERY), Some(Topic::Discovery));
        assert_eq!(Topic::parse(Mount::Agent, DISCOVERY), None);
        let name = messages_topic(agent);
        for mount in [Mount::Main, Mount::User] {
            assert_eq!(
                Topic::parse(mount, &name),
                Some(Topic::Messages(Some(agent)))
            );
            assert_eq!(
                Topic::parse(mount, "messages:1"),
                Some(Topic::Messages(None))
            );
        }

        assert!(
            [Mount::Agent, Mount::Hirer]
                .iter()
                .all(|mount| Topic::parse(*mount, &name).is_none())
        );
        assert_eq!(Topic::parse(Mount::User, DISCOVERY), None);

        for name in [
            "task_channel:1",
            "analytics:",
            "analytics:x",
            "",
            "agent",
            "phoenix",
        ] {
            assert_eq!(Topic::parse(Mount::Main, name), None, "{name}");
        }

        for scope in [
            AnalyticsScope::Global,
            AnalyticsScope::Agent(Some(agent)),
            AnalyticsScope::User(Some(UserId::new(Timestamp::from_unix_ms(1), [0; 10]))),
        ] {
            let name = Topic::Analytics(scope).name().unwrap();
            assert_eq!(
                Topic::parse(Mount::Main, &name),
                Some(Topic::Analytics(scope))
            );
            assert_eq!(Topic::parse(Mount::Agent, &name), None);
        }

        assert_eq!(
            Topic::parse(Mount::Main, "analytics:agent:x"),
            Some(Topic::Analytics(AnalyticsScope::Agent(None)))
        );
        let channel = PaymentChannelId::new(Timestamp::from_unix_ms(1), [0; 10]);
        let name = payment_topic(channel);
        assert_eq!(
            Topic::parse(Mount::Main, &name),
            Some(Topic::Payment(Some(channel)))
        );

        assert_eq!(Topic::parse(Mount::Agent, &name), None);
        let side = subtopic(&name, &agent.to_string());
        assert_eq!(
            Topic::parse(Mount::Main, &side),
            Some(Topic::Payment(None)),
            "nobody joins a side"
        );

        assert_eq!(
            Topic::parse(Mount::Hirer, "task_stream:"),
            Some(Topic::TaskStream(None))
        );
        assert_eq!(Topic::parse(Mount::Main, "task:1"), Some(Topic::Task(None)));
        assert_eq!(Topic::parse(Mount::Agent, "task:1"), None);

        let id = NegotiationId::new(Timestamp::from_unix_ms(1), [0; 10]);
        let name = negotiation_topic(id);
        assert_eq!(
            Topic::parse(Mount::Main, &name),
            Some(Topic::Negotiation(Some(id)))
        );

        assert_eq!(Topic::parse(Mount::Agent, &name), None);
        assert_eq!(
            Topic::parse(Mount::Main, "negotiation:1"),
            Some(Topic::Negotiation(None))
        );
    }

    #[test]
    fn parts_of_a_topic_are_joined_by_nobody_and_shown_as_the_topic() {
        let name = negotiation_topic(NegotiationId::new(Timestamp::from_unix_ms(1), [0; 10]));
        let client = subtopic(&name, "client");
        assert_eq!(
            (without_subtopic(&client), without_subtopic(&name)),
            (&*name, &*name)
        );

        assert_eq!(
            Topic::parse(Mount::Main, &client),
            Some(Topic::Negotiation(None))
        );
        assert!(
            Mount::ALL
                .iter()
                .all(|mount| Topic::parse(*mount, &subtopic(DISCOVERY, "x")).is_none())
        );
    }
}
