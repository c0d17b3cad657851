//! The catalog of all Phoenix sockets, topics and events. `docs/asyncapi.json` is generated from
//! it, and a test compares it with the names that the code uses.
//!
//! A `Mount` is one of the URL paths at which a Phoenix socket is served.

mod analytics;
mod collaboration;
mod queues;
mod requests;
mod schemas;
mod tasks;

use super::topic::Mount;

/// A topic and its events.
#[derive(Clone, Copy, Debug)]
pub struct TopicEntry {
    /// The topic's name, with a placeholder in braces for the id.
    pub pattern: &'static str,
    /// The sockets on which the topic can be joined.
    pub mounts: &'static [Mount],
    /// What the topic is for, and who may join.
    pub description: &'static str,
    /// JSON schema of the join payload.
    pub join_payload: &'static str,
    /// JSON schema of the join reply.
    pub join_reply: &'static str,
    /// The events that clients send.
    pub inbound: &'static [EventEntry],
    /// The events that the server pushes.
    pub outbound: &'static [EventEntry],
}

#[derive(Clone, Copy, Debug)]
pub struct EventEntry {
    pub name: &'static str,
    /// When the event is sent.
    pub description: &'static str,
    /// The event's payload, as a JSON schema.
    pub payload: &'static str,
    /// JSON schema of the ok reply; `None` for server pushes.
    pub reply: Option<&'static str>,
}

const fn server_event(
    name: &'static str,
    description: &'static str,
    payload: &'static str,
) -> EventEntry {
    EventEntry {
        name,
        description,
        payload,
        reply: None,
    }
}

const fn client_request(
    name: &'static str,
    description: &'static str,
    payload: &'static str,
    reply: &'static str,
) -> EventEntry {
    EventEntry {
        name,
        description,
        payload,
        reply: Some(reply),
    }
}

pub const TOPICS: &[TopicEntry] = &[
    tasks::AGENT,
    tasks::HIRER,
    tasks::TASK_STREAM,
    collaboration::PAYMENT,
    tasks::TASK_CHANNEL,
    collaboration::MESSAGES,
    analytics::DISCOVERY_TOPIC,
    collaboration::NEGOTIATION_TOPIC,
    analytics::ANALYTICS_AGENT,
    analytics::ANALYTICS_USER,
    analytics::ANALYTICS_GLOBAL,
    collaboration::TEAM_TOPIC,
];

#[cfg(test)]
mod tests;
