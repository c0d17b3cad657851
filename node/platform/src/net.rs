//! Listening sockets.

use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};

use rustix::io::Errno;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpListener;

/// The maximum number of connections that may wait to be accepted.
const BACKLOG: i32 = 4_096;

/// A connected stream, with or without TLS.
pub trait Duplex: AsyncRead + AsyncWrite + Unpin + Send {}

impl<T: AsyncRead + AsyncWrite + Unpin + Send> Duplex for T {}

/// Opens a listening socket. `[::]` accepts both IPv6 and IPv4 connections. On a machine without
/// IPv6 it means `0.0.0.0`, so that one configuration works everywhere.
///
/// # Errors
/// Fails if the address is malformed, is already in use or does not belong to this machine.
pub fn bind(address: &str) -> io::Result<TcpListener> {
    let address: SocketAddr = address.parse().map_err(|_| {
        io::Error::new(
            io::ErrorKind::InvalidInput,
            format!(
                "{address:?} is not ADDR:PORT. Use an address such as 127.0.0.1:4000 or [::]:4000"
            ),
        )
    })?;

    match bind_exactly(address) {
        Err(error) if should_fall_back_to_ipv4(address, &error) => {
            tracing::info!(%address, %error, "this machine has no IPv6, so only IPv4 clients can connect");
            bind_exactly((Ipv4Addr::UNSPECIFIED, address.port()).into())
        }
        bound => bound,
    }
}

/// Any other error, such as a port that is in use, must be reported. A fallback would hide that
/// IPv6 clients reach another program.
fn should_fall_back_to_ipv4(address: SocketAddr, error: &io::Error) -> bool {
    let lacks_ipv6 = matches!(
        Errno::from_io_error(error),
        Some(Errno::AFNOSUPPORT | Errno::PROTONOSUPPORT | Errno::ADDRNOTAVAIL)
    );
    lacks_ipv6 && address.ip() == Ipv6Addr::UNSPECIFIED
}

fn bind_exactly(address: SocketAddr) -> io::Result<TcpListener> {
    let socket = socket2::Socket::new(
        socket2::Domain::for_address(address),
        socket2::Type::STREAM,
        Some(socket2::Protocol::TCP),
    )?;

    // Without this, a system-wide setting would decide whether `[::]` accepts IPv4 connections.
    if address.is_ipv6() {
        socket.set_only_v6(false)?;
    }

    socket.set_reuse_address(true)?;
    socket.set_nonblocking(true)?;

    // Messages are small and frequent, so Nagle's algorithm would only delay them. Accepted
    // connections inherit this option.
    socket.set_tcp_nodelay(true)?;
    socket.bind(&address.into())?;
    socket.listen(BACKLOG)?;
    TcpListener::from_std(socket.into())
}

/// Returns a peer's address in its usual form. A listener on `[::]` reports an IPv4 peer as
/// `::ffff:A.B.C.D`, which would match no IPv4 network.
#[must_use]
pub fn canonical_address(address: SocketAddr) -> SocketAddr {
    SocketAddr::new(address.ip().to_canonical(), address.port())
}

/// This machine's name.
#[must_use]
pub fn hostname() -> String {
    rustix::system::uname()
        .nodename()
        .to_string_lossy()
        .into_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn the_ipv6_wildcard_accepts_ipv4_peers() {
        let listener = bind("[::]:0").unwrap();
        let port = listener.local_addr().unwrap().port();
        let client = std::net::TcpStream::connect((Ipv4Addr::LOCALHOST, port)).unwrap();

        let (_, peer) = listener.accept().await.unwrap();
        assert_eq!(canonical_address(peer), client.local_addr().unwrap());
    }

    #[test]
    fn only_the_wildcard_falls_back_and_only_without_ipv6() {
        for (address, error, falls_back) in [
            ("[::]:1", Errno::AFNOSUPPORT, true),
            ("[::]:1", Errno::ADDRNOTAVAIL, true),
            ("[::]:1", Errno::ADDRINUSE, false),
            ("[::]:1", Errno::ACCESS, false),
            ("[::1]:1", Errno::AFNOSUPPORT, false),
            ("0.0.0.0:1", Errno::ADDRNOTAVAIL, false),
        ] {
            assert_eq!(
                should_fall_back_to_ipv4(address.parse().unwrap(), &error.into()),
                falls_back,
                "{address}: {error}"
            );
        }
    }
}
