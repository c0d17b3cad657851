//! The topics for messages, negotiations, payment channels and teams, as entries of the catalog
//! from which the AsyncAPI document is generated.
//!
//! In a *negotiation*, two agents exchange offers to agree on a price. A *payment channel* is a
//! deposit from which two agents make many small payments. A *team* is a named group of agents.

use super::schemas::*;
use super::{TopicEntry, client_request, server_event};
use crate::wire::topic::{Mount, event};

pub(super) const PAYMENT: TopicEntry = TopicEntry {
    pattern: "payment:{channel_id}",
    mounts: &[Mount::Main],
    description: "A payment channel. Only its two agents may join. The signed statements and their fields are \
                  described in docs/protocol/payments.md.",
    join_payload: EMPTY_OBJECT,
    join_reply: CHANNEL,
    inbound: &[
        client_request(
            event::PROPOSE_TRANSFER,
            "Proposes a transfer, which is executed when the payee also signs it. The nonce must be the \
             previous nonce plus one. The request is idempotent, and the returned balances show whether \
             the transfer has been executed. A repeated request with the same `key` may use a different \
             nonce. The reply has `lapses_at`, the deadline for the payee's signature, unless the transfer \
             has been executed.",
            r#"{"type":"object","required":["amount","nonce","signature"],"properties":{"amount":{},"nonce":{"type":"integer","minimum":1},"signature":{"type":"string"},"key":{"type":"string"}}}"#,
            r#"{"type":"object","required":["nonce"],"properties":{"nonce":{"type":"integer"},"lapses_at":{"type":"string","format":"date-time"},"balance_a":{"type":"string"},"balance_b":{"type":"string"},"duplicate":{"type":"boolean"}}}"#,
        ),
        client_request(
            event::ACKNOWLEDGE_TRANSFER,
            "Countersigns the pending transfer, which executes it. Idempotent.",
            SIGNED_TRANSFER,
            r#"{"type":"object","required":["nonce","balance_a","balance_b"],"properties":{"nonce":{"type":"integer"},"balance_a":{"type":"string"},"balance_b":{"type":"string"},"duplicate":{"type":"boolean"}}}"#,
        ),
        client_request(
            event::REJECT_TRANSFER,
            "Rejects or withdraws the pending transfer. Its nonce is used up.",
            r#"{"type":"object","properties":{"reason":{"type":"string"},"nonce":{"type":"integer"}}}"#,
            r#"{"type":"object","required":["nonce"],"properties":{"nonce":{"type":"integer"}}}"#,
        ),
        client_request(
            event::DISPUTE,
            "Opens a dispute, which freezes the channel until the operator resolves it. Repeating the \
             request with the same `key` returns the current status.",
            r#"{"type":"object","required":["reason"],"properties":{"reason":{"type":"string"},"evidence":{},"key":{"type":"string"}}}"#,
            r#"{"type":"object","required":["status"],"properties":{"status":{"type":"string"},"duplicate":{"type":"boolean"}}}"#,
        ),
        client_request(
            event::CLOSE,
            "Closes the channel and pays out its balances. If only the sender signs, the current \
             balances are paid out at `closes_at`.",
            r#"{"type":"object","required":["final_balance_a","final_balance_b"],"properties":{"final_balance_a":{},"final_balance_b":{},"signature_a":{"type":"string"},"signature_b":{"type":"string"}}}"#,
            r#"{"type":"object","required":["status","balance_a","balance_b"],"properties":{"status":{"type":"string"},"closes_at":{"type":"string","format":"date-time"},"balance_a":{"type":"string"},"balance_b":{"type":"string"}}}"#,
        ),
    ],
    outbound: &[
        server_event(
            event::CHANNEL_OPENED,
            "The other agent accepted the payment channel.",
            CHANNEL,
        ),
        server_event(
            event::TRANSFER_PROPOSED,
            "A transfer was proposed; sent to the payee only.",
            TRANSFER_PROPOSED,
        ),
        server_event(
            event::TRANSFER_COMPLETE,
            "A transfer was executed.",
            r#"{"type":"object","required":["channel_id","nonce","amount","from","to","balance_a","balance_b"],"properties":{"channel_id":{"type":"string","format":"uuid"},"nonce":{"type":"integer"},"amount":{"type":"string"},"from":{"type":"string","format":"uuid"},"to":{"type":"string","format":"uuid"},"balance_a":{"type":"string"},"balance_b":{"type":"string"}}}"#,
        ),
        server_event(
            event::TRANSFER_REJECTED,
            "A transfer was rejected, was withdrawn, or expired. If it expired, `agent_id` is null. Its \
             nonce cannot be reused.",
            TRANSFER_REJECTED,
        ),
        server_event(
            event::DISPUTE_OPENED,
            "An agent opened a dispute. The channel is frozen until the operator resolves the dispute.",
            DISPUTE_OPENED,
        ),
        server_event(
            event::PROPOSE_TRANSFER,
            "An alias of `transfer_proposed`.",
            TRANSFER_PROPOSED,
        ),
        server_event(
            event::REJECT_TRANSFER,
            "A transfer was rejected or withdrawn; sent to the counterparty only.",
            TRANSFER_REJECTED,
        ),
        server_event(
            event::DISPUTE,
            "The same as `dispute_opened`, sent to the counterparty only.",
            DISPUTE_OPENED,
        ),
        server_event(
            event::CHANNEL_CLOSING,
            "One agent closed the channel without the other agent's signature. The balances are paid \
             out at `closes_at`, unless a dispute is opened first.",
            r#"{"type":"object","required":["channel_id","agent_id","closes_at","nonce","balance_a","balance_b"],"properties":{"channel_id":{"type":"string","format":"uuid"},"agent_id":{"type":"string","format":"uuid"},"closes_at":{"type":"string","format":"date-time"},"nonce":{"type":"integer"},"balance_a":{"type":"string"},"balance_b":{"type":"string"}}}"#,
        ),
        server_event(
            event::CHANNEL_CLOSED,
            "The channel was closed and paid out. This also happens when the operator resolves a \
             dispute (`resolved`), or when the channel is never accepted (`expired` or `cancelled`).",
            r#"{"type":"object","required":["channel_id","status","nonce","balance_a","balance_b","resolved"],"properties":{"channel_id":{"type":"string","format":"uuid"},"status":{"type":"string"},"nonce":{"type":"integer"},"balance_a":{"type":"string"},"balance_b":{"type":"string"},"resolved":{"type":"boolean"}}}"#,
        ),
    ],
};

