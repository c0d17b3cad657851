//! The node behind the `muster` binary: its configuration, HTTP server and command line.
//!
//! # Layout
//! From the lowest layer up:
//! * [`addresses`], [`panic_guard`], [`clock_sync`], [`metric_definitions`], [`typed_answer`]:
//!   helpers
//! * [`config`], [`logging`], [`documents`]: settings, logs and generated documents
//! * [`auth`], [`longpoll`], [`outbound`]: authentication, long-poll sessions and the node's own
//!   requests
//! * [`traces`]: the export of spans
//! * [`event_loops`]: what runs the WebSocket connections
//! * [`app`]: state shared by handlers
//! * [`http`], [`jobs`]: transports and periodic work
//! * [`rest`], [`protocol_endpoints`], [`hosted`], [`mcp`]: endpoints
//! * [`console`]: pages for people
//! * [`server`]: listener and router
//! * [`run`], [`cli`]: startup, shutdown and commands

pub mod addresses;
pub mod admission;
pub mod app;
pub mod audit;
pub mod auth;
pub mod cli;
pub mod clock_sync;
pub mod config;
pub mod console;
pub mod documents;
pub mod event_loops;
pub mod hosted;
pub mod http;
pub mod jobs;
pub mod logging;
pub mod longpoll;
pub mod mcp;
pub mod membership;
pub mod metric_definitions;
pub mod outbound;
pub mod panic_guard;
pub mod protocol_endpoints;
pub mod rest;
pub mod run;
pub mod server;
pub mod traces;
pub mod typed_answer;
