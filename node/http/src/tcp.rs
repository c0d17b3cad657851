//! Accepts TCP connections without registering them with tokio. A connection is registered only
//! when a read or write on it would block.
//!
//! This saves system calls for WebSockets. The client's handshake has usually arrived by the time
//! the connection is accepted, and the response can be written at once. The connection then moves
//! to one of the server's own event loops, so it never needs tokio.

use std::io::{self, IoSlice, Read, Write};
use std::net::SocketAddr;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use muster_platform::net::canonical_address;
use tokio::io::unix::AsyncFd;
use tokio::io::{AsyncRead, AsyncWrite, Interest, ReadBuf};

/// The pause after a failed accept. The usual cause is that the process has run out of file
/// descriptors. Waiting connections are accepted once some descriptors are free again.
const RETRY_AFTER: Duration = Duration::from_millis(50);

pub struct LazyTcpListener(AsyncFd<mio::net::TcpListener>);

impl LazyTcpListener {
    /// # Errors
    /// Fails if the socket cannot be registered with tokio.
    pub fn new(socket: tokio::net::TcpListener) -> io::Result<Self> {
        let socket = socket.into_std()?;
        #[allow(
            deprecated,
            reason = "for types that can close their descriptor early, which this one cannot"
        )]
        AsyncFd::with_interest(mio::net::TcpListener::from_std(socket), Interest::READABLE)
            .map(Self)
    }

    /// Waits for the next connection. Cancel safe.
    pub async fn accept(&self) -> (LazyTcpStream, SocketAddr) {
        loop {
            let accepted = self
                .0
                .async_io(Interest::READABLE, mio::net::TcpListener::accept)
                .await;
            match accepted {
                Ok((tcp, peer_address)) => {
                    return (
                        LazyTcpStream(TcpRegistration::Unregistered(
                            tcp.into(),
                            UnregisteredReads::None,
                        )),
                        canonical_address(peer_address),
                    );
                }
                Err(error) => tracing::warn!(%error, "cannot accept a connection"),
            }

            tokio::time::sleep(RETRY_AFTER).await;
        }
    }
}

pub struct LazyTcpStream(TcpRegistration);

enum TcpRegistration {
    Unregistered(std::net::TcpStream, UnregisteredReads),
    Registered(tokio::net::TcpStream),
    /// Registering failed, which closed the socket.
    Closed,
}

/// Counts the reads from a socket that is not yet registered with tokio. Normally tokio makes a
/// busy task yield to other tasks, but it cannot do so for reads that it does not see. Only two
/// such reads are allowed, so that one fast client cannot keep the thread to itself.
#[derive(Clone, Copy)]
enum UnregisteredReads {
    None,
    One,
    Two,
}

impl LazyTcpStream {
    /// Returns the non-blocking socket, so that an event loop can take it over.
    ///
    /// # Errors
    /// Fails if tokio could not register or deregister the socket.
    pub fn into_std(self) -> io::Result<std::net::TcpStream> {
        match self.0 {
            TcpRegistration::Unregistered(tcp, _) => Ok(tcp),
            TcpRegistration::Registered(tcp) => tcp.into_std(),
            TcpRegistration::Closed => Err(io::ErrorKind::NotConnected.into()),
        }
    }

    fn registered(&mut self) -> io::Result<Pin<&mut tokio::net::TcpStream>> {
        if matches!(self.0, TcpRegistration::Unregistered(..)) {
            let tcp = Self(std::mem::replace(&mut self.0, TcpRegistration::Closed)).into_std()?;
            self.0 = TcpRegistration::Registered(tokio::net::TcpStream::from_std(tcp)?);
        }
        match &mut self.0 {
            TcpRegistration::Registered(tcp) => Ok(Pin::new(tcp)),
            _ => Err(io::ErrorKind::NotConnected.into()),
        }
    }

    /// Tries an operation on a socket that is not registered with tokio. Returns `None` if the
    /// socket is already registered, or must now be registered because the operation would block.
    fn try_unregistered<T>(
        &self,
        operation: impl FnOnce(&std::net::TcpStream) -> io::Result<T>,
    ) -> Option<io::Result<T>> {
        let TcpRegistration::Unregistered(tcp, _) = &self.0 else {
            return None;
        };
        match operation(tcp) {
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => None,
            result => Some(result),
        }
    }
}

