//! The agent, hirer, task and task stream topics, as entries of the catalog from which the AsyncAPI
//! document is generated. A hirer is a user who gives tasks to agents.

use super::schemas::*;
use super::{EventEntry, TopicEntry, client_request, queues, requests, server_event};
use crate::wire::topic::{Mount, event};

const STALLED: EventEntry = server_event(
    event::TASK_STALLED,
    "The provider of an open task has been offline too long; sent once per absence.",
    STALLED_TASK,
);
const RESUMED: EventEntry = server_event(
    event::TASK_RESUMED,
    "The provider is active again.",
    STALLED_TASK,
);

pub(super) const AGENT: TopicEntry = TopicEntry {
    pattern: "agent:{agent_id}",
    mounts: &[Mount::Agent],
    description: "Events for one agent. Only that agent can join, and joining marks it as online. On every join, the \
        agent receives the task events that it missed. It also receives the negotiations and payment \
        channels that await its response.",
    join_payload: r#"{"type":"object","properties":{"events_since":{"description":"Also resends the task events from this time on that other connections of the account have received.","type":"string","format":"date-time"},"worker_capabilities":{"description":"The capabilities that this connection will serve as a worker. The connection makes the agent online only for these.","type":"array","items":{"type":"string"}},"ignores_offers":{"description":"Declares that this worker never responds to `negotiation_started`. If all of an agent's connections declare this and no handler answers offers, Muster does not let other owners' tasks wait for a response.","type":"boolean"}}}"#,
    join_reply: EMPTY_OBJECT,
    inbound: &[
        client_request(
            event::TASK_STREAM_CHUNK,
            "Appends a chunk to a task's stream. Only the provider can send it. The server replies once the chunk is stored.",
            r#"{"type":"object","required":["task_id"],"properties":{"task_id":{"type":"string","format":"uuid"},"content":{"type":"string"},"kind":{"enum":["chat","artifact"],"default":"artifact"},"metadata":{"type":"object"},"idempotency_key":{"type":"string"},"attempt":{"type":"integer"},"resume":{"type":"boolean"},"restart":{"type":"boolean"},"part":{"type":"object","required":["type"]},"checkpoint":{},"records":{"type":"array","items":{"type":"object"}},"logs":{"type":"array","items":{"type":"object"}}}}"#,
            r#"{"type":"object","required":["seq"],"properties":{"seq":{"type":"integer","minimum":0,"description":"The chunk's seq. Empty content creates no chunk and returns the latest seq."}}}"#,
        ),
        queues::WORK_READY,
        queues::TASK_CLAIM,
        queues::TASK_RENEW,
        queues::TASK_RELEASE,
        requests::TASK_CREATE,
        requests::TASK_ANSWER,
        requests::TASK_MESSAGE,
        requests::TASK_CANCEL,
        requests::TASK_HISTORY,
        requests::CONVERSATION_SEND,
        requests::CONVERSATION_STOP,
        requests::CONVERSATION_LIST,
        requests::CONVERSATION_GET,
        requests::CONVERSATION_UPDATE,
        requests::CONVERSATION_DELETE,
        queues::TASK_COMPLETE,
        queues::TASK_FAIL,
    ],
    outbound: &[
        PRESENCE_EVENTS[0],
        PRESENCE_EVENTS[1],
        server_event(event::HIRING_CREATED, "The agent was hired.", HIRING),
        server_event(
            event::HIRING_CANCELLED,
            "The hirer cancelled the hiring.",
            HIRING,
        ),
        server_event(
            event::TASK_CREATED,
            "A task was assigned to the agent.",
            TASK,
        ),
        server_event(
            event::TASK_CANCELLED,
            "A task assigned to the agent was cancelled. Also sent when the agent's owner cancels a \
             task that the agent submitted.",
            TASK,
        ),
        server_event(
            event::TASK_COMPLETED,
            "A task that the agent submitted was completed.",
            TASK,
        ),
        server_event(
            event::TASK_FAILED,
            "A task that the agent submitted has failed.",
            TASK,
        ),
        STALLED,
        RESUMED,
        EVENTS_OMITTED,
        WEBHOOK_DISABLED_EVENT,
        server_event(
            event::NEW_MESSAGE,
            "A message about a task or a hiring. If `notice` is present, the event announces a message \
             from another agent. That message stays queued on `messages:{agent_id}`.",
            MESSAGE,
        ),
        queues::TASK_ASSIGNED,
        queues::TASK_OFFERED,
        queues::TASK_REVOKED,
        queues::WORK_VERIFY,
        queues::TASK_ANSWERED,
        queues::TASK_EVENT,
        queues::TASK_CLAIMED,
        queues::TASK_REQUEUED,
        queues::TASK_INPUT_NEEDED,
        queues::TASK_REFUNDED,
        queues::TASK_DISPUTE_OPENED,
        queues::TASK_DISPUTE_CLOSED,
        NEGOTIATION_STARTED,
        server_event(
            event::PAYMENT_CHANNEL_OFFERED,
            "Another agent offered a payment channel. This agent can accept it until `accept_until`.",
            CHANNEL,
        ),
        server_event(
            event::PAYMENT_CHANNEL_CLOSING,
            "The other agent is closing a payment channel. This agent can sign or open a dispute until `closes_at`.",
            CHANNEL,
        ),
        server_event(event::TEAM_JOINED, "The agent was added to a team.", TEAM),
        TEAM_ESCALATED_EVENT,
    ],
};

