//! Non-blocking reads and writes on a plain or TLS connection, callable from any task.

use std::io::{self, IoSlice, Read, Write};
use std::net::TcpStream;
use std::os::fd::{AsFd, BorrowedFd};
use std::sync::atomic::{AtomicBool, Ordering};

use muster_actors::egress::SinkTransport;
use parking_lot::Mutex;
use rustls::ServerConnection;

/// A non-blocking socket, with its TLS session if it has one.
pub struct SocketIo {
    tcp: TcpStream,
    tls: Option<Box<TlsSession>>,
}

impl SocketIo {
    /// If a TLS session is given, it must have completed its handshake.
    #[must_use]
    pub fn new(tcp: TcpStream, session: Option<ServerConnection>) -> Self {
        let tls = session.map(|mut session| {
            session.set_buffer_limit(Some(TLS_BUFFER_BYTES_MAX));
            Box::new(TlsSession {
                session: Mutex::new(session),
                has_unsent_bytes: AtomicBool::new(false),
            })
        });
        Self { tcp, tls }
    }

    pub fn tcp(&self) -> &TcpStream {
        &self.tcp
    }

    /// Returns `WouldBlock` if no data is available, and `Ok(0)` at end of stream.
    pub fn try_read(&self, buffer: &mut [u8]) -> io::Result<usize> {
        match &self.tls {
            None => (&self.tcp).read(buffer),
            Some(tls) => tls.try_read(&self.tcp, buffer),
        }
    }

    pub fn is_encrypted(&self) -> bool {
        self.tls.is_some()
    }

    /// Flushes buffered output; returns whether none is left.
    pub fn flush(&self) -> io::Result<bool> {
        self.tls.as_ref().map_or(Ok(true), |tls| {
            tls.flush(&self.tcp, &mut tls.session.lock())
        })
    }

    /// Shuts down the write side.
    pub fn shutdown_write(&self) {
        if let Some(tls) = &self.tls {
            tls.session.lock().send_close_notify();
        }

        // Errors are ignored, because the peer may already have disconnected.
        let _ = self.flush();
        let _ = self.tcp.shutdown(std::net::Shutdown::Write);
    }
}

impl SinkTransport for SocketIo {
    fn try_write(&self, parts: &[IoSlice<'_>]) -> io::Result<usize> {
        match (&self.tls, parts) {
            (None, [one]) => (&self.tcp).write(one),
            (None, many) => (&self.tcp).write_vectored(many),
            (Some(tls), parts) => tls.try_write(&self.tcp, parts),
        }
    }

    fn has_buffered_output(&self) -> bool {
        self.tls
            .as_ref()
            .is_some_and(|tls| tls.has_unsent_bytes.load(Ordering::Acquire))
    }

    fn descriptor(&self) -> Option<BorrowedFd<'_>> {
        self.tls.is_none().then(|| self.tcp.as_fd())
    }
}

/// The TLS state of a connection. Any tokio task must be able to write a frame to the connection.
/// An async TLS stream would not allow that, because only its owner can write to it. So this module
/// calls rustls directly.
struct TlsSession {
    session: Mutex<ServerConnection>,
    /// Whether the session holds bytes that the kernel did not take.
    has_unsent_bytes: AtomicBool,
}

/// Bound on a TLS session's unsent bytes.
const TLS_BUFFER_BYTES_MAX: usize = 64 * 1024;

impl TlsSession {
    /// Writes buffered TLS records to the socket. Returns whether all of them were written.
    fn flush(&self, tcp: &TcpStream, session: &mut ServerConnection) -> io::Result<bool> {
        let result = write_until_blocked(tcp, session);
        self.has_unsent_bytes
            .store(matches!(result, Ok(false)), Ordering::Release);
        result
    }

    fn try_read(&self, mut tcp: &TcpStream, buffer: &mut [u8]) -> io::Result<usize> {
        let mut session = self.session.lock();
        loop {
            match session.reader().read(buffer) {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                // Treat a missing `close_notify` as a normal end of stream.
                Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => return Ok(0),
                done => return done,
            }

            if session.read_tls(&mut tcp)? == 0 {
                return Ok(0);
            }

            session
                .process_new_packets()
                .map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))?;
        }
    }

    fn try_write(&self, tcp: &TcpStream, parts: &[IoSlice<'_>]) -> io::Result<usize> {
        let mut session = self.session.lock();
        self.flush(tcp, &mut session)?;
        let written = session.writer().write_vectored(parts)?;
        self.flush(tcp, &mut session)?;
        if written == 0 {
            Err(io::ErrorKind::WouldBlock.into())
        } else {
            Ok(written)
        }
    }
}

fn write_until_blocked(mut tcp: &TcpStream, session: &mut ServerConnection) -> io::Result<bool> {
    while session.wants_write() {
        match session.write_tls(&mut tcp) {
            Ok(_) => {}
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => return Ok(false),
            Err(error) => return Err(error),
        }
    }
    Ok(true)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use tokio::io::AsyncReadExt;
    use tokio::net::TcpListener;
    use tokio_rustls::{TlsAcceptor, TlsConnector};

    use super::*;

    #[tokio::test]
    async fn what_tls_took_and_the_kernel_did_not_is_held_back_until_it_is_flushed() {
        let rcgen::CertifiedKey { cert, signing_key } =
            rcgen::generate_simple_self_signed(["localhost".into()]).unwrap();
        let key = rustls::pki_types::PrivateKeyDer::Pkcs8(signing_key.serialize_der().into());
        let provider = muster_platform::tls::provider();
        let server = rustls::ServerConfig::builder_with_provider(provider.clone())
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_no_client_auth()
            .with_single_cert(vec![cert.der().clone()], key)
            .unwrap();

        let mut roots = rustls::RootCertStore::empty();
        roots.add(cert.der().clone()).unwrap();
        let client = rustls::ClientConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_root_certificates(roots)
            .with_no_client_auth();

        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let tcp = tokio::net::TcpStream::connect(listener.local_addr().unwrap())
            .await
            .unwrap();
        let connecting =
            TlsConnector::from(Arc::new(client)).connect("localhost".try_into().unwrap(), tcp);
        let acceptor = TlsAcceptor::from(Arc::new(server));
        let accepting = async { acceptor.accept(listener.accept().await.unwrap().0).await };
        let (peer, accepted) = tokio::join!(connecting, accepting);
        let mut peer = peer.unwrap();
        let (tcp, session) = accepted.unwrap().into_inner();
        let tls = SocketIo::new(tcp.into_std().unwrap(), Some(session));
        assert!(!tls.has_buffered_output());

        let mut written = 0;
        while !tls.has_buffered_output() {
            written += tls.try_write(&[IoSlice::new(&[7; 5_000])]).unwrap();
        }

        let reading = tokio::spawn(async move {
            let mut read = vec![0; written];
            peer.read_exact(&mut read).await.map(|count| (count, peer))
        });

        while !tls.flush().unwrap() {
            tokio::task::yield_now().await;
        }

        assert!(!tls.has_buffered_output());
        assert_eq!(reading.await.unwrap().unwrap().0, written);
    }
}
