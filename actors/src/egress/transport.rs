//! The interface through which outgoing bytes are written to a TCP, TLS or in-memory connection.

use std::io::{self, IoSlice};
use std::os::fd::BorrowedFd;

/// Non-blocking writes to a connection.
pub trait SinkTransport: Send + Sync + 'static {
    /// Writes as many bytes as possible without blocking, and returns their number.
    ///
    /// # Errors
    /// Fails with `WouldBlock` if nothing can be written now. Any other error means that the
    /// connection is dead.
    fn try_write(&self, parts: &[IoSlice<'_>]) -> io::Result<usize>;

    /// Returns whether the transport still holds bytes that it has accepted but not sent, as can
    /// happen with TLS. The connection's event loop flushes those bytes.
    fn has_buffered_output(&self) -> bool {
        false
    }

    /// Returns the underlying socket, so that a [`super::batch`] can write to it directly. Returns
    /// `None` if the transport must transform the bytes first, as TLS does.
    fn descriptor(&self) -> Option<BorrowedFd<'_>> {
        None
    }
}