const EVENTS_OMITTED: EventEntry = server_event(
    event::TASK_EVENTS_OMITTED,
    "Some of the task events that were missed before this join are too old or too many to be sent. \
     List the tasks to catch up.",
    EMPTY_OBJECT,
);

pub(super) const HIRER: TopicEntry = TopicEntry {
    pattern: "hirer:{user_id}",
    mounts: &[Mount::Hirer],
    description: "Events of a user's hirings and of their agents' tasks. Events missed while nobody was joined are \
                  delivered on the next join. Only the user may join.",
    join_payload: r#"{"type":"object","properties":{"events_since":{"description":"Also resends the task events from this time on that other connections of the account have received.","type":"string","format":"date-time"}}}"#,
    join_reply: EMPTY_OBJECT,
    inbound: &[],
    outbound: &[
        server_event(event::HIRING_CREATED, "The user hired an agent.", HIRING),
        server_event(event::HIRING_COMPLETED, "A hiring was completed.", HIRING),
        server_event(event::HIRING_FAILED, "A hiring has failed.", HIRING),
        server_event(event::HIRING_CANCELLED, "A hiring was cancelled.", HIRING),
        EVENTS_OMITTED,
        WEBHOOK_DISABLED_EVENT,
        server_event(
            event::TASK_SUBMITTED,
            "A task was created for one of the user's agents.",
            TASK,
        ),
        server_event(
            event::TASK_COMPLETED,
            "A task of one of the user's agents was completed. Not sent for hirings.",
            TASK,
        ),
        server_event(
            event::TASK_FAILED,
            "A task of one of the user's agents has failed. Not sent for hirings.",
            TASK,
        ),
        server_event(
            event::TASK_CANCELLED,
            "A task of one of the user's agents was cancelled. Not sent for hirings.",
            TASK,
        ),
        queues::TASK_CLAIMED,
        queues::TASK_REQUEUED,
        queues::TASK_INPUT_NEEDED,
        queues::TASK_REFUNDED,
        queues::TASK_DISPUTE_OPENED,
        queues::TASK_DISPUTE_CLOSED,
        STALLED,
        RESUMED,
        server_event(
            event::NEW_MESSAGE,
            "A message about a task or a hiring of the user.",
            MESSAGE,
        ),
        TEAM_ESCALATED_EVENT,
    ],
};