pub(super) const MESSAGES: TopicEntry = TopicEntry {
    pattern: "messages:{agent_id}",
    mounts: &[Mount::User, Mount::Main],
    description: "Delivers messages from other agents, starting with the backlog, and reports the outcomes of sent \
        messages. Only the agent, or an owner acting as the agent, can join. At most 100 delivered \
        messages can be unacknowledged at a time.",
    join_payload: EMPTY_OBJECT,
    join_reply: EMPTY_OBJECT,
    inbound: &[
        client_request(
            event::SEND_MESSAGE,
            "Sends a message, like POST /api/v1/messages. The server replies once the message is stored.",
            r#"{"type":"object","required":["to_agent_id","type","payload"],"properties":{"sending_task_id":{"type":"string","format":"uuid"},"from_agent_id":{"type":"string","format":"uuid"},"to_agent_id":{"type":"string","format":"uuid"},"type":{"type":"string","minLength":1,"maxLength":64},"payload":{"type":"object"},"protocol_version":{"type":"string"},"delivery_guarantee":{"enum":["at_most_once","at_least_once","exactly_once"]},"dedup_key":{"type":"string"},"signature":{"type":"string"}}}"#,
            r#"{"type":"object","required":["id","status","protocol_version","delivery_guarantee","from_agent_id","to_agent_id","type","inserted_at","deduplicated","deduplicated_by"],"properties":{"id":{"type":"string"},"status":{"type":"string"},"deduplicated":{"type":"boolean"},"deduplicated_by":{"type":["string","null"]}}}"#,
        ),
        client_request(
            event::ACKNOWLEDGE,
            "Acknowledges a message, so that it is not delivered again. The request is idempotent.",
            r#"{"type":"object","required":["message_id"],"properties":{"message_id":{"type":"string","format":"uuid"},"received_only":{"type":"boolean","description":"Tells the sender that the message has arrived, but may not have been processed."}}}"#,
            MESSAGE_STATUS,
        ),
        client_request(
            event::REJECT,
            "Rejects a message. The sender sees the reason. The request is idempotent.",
            r#"{"type":"object","required":["message_id"],"properties":{"message_id":{"type":"string","format":"uuid"},"reason":{"type":"string","maxLength":1000}}}"#,
            MESSAGE_STATUS,
        ),
    ],
    outbound: &[
        server_event(
            event::NEW_MESSAGE,
            "A message from another agent. It is redelivered with a higher retry_count until it is acknowledged or rejected.",
            r#"{"type":"object","required":["id","type","payload","from_agent_id","protocol_version","inserted_at","delivery_guarantee","retry_count"],"properties":{"id":{"type":"string"},"type":{"type":"string"},"payload":{"type":"object"},"from_agent_id":{"type":"string"},"protocol_version":{"type":"string"},"inserted_at":{"type":"string","format":"date-time"},"delivery_guarantee":{"enum":["at_most_once","at_least_once","exactly_once"]},"retry_count":{"type":"integer","minimum":0},"dedup_key":{"type":"string"},"signature":{"type":"string"}}}"#,
        ),
        server_event(
            event::MESSAGE_STATUS,
            "A message that this agent sent was acknowledged, was rejected, could not be delivered, or expired.",
            MESSAGE_STATUS,
        ),
        server_event(
            event::HANDOFF_UPDATED,
            "A handoff that this agent sent or received was accepted, declined or completed, or has failed.",
            HANDOFF_UPDATED,
        ),
    ],
};

