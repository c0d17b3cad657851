//! The byte stream of a connection between two nodes, wrapped so that it can be aborted from
//! outside. This is needed because ractor_cluster releases neither the socket nor the send queue
//! while the peer hangs.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};

use muster_platform::net::Duplex;
use ractor_cluster::{BoxRead, BoxWrite, ClusterBidiStream};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio_util::sync::{CancellationToken, WaitForCancellationFutureOwned};

/// A connected stream, with or without TLS.
pub type BoxedStream = Box<dyn Duplex>;

/// An abortable stream in the form that ractor_cluster needs.
pub struct AbortableStream {
    io: BoxedStream,
    label: String,
    abort: CancellationToken,
}

impl AbortableStream {
    /// Wraps a stream, so that all I/O fails once `abort` is cancelled. `label` is the connection's
    /// name in ractor_cluster.
    pub fn new(io: BoxedStream, label: String, abort: CancellationToken) -> Self {
        Self { io, label, abort }
    }
}

impl ClusterBidiStream for AbortableStream {
    fn split(self: Box<Self>) -> (BoxRead, BoxWrite) {
        let (reader, writer) = tokio::io::split(self.io);
        let abort_future = |abort: CancellationToken| Box::pin(abort.cancelled_owned());
        let reader = AbortableHalf {
            inner: reader,
            abort: abort_future(self.abort.clone()),
        };

        let writer = AbortableHalf {
            inner: writer,
            abort: abort_future(self.abort),
        };
        (Box::new(reader), Box::new(writer))
    }

    fn peer_label(&self) -> Option<String> {
        Some(self.label.clone())
    }
}

struct AbortableHalf<T> {
    inner: T,
    abort: Pin<Box<WaitForCancellationFutureOwned>>,
}

impl<T> AbortableHalf<T> {
    /// Fails if the stream was aborted. Otherwise, arranges for the current task to be woken if the
    /// stream is aborted later.
    fn check_not_aborted(&mut self, context: &mut Context<'_>) -> io::Result<()> {
        match self.abort.as_mut().poll(context) {
            Poll::Ready(()) => Err(io::ErrorKind::ConnectionAborted.into()),
            Poll::Pending => Ok(()),
        }
    }
}

impl<T: AsyncRead + Unpin> AsyncRead for AbortableHalf<T> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        self.check_not_aborted(context)?;
        Pin::new(&mut self.inner).poll_read(context, buffer)
    }
}

impl<T: AsyncWrite + Unpin> AsyncWrite for AbortableHalf<T> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.check_not_aborted(context)?;
        Pin::new(&mut self.inner).poll_write(context, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.check_not_aborted(context)?;
        Pin::new(&mut self.inner).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.inner).poll_shutdown(context)
    }
}
