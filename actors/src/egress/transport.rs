//! What a sink writes to.

use std::io::{self, IoSlice};
use std::os::fd::BorrowedFd;

/// Non-blocking writes to a connection.
pub trait Transport: Send + Sync + 'static {
    /// Writes what is possible without waiting.
    ///
    /// # Errors
    /// `WouldBlock` when nothing can be written now; anything else means that the connection is
    /// dead.
    fn try_write(&self, parts: &[IoSlice<'_>]) -> io::Result<usize>;

    /// Whether accepted bytes are still buffered, as with TLS. The connection's loop flushes them.
    fn holds_back(&self) -> bool {
        false
    }

    /// The socket, if bytes go to it unchanged, so that a [`super::batch`] may write them.
    fn descriptor(&self) -> Option<BorrowedFd<'_>> {
        None
    }
}
