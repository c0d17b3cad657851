//! What is said: frames, topics, events, limits, error codes, and the pure state machines behind them.
//!
//! Nothing here knows tokio, actors, I/O or a clock: time and randomness are arguments, so that every rule can be
//! tested by a table or by a property, and replayed from a seed.
//!
//! # Layout
//! * what travels: [`websocket`] frames, [`phoenix`] messages, [`event_stream`]s, [`json`], [`raw_bytes`], [`piece`]s of text, [`error_code`];
//!   names that nobody reads: [`declared`], [`names`]
//! * who and what: [`ids`], [`account`], [`signing`], [`agent`], [`task`] and its [`outcome`], [`hiring`], [`message`],
//!   [`handoff`], [`agent_status`], [`topic`], [`join_rules`], [`protocol_version`]
//! * what is counted and told of it: [`analytics`], [`alerts`], [`webhook`]
//! * money: [`money`], [`ledger`], [`escrow`]
//! * state machines: [`presence`], [`task_stream`], [`task_channel`], [`mailbox`], [`negotiation`],
//!   [`payment_channel`], [`rate_limiter`], [`idempotency`], [`work`]
//! * the channels at `/v1`: [`realtime`]
//! * agents with state, and the hosts of their code: [`hosted`]
//! * between nodes: [`cluster`]
//! * bounds: [`limits`]
//! * what is documented from code: [`catalog`]

pub mod account;
pub mod agent;
pub mod agent_status;
pub mod alerts;
pub mod analytics;
pub mod audience;
pub mod capability;
pub mod catalog;
pub mod cluster;
pub mod declared;
pub mod discovery;
pub mod error_code;
pub mod escrow;
pub mod event_stream;
pub mod handoff;
pub mod hiring;
pub mod hosted;
pub mod idempotency;
pub mod ids;
pub mod join_rules;
pub mod json;
pub mod ledger;
pub mod limits;
pub mod mailbox;
pub mod message;
pub mod money;
pub mod names;
pub mod negotiation;
pub mod news;
pub mod outcome;
pub mod payment_channel;
pub mod phoenix;
pub mod piece;
pub mod presence;
pub mod protocol_version;
pub mod rate_limiter;
pub mod raw_bytes;
pub mod realtime;
pub mod schema;
pub mod signing;
pub mod task;
pub mod task_channel;
pub mod task_stream;
pub mod team;
pub mod time;
pub mod topic;
pub mod webhook;
pub mod websocket;
pub mod work;
