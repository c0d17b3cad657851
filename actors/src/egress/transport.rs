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

    /// Returns whether accepted bytes are still buffered, as can happen with TLS. The connection's
    /// event loop flushes those bytes.
    fn has_buffered_output(&self) -> bool {
        false
    }

    /// Returns the socket if bytes are written to it unchanged. A [`super::batch`] can then write
    /// to the socket directly.
    fn descriptor(&self) -> Option<BorrowedFd<'_>> {
        None
    }
}
