//! HTTP building blocks and socket transports shared by all endpoints.
//!
//! # Layout
//! * Connections: `connection_slots` limits their number, and `connection_info` describes a
//!   connection to handlers.
//! * Routes: `routes` is the route table, `endpoint` pairs a handler with its OpenAPI operation,
//!   and `route_options` says how the router treats a route's requests.
//! * Requests: `incoming` reads bodies, `body` decodes them, `credentials` finds the caller's
//!   secret, and `request_fields` rejects the input that a handler does not read.
//! * Responses: `api_response` is the REST envelope, and `event_stream` sends server-sent events.
//! * Sockets: `handshake` authenticates the client, `upgrade` opens a `websocket`, and `longpoll`
//!   is the fallback for clients that cannot use WebSocket.

pub mod api_response;
pub mod body;
pub mod connection_info;
pub mod connection_slots;
pub mod cors;
pub mod credentials;
pub mod download;
pub mod endpoint;
pub mod event_stream;
pub mod forwarded;
pub(crate) mod handshake;
pub mod incoming;
pub mod list_filters;
pub mod longpoll;
pub mod public_address;
pub mod raw_body;
pub mod request_fields;
pub mod revealed_secret;
pub mod route_options;
pub mod routes;
pub mod streaming_body;
pub mod upgrade;
pub mod websocket;
