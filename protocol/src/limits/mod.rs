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

/// The limits of a node. Each `Group:` comment becomes a heading in `docs/configuration.md`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Limits {
    // Group: Task sizes and steps
    /// The maximum size of a task's input or output, as JSON.
    pub task_document_bytes_max: usize,
    /// The maximum size of the metadata of a task or a conversation, as JSON.
    pub task_metadata_bytes_max: usize,
    /// The maximum size of a task's error, as JSON. In a larger error, long strings are truncated in the middle.
    pub task_error_bytes_max: usize,
    /// The maximum size of a checkpoint, which is a JSON document in which a worker saves a task's progress.
    pub task_checkpoint_bytes_max: usize,
    /// The maximum size of one step's result, as JSON.
    pub step_result_bytes_max: usize,
    /// The maximum number of step records per task. Each step, question, call and sleep creates a record.
    pub steps_per_task_max: usize,
    /// The maximum total size of a task's step records.
    pub step_bytes_per_task_max: usize,
    /// The maximum number of handler log lines stored per task. The oldest lines are dropped first.
    pub log_lines_per_task_max: usize,
    /// The maximum length of a task's progress message.
    pub progress_message_chars_max: usize,
    /// The maximum length of a message sent to a task, such as a steering message. The limit also applies to a hiring,
    /// which is a request that a specific agent run a task at that agent's price.
    pub note_chars_max: usize,
    /// The maximum number of messages, such as steering messages, that can be sent to one task or hiring request.
    pub notes_per_task_max: usize,
    /// How long a task's provider can be offline before the client and readers are told that the task has stalled.
    pub provider_absent_ms: u64,

    // Group: Child tasks, questions and events
    /// The maximum number of open child tasks per task.
    pub open_children_max: usize,
    /// The maximum depth of a task tree. The root task counts as one level.
    pub task_depth_max: usize,
    /// The maximum number of questions that a worker can ask in one request.
    pub questions_per_wait_max: usize,
    /// Limits how many unanswered questions a task and its descendants can have. To get the maximum number of
    /// questions, multiply this value by `questions_per_wait_max`.
    pub waits_per_task_max: usize,
    /// The maximum total size of the open questions of a task and its descendants, as JSON.
    pub open_questions_bytes_max: usize,
    /// The maximum size of an event's body. If the event arrives at a callback URL, its HTTP headers also count.
    pub task_event_bytes_max: usize,
    /// The maximum number of events per task. A retry inherits the events of the task that it continues, and the
    /// inherited events count towards this limit.
    pub events_per_task_max: usize,
    /// The maximum number of callback URLs per task.
    pub callbacks_per_task_max: usize,

    // Group: Conversation sizes and schedules
    /// The maximum number of open turns per conversation.
    pub open_turns_max: usize,
    /// The maximum number of turns per conversation, including finished turns.
    pub turns_per_conversation_max: usize,
    /// The maximum number of conversations per end user. Each `external_client` name that an agent sends counts as one
    /// end user.
    pub conversations_per_end_user_max: usize,
    /// The maximum number of conversations per agent, including the conversations of the agent's end users.
    pub conversations_per_agent_max: usize,
    /// The maximum total size of the text and other parts that workers write in one turn.
    pub turn_output_bytes_max: usize,
    /// The maximum size of the state that a handler saves for the later turns of a conversation, as JSON. The request
    /// that saves the state has the same size limit.
    pub turn_state_bytes_max: usize,
    /// The maximum size of a page of conversation history. A page always contains at least one turn.
    pub history_page_bytes_max: usize,
    /// The maximum number of schedules per end user. Each `external_client` name that an agent sends counts as one end
    /// user.
    pub schedules_per_end_user_max: usize,
    /// The maximum number of schedules per agent, including the schedules of the agent's end users.
    pub schedules_per_agent_max: usize,
    /// The maximum size of the task definition in a schedule, as JSON.
    pub schedule_task_bytes_max: usize,

    // Group: Files and storage quotas
    /// The maximum size of one file.
    pub file_bytes_max: u64,
    /// The maximum number of files attached to one task.
    pub files_per_task_max: usize,
    /// How long an uploaded file is stored if it is never attached to a task.
    pub file_unattached_ms: u64,
    /// The storage quota of each user, including the user's agents and apps. When the quota is reached, new work is
    /// rejected. Use 0 for no quota.
    pub stored_bytes_per_owner_max: u64,
    /// One storage quota that is shared by all agents without an owner. Instances of hosted agents also use this quota
    /// if their class requires no credential. Use 0 for no quota.
    pub stored_bytes_ownerless_max: u64,

    // Group: Streams and chunks
    /// The maximum size of one chunk's content.
    pub chunk_content_bytes_max: usize,
    /// The maximum size of one chunk's metadata, as JSON.
    pub chunk_metadata_bytes_max: usize,
    /// The rate at which an ownerless agent can write chunks to one stream.
    pub chunks_per_stream: Rate,
    /// The rate at which an ownerless agent can write chunks, across all of its streams.
    pub chunks_per_agent: Rate,
    /// The rate at which an agent with an owner can write chunks to one stream.
    pub owned_chunks_per_stream: Rate,
    /// The rate at which an agent with an owner can write chunks, across all of its streams.
    pub owned_chunks_per_agent: Rate,
    /// The maximum number of streams in a node's memory. Loading another stream fails with `overloaded`.
    pub streams_live_max: usize,
    /// The maximum number of chunks buffered in memory per stream.
    pub stream_buffer_chunks_max: usize,
    /// The maximum size of one stream's buffer in memory.
    pub stream_buffer_bytes_max: usize,
    /// The maximum total size of all stream buffers. Above this size, streams buffer only chunks that are not yet stored.
    pub stream_memory_bytes_max: usize,
    /// The maximum size of one batch of chunks that a reader fetches from a stream's log.
    pub stream_read_bytes_max: usize,
    /// How much unsent data can be queued for a slow reader. Above this size, the node stops pushing new chunks to that
    /// reader. The reader then catches up at its own pace from the stream's saved chunks.
    pub reader_lag_bytes_max: usize,
    /// If a reader's socket accepts no data for this long, its subscription is closed with `phx_error`.
    pub reader_stall_timeout_ms: u64,
    /// The maximum decoded size of one chunk on a task's WebSocket channel.
    pub task_channel_chunk_bytes_max: usize,
    /// The maximum total size, after decoding, of the chunks sent in one direction on a task's WebSocket channel.
    /// Further chunks are rejected with `stream_too_large`.
    pub task_channel_stream_bytes_max: usize,
    /// The maximum number of chunks sent in one direction on a task's WebSocket channel.
    pub task_channel_chunks_max: usize,
    /// How much chunk data from the WebSocket channels of tasks can be waiting to be stored. At the limit, the node
    /// pauses reading from the senders.
    pub task_channel_queue_bytes_max: usize,

    // Group: Agents, apps and credentials
    /// The maximum number of agents that a user can own. This also limits how many existing agents a user can take
    /// ownership of in one request.
    pub agents_per_user_max: usize,
    /// The maximum number of apps per user.
    pub apps_per_user_max: usize,
    /// The maximum number of valid credentials per agent or user.
    pub credentials_per_owner_max: usize,
    /// The maximum number of stream tickets per agent or user. A ticket is a credential for reading one stream. At the
    /// limit, a new ticket replaces the least recently used ticket.
    pub stream_tickets_per_owner_max: usize,
    /// The maximum number of webhooks per agent or user.
    pub webhooks_per_owner_max: usize,
    /// The maximum number of capabilities per agent.
    pub capabilities_max: usize,
    /// The maximum length of a capability's name.
    pub capability_chars_max: usize,
    /// The maximum length of a name, such as an agent's display name.
    pub name_chars_max: usize,
    /// The maximum size of an agent's decentralized identifier (DID).
    pub did_bytes_max: usize,
    /// The maximum size of an agent's metadata, as JSON.
    pub agent_metadata_bytes_max: usize,
    /// The maximum size of a capability's input schema, as JSON.
    pub input_schema_bytes_max: usize,
    /// The maximum number of agents in one `discover` response.
    pub discover_results_max: usize,
    /// The maximum number of agents that one agent can block.
    pub blocks_per_agent_max: usize,
    /// The maximum number of ids in an agent's `visible_to` or `takes_work_from` list.
    pub audience_agents_max: usize,
    /// How long a disconnected agent has to reconnect. During this time, a request to hire the agent waits instead of
    /// failing, and the disconnection raises no alert. Use 0 to disable this grace period.
    pub agent_return_ms: u64,

    // Group: Messages between agents
    /// The maximum size of a message's payload, as JSON.
    pub message_payload_bytes_max: usize,
    /// The maximum length of a message's type.
    pub message_type_chars_max: usize,
    /// The maximum length of the reason for rejecting a message.
    pub message_reason_chars_max: usize,
    /// The maximum number of messages in one request.
    pub message_batch_max: usize,
    /// The rate at which one agent can send messages.
    pub messages_per_agent: Rate,
    /// The maximum number of messages queued for one recipient. Further messages are rejected. Concurrent requests can
    /// exceed this limit slightly.
    pub mailbox_messages_max: usize,
    /// The maximum total size of the payloads queued for one recipient. Concurrent requests can exceed it slightly.
    pub mailbox_bytes_max: usize,
    /// The percentage of a recipient's mailbox that one sender can fill, both by count and by size. A sender's share is
    /// always at least one message.
    pub mailbox_sender_percent: usize,
    /// The maximum number of messages that are delivered to one recipient but not yet acknowledged.
    pub mailbox_window_max: usize,
    /// The delay before a message is first redelivered. The delay doubles with each retry.
    pub message_retry_ms: u64,
    /// How long a message is stored before it expires.
    pub message_retention_ms: u64,
    /// After a message expires, how long Muster remembers the message's id and whether it was delivered.
    pub message_ids_kept_ms: u64,
    /// The maximum number of senders and recipients that a node caches.
    pub message_addresses_max: usize,
    /// The maximum number of messages that wait to be stored. At the limit, senders wait.
    pub message_queue_max: usize,

    // Group: Negotiations, payments and teams
    /// The maximum size of a negotiation's terms, as JSON.
    pub negotiation_terms_bytes_max: usize,
    /// The maximum length of the reason for rejecting an offer.
    pub negotiation_reason_chars_max: usize,
    /// The maximum number of open negotiations started by one agent. Starting another fails with `limit_reached`.
    pub negotiations_open_per_agent_max: usize,
    /// The maximum number of negotiations in a node's memory. The same limit applies separately to teams. Loading another
    /// negotiation or team fails with `overloaded`.
    pub sessions_live_max: usize,
    /// The maximum number of payment channels that one agent has opened and not yet closed. Opening another fails with
    /// `limit_reached`. A payment channel holds a deposit for many small payments between two agents, so an agent needs
    /// a separate channel for each agent that it pays this way.
    pub payment_channels_per_agent_max: usize,
    /// The maximum number of payment channels in a node's memory. Loading another fails with `overloaded`.
    pub payment_channels_live_max: usize,
    /// The rate at which an agent can send payment channel events. A transfer requires one event from each agent.
    pub payment_events_per_agent: Rate,
    /// How long an agent has to accept a new payment channel.
    pub payment_channel_accept_ms: u64,
    /// How long an agent has to acknowledge a proposed transfer.
    pub payment_proposal_ms: u64,
    /// How long an agent has to open a dispute after the other agent closes a payment channel unilaterally.
    pub payment_close_notice_ms: u64,
    /// The maximum size of the evidence in a dispute, as JSON.
    pub dispute_evidence_bytes_max: usize,
    /// The maximum number of members per team.
    pub team_members_max: usize,
    /// The maximum number of teams that one agent can create.
    pub teams_per_agent_max: usize,
    /// The maximum number of open votes per team.
    pub team_open_votes_max: usize,
    /// The maximum size of one team message, knowledge entry or set of details, as JSON.
    pub team_entry_bytes_max: usize,
    /// The maximum number of entries stored per team. Entries are messages, shared knowledge, escalations and finished
    /// votes. The oldest entries are deleted first.
    pub team_entries_max: usize,
    /// The maximum total size of a team's entries, as JSON. The oldest entries are deleted first.
    pub team_entries_bytes_max: usize,
    /// The rate at which one agent can perform team operations.
    pub team_actions_per_agent: Rate,

    // Group: Connections and authentication
    /// The maximum number of TCP connections per node. Further connections are closed immediately. One IP address can use
    /// three quarters of this number. The node lowers the limit if the system's open-file limit is too low.
    pub connections_max: usize,
    /// The rate at which one IP address (or IPv6 /64 network) can connect. Excess connections are closed.
    pub connects_per_ip: Rate,
    /// The networks, in CIDR notation, that are exempt from per-address limits. The default exempts loopback. If a proxy
    /// runs on the same machine, add it to `http.trusted_proxies` so that its clients are still limited.
    pub ip_limit_exempt: Vec<String>,
    /// The rate at which one IP address can register agents without a credential.
    pub registrations_per_ip: Rate,
    /// The rate at which one IP address can fail to authenticate before the address is locked out.
    pub auth_failures_per_ip: Rate,
    /// How long an IP address is locked out after it exceeds `auth_failures_per_ip`.
    pub auth_lockout_ms: u64,
    /// The maximum number of open sockets per credential. Further connection attempts receive status 429.
    pub sockets_per_credential_max: usize,
    /// The maximum number of long-lived HTTP streams per credential of an ownerless agent. Server-sent event streams,
    /// streaming chunk uploads and MCP sessions all count.
    pub streams_per_credential_max: usize,
    /// The maximum number of long-lived HTTP streams per credential of a user or of a user's agent.
    pub owned_streams_per_credential_max: usize,

    // Group: HTTP requests
    /// The rate limit for REST and MCP requests, per credential of an ownerless agent.
    pub requests_per_credential: Rate,
    /// The rate limit for REST and MCP requests, per credential of a user or of a user's agent or app.
    pub owned_requests_per_credential: Rate,
    /// The maximum number of concurrent REST and MCP requests. Each tenant (a user with its agents and apps) can use
    /// only part of this number. When a tenant has used its part, the tenant's further requests wait.
    pub http_requests_in_flight_max: usize,
    /// The maximum number of concurrent requests per HTTP/2 connection, including event streams. Clients queue the rest.
    pub http2_requests_max: usize,
    /// The timeout for a TLS handshake. The same timeout applies separately to a request's headers and to its body.
    pub handshake_timeout_ms: u64,
    /// How long an idle HTTP connection stays open. Set this higher than your load balancer's idle timeout, which is
    /// usually a minute. Otherwise the load balancer may send requests on a closed connection.
    pub http_idle_timeout_ms: u64,
    /// The maximum total size of a request line and its headers.
    pub http_head_bytes_max: usize,
    /// The maximum number of headers per request.
    pub http_headers_max: usize,
    /// The maximum size of a REST or MCP request body. Larger requests receive status 413. By default, this limit grows
    /// when you raise a payload limit such as `task_document_bytes_max`.
    pub http_body_bytes_max: usize,
    /// The maximum number of request bodies over 64 KiB that the node reads at once. If one connection is sending
    /// smaller bodies that total over 384 KiB, those bodies also count. Each tenant can use only part of this number,
    /// and the tenant's further requests wait.
    pub http_large_bodies_max: usize,
    /// The memory available for incoming request bodies and socket messages over 64 KiB. The same amount is available for
    /// responses over 64 KiB. Each tenant can use only part of this memory, and the tenant's further requests wait.
    pub large_bytes_max: usize,
    /// The maximum nesting depth of JSON from a client.
    pub json_depth_max: usize,
    /// The maximum size of an idempotency key.
    pub idempotency_key_bytes_max: usize,
    /// The maximum size of the response that Muster stores for a request with an idempotency key. A larger response is
    /// not stored, so repeating the request fails with `answer_not_kept`.
    pub idempotency_answer_bytes_max: usize,
    /// The number of items per page if a list request does not specify a limit.
    pub page_items_default: usize,
    /// The maximum number of items per page of a list.
    pub page_items_max: usize,
    /// How long an MCP session lasts while it has no requests and no open event stream.
    pub mcp_session_idle_ms: u64,

    // Group: WebSockets and long polling
    /// The maximum size of a WebSocket message, including all fragments. A larger message closes the socket with code
    /// 1009. By default, this limit grows when you raise a payload limit such as `task_document_bytes_max`.
    pub message_bytes_max: usize,
    /// The maximum number of fragments per WebSocket message. More fragments close the socket with code 1009.
    pub message_fragments_max: usize,
    /// The maximum number of topics that one socket can be joined to at once.
    pub topics_per_socket_max: usize,
    /// The maximum size of a topic name.
    pub topic_bytes_max: usize,
    /// The maximum size of an event name.
    pub event_bytes_max: usize,
    /// The maximum size of the `ref` or `join_ref` field of a Phoenix message. In a text message, the limit applies to
    /// the field's JSON encoding. In a binary message, the limit applies to the plain value.
    pub ref_bytes_max: usize,
    /// The rate at which an ownerless agent can send messages on one socket. Excess messages fail with `rate_limited`.
    pub messages_per_socket: Rate,
    /// The rate at which a user, or an agent with an owner, can send messages on one socket.
    pub owned_messages_per_socket: Rate,
    /// The rate at which one agent can join topics and send signed events on the WebSocket at `/socket`. Payment
    /// channel events do not count.
    pub joins_per_agent: Rate,
    /// The maximum number of messages processed at once per socket. At the limit, the node pauses reading the socket.
    pub requests_in_flight_per_socket_max: usize,
    /// The maximum size of a socket's send queue. If the queue overflows, the socket is closed with code 1013. For
    /// messages larger than 512 KiB, the queue can grow to 32 times this size.
    pub outbound_queue_bytes_max: usize,
    /// If a client sends nothing for this long, its socket is closed with code 1002. Keep this value several seconds
    /// above a minute, because hidden browser tabs send only one heartbeat a minute.
    pub socket_idle_timeout_ms: u64,
    /// How long a long-poll GET waits for messages, and how long a POST waits to be accepted. The wait is at most half of
    /// `socket_idle_timeout_ms`. A session ends if it receives no GET for 1.5 times this duration.
    pub longpoll_window_ms: u64,
    /// The maximum number of long-poll sessions per node. Requests for further sessions receive status 503.
    pub longpoll_sessions_max: usize,
    /// The maximum size of a long-poll request body. Larger requests receive status 400.
    pub longpoll_body_bytes_max: usize,
    /// The memory available for long-poll request bodies over 64 KiB. Requests that do not fit receive status 503.
    pub longpoll_bodies_bytes_max: usize,
    /// The size at which a long-poll response is full. The next GET returns the remaining messages.
    pub longpoll_answer_bytes_max: usize,

    // Group: Hosted agents
    /// The maximum number of hosted agent classes per owner.
    pub hosted_classes_per_owner_max: usize,
    /// The maximum number of instances (named objects) of one hosted agent class. An instance counts if it is running
    /// or has stored data. Connections to further instances are closed with code 1013.
    pub hosted_instances_per_class_max: usize,
    /// The rate at which one IP address can create hosted agent instances without authenticating as the owner of the
    /// class. Excess requests receive status 429.
    pub hosted_names_per_ip: Rate,
    /// The maximum number of connections per hosted agent instance. Further connections are closed with code 1013.
    pub hosted_connections_max: usize,
    /// The maximum size of a hosted agent's message, state, result or request body.
    pub hosted_message_bytes_max: usize,
    /// The maximum size of an instance's database. The host process keeps the database in memory.
    pub hosted_database_bytes_max: usize,
    /// The maximum number of connections that one host process can open to hosted agent instances. Both RPC stubs and
    /// client sockets that the host forwards count. Further sockets are closed with code 1013.
    pub hosted_tunnels_per_host_max: usize,
    /// The maximum number of timers and queued items per hosted agent instance.
    pub hosted_timers_max: usize,
    /// The maximum number of events, such as messages and HTTP requests, that one hosted agent instance handles at
    /// once. Further events wait. An event stops counting when its response begins to stream. Tasks can use at most
    /// half of this limit.
    pub hosted_events_per_instance_max: usize,
    /// The maximum number of events that one host process handles at once, across all of its instances. At the limit,
    /// events for busy instances wait. An instance counts as busy if it is handling at least 1% of this number.
    pub hosted_events_per_host_max: usize,
    /// The maximum number of events queued for one instance. At the limit, the node pauses reading the instance's
    /// sockets, and HTTP requests receive status 503.
    pub hosted_queue_events_max: usize,
    /// The maximum total size of the events queued for one instance.
    pub hosted_queue_bytes_max: usize,
    /// The maximum size of the output that is buffered while an instance's changes are being stored. If the buffer
    /// overflows, the instance restarts.
    pub hosted_unstored_bytes_max: usize,
    /// The maximum number of unfinished calls from one hosted agent instance to other agents. Each host process has a
    /// separate limit of the same size for calls from code that runs outside any instance.
    pub hosted_calls_max: usize,
    /// If no process is hosting an agent's class, how long a call to that agent waits before it is rejected. Clients
    /// time out after 30 seconds.
    pub hosted_call_wait_ms: u64,
    /// If no process is hosting an agent's class, how long an HTTP request to that agent waits before failing with 503.
    pub hosted_request_wait_ms: u64,

    // Group: Database access and metrics
    /// The maximum number of PostgreSQL connections per node. Four are reserved for chunks, and two for analytics.
    pub store_connections_max: usize,
    /// The PostgreSQL timeout for one statement, and for one wait for a lock.
    pub store_statement_timeout_ms: u64,
    /// The total timeout of a store operation, including the wait for a connection and any retries while PostgreSQL is
    /// down. After this time, the operation fails with `store_unavailable`.
    pub store_call_timeout_ms: u64,
    /// The maximum number of writes queued for the store. At the limit, writers wait.
    pub store_queue_writes_max: usize,
    /// The maximum number of rows written in one store transaction.
    pub store_batch_rows_max: usize,
    /// The size limit of the journal, where a node first saves the new chunks of all streams. The node also keeps these
    /// chunks in memory. At the limit, the node groups the chunks by stream and compresses them.
    pub store_journal_bytes_max: usize,
    /// The maximum number of analytics entries that wait to be stored. Each entry covers one capability of one agent
    /// for one minute. Further entries are dropped, and the node counts the drops.
    pub analytics_entries_max: usize,
    /// The maximum number of capabilities that have separate gauges in `/metrics`. Use 0 to omit all capability names.
    pub metric_capabilities_max: usize,

    // Group: Cluster links and presence
    /// The maximum number of other nodes that a node tracks. Further nodes are rejected.
    pub cluster_peers_max: usize,
    /// The maximum number of concurrent handshakes with other nodes. Further connections are closed immediately.
    pub cluster_handshakes_max: usize,
    /// The maximum total size of the messages queued or in flight to one node. If the messages exceed this size, the
    /// session between the two nodes is reset.
    pub cluster_outbox_bytes_max: usize,
    /// The maximum amount of unacknowledged data sent to one node. This limits buffering if that node stalls.
    pub cluster_window_bytes_max: usize,
    /// The maximum size of one message between nodes. By default, this limit grows when you raise a payload limit such as
    /// `task_document_bytes_max`.
    pub cluster_message_bytes_max: usize,
    /// The maximum total size of the frames that wait to be sent to Redis. Further frames are retried later.
    pub cluster_redis_queue_bytes_max: usize,
    /// The maximum number of presence entries accepted from each other node. This node ignores further entries.
    pub presence_entries_per_peer_max: usize,
    /// The approximate maximum size of the presence entries accepted from each other node. Further entries are ignored.
    pub presence_bytes_per_peer_max: usize,
    /// The size of the log of recent presence changes. If another node has missed changes that are no longer in the
    /// log, that node receives the full presence state instead.
    pub presence_history_bytes_max: usize,
    /// The maximum size of one presence message between nodes. A larger entry is not visible on other nodes.
    pub presence_piece_bytes_max: usize,
    /// The maximum number of messages in one response to another node's presence request. If the presence data needs
    /// more messages, the other node sends a further request.
    pub presence_answer_pieces_max: usize,
    /// The maximum size of the queue of incoming presence messages. Further messages are dropped and requested again.
    pub presence_inbox_bytes_max: usize,
    /// The size of the buffer for events about agents that arrive out of order from another node. An event waits in
    /// this buffer until the presence change that preceded it arrives. If the buffer is full, further events are
    /// dropped.
    pub presence_tells_bytes_max: usize,
}

/// Bytes a WebSocket header can take: 2, and 8 of length, and 4 of mask.
pub const WEBSOCKET_HEADER_BYTES_MAX: usize = 14;
/// Bytes of a WebSocket control frame's payload (RFC 6455 §5.5).
pub const CONTROL_PAYLOAD_BYTES_MAX: usize = 125;
/// Room above `outbound_queue_bytes_max` for replies and closes, which must get out where broadcasts may not.
pub const OUTBOUND_RESERVE_BYTES: usize = 64 * 1024;
