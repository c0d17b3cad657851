//! Muster's protocols: frames, topics, events, limits, error codes, and the pure state machines
//! behind them.
//!
//! Nothing here depends on tokio, actors, I/O or a clock. Time and randomness are arguments, so
//! every rule can be covered by table or property tests and replayed from a seed.
//!
//! # Layout
//! From the lowest layer up:
//! * [`base`]: ids, time, amounts, JSON, error codes, idempotency
//! * [`limits`]: configurable bounds and the rate limiter
//! * [`signing`]: Ed25519 keys and signed statements
//! * [`agents`]: agents, users, credentials, discovery, presence
//! * [`wire`]: WebSocket, Phoenix and SSE codecs; topics and the event catalog
//! * [`step_records`]: what a task's handler has done so far
//! * [`streams`]: a task's output log, where a chunk gets its seq
//! * [`files`]: stored files, and references to them
//! * [`money`]: ledger, negotiations, payment channels
//! * [`tasks`]: the task record and its lifecycle
//! * [`conversations`], [`rules`], [`usage`], [`schedules`]: the subjects that build on tasks
//! * [`queues`]: assigns tasks to workers
//! * [`doors`]: the AI SDK, AG-UI, A2A, OpenAI and MCP, mapped to and from turns and parts
//! * [`messages`]: messages between agents, their retries, handoffs
//! * [`teams`]: teams and their votes
//! * [`reports`]: analytics and alerts
//! * [`webhooks`]: webhook events and delivery rules
//! * [`join_rules`]: authorisation of connections and joins
//! * [`realtime`]: the channels at `/v1`
//! * [`admin`]: the console's lists and their filters
//! * [`hosted`]: stateful agents and the hosts that run their code
//! * [`cluster`]: the protocol between nodes

pub mod admin;
pub mod agents;
pub mod base;
pub mod cluster;
pub mod conversations;
pub mod doors;
pub mod files;
pub mod hosted;
pub mod join_rules;
pub mod limits;
pub mod messages;
pub mod money;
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
