//! Accepts TCP connections.

use std::net::SocketAddr;
use std::time::Duration;

use tokio::io::Interest;
use tokio::io::unix::AsyncFd;
use tokio::net::{TcpListener, TcpStream};

/// Pause after a failed accept. It usually lacks a descriptor, and the backlog is served once some are freed.
const RETRY_AFTER: Duration = Duration::from_millis(50);

/// Tokio's own listener lets a stream read before its first event, and that read misses an end behind the bytes. A request
/// that has waited in the backlog would then run although its sender has given up.
pub struct Listener(AsyncFd<mio::net::TcpListener>);

impl Listener {
    #[allow(deprecated, reason = "for types that can close their descriptor early, which this one cannot")]
    pub fn new(socket: TcpListener) -> std::io::Result<Self> {
        let socket = mio::net::TcpListener::from_std(socket.into_std()?);
        AsyncFd::with_interest(socket, Interest::READABLE).map(Self)
    }

    /// Waits for the next connection. Cancel safe.
    pub async fn accept(&self) -> (TcpStream, SocketAddr) {
        loop {
            let accepted = self.0.async_io(Interest::READABLE, mio::net::TcpListener::accept).await;
            match accepted.and_then(|(tcp, from)| Ok((TcpStream::from_std(tcp.into())?, from))) {
                Ok(accepted) => return accepted,
                Err(error) => tracing::warn!(%error, "cannot accept"),
            }
            tokio::time::sleep(RETRY_AFTER).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;
    use std::sync::atomic::{AtomicBool, Ordering};

    use hyper::server::conn::http1;
    use hyper::service::service_fn;
    use hyper_util::rt::TokioIo;
    use tokio::io::AsyncWriteExt;

    use super::*;

    #[tokio::test]
    async fn the_request_of_a_client_that_has_left_meanwhile_is_not_handled() {
        let listener = muster_platform::net::bind("127.0.0.1:0").unwrap();
        let mut peer = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        peer.write_all(b"GET / HTTP/1.1\r\nhost: a\r\n\r\n").await.unwrap();
        peer.shutdown().await.unwrap();
        // Until loopback has delivered the end.
        tokio::time::sleep(Duration::from_millis(20)).await;
        let (stream, _) = Listener::new(listener).unwrap().accept().await;
        assert!(stream.nodelay().unwrap());
        let was_handled = AtomicBool::new(false);
        let service = service_fn(|_| async {
            was_handled.store(true, Ordering::Relaxed);
            Ok::<_, Infallible>(http::Response::new(String::new()))
        });
        assert!(http1::Builder::new().serve_connection(TokioIo::new(stream), service).await.is_err());
        assert!(!was_handled.into_inner());
    }
}
