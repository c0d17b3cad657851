//! HTTP/1.1 and HTTP/2 on one connection, with its timeouts. A [`connection::Handler`] answers the
//! requests.
//!
//! The handler is a trait object, so hyper's generic code is compiled here, and not again when a
//! route changes.
//!
//! # Layout
//! * [`tcp`]: the listener and its streams
//! * [`read_timeout`], [`write_timeout`]: what ends a connection whose peer is silent, or does not
//!   read
//! * [`connection`]: serves a stream; `http2` has what only that version needs

pub mod connection;
mod http2;
pub mod read_timeout;
pub mod tcp;
pub mod write_timeout;

use axum::body::Body;
use http::{Response, StatusCode};

/// A response that has only a status.
#[must_use]
pub fn empty(status: StatusCode) -> Response<Body> {
    let mut response = Response::new(Body::empty());
    *response.status_mut() = status;
    response
}
