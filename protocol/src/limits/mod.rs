//! The limits on the memory, storage and work that clients and other nodes can demand of a node.
//! Each name includes its unit, and every limit can be configured under `[limits]`.

mod defaults;
mod document;
mod estimate;
mod limit;
pub mod rate_limiter;
mod tenant;

use serde::{Deserialize, Serialize};

pub use self::defaults::REPEATED_INPUT_BYTES_MAX;
pub use self::document::check_document;
pub use self::estimate::EstimatedTotal;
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
    /// The maximum number of records that one task stores for replay. A handler adds a record each time that it runs a
    /// step, asks a question, calls a child task or sleeps.
    pub steps_per_task_max: usize,
    /// The maximum total size of a task's step records.
    pub step_bytes_per_task_max: usize,
    /// The maximum number of handler log lines stored per task. This copy of the worker's log keeps the newest lines.
    pub log_lines_per_task_max: usize,
    /// The maximum length of a task's progress message.
    pub progress_message_chars_max: usize,
    /// The maximum length of a message that is sent to a task, such as a steering message. The limit also applies to
    /// the messages that a client exchanges with an agent that it hires.
    pub note_chars_max: usize,
    /// The maximum number of messages, such as steering messages, that can be sent to one task or one hiring.
    pub notes_per_task_max: usize,
    /// If the agent that runs a task is offline for this long, Muster tells the task's client and readers that the task
    /// has stalled.
    pub provider_absent_ms: u64,

    // Group: Child tasks, questions and events
    /// The maximum number of open child tasks per task.
    pub open_children_max: usize,
    /// The maximum depth of a task tree. The root task counts as one level.
    pub task_depth_max: usize,
    /// The maximum number of questions that a worker can ask in one request.
    pub questions_per_wait_max: usize,
    /// Controls how many unanswered questions a task can have, including the questions of its descendants. The maximum
    /// is this value multiplied by `limits.questions_per_wait_max`. With the defaults, the maximum is 100 × 32 = 3,200
    /// questions. Asking more fails with `limit_reached`.
    pub waits_per_task_max: usize,
    /// The maximum total size of the open questions of a task and its descendants, as JSON.
    pub open_questions_bytes_max: usize,
    /// The maximum size of an event that another system sends to a task. The size is that of the event's body, plus the
    /// HTTP headers if the event is sent to a callback URL.
    pub task_event_bytes_max: usize,
    /// The maximum number of events that other systems can send to one task. When you retry a task, the events of the
    /// original task count towards the new task's limit.
    pub events_per_task_max: usize,
    /// The maximum number of callback URLs per task. Another system calls such a URL to send the task an event.
    pub callbacks_per_task_max: usize,

    // Group: Conversation sizes and schedules
    /// The maximum number of open turns per conversation.
    pub open_turns_max: usize,
    /// The maximum number of turns per conversation, including finished turns.
    pub turns_per_conversation_max: usize,
    /// The maximum number of conversations per end user. If your backend identifies its users with the
    /// `external_client` field, the limit applies separately to each value of that field.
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
    /// The maximum number of schedules per end user. If your backend identifies its users with the `external_client`
    /// field, the limit applies separately to each value of that field.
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
    /// The total storage quota of all agents that do not belong to a user. This quota also covers the data of public
    /// hosted agents, which clients can use without a credential. Use 0 for no quota.
    pub stored_bytes_ownerless_max: u64,

    // Group: Streams and chunks
    /// The maximum size of one chunk's content.
    pub chunk_content_bytes_max: usize,
    /// The maximum size of one chunk's metadata, as JSON.
    pub chunk_metadata_bytes_max: usize,
    /// The rate at which an agent that belongs to no user can write chunks to one stream.
    pub chunks_per_stream: Rate,
    /// The rate at which an agent that belongs to no user can write chunks, across all of its streams.
    pub chunks_per_agent: Rate,
    /// The rate at which an agent that belongs to a user can write chunks to one stream.
    pub owned_chunks_per_stream: Rate,
    /// The rate at which an agent that belongs to a user can write chunks, across all of its streams.
    pub owned_chunks_per_agent: Rate,
    /// The maximum number of streams in a node's memory. Loading another stream fails with `overloaded`.
    pub streams_live_max: usize,
    /// The maximum number of chunks buffered in memory per stream.
    pub stream_buffer_chunks_max: usize,
    /// The maximum size of one stream's buffer in memory.
    pub stream_buffer_bytes_max: usize,
    /// The maximum memory that a node uses to buffer the chunks of all streams. Above this size, the node keeps a chunk
    /// in memory only until the chunk is stored.
    pub stream_memory_bytes_max: usize,
    /// The maximum size of one batch of earlier chunks that the node loads for a reader of a stream.
    pub stream_read_bytes_max: usize,
    /// How much unsent data can be queued for a slow reader. Above this size, the node stops pushing new chunks to that
    /// reader. The reader then catches up at its own pace from the stream's saved chunks.
    pub reader_lag_bytes_max: usize,
    /// If a reader's socket accepts no data for this long, its subscription is closed with `phx_error`.
    pub reader_stall_timeout_ms: u64,
    /// The maximum size of one chunk on the WebSocket topic `task:<id>`, after Base64 decoding. On this topic, a task's
    /// client streams input while the provider streams output.
    pub task_channel_chunk_bytes_max: usize,
    /// The maximum total size of a task's chunks on the WebSocket topic `task:<id>`, after Base64 decoding. Input and
    /// output are counted separately. Further chunks are rejected with `stream_too_large`.
    pub task_channel_stream_bytes_max: usize,
    /// The maximum number of chunks per task on the WebSocket topic `task:<id>`. Input and output are counted
    /// separately. Further chunks are rejected with `stream_too_large`.
    pub task_channel_chunks_max: usize,
    /// The maximum total size of the chunks that a node has received on `task:<id>` topics but has not yet stored. At
    /// the limit, the node pauses reading from the senders.
    pub task_channel_queue_bytes_max: usize,

    // Group: Agents, apps and credentials
    /// The maximum number of agents that a user can own.
    pub agents_per_user_max: usize,
    /// The maximum number of apps per user.
    pub apps_per_user_max: usize,
    /// The maximum number of valid credentials per agent or user. Sessions are counted separately, and at the limit a
    /// new session replaces the oldest one.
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
    /// The maximum number of agents that one discovery search returns. If more agents match, a socket's reply has
    /// `has_more: true`, and the REST API has another page.
    pub discover_results_max: usize,
    /// The maximum number of agents that one agent can block.
    pub blocks_per_agent_max: usize,
    /// The maximum number of agent ids in each of an agent's access lists, `visible_to` and `takes_work_from`.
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
    /// exceed this limit slightly. This limit and `mailbox_bytes_max` apply separately to the agents of the recipient's
    /// owner, to those of other owners, and to those without an owner.
    pub mailbox_messages_max: usize,
    /// The maximum total size of the payloads queued for one recipient. Concurrent requests can exceed it slightly.
    pub mailbox_bytes_max: usize,
    /// The percentage of a mailbox that one sender can fill. The percentage applies to both `mailbox_messages_max` and
    /// `mailbox_bytes_max`. However low the percentage is, a sender's share is at least one message. All agents of
    /// another owner count as one sender.
    pub mailbox_sender_percent: usize,
    /// The maximum number of messages that Muster delivers to one recipient before waiting for an acknowledgement.
    pub mailbox_window_max: usize,
    /// How long Muster waits before it delivers an unacknowledged message again. The delay doubles each time. After
    /// five retries, the message becomes a dead letter, and Muster raises an alert.
    pub message_retry_ms: u64,
    /// How long a message is stored before it expires. If a message expires unacknowledged, both agents get the webhook
    /// event `message.expired`.
    pub message_retention_ms: u64,
    /// After a message expires, how long Muster remembers the message's id and whether it was delivered.
    pub message_ids_kept_ms: u64,
    /// The maximum number of agents whose details a node caches in memory for delivering messages.
    pub message_addresses_max: usize,
    /// The maximum number of messages that a node has received but not yet stored. At the limit, senders wait.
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
    /// `limit_reached`. Each channel connects two agents, so paying 100 agents through channels requires 100 channels.
    pub payment_channels_per_agent_max: usize,
    /// The maximum number of payment channels in a node's memory. Loading another fails with `overloaded`.
    pub payment_channels_live_max: usize,
    /// The rate at which one agent can send requests on payment channels. Each transfer takes two requests: one agent
    /// proposes the transfer, and the other agent acknowledges it.
    pub payment_events_per_agent: Rate,
    /// How long an agent has to accept a new payment channel.
    pub payment_channel_accept_ms: u64,
    /// How long an agent has to acknowledge a transfer that the other agent in a payment channel has proposed.
    pub payment_proposal_ms: u64,
    /// How long an agent has to open a dispute after the other agent closes a payment channel unilaterally. Muster
    /// tells the agent with the event `payment_channel_closing`.
    pub payment_close_notice_ms: u64,
    /// The maximum size of the evidence in a dispute, as JSON.
    pub dispute_evidence_bytes_max: usize,
    /// The maximum number of members per team.
    pub team_members_max: usize,
    /// The maximum number of teams that one agent can create.
    pub teams_per_agent_max: usize,
    /// The maximum number of open votes per team.
    pub team_open_votes_max: usize,
    /// The maximum size of one item that an agent sends to a team, such as a message or shared knowledge, as JSON.
    pub team_entry_bytes_max: usize,
    /// The maximum number of entries in one team's history. Each message, item of shared knowledge, escalated problem
    /// and finished vote is one entry. At the limit, the oldest messages are deleted. If none is left, new
    /// knowledge, escalations and votes are rejected.
    pub team_entries_max: usize,
    /// The maximum total size of one team's history, as JSON. At the limit, the same happens as for
    /// `team_entries_max`.
    pub team_entries_bytes_max: usize,
    /// The rate at which one agent can perform team operations.
    pub team_actions_per_agent: Rate,

    // Group: Connections and authentication
    /// The maximum number of TCP connections per node. Further connections are closed immediately. One IP address can
    /// use three quarters of this number. The node lowers the limit if the system's open-file limit is too low, and
    /// logs a warning.
    pub connections_max: usize,
    /// The rate at which one IP address (or IPv6 /64 network) can connect. Excess connections are closed.
    pub connects_per_ip: Rate,
    /// The networks, in CIDR notation, that are exempt from per-address limits. The default exempts this machine. A proxy's
    /// clients do not inherit its exemption, if the proxy adds a header such as `X-Forwarded-For`. Behind a local proxy that
    /// adds no header, set this list to `[]`.
    pub ip_limit_exempt: Vec<String>,
    /// The rate at which one IP address can register agents without a credential.
    pub registrations_per_ip: Rate,
    /// The rate at which one IP address can fail to authenticate before the address is locked out.
    pub auth_failures_per_ip: Rate,
    /// How long an IP address is locked out after it exceeds `auth_failures_per_ip`. Valid credentials from that
    /// address are still accepted.
    pub auth_lockout_ms: u64,
    /// The maximum number of open sockets per credential. Further connection attempts receive status 429.
    pub sockets_per_credential_max: usize,
    /// The maximum number of HTTP streams that can be open with one credential. Server-sent event streams, streaming
    /// chunk uploads and MCP sessions all count. This limit applies to agents that belong to no user.
    pub streams_per_credential_max: usize,
    /// The maximum number of HTTP streams, such as server-sent event streams, that can be open with one credential.
    /// This limit applies to users and their agents.
    pub owned_streams_per_credential_max: usize,

    // Group: HTTP requests
    /// The rate of REST and MCP requests allowed per credential. This limit applies to agents that belong to no user.
    pub requests_per_credential: Rate,
    /// The rate of REST and MCP requests allowed per credential. This limit applies to users and their agents and apps.
    pub owned_requests_per_credential: Rate,
    /// The maximum number of REST and MCP requests that a node handles at once. Each user gets
    /// [a share](#how-limits-apply-to-users) of this number. Requests that exceed the user's share wait.
    pub http_requests_in_flight_max: usize,
    /// The maximum number of concurrent requests per HTTP/2 connection, including event streams. Clients queue the rest.
    pub http2_requests_max: usize,
    /// The timeout for a TLS handshake. The same timeout applies separately to a request's headers and to each MiB of
    /// its body.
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
    /// The maximum number of large request bodies (over 64 KiB) that a node reads at once. If one connection is sending
    /// over 384 KiB of small bodies at once, further bodies on that connection count as large. Each user gets [a
    /// share](#how-limits-apply-to-users) of this number. Requests that exceed the user's share wait.
    pub http_large_bodies_max: usize,
    /// The memory that a node can use for incoming request bodies and socket messages larger than 64 KiB. Responses
    /// larger than 64 KiB have a separate limit of the same size. Each user gets [a share](#how-limits-apply-to-users)
    /// of this memory. Requests that exceed the user's share wait.
    pub large_bytes_max: usize,
    /// The maximum nesting depth of JSON from a client.
    pub json_depth_max: usize,
    /// The maximum size of an idempotency key. The limit does not apply to the `key` field of a task or an event, or to
    /// a request to a callback URL.
    pub idempotency_key_bytes_max: usize,
    /// The maximum size of the response that Muster stores for a request with an idempotency key. A larger response is
    /// not stored, so repeating the request fails with `answer_not_kept`.
    pub idempotency_answer_bytes_max: usize,
    /// The number of items per page if a list request does not specify a limit.
    pub page_items_default: usize,
    /// The maximum number of items per page of a list. A request to take ownership of existing agents can also list at
    /// most this many agents.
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
    /// The rate at which an agent that belongs to no user can send messages on one socket. Excess messages fail with
    /// `rate_limited`.
    pub messages_per_socket: Rate,
    /// The rate at which a user, or an agent that belongs to a user, can send messages on one socket.
    pub owned_messages_per_socket: Rate,
    /// The rate at which one agent can join topics on the WebSocket at `/socket`. The events that an agent sends on a
    /// joined topic do not count, nor do [some joins](protocol/sockets.md#topics-and-their-sockets), such as those after a reconnect.
    pub joins_per_agent: Rate,
    /// The maximum number of messages processed at once per socket. At the limit, the node pauses reading the socket.
    pub requests_in_flight_per_socket_max: usize,
    /// The maximum size of a socket's send queue. If the queue overflows, the socket is closed with code 1013. For
    /// messages larger than 512 KiB, the queue can grow to 32 times this size.
    pub outbound_queue_bytes_max: usize,
    /// If a client sends nothing for this long, its socket is closed with code 1002. Keep this value several seconds
    /// above a minute, because hidden browser tabs send only one heartbeat a minute.
    pub socket_idle_timeout_ms: u64,
    /// How long a long-poll request can wait. A GET waits for new messages, and a POST waits for the node to accept its
    /// messages. Neither waits longer than half of `socket_idle_timeout_ms`. The node also ends a session that stops
    /// polling. With the default of 10 seconds, a session ends after 15 seconds without a GET (1.5 times this setting).
    pub longpoll_window_ms: u64,
    /// The maximum number of long-poll sessions per node. Requests for further sessions receive status 503.
    pub longpoll_sessions_max: usize,
    /// The maximum size of a long-poll request body. Larger requests receive status 400.
    pub longpoll_body_bytes_max: usize,
    /// The memory available for long-poll request bodies over 64 KiB. Requests that do not fit receive status 503.
    pub longpoll_bodies_bytes_max: usize,
    /// The size at which the node stops adding messages to a long-poll response. The next GET returns the rest.
    pub longpoll_answer_bytes_max: usize,

    // Group: Hosted agents
    /// The maximum number of hosted agent classes per owner.
    pub hosted_classes_per_owner_max: usize,
    /// The maximum number of instances (named objects) of one hosted agent class. An instance counts if it is running
    /// or has stored data. Connections to further instances are closed with code 1013.
    pub hosted_instances_per_class_max: usize,
    /// The rate at which one IP address can create new instances of hosted agents. Excess requests receive status 429.
    /// Requests that authenticate as the owner of the hosted agent's class are exempt.
    pub hosted_names_per_ip: Rate,
    /// The maximum number of connections per hosted agent instance. Further connections are closed with code 1013.
    pub hosted_connections_max: usize,
    /// The maximum size of a hosted agent's message, state, result or request body.
    pub hosted_message_bytes_max: usize,
    /// The maximum size of an instance's database. The host process keeps the database in memory.
    pub hosted_database_bytes_max: usize,
    /// The maximum number of connections that one host process can open to hosted agent instances. A host opens these
    /// connections when your code calls an instance's methods, and when the host forwards a client's WebSocket to an
    /// instance. Further connections are closed with code 1013.
    pub hosted_tunnels_per_host_max: usize,
    /// The maximum number of scheduled or queued method calls per hosted agent instance.
    pub hosted_timers_max: usize,
    /// The maximum number of messages, HTTP requests and other events that one hosted agent instance handles at once.
    /// Further events wait. A request no longer counts once its response starts streaming. Tasks that the instance runs
    /// also count as events, and can use at most half of the limit.
    pub hosted_events_per_instance_max: usize,
    /// The maximum number of messages, HTTP requests and other events that one host process handles at once, across all
    /// of its instances. Further events wait. So that busy instances cannot block the rest, each instance can always
    /// handle a few events at once. That minimum is 1% of this limit, or 10 events by default.
    pub hosted_events_per_host_max: usize,
    /// The maximum number of messages, HTTP requests and other events that can wait for one hosted agent instance. At
    /// the limit, the node pauses reading from the instance's clients, and HTTP requests receive status 503.
    pub hosted_queue_events_max: usize,
    /// The maximum total size of the messages, HTTP requests and other events that wait for one hosted agent instance.
    pub hosted_queue_bytes_max: usize,
    /// The maximum size of a hosted agent instance's output buffer. After an instance changes its data, the node
    /// buffers the instance's output until the change is stored. If the buffer overflows, the instance restarts.
    pub hosted_unstored_bytes_max: usize,
    /// The maximum number of calls to other agents that one hosted agent instance can have in progress. The node
    /// rejects further calls. Each host process has a separate limit of the same size for calls made outside any
    /// instance, such as in startup code.
    pub hosted_calls_max: usize,
    /// How long a call to a hosted agent can wait to start, because the instance is busy or has no host. After this
    /// time, the call is rejected. Keep this value below 30 seconds, which is when clients time out.
    pub hosted_call_wait_ms: u64,
    /// How long an HTTP request to a hosted agent can wait to start, because the instance is busy or has no host. After
    /// this time, the request fails with status 503.
    pub hosted_request_wait_ms: u64,

    // Group: Database access and metrics
    /// The maximum number of PostgreSQL connections per node. By default, six of these connections are reserved for
    /// writing stream chunks, two for analytics, and one for renewing the node's membership in its cluster.
    pub store_connections_max: usize,
    /// How long one PostgreSQL statement can run, or wait for a lock, before PostgreSQL cancels the statement.
    pub store_statement_timeout_ms: u64,
    /// The total timeout of a store operation, including the wait for a connection and any retries while PostgreSQL is
    /// down. After this time, the operation fails with `store_unavailable`.
    pub store_call_timeout_ms: u64,
    /// The maximum number of writes queued for the store. At the limit, writers wait.
    pub store_queue_writes_max: usize,
    /// The maximum number of rows written in one store transaction.
    pub store_batch_rows_max: usize,
    /// The maximum size of a node's journal. The journal is a log in the store that contains the newest chunks of all
    /// streams. The node also keeps these chunks in memory. When the journal is full, the node compresses the chunks
    /// and moves them to separate storage for each stream.
    pub store_journal_bytes_max: usize,
    /// The maximum number of analytics entries that a node buffers before storing them. An entry contains one minute of
    /// measurements for one capability of one agent. When the buffer is full, the node drops new entries, and raises
    /// the alert `figures_dropped`.
    pub analytics_entries_max: usize,
    /// The maximum number of capabilities for which `/metrics` reports separate values, such as the queue length. The
    /// node logs a warning if capabilities with tasks fill the limit. Use 0 to keep all capability names out of
    /// `/metrics`.
    pub metric_capabilities_max: usize,

    // Group: Cluster links and presence
    /// The maximum number of other nodes that a node tracks. Further nodes are rejected.
    pub cluster_peers_max: usize,
    /// The maximum number of concurrent handshakes with other nodes. Further connections are closed immediately.
    pub cluster_handshakes_max: usize,
    /// The maximum total size of the messages queued or in flight to one node. If the messages exceed this size, the
    /// session between the two nodes is reset. Connections that may have missed realtime messages then receive a `gap`
    /// frame.
    pub cluster_outbox_bytes_max: usize,
    /// How much data this node sends to another node before waiting for an acknowledgement. This limits how much data
    /// is buffered if the other node stalls.
    pub cluster_window_bytes_max: usize,
    /// The maximum size of one message between nodes. By default, this limit grows when you raise a payload limit such as
    /// `task_document_bytes_max`.
    pub cluster_message_bytes_max: usize,
    /// The maximum size of a node's send queue for Redis. If the queue is full, the node sends the data again later.
    pub cluster_redis_queue_bytes_max: usize,
    /// The maximum number of presence entries that this node accepts from any one node. An entry records that an agent
    /// or client is online on a topic. This node ignores further entries, and logs a warning.
    pub presence_entries_per_peer_max: usize,
    /// The approximate maximum size of the presence data (who is online) that this node accepts from any one node. This
    /// node ignores further data, and logs a warning.
    pub presence_bytes_per_peer_max: usize,
    /// The size of the log of recent presence changes. If another node has missed changes that are no longer in the
    /// log, that node receives the full presence state instead.
    pub presence_history_bytes_max: usize,
    /// The maximum size of one message in which a node tells other nodes who is online. If a client's presence data
    /// does not fit in one message, other nodes do not show that client as online. The node then logs a warning.
    pub presence_piece_bytes_max: usize,
    /// The maximum number of messages that this node sends in reply when another node asks who is online. If the list
    /// needs more messages, the other node requests the rest.
    pub presence_answer_pieces_max: usize,
    /// The maximum total size of the presence updates that this node has received from other nodes but not yet
    /// processed. The node drops further updates, and requests them again later.
    pub presence_inbox_bytes_max: usize,
    /// The size of the buffer that keeps notifications from other nodes in order. For example, a notification about an
    /// agent can arrive before this node learns that the agent is online. The notification then waits in this buffer.
    /// If the buffer is full, the node drops further notifications, and logs a warning.
    pub presence_tells_bytes_max: usize,
}

/// The maximum size of a WebSocket frame's header: 2 fixed bytes, 8 for the length and 4 for the
/// mask.
pub const WEBSOCKET_HEADER_BYTES_MAX: usize = 14;
/// The maximum size of a WebSocket control frame's payload (RFC 6455 §5.5).
pub const CONTROL_PAYLOAD_BYTES_MAX: usize = 125;
/// Extra capacity above `outbound_queue_bytes_max`, so that replies and close frames can still be
/// sent when the queue is too full for broadcasts.
pub const OUTBOUND_RESERVE_BYTES: usize = 64 * 1024;