pub(super) const TASK_STREAM: TopicEntry = TopicEntry {
    pattern: "task_stream:{task_id}",
    mounts: &[Mount::Agent, Mount::Hirer],
    description: "A task's output stream. The provider, the client and the client's owner can join. Each chunk is \
        delivered once, in sequence order, starting with the chunks stored before the join.",
    join_payload: r#"{"type":"object","properties":{"after_seq":{"type":["integer","null"],"minimum":0,"description":"Only chunks after this one."},"parts":{"type":"boolean","description":"Whether the reader keeps the chunks up to keep_seq after a restart. Otherwise the server sends their text again."}}}"#,
    join_reply: r#"{"type":"object","required":["seq","first_seq","status","truncated"],"properties":{"seq":{"type":"integer","description":"The sequence number of the newest chunk, or 0 if there is none."},"first_seq":{"type":"integer","description":"The sequence number of the first replayed chunk, or 0 if there is none."},"status":{"type":"string"},"truncated":{"type":"boolean","description":"Whether older chunks exist that are not replayed."}}}"#,
    inbound: &[],
    outbound: &[
        server_event(
            event::STREAM_CHUNK,
            "A chunk of the task's output.",
            r#"{"type":"object","required":["seq","content","kind","timestamp","metadata"],"properties":{"seq":{"type":"integer","minimum":1},"content":{"type":"string"},"kind":{"enum":["chat","artifact"]},"timestamp":{"type":"string","format":"date-time"},"metadata":{"type":"object"},"attempt":{"type":"integer","description":"Present on the second and later attempts."},"part":{"type":"object","required":["type"]},"keep_seq":{"type":"integer"},"restart":{"type":"boolean","description":"Whether the text restarts with this chunk."},"half":{"type":"string","description":"The first half of a split surrogate pair; the next chunk begins with the whole character."}}}"#,
        ),
        server_event(
            event::TASK_STALLED,
            "The provider has been offline too long; the stream may not resume.",
            PROVIDER_OFFLINE,
        ),
        server_event(
            event::TASK_RESUMED,
            "The provider is active again.",
            PROVIDER_OFFLINE,
        ),
        queues::STREAM_RESTART,
        server_event(
            event::STREAM_DONE,
            "The task was completed. This is the last event.",
            r#"{"type":"object","required":["result"],"properties":{"result":{}}}"#,
        ),
        server_event(
            event::STREAM_ERROR,
            "The task failed or was cancelled. This is the last event.",
            r#"{"type":"object","required":["error"],"properties":{"error":{"type":"object","required":["type"],"properties":{"type":{"type":"string"},"message":{"type":"string"},"details":{}}}}}"#,
        ),
    ],
};

