//! Catalog entries for the agent, hirer, task and task stream topics.

use super::schemas::*;
use super::{EventEntry, TopicEntry, asked, pushed, queues, requests};
use crate::wire::topic::{Mount, event};

const STALLED: EventEntry = pushed(
    event::TASK_STALLED,
    "The provider of an open task has been offline too long; sent once per absence.",
    STALL,
);
const RESUMED: EventEntry = pushed(event::TASK_RESUMED, "The provider is active again.", STALL);

pub(super) const AGENT: TopicEntry = TopicEntry {
    pattern: "agent:{agent_id}",
    mounts: &[Mount::Agent],
    description: "An agent's own events. Only the agent may join, which marks it online. Task events that it missed \
                  are delivered when it rejoins. Every join also gets the negotiations and payment channels that wait for \
                  its answer.",
    join: NOTHING,
    joined: NOTHING,
    inbound: &[
        asked(
            event::TASK_STREAM_CHUNK,
            "Emits a chunk of a task, as its provider. Answered when the chunk is durable.",
            r#"{"type":"object","required":["task_id"],"properties":{"task_id":{"type":"string","format":"uuid"},"content":{"type":"string"},"kind":{"enum":["chat","artifact"],"default":"artifact"},"metadata":{"type":"object"},"idempotency_key":{"type":"string"},"attempt":{"type":"integer"},"resume":{"type":"boolean"},"part":{"type":"object","required":["type"]},"checkpoint":{},"records":{"type":"array","items":{"type":"object"}},"logs":{"type":"array","items":{"type":"object"}}}}"#,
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
        pushed(event::HIRING_CREATED, "The agent was hired.", HIRING),
        pushed(event::HIRING_CANCELLED, "The hirer withdrew.", HIRING),
        pushed(event::TASK_CREATED, "The agent was given a task.", TASK),
        pushed(
            event::TASK_CANCELLED,
            "A task assigned to the agent was cancelled, or its owner cancelled one that it created.",
            TASK,
        ),
        pushed(event::TASK_COMPLETED, "A task that the agent gave was completed.", TASK),
        pushed(event::TASK_FAILED, "A task that the agent gave has failed.", TASK),
        STALLED,
        RESUMED,
        WEBHOOK_GIVEN_UP,
        pushed(
            event::NEW_MESSAGE,
            "A message about a task or a hiring. With `notice`, a new message from another agent, which also stays \
             queued on `messages:{agent_id}`.",
            MESSAGE,
        ),
        queues::TASK_ASSIGNED,
        queues::TASK_OFFERED,
        queues::TASK_REVOKED,
        queues::TASK_ANSWERED,
        queues::TASK_EVENT,
        queues::TASK_CLAIMED,
        queues::TASK_REQUEUED,
        queues::TASK_INPUT_NEEDED,
        NEGOTIATION_STARTED,
        pushed(
            event::PAYMENT_CHANNEL_OFFERED,
            "A payment channel waits for this agent's acceptance until its `accept_until`.",
            CHANNEL,
        ),
        pushed(
            event::PAYMENT_CHANNEL_CLOSING,
            "The other side is closing a payment channel alone. This agent can sign or dispute until its `closes_at`.",
            CHANNEL,
        ),
        pushed(event::TEAM_JOINED, "The agent was taken into a team.", TEAM),
        TEAM_NEEDS_HELP,
    ],
};

pub(super) const HIRER: TopicEntry = TopicEntry {
    pattern: "hirer:{user_id}",
    mounts: &[Mount::Hirer],
    description: "Events of a user's hirings and of their agents' tasks. Events missed while nobody was joined are \
                  delivered on the next join. Only the user may join.",
    join: NOTHING,
    joined: NOTHING,
    inbound: &[],
    outbound: &[
        pushed(event::HIRING_CREATED, "The user hired an agent.", HIRING),
        pushed(event::HIRING_COMPLETED, "A hiring was completed.", HIRING),
        pushed(event::HIRING_FAILED, "A hiring has failed.", HIRING),
        pushed(event::HIRING_CANCELLED, "A hiring was withdrawn.", HIRING),
        WEBHOOK_GIVEN_UP,
        pushed(event::TASK_SUBMITTED, "A task was created for one of the user's agents.", TASK),
        pushed(
            event::TASK_COMPLETED,
            "A task of one of the user's agents, which is no hiring, was completed.",
            TASK,
        ),
        pushed(event::TASK_FAILED, "Such a task has failed.", TASK),
        pushed(event::TASK_CANCELLED, "Such a task was withdrawn.", TASK),
        queues::TASK_CLAIMED,
        queues::TASK_REQUEUED,
        queues::TASK_INPUT_NEEDED,
        STALLED,
        RESUMED,
        pushed(event::NEW_MESSAGE, "A message about a task or a hiring of the user.", MESSAGE),
        TEAM_NEEDS_HELP,
    ],
};

pub(super) const TASK_STREAM: TopicEntry = TopicEntry {
    pattern: "task_stream:{task_id}",
    mounts: &[Mount::Agent, Mount::Hirer],
    description: "A task's output. Its provider and client join, and the user who owns the client. Chunks come in \
                  strict order of seq, each once, those from before the join first.",
    join: r#"{"type":"object","properties":{"after_seq":{"type":["integer","null"],"minimum":0,"description":"Only chunks after this one."},"parts":{"type":"boolean","description":"Whether the reader keeps what a restart keeps. Otherwise that text is sent again."}}}"#,
    joined: r#"{"type":"object","required":["seq","first_seq","status","truncated"],"properties":{"seq":{"type":"integer","description":"Newest chunk; 0 when there is none."},"first_seq":{"type":"integer","description":"First chunk that is replayed; 0 when there is none."},"status":{"type":"string"},"truncated":{"type":"boolean","description":"Whether older chunks exist that are not replayed."}}}"#,
    inbound: &[],
    outbound: &[
        pushed(
            event::STREAM_CHUNK,
            "A chunk.",
            r#"{"type":"object","required":["seq","content","kind","timestamp","metadata"],"properties":{"seq":{"type":"integer","minimum":1},"content":{"type":"string"},"kind":{"enum":["chat","artifact"]},"timestamp":{"type":"string","format":"date-time"},"metadata":{"type":"object"},"attempt":{"type":"integer","description":"From the second attempt on."},"part":{"type":"object","required":["type"]},"keep_seq":{"type":"integer"},"restart":{"type":"boolean","description":"Whether the text begins anew with this chunk."},"half":{"type":"string","description":"The first half of a split surrogate pair; the next chunk begins with the whole character."}}}"#,
        ),
        pushed(
            event::TASK_STALLED,
            "The provider has been offline too long; the stream may not resume.",
            ABSENCE,
        ),
        pushed(event::TASK_RESUMED, "The provider is active again.", ABSENCE),
        queues::STREAM_RESTART,
        pushed(
            event::STREAM_DONE,
            "The task was completed; nothing follows.",
            r#"{"type":"object","required":["result"],"properties":{"result":{}}}"#,
        ),
        pushed(
            event::STREAM_ERROR,
            "The task failed, or was withdrawn; nothing follows.",
            r#"{"type":"object","required":["error"],"properties":{"error":{"type":"object","required":["type"],"properties":{"type":{"type":"string"},"message":{"type":"string"},"details":{}}}}}"#,
        ),
    ],
};

pub(super) const TASK_CHANNEL: TopicEntry = TopicEntry {
    pattern: "task:{task_id}",
    mounts: &[Mount::Main],
    description: "The channel between a task's two agents: the client's input and the provider's output (each \
                  numbered by its sender), progress and checkpoints. Only those two may join. Everything answered \
                  with ok is stored and forwarded to the other side.",
    join: r#"{"type":"object","properties":{"replay":{"type":"boolean","description":"Whether to replay the other side's stored chunks, in seq order, before new ones. By default they are replayed until this agent has read some and then sent a message."},"input_after_seq":{"type":["integer","null"],"description":"With replay: input only after this seq, also to the client itself, and what came later under lower ones: some of it may come again."},"output_after_seq":{"type":["integer","null"],"description":"With replay: output only after this seq, also to the provider itself, and what came later under lower ones: some of it may come again."}}}"#,
    joined: r#"{"type":"object","required":["task","last_input_seq","last_output_seq","input_complete","output_complete","checkpoint","progress"],"properties":{"task":{"type":"object"},"last_input_seq":{"type":["integer","null"],"description":"The highest; null without a chunk."},"last_output_seq":{"type":["integer","null"]},"input_complete":{"type":"boolean"},"output_complete":{"type":"boolean"},"checkpoint":{"type":["object","null"],"properties":{"seq":{"type":"integer"},"state":{}}},"progress":{"type":["object","null"]}}}"#,
    inbound: &[
        asked(
            event::INPUT_STREAM,
            "A chunk of input, from the client. Answered when it is durable.",
            CHANNEL_CHUNK,
            CHANNEL_CHUNK_REPLY,
        ),
        asked(event::INPUT_COMPLETE, "The client has sent all of its input.", CLOSING, DUPLICATE_REPLY),
        asked(
            event::OUTPUT_STREAM,
            "A chunk of output, from the provider. Answered when it is durable.",
            CHANNEL_CHUNK,
            CHANNEL_CHUNK_REPLY,
        ),
        asked(event::OUTPUT_COMPLETE, "The provider has sent all of its output.", CLOSING, DUPLICATE_REPLY),
        asked(event::PROGRESS, "How far the provider is; kept in the task.", TASK_PROGRESS, NOTHING),
        asked(
            event::CHECKPOINT,
            "Saves the state to resume from after a crash; the highest seq is kept.",
            r#"{"type":"object","required":["state","seq"],"properties":{"state":{},"seq":{"type":"integer","minimum":0}}}"#,
            DUPLICATE_REPLY,
        ),
        asked(
            event::COMPLETE,
            "The provider completes the task.",
            r#"{"type":"object","properties":{"result":{}}}"#,
            TASK,
        ),
        asked(event::ERROR, "The provider gives the task up.", CHANNEL_ERROR, TASK),
        asked(event::CANCEL, "The client withdraws the task.", REASON, TASK),
    ],
    outbound: &[
        pushed(event::INPUT_STREAM, "A chunk of input, to the provider.", CHANNEL_CHUNK),
        pushed(event::INPUT_COMPLETE, "The input is complete and matches its checksum.", CLOSING),
        pushed(event::OUTPUT_STREAM, "A chunk of output, to the client.", CHANNEL_CHUNK),
        pushed(event::OUTPUT_COMPLETE, "The output is complete and matches its checksum.", CLOSING),
        queues::OUTPUT_RESTART,
        pushed(event::PROGRESS, "How far the provider is, to the client.", TASK_PROGRESS),
        pushed(event::ERROR, "Why the provider gave up, to the client.", CHANNEL_ERROR),
        pushed(event::CANCEL, "Why the client withdrew, to the provider.", REASON),
        pushed(event::CHANNEL_TASK_COMPLETED, "The task was completed, by whatever way; to both.", TASK),
        pushed(event::CHANNEL_TASK_FAILED, "The task has failed, by whatever way; to both.", TASK),
        pushed(event::CHANNEL_TASK_CANCELLED, "The task was withdrawn, by whatever way; to both.", TASK),
        pushed(
            event::TASK_STALLED,
            "The provider has been offline too long; to the client, once per absence.",
            STALL,
        ),
        pushed(event::TASK_RESUMED, "The provider is active again; to the client.", STALL),
    ],
};
