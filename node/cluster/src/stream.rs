//! The byte stream under a link. It can be aborted from outside, because a ractor_cluster session
//! whose peer hangs frees neither its socket nor its queue.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};

use muster_platform::net::Duplex;
use ractor_cluster::{BoxRead, BoxWrite, ClusterBidiStream};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio_util::sync::{CancellationToken, WaitForCancellationFutureOwned};

/// A connected stream of either kind.
pub type Io = Box<dyn Duplex>;

/// Adapts a stream for ractor_cluster.
pub struct Line {
    io: Io,
    label: String,
    cut: CancellationToken,
}

impl Line {
    /// I/O fails once `cut` is cancelled. `label` names the connection in ractor_cluster.
    pub fn new(io: Io, label: String, cut: CancellationToken) -> Self {
        Self { io, label, cut }
    }
}

impl ClusterBidiStream for Line {
    fn split(self: Box<Self>) -> (BoxRead, BoxWrite) {
        let (reader, writer) = tokio::io::split(self.io);
        let half = |cut: CancellationToken| Box::pin(cut.cancelled_owned());
        let reader = Half {
            inner: reader,
            cut: half(self.cut.clone()),
        };

        let writer = Half {
            inner: writer,
            cut: half(self.cut),
        };
        (Box::new(reader), Box::new(writer))
    }

    fn peer_label(&self) -> Option<String> {
        Some(self.label.clone())
    }
}

struct Half<T> {
    inner: T,
    cut: Pin<Box<WaitForCancellationFutureOwned>>,
}

impl<T> Half<T> {
    /// Fails if the stream was aborted; otherwise registers the waker.
    fn is_cut(&mut self, context: &mut Context<'_>) -> io::Result<()> {
        match self.cut.as_mut().poll(context) {
            Poll::Ready(()) => Err(io::ErrorKind::ConnectionAborted.into()),
            Poll::Pending => Ok(()),
        }
    }
}

impl<T: AsyncRead + Unpin> AsyncRead for Half<T> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        self.is_cut(context)?;
        Pin::new(&mut self.inner).poll_read(context, buffer)
    }
}

impl<T: AsyncWrite + Unpin> AsyncWrite for Half<T> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.is_cut(context)?;
        Pin::new(&mut self.inner).poll_write(context, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.is_cut(context)?;
        Pin::new(&mut self.inner).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.inner).poll_shutdown(context)
    }
}