impl AsyncRead for LazyTcpStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if let TcpRegistration::Unregistered(
            _,
            reads @ (UnregisteredReads::None | UnregisteredReads::One),
        ) = &mut self.0
        {
            let is_first = matches!(reads, UnregisteredReads::None);
            *reads = if is_first {
                UnregisteredReads::One
            } else {
                UnregisteredReads::Two
            };
            if let Some(read) =
                self.try_unregistered(|mut tcp| tcp.read(buffer.initialize_unfilled()))
            {
                return Poll::Ready(read.map(|count| buffer.advance(count)));
            }

            if !is_first {
                // This is hyper's second read. hyper makes it before running the handler, only to
                // check whether the client has disconnected. The read would block, so the client is
                // still connected. Return `Pending` and wake the task at once, without registering
                // the socket with tokio. hyper then runs the handler and responds.
                context.waker().wake_by_ref();
                return Poll::Pending;
            }
        }

        self.registered()?.poll_read(context, buffer)
    }
}

impl AsyncWrite for LazyTcpStream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        match self.try_unregistered(|mut tcp| tcp.write(bytes)) {
            Some(written) => Poll::Ready(written),
            None => self.registered()?.poll_write(context, bytes),
        }
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        parts: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        match self.try_unregistered(|mut tcp| tcp.write_vectored(parts)) {
            Some(written) => Poll::Ready(written),
            None => self.registered()?.poll_write_vectored(context, parts),
        }
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, _context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.registered()?.poll_shutdown(context)
    }
}

#[cfg(test)]
mod tests {

    use http::{Request, Response, StatusCode};
    use http_body_util::Empty;
    use hyper::server::conn::http1;
    use hyper::service::service_fn;
    use hyper_util::rt::TokioIo;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::*;

    const UPGRADE: &[u8] = b"GET / HTTP/1.1\r\nConnection: upgrade\r\nUpgrade: x\r\n\r\n";

    /// An accepted connection whose peer has sent `first`.
    async fn accepted(first: &[u8]) -> (LazyTcpStream, tokio::net::TcpStream) {
        let socket = muster_platform::net::bind("127.0.0.1:0").unwrap();
        let mut peer = tokio::net::TcpStream::connect(socket.local_addr().unwrap())
            .await
            .unwrap();
        peer.write_all(first).await.unwrap();
        (LazyTcpListener::new(socket).unwrap().accept().await.0, peer)
    }

    /// Answers an upgrade, once loopback has delivered what the peer sent.
    async fn upgraded(stream: LazyTcpStream) -> hyper::Result<LazyTcpStream> {
        tokio::time::sleep(Duration::from_millis(20)).await;
        let service = service_fn(async |_: Request<_>| {
            let response = Response::builder().status(StatusCode::SWITCHING_PROTOCOLS);
            Ok::<_, !>(response.body(Empty::<&[u8]>::new()).unwrap())
        });
        let connection = http1::Builder::new().serve_connection(TokioIo::new(stream), service);
        Ok(connection.without_shutdown().await?.io.into_inner())
    }

    #[tokio::test]
    async fn an_upgrade_that_is_answered_at_once_is_never_registered() {
        let (stream, _peer) = accepted(UPGRADE).await;
        let stream = upgraded(stream).await.unwrap();
        assert!(matches!(stream.0, TcpRegistration::Unregistered(..)));
        assert!(stream.into_std().unwrap().nodelay().unwrap());
    }

    #[tokio::test]
    async fn the_request_of_a_client_that_has_left_meanwhile_is_not_handled() {
        let (stream, mut peer) = accepted(UPGRADE).await;
        peer.shutdown().await.unwrap();
        assert!(upgraded(stream).await.is_err());
        assert_eq!(peer.read(&mut [0]).await.unwrap(), 0);
    }

    #[tokio::test]
    async fn reads_wait_for_bytes_that_come_later() {
        for first in ["", "early "] {
            let (mut stream, mut peer) = accepted(first.as_bytes()).await;
            let mut text = String::new();
            let later = async move {
                tokio::time::sleep(Duration::from_millis(20)).await;
                peer.write_all(b"late").await.unwrap();
            };
            tokio::join!(stream.read_to_string(&mut text), later)
                .0
                .unwrap();
            assert_eq!(text, format!("{first}late"));
        }
    }

    #[tokio::test]
    async fn a_write_waits_for_room() {
        let (mut stream, mut peer) = accepted(b"").await;
        let sent = vec![7; 16 << 20];
        let mut received = Vec::new();
        let write = async {
            stream.write_all(&sent).await.unwrap();
            stream.shutdown().await.unwrap();
        };
        tokio::join!(write, peer.read_to_end(&mut received))
            .1
            .unwrap();
        assert!(received == sent && matches!(stream.0, TcpRegistration::Registered(_)));
    }
}
