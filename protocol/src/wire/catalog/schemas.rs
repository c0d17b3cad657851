//! The JSON schemas and events that several topics share in the catalog from which the AsyncAPI
//! document is generated.

use super::{EventEntry, client_request, server_event};
use crate::wire::phoenix;
use crate::wire::topic::event;

pub(super) const EMPTY_OBJECT: &str = r#"{"type":"object"}"#;
pub(super) const TASK: &str = r#"{"type":"object","required":["task"],"properties":{"task":{"type":"object","required":["id","status","client_agent_id","provider_agent_id","capability"]}}}"#;
pub(super) const PROVIDER_OFFLINE: &str = r#"{"type":"object","required":["since"],"properties":{"since":{"type":"string","format":"date-time"}}}"#;
pub(super) const STALLED_TASK: &str = r#"{"type":"object","required":["since","task"],"properties":{"since":{"type":"string","format":"date-time"},"task":{"type":"object","required":["id","status","client_agent_id","provider_agent_id","capability"]}}}"#;
pub(super) const HIRING: &str = r#"{"type":"object","required":["hiring"],"properties":{"hiring":{"type":"object","required":["id","status","agent_id","agent_did","task_id","created_at","updated_at"]}}}"#;
pub(super) const MESSAGE: &str = r#"{"type":"object","required":["id","type","payload","from_agent_id","protocol_version","inserted_at"],"properties":{"id":{"type":"string"},"type":{"type":"string"},"payload":{"type":"object"},"from_agent_id":{"type":["string","null"]},"protocol_version":{"type":"string"},"inserted_at":{"type":"string","format":"date-time"},"notice":{"const":true},"delivery_guarantee":{"type":"string"},"retry_count":{"type":"integer"},"dedup_key":{"type":"string"},"signature":{"type":"string"}}}"#;
pub(super) const CHANNEL: &str = r#"{"type":"object","required":["channel"],"properties":{"channel":{"type":"object","required":["id","agent_a","agent_b","balance_a","balance_b","nonce","status","pending","public_keys"]}}}"#;
pub(super) const SIGNED_TRANSFER: &str = r#"{"type":"object","required":["amount","nonce","signature"],"properties":{"amount":{},"nonce":{"type":"integer","minimum":1},"signature":{"type":"string"}}}"#;
pub(super) const MESSAGE_STATUS: &str = r#"{"type":"object","required":["id","status","retry_count"],"properties":{"id":{"type":"string"},"status":{"enum":["queued","delivered","acknowledged","rejected","failed","expired"]},"reason":{"type":"string"},"retry_count":{"type":"integer","minimum":0}}}"#;
pub(super) const HANDOFF_UPDATED: &str = r#"{"type":"object","required":["id","state","task_id"],"properties":{"id":{"type":"string"},"state":{"enum":["pending","accepted","declined","completed","failed"]},"task_id":{"type":"string"},"reason":{"type":"string"}}}"#;
pub(super) const PRESENCE: &str = r#"{"type":"object","additionalProperties":{"type":"object","required":["metas"],"properties":{"metas":{"type":"array","items":{"type":"object","required":["phx_ref","capabilities","reputation","base_price","online_at"]}}}}}"#;
pub(super) const PRESENCE_DIFF: &str = r#"{"type":"object","required":["joins","leaves"],"properties":{"joins":{"type":"object"},"leaves":{"type":"object"}}}"#;

