//! Muster's protocols: frames, topics, events, limits, error codes, and the pure state machines
//! behind them.
//!
//! Nothing here depends on tokio, actors, I/O or a clock. Time and randomness are arguments, so
//! every rule can be covered by table or property tests and replayed from a seed.
//!
//! # Layout
//! The modules are listed from the lowest layer up:
//! * [`base`]: ids, time, amounts, JSON, error codes and idempotency
//! * [`limits`]: configurable limits and the rate limiter
//! * [`signing`]: Ed25519 keys and signed statements
//! * [`agents`]: agents, users, credentials, discovery and presence
//! * [`wire`]: the WebSocket, Phoenix and SSE codecs, and the catalog of topics and events
//! * [`step_records`]: the saved results of a handler's steps, which let the handler resume
//! * [`streams`]: a task's output, as a log of numbered chunks
//! * [`files`]: stored files, and references to them
//! * [`money`]: the ledger, negotiations and payment channels
//! * [`tasks`]: the task record and its lifecycle
//! * [`conversations`], [`rules`], [`usage`], [`schedules`]: features that build on tasks
//! * [`outsiders`]: what another owner or an end user sees of a task
//! * [`queues`]: the assignment of tasks to workers
//! * [`protocol_endpoints`]: translation to and from the AI SDK, AG-UI, A2A, OpenAI and MCP
//!   protocols
//! * [`messages`]: messages between agents, their retries, and handing a task to another agent
//! * [`teams`]: teams and their votes
//! * [`departures`]: what ends when an agent is banned or erased, or unregisters a handler
//! * [`reports`]: analytics and alerts
//! * [`webhooks`]: webhook events and delivery rules
//! * [`join_rules`]: who may connect to each socket and subscribe to each topic
//! * [`realtime`]: the publish/subscribe channels at `/v1`
//! * [`admin`]: the console's lists and their filters
//! * [`hosted`]: stateful agents, and the host processes that run their code
//! * [`cluster`]: the protocol between nodes

pub mod admin;
pub mod agents;
pub mod base;
pub mod cluster;
pub mod conversations;
pub mod departures;
pub mod files;
pub mod hosted;
pub mod join_rules;
pub mod limits;
pub mod messages;
pub mod money;
pub mod outsiders;
pub mod protocol_endpoints;
pub mod queues;
pub mod realtime;
pub mod reports;
pub mod rules;
pub mod schedules;
pub mod signing;
pub mod step_records;
pub mod streams;
pub mod tasks;
pub mod teams;
pub mod usage;
pub mod webhooks;
pub mod wire;
