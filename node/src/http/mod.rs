//! The front end: connections, requests, upgrades. Only this folder knows hyper.
//!
//! # Layout
//! * [`listener`]: accepts connections, with their limits; [`starting`]: before the node works; [`tls`]; [`http2`];
//!   [`stillness`]: how long they may keep still; [`patience`]: and take nothing
//! * [`front`]: sends each request where it belongs; [`answer`]: the envelope of every REST answer
//! * [`upgrade`]: WebSocket handshakes; [`longpoll`]: the same sockets over GET and POST; `handshake`: what both ask of a client
//! * [`rest`]: the REST routes; [`event_stream`]: SSE; [`realtime`]: the channels at `/v1`
//! * [`addresses`]: who a request comes from; `paths`: slashes too many; [`incoming`]: reads bodies, within
//!   bounds; [`body`]: what was sent, unpacked and in UTF-8
//! * [`client`] and [`phoenix_client`]: the clients that the command line and the demo use

pub mod addresses;
pub mod answer;
pub mod body;
pub mod client;
pub mod event_stream;
pub mod front;
mod handshake;
pub mod hosted;
pub mod http2;
pub mod incoming;
pub mod listener;
pub mod longpoll;
mod paths;
pub mod patience;
pub mod phoenix_client;
pub mod realtime;
pub mod rest;
pub mod starting;
pub mod stillness;
pub mod tls;
pub mod upgrade;
pub mod webhook_client;