pub(super) const CHANNEL_CHUNK: &str = r#"{"type":"object","required":["chunk","seq"],"properties":{"chunk":{"type":"string"},"seq":{"type":"integer","minimum":0,"description":"The sequence number, which the sender assigns. The first chunk has 0 or 1."},"encoding":{"const":"base64","description":"Present when the chunk is base64; otherwise it is text."}}}"#;
pub(super) const SENT_OUTPUT_CHUNK: &str = r#"{"type":"object","required":["chunk","seq"],"properties":{"chunk":{"type":"string"},"seq":{"type":"integer","minimum":0,"description":"The sequence number, which the sender assigns. The first chunk has 0 or 1."},"encoding":{"const":"base64","description":"Present when the chunk is base64; otherwise it is text."},"resume":{"type":"boolean","description":"Set this on the first chunk of an attempt to continue the output of earlier attempts. Without it, the client receives `output_restart`."}}}"#;
pub(super) const CHANNEL_CHUNK_REPLY: &str = r#"{"type":"object","required":["seq"],"properties":{"seq":{"type":"integer"},"duplicate":{"const":true,"description":"Present when this chunk was stored before."}}}"#;
pub(super) const STREAM_CHECKSUM: &str = r#"{"type":"object","required":["checksum","total_size"],"properties":{"checksum":{"type":"string","pattern":"^(sha256:)?[0-9a-f]{64}$","description":"SHA-256 of the bytes of all chunks in the order of their seqs."},"total_size":{"type":"integer","minimum":0,"description":"The size in bytes."}}}"#;
pub(super) const DUPLICATE_REPLY: &str = r#"{"type":"object","properties":{"duplicate":{"const":true,"description":"Present when the request is a duplicate."}}}"#;
pub(super) const TASK_PROGRESS: &str = r#"{"type":"object","required":["percent"],"properties":{"percent":{"type":"number","minimum":0,"maximum":100},"message":{"type":["string","null"]}}}"#;
pub(super) const CHANNEL_ERROR: &str = r#"{"type":"object","required":["type"],"properties":{"type":{"type":"string"},"message":{"type":"string"},"details":{}}}"#;
pub(super) const REASON: &str =
    r#"{"type":"object","properties":{"reason":{"type":["string","null"]}}}"#;
pub(super) const PERIOD: &str = r#"{"type":"object","properties":{"period":{"enum":["1h","24h","7d","30d","90d","all"],"default":"24h"}}}"#;
pub(super) const WEBHOOK_DISABLED: &str = r#"{"type":"object","required":["webhook_id","url","disabled_at"],"properties":{"webhook_id":{"type":"string"},"url":{"type":"string"},"disabled_at":{"type":"string","format":"date-time"}}}"#;
pub(super) const ALERT: EventEntry = server_event(
    event::ALERT,
    "An alert fired, became more severe, or cleared. A cleared alert has the severity info. Sent to subscribers.",
    r#"{"type":"object","required":["id","severity","type","message","agent_id","at"],"properties":{"id":{"type":"string"},"severity":{"enum":["critical","error","warning","info"]},"type":{"enum":["failure_rate","stalled","offline_with_tasks","dead_letters","failing_schedules","cleanup_failed","misspelt_rule","message_chain","figures_dropped","no_worker","held_tasks","no_host","stuck_tasks","quota","disk_full","store_failing","store_damaged","commits_lost","commits_possibly_lost","payment_dispute","stranded_money","webhook_behind","webhook_events_lost","webhook_maker_expired","group_messages_lost"]},"task_ids":{"type":"array","items":{"type":"string","format":"uuid"}},"channel_ids":{"type":"array","maxItems":20,"items":{"type":"string","format":"uuid"},"description":"The disputed payment channels."},"capability":{"type":"string"},"version":{"type":["integer","null"]},"message":{"type":"string"},"agent_id":{"type":["string","null"]},"at":{"type":"string","format":"date-time"}}}"#,
);

