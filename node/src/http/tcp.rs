//! Accepts TCP connections.

use std::net::SocketAddr;
use std::time::Duration;

use tokio::net::{TcpListener, TcpStream};

/// Pause after a failed accept. It usually lacks a descriptor, and the backlog is served once some are freed.
const RETRY_AFTER: Duration = Duration::from_millis(50);

/// Waits for the next connection. Cancel safe.
pub async fn accept(listener: &TcpListener) -> (TcpStream, SocketAddr) {
    loop {
        match listener.accept().await {
            Ok(accepted) => return accepted,
            Err(error) => tracing::warn!(%error, "cannot accept"),
        }
        tokio::time::sleep(RETRY_AFTER).await;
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
        let (stream, _) = accept(&listener).await;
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