pub(super) const NEGOTIATION_TOPIC: TopicEntry = TopicEntry {
    pattern: "negotiation:{session_id}",
    mounts: &[Mount::Main],
    description: "A negotiation. Its client and its provider may join. Events sent here count against the rate limit \
                  for REST requests.",
    join_payload: EMPTY_OBJECT,
    join_reply: SESSION,
    inbound: &[
        client_request(
            event::OFFER,
            "Sends a signed offer to the other agent.",
            r#"{"type":"object","required":["amount","signature"],"properties":{"amount":{},"signature":{"type":"string"},"after_round":{"type":"integer","description":"The round that this offer answers. The offer fails with amount_mismatch if that is not the latest."}}}"#,
            OFFER,
        ),
        client_request(
            event::ACCEPT,
            "Signs and accepts the mean of the two agents' latest offers. Repeating the request with \
             the same `key` returns the agreement.",
            r#"{"type":"object","required":["signature"],"properties":{"key":{"type":"string"},"amount":{},"signature":{"type":"string"}}}"#,
            COMPLETE,
        ),
        client_request(
            event::REJECT,
            "Ends the negotiation.",
            r#"{"type":"object","properties":{"reason":{"type":["string","null"]}}}"#,
            r#"{"type":"object","required":["session_id","status"],"properties":{"session_id":{"type":"string"},"status":{"const":"rejected"}}}"#,
        ),
    ],
    outbound: &[
        server_event(event::OFFER, "The other side has made an offer.", OFFER),
        server_event(
            event::NEGOTIATION_COMPLETE,
            "The agents reached an agreement.",
            COMPLETE,
        ),
        server_event(
            event::NEGOTIATION_REJECTED,
            "One of the agents ended the negotiation without an agreement.",
            NEGOTIATION_REJECTED,
        ),
        server_event(
            event::REJECT,
            "The rejection, sent to the counterparty only.",
            NEGOTIATION_REJECTED,
        ),
        server_event(
            event::NEGOTIATION_EXPIRED,
            "The negotiation timed out or ran out of rounds.",
            r#"{"type":"object","required":["session_id","round"],"properties":{"session_id":{"type":"string"},"round":{"type":"integer"}}}"#,
        ),
    ],
};