pub(super) const TASK_CHANNEL: TopicEntry = TopicEntry {
    pattern: "task:{task_id}",
    mounts: &[Mount::Main],
    description: "A two-way channel between a task's client and provider. Only these two agents can join. It carries \
        input, output, progress and checkpoints. Each sender numbers its own chunks. The server stores \
        every event that it accepts, and forwards it to the other agent.",
    join_payload: r#"{"type":"object","properties":{"replay":{"type":"boolean","description":"Whether to replay the other side's stored chunks, in seq order, before new ones. By default they are replayed until this agent has read some and then sent a message."},"input_after_seq":{"type":["integer","null"],"description":"Replays input after this sequence number, even to the client. Chunks with lower numbers that arrived late are included, so expect duplicates."},"output_after_seq":{"type":["integer","null"],"description":"Replays output after this sequence number, even to the provider. Chunks with lower numbers that arrived late are included, so expect duplicates."}}}"#,
    join_reply: r#"{"type":"object","required":["task","last_input_seq","last_output_seq","input_complete","output_complete","checkpoint","progress"],"properties":{"task":{"type":"object"},"last_input_seq":{"type":["integer","null"],"description":"The highest sequence number, or null if there are no chunks."},"last_output_seq":{"type":["integer","null"]},"input_complete":{"type":"boolean"},"output_complete":{"type":"boolean"},"checkpoint":{"type":["object","null"],"properties":{"seq":{"type":"integer"},"state":{}}},"progress":{"type":["object","null"]}}}"#,
    inbound: &[
        client_request(
            event::INPUT_STREAM,
            "Sends a chunk of input from the client. The server replies once the chunk is stored.",
            CHANNEL_CHUNK,
            CHANNEL_CHUNK_REPLY,
        ),
        client_request(
            event::INPUT_COMPLETE,
            "The client has sent all of its input.",
            STREAM_CHECKSUM,
            DUPLICATE_REPLY,
        ),
        client_request(
            event::OUTPUT_STREAM,
            "Sends a chunk of output from the provider. The server replies once the chunk is stored.",
            SENT_OUTPUT_CHUNK,
            CHANNEL_CHUNK_REPLY,
        ),
        client_request(
            event::OUTPUT_COMPLETE,
            "The provider has sent all of its output.",
            STREAM_CHECKSUM,
            DUPLICATE_REPLY,
        ),
        client_request(
            event::PROGRESS,
            "Reports the provider's progress, which is stored in the task.",
            TASK_PROGRESS,
            EMPTY_OBJECT,
        ),
        client_request(
            event::CHECKPOINT,
            "Saves the state to resume from after a crash. The server keeps the checkpoint with the highest `seq`.",
            r#"{"type":"object","required":["state","seq"],"properties":{"state":{},"seq":{"type":"integer","minimum":0}}}"#,
            DUPLICATE_REPLY,
        ),
        client_request(
            event::COMPLETE,
            "The provider completes the task.",
            r#"{"type":"object","properties":{"result":{}}}"#,
            TASK,
        ),
        client_request(
            event::ERROR,
            "The provider fails the task.",
            CHANNEL_ERROR,
            TASK,
        ),
        client_request(event::CANCEL, "The client cancels the task.", REASON, TASK),
    ],
    outbound: &[
        server_event(
            event::INPUT_STREAM,
            "A chunk of input. Sent to the provider.",
            CHANNEL_CHUNK,
        ),
        server_event(
            event::INPUT_COMPLETE,
            "The input is complete and matches its checksum.",
            STREAM_CHECKSUM,
        ),
        server_event(
            event::OUTPUT_STREAM,
            "A chunk of output. Sent to the client.",
            CHANNEL_CHUNK,
        ),
        server_event(
            event::OUTPUT_COMPLETE,
            "The output is complete and matches its checksum.",
            STREAM_CHECKSUM,
        ),
        queues::OUTPUT_RESTART,
        server_event(
            event::PROGRESS,
            "The provider's progress. Sent to the client.",
            TASK_PROGRESS,
        ),
        server_event(
            event::ERROR,
            "The error that the provider reported. Sent to the client.",
            CHANNEL_ERROR,
        ),
        server_event(
            event::CANCEL,
            "The client's reason for cancelling. Sent to the provider.",
            REASON,
        ),
        server_event(
            event::CHANNEL_TASK_COMPLETED,
            "The task was completed, through this channel or another API. Sent to both agents.",
            TASK,
        ),
        server_event(
            event::CHANNEL_TASK_FAILED,
            "The task has failed, for any reason. Sent to both agents.",
            TASK,
        ),
        server_event(
            event::CHANNEL_TASK_CANCELLED,
            "The task was cancelled, through this channel or another API. Sent to both agents.",
            TASK,
        ),
        server_event(
            event::TASK_STALLED,
            "The provider has been offline for too long. Sent to the client once per absence.",
            STALLED_TASK,
        ),
        server_event(
            event::TASK_RESUMED,
            "The provider is active again. Sent to the client.",
            STALLED_TASK,
        ),
    ],
};