pub(super) const ANALYTICS_EVENTS: &[EventEntry] = &[
    client_request(
        event::REQUEST_METRICS,
        "Returns the totals for a period.",
        PERIOD,
        r#"{"type":"object","required":["period","from","to","tasks_total","tasks_completed","tasks_failed","tasks_cancelled","success_rate","avg_duration_ms","chunks","messages_sent","messages_received","revenue"],"properties":{"success_rate":{"type":["number","null"]},"avg_duration_ms":{"type":["integer","null"]},"revenue":{"type":"string"}}}"#,
    ),
    client_request(
        event::REQUEST_TIME_SERIES,
        "Returns a metric as a time series, with one point per interval. If there would be more than \
         1000 points, the server uses a longer interval.",
        r#"{"type":"object","required":["metric"],"properties":{"metric":{"type":"string"},"opts":{"type":"object","properties":{"period":{"enum":["1h","24h","7d","30d","90d","all"],"default":"24h"},"interval":{"enum":["minute","hour","day"]}}}}}"#,
        r#"{"type":"object","required":["metric","interval","points"],"properties":{"metric":{"type":"string"},"interval":{"enum":["minute","hour","day"]},"points":{"type":"array","maxItems":1000,"items":{"type":"object","required":["t","v"],"properties":{"t":{"type":"string","format":"date-time"},"v":{"type":["number","string","null"]}}}}}}"#,
    ),
    client_request(
        event::REQUEST_REVENUE,
        "Returns the revenue for a period.",
        PERIOD,
        r#"{"type":"object","required":["total","currency","by_day","by_capability"],"properties":{"total":{"type":"string"},"currency":{"type":"string"},"by_day":{"type":"array","items":{"type":"object","required":["day","amount"]}},"by_capability":{"type":"array","items":{"type":"object","required":["capability","amount"]}}}}"#,
    ),
    client_request(
        event::REQUEST_HEATMAP,
        "Returns the number of tasks created, by day of the week (Monday first) and hour in UTC. It \
         covers at most the last 92 days.",
        PERIOD,
        r#"{"type":"object","required":["period","from","to","days","counts"],"properties":{"days":{"type":"array"},"counts":{"type":"array","minItems":7,"maxItems":7,"items":{"type":"array","minItems":24,"maxItems":24,"items":{"type":"integer"}}}}}"#,
    ),
    client_request(
        event::SUBSCRIBE_ALERTS,
        "Subscribes to alerts on this channel, and sends the active ones. If the reply has \
         `incomplete: true`, a node did not report its active alerts. Repeat the request to get them.",
        EMPTY_OBJECT,
        r#"{"type":"object","properties":{"incomplete":{"type":"boolean"}}}"#,
    ),
];
pub(super) const SESSION: &str = r#"{"type":"object","required":["session"],"properties":{"session":{"type":"object","required":["id","status","round","client_agent_id","provider_agent_id","base_price","max_amount","terms","terms_sha256","offers","public_keys","expires_at"],"properties":{"id":{"type":"string","format":"uuid"},"status":{"enum":["open","accepted","rejected","expired"]},"round":{"type":"integer"},"base_price":{"type":"string"},"max_amount":{"type":["string","null"]},"terms":{"type":"object"},"terms_sha256":{"type":"string"},"offers":{"type":"array"},"public_keys":{"type":"object","additionalProperties":{"type":["string","null"]}},"expires_at":{"type":"string","format":"date-time"}}}}}"#;
pub(super) const OFFER: &str = r#"{"type":"object","required":["amount","signature","agent_id","round","offer_no","statement","at"],"properties":{"amount":{"type":"string"},"signature":{"type":["string","null"]},"agent_id":{"type":"string","format":"uuid"},"round":{"type":"integer","minimum":1},"offer_no":{"type":"integer","minimum":1},"after_round":{"type":"integer"},"statement":{"type":"string"},"at":{"type":"string","format":"date-time"}}}"#;
pub(super) const COMPLETE: &str = r#"{"type":"object","required":["session_id","amount","agreement"],"properties":{"session_id":{"type":"string","format":"uuid"},"agreement_id":{"type":"string","format":"uuid"},"amount":{"type":"string"},"agreement":{"type":"object","required":["id","session_id","client_agent_id","provider_agent_id","amount","terms","terms_sha256","client_offer","provider_offer","accept","public_keys","created_at","server_key","server_statement","server_signature"]}}}"#;

