//! Every bound on what a peer can make the node hold or do, each named with its unit. All are configurable under
//! `[limits]`.

mod defaults;
mod document;
mod estimate;
mod limit;
pub mod rate_limiter;
mod tenant;

use serde::{Deserialize, Serialize};

pub use self::defaults::REPEATED_INPUT_BYTES_MAX;
pub use self::document::check_document;
pub use self::estimate::Estimate;
pub use self::limit::Limit;
use self::rate_limiter::Rate;
pub use self::tenant::Tenant;

/// The bounds of a node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Limits {
    /// TCP connections a node holds at once, of every protocol; a further one is closed at accept. One address gets
    /// three quarters. A low limit of open files lowers it.
    pub connections_max: usize,
    /// New connections from one address (IPv6: one /64); a further one is closed at accept.
    pub connects_per_ip: Rate,
    /// Addresses (CIDR) that are not limited per address. Loopback by default: what arrives there comes from this
    /// machine, or from a proxy that `http.trusted_proxies` should name.
    pub ip_limit_exempt: Vec<String>,
    /// Time a client has for a TLS handshake, for a request head, and for a request body, each, in milliseconds.
    pub handshake_timeout_ms: u64,
    /// Bytes of a request head.
    pub http_head_bytes_max: usize,
    /// Headers of a request.
    pub http_headers_max: usize,
    /// Idle timeout of an HTTP connection, in milliseconds. Keep it above the load balancer's (usually a minute), or
    /// requests may be sent on a closed connection.
    pub http_idle_timeout_ms: u64,
    /// Concurrent requests on an HTTP/2 connection, event streams included; clients queue the rest.
    pub http2_requests_max: usize,
    /// Bytes of a REST or MCP request body; a larger one answers 413. Unless it is set, it follows the largest
    /// limit of a document.
    pub http_body_bytes_max: usize,
    /// Bodies over 64 KiB being read at once; smaller ones count when a connection sends over 384 KiB of them at once.
    /// Each tenant has a share, and waits for room in it.
    pub http_large_bodies_max: usize,
    /// Bytes of bodies and socket messages over 64 KiB that are being read or handled, and again of such answers that
    /// are being sent. Each tenant has a share, and waits for room in it.
    pub large_bytes_max: usize,
    /// Concurrent REST and MCP requests. Each tenant has a share, and waits for room in it.
    pub http_requests_in_flight_max: usize,
    /// REST and MCP requests of one credential of an ownerless agent.
    pub requests_per_credential: Rate,
    /// The same for users, their agents and their apps. Unless it is set, it follows a changed
    /// `requests_per_credential`; so does each `owned_` limit follow its namesake.
    pub owned_requests_per_credential: Rate,
    /// Open registrations from one address.
    pub registrations_per_ip: Rate,
    /// Refused credentials from one address before it is locked out.
    pub auth_failures_per_ip: Rate,
    /// How long an address that ran out of `auth_failures_per_ip` is refused, in milliseconds.
    pub auth_lockout_ms: u64,
    /// Sockets of one credential at once; a further connect answers 429.
    pub sockets_per_credential_max: usize,
    /// Event streams (SSE), requests with lines of chunks, and MCP sessions of one ownerless credential at once.
    pub streams_per_credential_max: usize,
    /// The same for users and their agents.
    pub owned_streams_per_credential_max: usize,
    /// An MCP session without a request or a server stream ends after this, in milliseconds.
    pub mcp_session_idle_ms: u64,

    /// How long a long-poll GET waits for messages and a POST for acceptance, in milliseconds; at most half of
    /// `socket_idle_timeout_ms`, so pollers never look idle. A session ends 1.5 times this after its last GET.
    pub longpoll_window_ms: u64,
    /// Grace period for an agent to reconnect, in milliseconds: hirings wait and alerts are held this long. 0 disables
    /// it.
    pub agent_return_ms: u64,
    /// How long a provider may be offline before its task is reported as stalled to client and readers, in
    /// milliseconds.
    pub provider_absent_ms: u64,
    /// Long-poll sessions a node holds at once; a further one answers 503.
    pub longpoll_sessions_max: usize,
    /// Bytes of a long-poll request body; a larger one answers 400.
    pub longpoll_body_bytes_max: usize,
    /// Bytes of long-poll request bodies over 64 KiB that are held at once, all together; a further one answers 503.
    pub longpoll_bodies_bytes_max: usize,
    /// Bytes of messages at which a long-poll response is full; the next GET returns the rest.
    pub longpoll_answer_bytes_max: usize,

    /// Bytes of one WebSocket message, fragments together; a larger one closes the socket with 1009. Unless it is
    /// set, it follows the largest limit of a document.
    pub message_bytes_max: usize,
    /// Fragments of one WebSocket message; more close the socket with 1009.
    pub message_fragments_max: usize,
    /// Depth to which JSON from a client may nest.
    pub json_depth_max: usize,
    /// Topics joined on one socket at once.
    pub topics_per_socket_max: usize,
    /// Bytes of a topic.
    pub topic_bytes_max: usize,
    /// Bytes of an event name.
    pub event_bytes_max: usize,
    /// Bytes of one `ref` or `join_ref`, as JSON; in a binary message, of its text.
    pub ref_bytes_max: usize,
    /// Messages of one socket of an ownerless agent; over it each push answers `rate_limited`.
    pub messages_per_socket: Rate,
    /// The same for users and their agents.
    pub owned_messages_per_socket: Rate,
    /// Messages of one socket processed at once; further ones stay unread in the kernel.
    pub requests_in_flight_per_socket_max: usize,
    /// Bytes queued to one socket that the kernel has not taken. Over it a socket is closed with 1013. Messages over
    /// 512 KiB may take 32 times as much.
    pub outbound_queue_bytes_max: usize,
    /// Bytes queued to one socket above which a stream reader is no longer pushed to, but reads from the log.
    pub reader_lag_bytes_max: usize,
    /// A socket silent for this long is closed with 1002, in milliseconds. Keep it some seconds above a minute: hidden
    /// browser tabs send only one heartbeat a minute.
    pub socket_idle_timeout_ms: u64,
    /// A stream reader whose socket takes no byte for this long is closed with `phx_error`, in milliseconds.
    pub reader_stall_timeout_ms: u64,
    /// Joins and signed events of one agent on the main socket, except the events of payment channels.
    pub joins_per_agent: Rate,
    /// Events that one agent sends to its payment channels. A transfer takes one event of each side.
    pub payment_events_per_agent: Rate,

    /// Bytes of one chunk's content.
    pub chunk_content_bytes_max: usize,
    /// Bytes of one chunk's metadata, as JSON.
    pub chunk_metadata_bytes_max: usize,
    /// Bytes of an idempotency key.
    pub idempotency_key_bytes_max: usize,
    /// Bytes of a response stored for idempotent retries; retries of larger ones answer `answer_not_kept`.
    pub idempotency_answer_bytes_max: usize,
    /// Chunks of one stream, from an ownerless agent.
    pub chunks_per_stream: Rate,
    /// Chunks of one ownerless agent, all its streams together.
    pub chunks_per_agent: Rate,
    /// Chunks of one stream, from an agent that has an owner.
    pub owned_chunks_per_stream: Rate,
    /// Chunks of one agent that has an owner, all its streams together.
    pub owned_chunks_per_agent: Rate,
    /// Chunks of one stream held in memory.
    pub stream_buffer_chunks_max: usize,
    /// Bytes of one stream held in memory.
    pub stream_buffer_bytes_max: usize,
    /// Bytes of all streams held in memory; over it each stream keeps only what is not yet durable.
    pub stream_memory_bytes_max: usize,
    /// Bytes one reader takes from a log at a time.
    pub stream_read_bytes_max: usize,
    /// Payment channels live in a node's memory at once; a further one answers `overloaded`.
    pub payment_channels_live_max: usize,
    /// Time to accept a new payment channel, in milliseconds.
    pub payment_channel_accept_ms: u64,
    /// Time to acknowledge a proposed transfer, in milliseconds.
    pub payment_proposal_ms: u64,
    /// Time to dispute a payment channel that the other side closes alone, in milliseconds.
    pub payment_close_notice_ms: u64,
    /// Bytes of the evidence of a dispute, as JSON.
    pub dispute_evidence_bytes_max: usize,
    /// Streams live in a node's memory at once; a further one answers `overloaded`.
    pub streams_live_max: usize,

    /// Capabilities of one agent.
    pub capabilities_max: usize,
    /// Capabilities that have gauges of their own in `/metrics`. With 0, no capability is named there.
    pub metric_capabilities_max: usize,
    /// Characters of one capability.
    pub capability_chars_max: usize,
    /// Characters of a name.
    pub name_chars_max: usize,
    /// Bytes of a DID.
    pub did_bytes_max: usize,
    /// Bytes of an agent's metadata, as JSON.
    pub agent_metadata_bytes_max: usize,
    /// Bytes of the schema of a capability's input, as JSON.
    pub input_schema_bytes_max: usize,
    /// Agents in one answer of `discover`.
    pub discover_results_max: usize,
    /// Live credentials of one agent or user.
    pub credentials_per_owner_max: usize,
    /// Event stream tickets of one agent or user; a further one evicts the least recently used.
    pub stream_tickets_per_owner_max: usize,
    /// Blocks one agent may hold.
    pub blocks_per_agent_max: usize,
    /// Ids in `visible_to` or `takes_work_from`.
    pub audience_agents_max: usize,
    /// Agents one user may own, and agents claimed in one request.
    pub agents_per_user_max: usize,
    /// Apps of the realtime channels that one user may have.
    pub apps_per_user_max: usize,

    /// Bytes of a task's input, and of its output, as JSON.
    pub task_document_bytes_max: usize,
    /// Bytes of a task's failure, as JSON; a longer one loses the middle of its texts.
    pub task_error_bytes_max: usize,
    /// Bytes of one chunk on the channel of a task, decoded.
    pub task_channel_chunk_bytes_max: usize,
    /// Bytes of one direction of a task's channel, decoded; more answer `stream_too_large`.
    pub task_channel_stream_bytes_max: usize,
    /// Chunks of one direction of a task's channel.
    pub task_channel_chunks_max: usize,
    /// Bytes of chunks of all channels of tasks that wait for the store; further ones stay unread in the kernel.
    pub task_channel_queue_bytes_max: usize,
    /// Bytes of a task's checkpoint, as JSON.
    pub task_checkpoint_bytes_max: usize,
    /// Bytes of one step's result, as JSON.
    pub step_result_bytes_max: usize,
    /// Step records of one task: its steps, questions, calls and sleeps.
    pub steps_per_task_max: usize,
    /// Bytes of all step records of one task.
    pub step_bytes_per_task_max: usize,
    /// Lines of a handler's log that are kept with its task; older ones are dropped.
    pub log_lines_per_task_max: usize,
    /// Characters of a provider's progress message.
    pub progress_message_chars_max: usize,
    /// Characters of a message about a task or a hiring.
    pub note_chars_max: usize,
    /// Messages about one task or hiring.
    pub notes_per_task_max: usize,
    /// Bytes of one event's body, together with a callback's headers.
    pub task_event_bytes_max: usize,
    /// Events of one task, with those of the tasks that it retries.
    pub events_per_task_max: usize,
    /// Callback URLs of one task.
    pub callbacks_per_task_max: usize,
    /// Bytes of one file.
    pub file_bytes_max: u64,
    /// Files that one task holds.
    pub files_per_task_max: usize,
    /// How long a file stays that no task has come to hold, in milliseconds.
    pub file_unattached_ms: u64,
    /// Bytes of the metadata of a task or a conversation, as JSON.
    pub task_metadata_bytes_max: usize,
    /// Questions that a worker asks at once.
    pub questions_per_wait_max: usize,
    /// The open questions of one task, as a multiple of `questions_per_wait_max`.
    pub waits_per_task_max: usize,
    /// Bytes of a task's open questions together with those of its descendants, as JSON.
    pub open_questions_bytes_max: usize,
    /// Open children of one task.
    pub open_children_max: usize,
    /// Levels of a tree of tasks, its root included.
    pub task_depth_max: usize,
    /// Open turns of one conversation.
    pub open_turns_max: usize,
    /// All turns of one conversation.
    pub turns_per_conversation_max: usize,
    /// Conversations of one end user, or other external client of an agent.
    pub conversations_per_end_user_max: usize,
    /// Conversations of one agent, those of its external clients included.
    pub conversations_per_agent_max: usize,
    /// Schedules of one end user, or other external client of an agent.
    pub schedules_per_end_user_max: usize,
    /// Schedules of one agent, those of its external clients included.
    pub schedules_per_agent_max: usize,
    /// Bytes of a schedule's task, as JSON.
    pub schedule_task_bytes_max: usize,
    /// Bytes of the text and parts that the workers of one turn write.
    pub turn_output_bytes_max: usize,
    /// Bytes of a state that a turn keeps, as JSON. It also bounds the body of that request.
    pub turn_state_bytes_max: usize,
    /// Bytes at which a page of history ends early. It holds at least one turn.
    pub history_page_bytes_max: usize,
    /// Bytes of a negotiation's terms, as JSON.
    pub negotiation_terms_bytes_max: usize,
    /// Characters of the reason of a rejection.
    pub negotiation_reason_chars_max: usize,
    /// Open negotiations that one agent has begun; a further one answers `limit_reached`.
    pub negotiations_open_per_agent_max: usize,
    /// Unclosed payment channels opened by one agent; a further one answers `limit_reached`. Each locks its own funds
    /// until both sides agree, so an agent needs one per counterparty.
    pub payment_channels_per_agent_max: usize,
    /// Negotiations and teams (counted separately) in a node's memory; a further one answers `overloaded`.
    pub sessions_live_max: usize,
    /// Members of one team.
    pub team_members_max: usize,
    /// Teams one agent may have made.
    pub teams_per_agent_max: usize,
    /// Votes of one team that are open at once.
    pub team_open_votes_max: usize,
    /// Bytes of one message, piece of knowledge or detail of a team, as JSON.
    pub team_entry_bytes_max: usize,
    /// Messages, pieces of knowledge, escalations and ended votes of one team; beyond them the oldest are forgotten.
    pub team_entries_max: usize,
    /// Bytes of one team's entries, as JSON; beyond them the oldest are deleted.
    pub team_entries_bytes_max: usize,
    /// Team operations of one agent.
    pub team_actions_per_agent: Rate,
    /// Default page size.
    pub page_items_default: usize,
    /// Maximum page size.
    pub page_items_max: usize,

    /// Bytes of a message's payload, as JSON.
    pub message_payload_bytes_max: usize,
    /// Characters of a message's type.
    pub message_type_chars_max: usize,
    /// Characters of the reason for which a message is rejected.
    pub message_reason_chars_max: usize,
    /// Messages in one request.
    pub message_batch_max: usize,
    /// Messages that one agent sends.
    pub messages_per_agent: Rate,
    /// Messages queued for one recipient; a further one is rejected. Concurrent requests or nodes may exceed it
    /// slightly.
    pub mailbox_messages_max: usize,
    /// Payload bytes queued for one recipient; approximate, like `mailbox_messages_max`.
    pub mailbox_bytes_max: usize,
    /// Percentage of a recipient's queue, by count and by bytes, that one sender may fill; at least one message.
    pub mailbox_sender_percent: usize,
    /// Messages pushed to one recipient that it has not acknowledged.
    pub mailbox_window_max: usize,
    /// Delay before a message's first redelivery, in milliseconds; doubles with each retry.
    pub message_retry_ms: u64,
    /// How long a message is kept, in milliseconds; then it expires.
    pub message_retention_ms: u64,
    /// How long a message's outcome is kept after it expires, in milliseconds.
    pub message_ids_kept_ms: u64,
    /// Senders and recipients that a node caches.
    pub message_addresses_max: usize,
    /// Messages queued for the store; further senders wait.
    pub message_queue_max: usize,
    /// Analytics entries (one per agent, minute and capability) queued for the store; further ones are dropped and
    /// counted.
    pub analytics_entries_max: usize,
    /// Webhooks of one agent or user.
    pub webhooks_per_owner_max: usize,

    /// Presence entries accepted from one peer node; further ones are not shown here.
    pub presence_entries_per_peer_max: usize,
    /// Approximate bytes of presence accepted from one peer node; further entries are not shown here.
    pub presence_bytes_per_peer_max: usize,
    /// Bytes of presence changes kept for peers to catch up; a peer further behind gets the full state.
    pub presence_history_bytes_max: usize,
    /// Bytes of presence in one message between nodes; a larger entry is not shown at other nodes.
    pub presence_piece_bytes_max: usize,
    /// Messages in one response to a peer's presence request; the peer then requests more.
    pub presence_answer_pieces_max: usize,
    /// Bytes of queued presence messages from peers; further ones are dropped and requested again.
    pub presence_inbox_bytes_max: usize,
    /// Bytes of a peer's agent events that await an earlier presence change; further ones are dropped.
    pub presence_tells_bytes_max: usize,

    /// Writes queued for the store; further writers wait.
    pub store_queue_writes_max: usize,
    /// Rows of one store transaction.
    pub store_batch_rows_max: usize,
    /// Bytes of chunks that a node holds in memory and in its journal before it compresses them stream by stream.
    pub store_journal_bytes_max: usize,
    /// Stored bytes of one user, with their agents and apps; at this quota new work is refused. 0 for none.
    pub stored_bytes_per_owner_max: u64,
    /// The same for all ownerless agents and anonymous instances together.
    pub stored_bytes_ownerless_max: u64,
    /// Connections a node holds to PostgreSQL, all together; four of them are for chunks, two for figures.
    pub store_connections_max: usize,
    /// How long one statement, and one wait for a lock, may take in PostgreSQL, in milliseconds.
    pub store_statement_timeout_ms: u64,
    /// Total timeout of a store call, including the wait for a connection and retries while PostgreSQL is down, in
    /// milliseconds; then it answers `store_unavailable`.
    pub store_call_timeout_ms: u64,

    /// Classes of hosted agents that one owner has.
    pub hosted_classes_per_owner_max: usize,
    /// Instances of one class that are awake or have stored something; clients of a further one are closed with 1013.
    pub hosted_instances_per_class_max: usize,
    /// New instances requested by one address without the owner's credential; a further one answers 429.
    pub hosted_names_per_ip: Rate,
    /// Connections of one instance; a further one is closed with 1013.
    pub hosted_connections_max: usize,
    /// A message, state, result or request body of a hosted agent, in bytes.
    pub hosted_message_bytes_max: usize,
    /// The database of one instance, in bytes. Its host holds it in memory.
    pub hosted_database_bytes_max: usize,
    /// Open stubs and proxied sockets of one host; a further one is closed with 1013.
    pub hosted_tunnels_per_host_max: usize,
    /// Timers and queued items of one instance.
    pub hosted_timers_max: usize,
    /// Events of one instance in progress at its host, until they begin to stream; further ones wait. Tasks take at most half.
    pub hosted_events_per_instance_max: usize,
    /// Events in progress at one host; beyond it, only instances using under 1% of this get more.
    pub hosted_events_per_host_max: usize,
    /// Events that wait for one instance; then its clients are not read, and requests answer 503.
    pub hosted_queue_events_max: usize,
    /// Queue size, bytes.
    pub hosted_queue_bytes_max: usize,
    /// Bytes of an instance's output held until an earlier change is stored; more restart the instance.
    pub hosted_unstored_bytes_max: usize,
    /// Pending calls to other agents, per instance and per host for code outside instances.
    pub hosted_calls_max: usize,
    /// How long a call waits for a host before it is refused, in milliseconds; clients give up after 30 s.
    pub hosted_call_wait_ms: u64,
    /// How long an HTTP request waits for a host before it answers 503, in milliseconds.
    pub hosted_request_wait_ms: u64,

    /// Other nodes that are known at once; further ones are refused.
    pub cluster_peers_max: usize,
    /// Peer connections still in their handshake; a further one is closed at accept.
    pub cluster_handshakes_max: usize,
    /// Bytes of messages queued or in flight to one node; more reset the session with it.
    pub cluster_outbox_bytes_max: usize,
    /// Unacknowledged bytes in flight to one node; bounds what is buffered for a stalled one.
    pub cluster_window_bytes_max: usize,
    /// Bytes of one message to another node. Unless it is set, it follows the largest limit of a document.
    pub cluster_message_bytes_max: usize,
    /// Bytes of frames that wait for Redis, to all nodes; further ones are offered again later.
    pub cluster_redis_queue_bytes_max: usize,
}

/// Bytes a WebSocket header can take: 2, and 8 of length, and 4 of mask.
pub const WEBSOCKET_HEADER_BYTES_MAX: usize = 14;
/// Bytes of a WebSocket control frame's payload (RFC 6455 §5.5).
pub const CONTROL_PAYLOAD_BYTES_MAX: usize = 125;
/// Room above `outbound_queue_bytes_max` for replies and closes, which must get out where broadcasts may not.
pub const OUTBOUND_RESERVE_BYTES: usize = 64 * 1024;
