//! Serves HTTP/1.1 or HTTP/2 on one connection, with timeouts. A [`connection::RequestHandler`]
//! produces the responses.
//!
//! The handler is a trait object, so hyper's generic code is compiled once in this crate. It does
//! not need to be recompiled when a route changes.
//!
//! # Layout
//! * [`tcp`] accepts connections.
//! * [`read_timeout`] closes a connection whose client sends nothing.
//! * [`write_timeout`] closes a connection whose client does not read.
//! * [`connection`] serves the requests of one connection.
//! * `http2` contains the code that only HTTP/2 needs.

pub mod connection;
mod http2;
pub mod read_timeout;
pub mod tcp;
pub mod write_timeout;

use axum::body::Body;
use http::{Response, StatusCode};

/// Returns a response that has a status but no body.
#[must_use]
pub fn empty(status: StatusCode) -> Response<Body> {
    let mut response = Response::new(Body::empty());
    *response.status_mut() = status;
    response
}