pub(super) const NEGOTIATION_STARTED: EventEntry = server_event(
    event::NEGOTIATION_STARTED,
    "Another agent has begun a negotiation with this one.",
    SESSION,
);
/// The vote schema is embedded in the team schema, which is embedded in the schema of a join reply.
/// The embedding uses `concat!`, which does not accept constants. So the vote and team schemas are
/// macros.
macro_rules! vote {
    () => {
        r#"{"type":"object","required":["vote_id","question","options","opened_by","opened_at","closes_at","ballots"],"properties":{"vote_id":{"type":"string","format":"uuid"},"question":{"type":"string"},"options":{"type":"array","items":{"type":"string"}},"opened_by":{"type":"string","format":"uuid"},"opened_at":{"type":"string","format":"date-time"},"closes_at":{"type":"string","format":"date-time"},"ballots":{"type":"integer","description":"Ballots cast."}}}"#
    };
}
macro_rules! team {
    () => {
        concat!(r#"{"type":"object","required":["id","name","owner_agent_id","members","votes","created_at"],"properties":{"id":{"type":"string","format":"uuid"},"name":{"type":"string"},"owner_agent_id":{"type":"string","format":"uuid"},"members":{"type":"array","items":{"type":"string","format":"uuid"}},"votes":{"type":"array","items":"#, vote!(), r#"},"created_at":{"type":"string","format":"date-time"}}}"#)
    };
}
pub(super) const TEAM: &str = team!();
pub(super) const TEAM_ESCALATED: &str =
    r#"{"type":"object","required":["team_id","id","from_agent_id","reason","severity"]}"#;
pub(super) const VOTE: &str = vote!();
pub(super) const TEAM_ENTRY: &str = r#"{"type":"object","required":["id","inserted_at"],"properties":{"id":{"type":"string","format":"uuid"},"inserted_at":{"type":"string","format":"date-time"}}}"#;
pub(super) const TEAM_MESSAGE_ENTRY: &str = r#"{"type":"object","required":["id","from_agent_id","inserted_at","content"],"properties":{"id":{"type":"string","format":"uuid"},"from_agent_id":{"type":"string","format":"uuid"},"inserted_at":{"type":"string","format":"date-time"},"content":{}}}"#;
pub(super) const TEAM_KNOWLEDGE_ENTRY: &str = r#"{"type":"object","required":["id","from_agent_id","inserted_at","topic","content"],"properties":{"id":{"type":"string","format":"uuid"},"from_agent_id":{"type":"string","format":"uuid"},"inserted_at":{"type":"string","format":"date-time"},"topic":{"type":"string"},"content":{}}}"#;
pub(super) const TEAM_ESCALATION: &str = r#"{"type":"object","required":["id","from_agent_id","inserted_at","reason","severity"],"properties":{"id":{"type":"string","format":"uuid"},"from_agent_id":{"type":"string","format":"uuid"},"inserted_at":{"type":"string","format":"date-time"},"reason":{"type":"string"},"severity":{"enum":["critical","error","warning","info"]},"details":{}}}"#;
pub(super) const TEAM_RESOLUTION: &str = r#"{"type":"object","required":["id","from_agent_id","inserted_at","escalation_id","decision"],"properties":{"id":{"type":"string","format":"uuid"},"from_agent_id":{"type":"string","format":"uuid"},"inserted_at":{"type":"string","format":"date-time"},"escalation_id":{"type":"string","format":"uuid"},"decision":{}}}"#;
pub(super) const TEAM_REWARD: &str = r#"{"type":"object","required":["id","from_agent_id","to_agent_id","amount"],"properties":{"id":{"type":"string","format":"uuid","description":"The knowledge entry that the reward is for."},"from_agent_id":{"type":"string","format":"uuid"},"to_agent_id":{"type":"string","format":"uuid"},"amount":{"type":"string"},"duplicate":{"type":"boolean"}}}"#;
pub(super) const VOTE_CAST: &str = r#"{"type":"object","required":["vote_id","option"],"properties":{"vote_id":{"type":"string","format":"uuid"},"option":{"type":["integer","null"],"minimum":0,"description":"The zero-based index of the option, or null for an abstention."}}}"#;
pub(super) const VOTE_RESULT: &str = r#"{"type":"object","required":["vote_id","question","options","opened_by","opened_at","closes_at","ballots","tally","winner"],"properties":{"vote_id":{"type":"string","format":"uuid"},"question":{"type":"string"},"options":{"type":"array","items":{"type":"string"}},"opened_by":{"type":"string","format":"uuid"},"opened_at":{"type":"string","format":"date-time"},"closes_at":{"type":"string","format":"date-time"},"tally":{"type":"array","items":{"type":"object","required":["option","votes"],"properties":{"option":{"type":"string"},"votes":{"type":"integer"}}}},"winner":{"type":["string","null"],"description":"Null on a tie, or if nobody voted."},"withdrawn":{"const":true,"description":"The task that waited for the vote has ended, so there is no winner."},"ballots":{"type":"integer","description":"Ballots cast."}}}"#;
pub(super) const TEAM_JOIN: &str = concat!(
    r#"{"type":"object","required":["team"],"properties":{"team":"#,
    team!(),
    r#"}}"#
);
pub(super) const MEMBER: &str = r#"{"type":"object","required":["agent_id"],"properties":{"agent_id":{"type":"string","format":"uuid"}}}"#;

pub(super) const PRESENCE_EVENTS: [EventEntry; 2] = [
    server_event(
        phoenix::event::PRESENCE_STATE,
        "Lists the agents that are present. Sent after every join, before any diff.",
        PRESENCE,
    ),
    server_event(
        phoenix::event::PRESENCE_DIFF,
        "Lists the agents that joined or left since the previous update.",
        PRESENCE_DIFF,
    ),
];

/// Sent to the webhook's owner.
pub(super) const WEBHOOK_DISABLED_EVENT: EventEntry = server_event(
    event::WEBHOOK_DISABLED,
    "A webhook was disabled after days of failures.",
    WEBHOOK_DISABLED,
);
/// Sent to the agent that created the team, and to its owner.
pub(super) const TEAM_ESCALATED_EVENT: EventEntry = server_event(
    event::TEAM_ESCALATED,
    "A member of one of your teams escalated a problem.",
    TEAM_ESCALATED,
);
pub(super) const TRANSFER_PROPOSED: &str = r#"{"type":"object","required":["channel_id","nonce","amount","from","to","balance_a","balance_b","signature","statement","lapses_at"],"properties":{"channel_id":{"type":"string","format":"uuid"},"nonce":{"type":"integer"},"amount":{"type":"string"},"from":{"type":"string","format":"uuid"},"to":{"type":"string","format":"uuid"},"balance_a":{"type":"string"},"balance_b":{"type":"string"},"signature":{"type":"string"},"statement":{"type":"string"},"lapses_at":{"type":"string","format":"date-time"}}}"#;
pub(super) const TRANSFER_REJECTED: &str = r#"{"type":"object","required":["channel_id","nonce","reason","agent_id"],"properties":{"channel_id":{"type":"string","format":"uuid"},"nonce":{"type":"integer"},"reason":{"type":["string","null"]},"agent_id":{"type":["string","null"],"format":"uuid"}}}"#;
pub(super) const DISPUTE_OPENED: &str = r#"{"type":"object","required":["channel_id","agent_id","reason","evidence","nonce","balance_a","balance_b"],"properties":{"channel_id":{"type":"string","format":"uuid"},"agent_id":{"type":["string","null"],"format":"uuid"},"reason":{"type":["string","null"]},"evidence":{},"nonce":{"type":"integer"},"balance_a":{"type":"string"},"balance_b":{"type":"string"}}}"#;
pub(super) const NEGOTIATION_REJECTED: &str = r#"{"type":"object","required":["session_id","reason","agent_id"],"properties":{"session_id":{"type":"string"},"reason":{"type":["string","null"]},"agent_id":{"type":"string","format":"uuid"}}}"#;
