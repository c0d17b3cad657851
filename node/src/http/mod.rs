//! HTTP building blocks and socket transports shared by all endpoints.
//!
//! # Layout
//! * Connections: [`places`] bounds their number, and [`peer`] is what handlers know of one
//! * Routes: [`routes`] is their table, [`endpoint`] an entry, and [`needs`] what each declares
//! * Requests: [`incoming`] reads bodies and [`body`] decodes them; [`credentials`], [`cors`],
//!   [`unread`]
//! * Responses: [`answer`] is the REST envelope, [`event_stream`] is SSE
//! * Sockets: `handshake` authenticates, [`upgrade`] opens a [`websocket`], [`longpoll`] is the
//!   fallback

pub mod answer;
pub mod body;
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
pub mod needs;
pub mod open_body;
pub mod peer;
pub mod places;
pub mod public_address;
pub mod raw_body;
pub mod revealed;
pub mod routes;
pub mod unread;
pub mod upgrade;
pub mod websocket;
