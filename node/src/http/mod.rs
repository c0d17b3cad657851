//! HTTP building blocks and socket transports shared by all endpoints.
//!
//! # Layout
//! * Connections: [`tcp`], [`peer`], [`read_timeout`], [`write_timeout`]
//! * Routes: [`routes`] is their table, and [`needs`] what each declares
//! * Requests: [`incoming`] reads bodies and [`body`] decodes them; [`credentials`], [`cors`], [`unread`]
//! * Responses: [`answer`] is the REST envelope, [`event_stream`] is SSE
//! * Sockets: `handshake` authenticates, [`upgrade`] opens a [`websocket`], [`longpoll`] is the fallback

pub mod answer;
pub mod body;
pub mod cors;
pub mod credentials;
pub mod event_stream;
pub mod forwarded;
pub(crate) mod handshake;
pub mod incoming;
pub mod list_filters;
pub mod longpoll;
pub mod needs;
pub mod open_body;
pub mod peer;
pub mod places;
pub mod read_timeout;
pub mod revealed;
pub mod routes;
pub mod tcp;
pub mod unread;
pub mod upgrade;
pub mod websocket;
pub mod write_timeout;
