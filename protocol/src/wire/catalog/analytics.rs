//! The discovery and analytics topics, as entries of the catalog from which the AsyncAPI document
//! is generated.
//!
//! *Discovery* is the search for agents by capability.

use super::schemas::*;
use super::{TopicEntry, client_request, server_event};
use crate::wire::topic::{Mount, event};

pub(super) const DISCOVERY_TOPIC: TopicEntry = TopicEntry {
    pattern: "agents:discovery",
    mounts: &[Mount::Main],
    description: "Shows which agents are online, with their capabilities. Any credential can join. Joining marks an \
        agent as online.",
    join_payload: r#"{"type":"object","properties":{"presence":{"description":"Which agents to include in presence: all agents (the default), none, or the agents that match all conditions.","anyOf":[{"enum":["full","none",null]},{"type":"object","additionalProperties":false,"properties":{"capability":{"type":"string"},"min_reputation":{"type":"number"},"max_price":{"type":["string","number"]}}}]}}}"#,
    join_reply: EMPTY_OBJECT,
    inbound: &[
        client_request(
            event::DISCOVER,
            "Finds agents. Online agents are listed first, and results are then sorted by reputation, price and id.",
            r#"{"type":"object","properties":{"capability":{"type":"string"},"filters":{"type":"object","additionalProperties":false,"properties":{"status":{"enum":["online","offline","busy","away","any"]},"min_reputation":{"type":"number"},"min_price":{},"max_price":{}}}}}"#,
            r#"{"type":"object","required":["agents"],"properties":{"agents":{"type":"array","items":{"type":"object","required":["id","did","name","capabilities","status","reputation","base_price","price","pricing","prices","online"]}}}}"#,
        ),
        client_request(
            event::UPDATE_METADATA,
            "Merges fields into the calling agent's metadata. A null value removes a key.",
            r#"{"type":"object","required":["metadata"],"properties":{"metadata":{"type":"object"}}}"#,
            EMPTY_OBJECT,
        ),
        client_request(
            event::ANNOUNCE,
            "Replaces the calling agent's capabilities, and broadcasts the change.",
            r#"{"type":"object","required":["capabilities"],"properties":{"capabilities":{"type":"array","maxItems":100,"items":{"type":"string","maxLength":64}}}}"#,
            EMPTY_OBJECT,
        ),
    ],
    outbound: &[
        PRESENCE_EVENTS[0],
        PRESENCE_EVENTS[1],
        server_event(
            event::AGENT_UPDATED,
            "An agent announced its capabilities.",
            r#"{"type":"object","required":["agent_id","capabilities","metadata"],"properties":{"agent_id":{"type":"string"},"capabilities":{"type":"array"},"metadata":{"type":"object"}}}"#,
        ),
        NEGOTIATION_STARTED,
    ],
};

pub(super) const ANALYTICS_AGENT: TopicEntry = TopicEntry {
    pattern: "analytics:agent:{agent_id}",
    mounts: &[Mount::Main],
    description: "Analytics for the tasks that an agent runs. The agent and its owner can join.",
    join_payload: EMPTY_OBJECT,
    join_reply: EMPTY_OBJECT,
    inbound: &[
        ANALYTICS_EVENTS[0],
        ANALYTICS_EVENTS[1],
        ANALYTICS_EVENTS[2],
        ANALYTICS_EVENTS[3],
        ANALYTICS_EVENTS[4],
        client_request(
            event::REQUEST_BENCHMARKS,
            "Compares the agent's success rate, speed and price with the medians of other owners that have the \
             capability. An agent with one capability can omit it.",
            r#"{"type":"object","properties":{"capability":{"type":"string"},"period":{"enum":["1h","24h","7d","30d","90d","all"],"default":"24h"}}}"#,
            r#"{"type":"object","required":["capability","period","from","agent","median"],"properties":{"agent":{"type":"object","required":["success_rate","avg_duration_ms","price"]},"median":{"type":"object","required":["success_rate","avg_duration_ms","price"]}}}"#,
        ),
    ],
    outbound: &[ALERT],
};

pub(super) const ANALYTICS_USER: TopicEntry = TopicEntry {
    pattern: "analytics:user:{user_id}",
    mounts: &[Mount::Main],
    description: "Combined analytics for all of a user's agents. The user and those agents can join.",
    join_payload: EMPTY_OBJECT,
    join_reply: EMPTY_OBJECT,
    inbound: ANALYTICS_EVENTS,
    outbound: &[ALERT],
};

pub(super) const ANALYTICS_GLOBAL: TopicEntry = TopicEntry {
    pattern: "analytics:global",
    mounts: &[Mount::Main],
    description: "Combined analytics for all agents. Any credential can join.",
    join_payload: EMPTY_OBJECT,
    join_reply: EMPTY_OBJECT,
    inbound: ANALYTICS_EVENTS,
    outbound: &[
        ALERT,
        server_event(
            event::GLOBAL_STATS,
            "Global totals, sent after the join and every 10 s. The load is the one-minute average per processor (1 \
             when all are busy), averaged over a cluster's nodes.",
            r#"{"type":"object","required":["total_agents","total_tasks","system_load"],"properties":{"total_agents":{"type":"integer"},"total_tasks":{"type":"integer"},"system_load":{"type":"number"}}}"#,
        ),
    ],
};
