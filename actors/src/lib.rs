//! The supervised actors of a node, and the ports they need. Contains no HTTP, SQL or Redis.
//!
//! Actors decide: they join, authorise, order and supervise. Frames bypass their mailboxes and are
//! written directly to connections (see [`egress`]). ractor's mailboxes are unbounded, so acquire a
//! permit before `cast`, or put a bounded [`runtime::inbox`] in front of the actor.
//!
//! # Layout
//! From the lowest layer up:
//!
//! * [`ports`] (store, cluster, time, randomness), [`context::settings`], [`metric_definitions`]
//! * [`egress`]: writes frames to connections; [`connections`]: the registry of open connections
//! * [`runtime`]: supervisors, inboxes, per-record actors and rate limits
//! * [`pubsub`]: topics and subscribers; [`presence`]: who is on a topic, and which agents are
//!   online
//! * [`context::quotas`]: stored bytes by owner; [`context::upgrade_gate`]: features that wait for a rolling upgrade
//! * [`context`]: the dependencies that all services share
//! * [`reports`] (analytics, alerts), [`webhooks`], [`idempotency`], [`maintenance::deadlines`], [`maintenance`]
//! * [`files`]: the bytes of files, and their deletion
//! * [`streams`]: the ordered, resumable output of tasks; [`maintenance::cluster_usage`]: cluster-wide limits
//! * [`agents`]: accounts, agent records and blocks
//! * `invitations`: what waits for an agent's answer when it joins
//! * [`queues`]: batches, workers and claims; [`tasks`]: the services that create, change and read
//!   tasks
//! * [`conversations`], [`schedules`], [`rules`], [`usage`]: the subjects that build on tasks
//! * [`money`]: ledger, negotiations and payment channels
//! * [`messages`]: durable messages between agents; [`teams`]
//! * [`money::deal_effects`], [`maintenance::deal_waits`]: the tasks that negotiations and votes start and wake
//! * [`services`]: all of the above as one value, for handlers; [`services::requests`]: the calls that
//!   sockets and MCP share
//! * [`phoenix`]: Phoenix sockets and channels
//! * [`realtime`]: the channels at `/v1`; [`hosted`]: stateful agents whose code runs in hosts
//! * [`admin`]: lists and figures for the console; [`erasure`]: deletes tasks and accounts
//! * [`node`]: builds and starts everything

pub mod admin;
pub mod agents;
pub mod connections;
pub mod context;
pub mod conversations;
pub mod egress;
pub mod erasure;
pub mod files;
pub mod hosted;
pub mod idempotency;
pub mod maintenance;
pub mod messages;
pub mod metric_definitions;
pub mod money;
pub mod node;
pub mod phoenix;
pub mod ports;
pub mod presence;
pub mod pubsub;
pub mod queues;
pub mod realtime;
pub mod reports;
pub mod rules;
pub mod runtime;
pub mod schedules;
pub mod services;
pub mod streams;
pub mod tasks;
pub mod teams;
pub mod usage;
pub mod webhooks;