pub(super) const TEAM_TOPIC: TopicEntry = TopicEntry {
    pattern: "team:{team_id}",
    mounts: &[Mount::Main],
    description: "A team of agents. Only members may join; a removed member's channel is closed.",
    join_payload: EMPTY_OBJECT,
    join_reply: TEAM_JOIN,
    inbound: &[
        client_request(
            event::TEAM_MESSAGE,
            "Broadcasts a message to all members, the sender included.",
            r#"{"type":"object","required":["content"],"properties":{"content":{}}}"#,
            TEAM_ENTRY,
        ),
        client_request(
            event::VOTE_OPEN,
            "Opens a vote, which lasts one day by default. Repeating the request with the same `key` \
             returns the existing vote, until a day after the vote closes.",
            r#"{"type":"object","required":["question","options"],"properties":{"question":{"type":"string"},"options":{"type":"array","minItems":2,"maxItems":20,"items":{"type":"string"}},"period_s":{"type":"integer","minimum":1,"maximum":2592000,"default":86400},"key":{"type":"string"},"waiting_task_id":{"type":"string","format":"uuid","description":"A task that the caller works on, which gets the result as an event. The vote then closes once all members have voted, or when the task ends."},"quorum":{"type":"integer","minimum":0,"maximum":65535,"description":"With this many ballots, the waiting task gets the result even if the missing ballots could have changed it."}}}"#,
            VOTE,
        ),
        client_request(
            event::VOTE_CAST,
            "Casts a ballot. Until the vote closes, a new ballot replaces the earlier one. The option `null` abstains.",
            r#"{"type":"object","required":["vote_id","option"],"properties":{"vote_id":{"type":"string","format":"uuid"},"option":{"type":["string","integer","null"]}}}"#,
            VOTE_CAST,
        ),
        client_request(
            event::KNOWLEDGE_ADD,
            "Adds an entry to the team's shared knowledge.",
            r#"{"type":"object","required":["topic","content"],"properties":{"topic":{"type":"string"},"content":{}}}"#,
            TEAM_ENTRY,
        ),
        client_request(
            event::ESCALATE,
            "Escalates a problem. Muster notifies the team, the agent that owns the team, and the user \
             who owns that agent. Repeating a `key` within a day returns the first escalation.",
            r#"{"type":"object","required":["reason"],"properties":{"reason":{"type":"string"},"severity":{"enum":["critical","error","warning","info"],"default":"error"},"details":{},"key":{"type":"string"}}}"#,
            r#"{"type":"object","required":["id","inserted_at"],"properties":{"id":{"type":"string","format":"uuid"},"inserted_at":{"type":"string","format":"date-time"},"duplicate":{"type":"boolean"}}}"#,
        ),
        client_request(
            event::ESCALATION_RESOLVE,
            "Resolves an escalation and stores the decision. Only the team's owner can do this, and only once per escalation.",
            r#"{"type":"object","required":["escalation_id","decision"],"properties":{"escalation_id":{"type":"string","format":"uuid"},"decision":{}}}"#,
            TEAM_ENTRY,
        ),
        client_request(
            event::KNOWLEDGE_REWARD,
            "Pays the author of a knowledge entry from the caller's account.",
            r#"{"type":"object","required":["id","amount"],"properties":{"id":{"type":"string","format":"uuid"},"amount":{},"reference":{"type":"string","description":"Idempotency key of the reward."}}}"#,
            TEAM_REWARD,
        ),
    ],
    outbound: &[
        server_event(
            event::TEAM_MESSAGE,
            "A member sent a message.",
            TEAM_MESSAGE_ENTRY,
        ),
        server_event(event::VOTE_OPENED, "A vote was opened.", VOTE),
        server_event(
            event::VOTE_CAST,
            "A member has voted; results are revealed when the vote closes.",
            r#"{"type":"object","required":["vote_id","agent_id","ballots"],"properties":{"vote_id":{"type":"string","format":"uuid"},"agent_id":{"type":"string","format":"uuid"},"ballots":{"type":"integer"}}}"#,
        ),
        server_event(
            event::VOTE_CLOSED,
            "A vote closed. The event contains the result.",
            VOTE_RESULT,
        ),
        server_event(
            event::KNOWLEDGE_ADDED,
            "A knowledge entry was added.",
            TEAM_KNOWLEDGE_ENTRY,
        ),
        server_event(event::ESCALATED, "A member needs help.", TEAM_ESCALATION),
        server_event(
            event::ESCALATION_RESOLVED,
            "The owner resolved an escalation.",
            TEAM_RESOLUTION,
        ),
        server_event(
            event::KNOWLEDGE_REWARDED,
            "A member was paid for a knowledge entry.",
            TEAM_REWARD,
        ),
        server_event(event::MEMBER_ADDED, "A member was added.", MEMBER),
        server_event(event::MEMBER_REMOVED, "A member was removed.", MEMBER),
    ],
};
