//! Write timeout and lingering close.
//!
//! A client that stops reading is disconnected. Otherwise, it would occupy a connection slot and
//! block the node's shutdown forever.
//!
//! If the server closes a connection while the client is still sending, the server keeps reading
//! for a short time (it *lingers*). Otherwise, the kernel would reset the connection, and the
//! client would lose the response that explains the close.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use prometheus_client::metrics::counter::Counter;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::Sleep;
use tokio_util::sync::CancellationToken;

use super::read_timeout::ConnectionActivity;

/// How long incoming bytes are read and discarded before the connection closes.
const LINGER: Duration = Duration::from_secs(5);

/// A handle that aborts a connection. If the reason is a stalled client, the stall is counted in
/// the metrics only once, even if several tasks detect it.
pub struct ConnectionAbort {
    token: CancellationToken,
    stall_counter: Counter,
    is_counted: AtomicBool,
}

impl ConnectionAbort {
    #[must_use]
    pub fn new(stall_counter: Counter) -> Self {
        Self {
            token: CancellationToken::new(),
            stall_counter,
            is_counted: AtomicBool::new(false),
        }
    }

    /// Returns a separate handle for one request of an HTTP/2 connection. Its stalls are counted in
    /// the same metric.
    #[must_use]
    pub fn for_one_request(&self) -> Self {
        Self::new(self.stall_counter.clone())
    }

    /// Aborts the connection after a write timeout, and counts the stall once.
    pub fn abort_stalled(&self) {
        if !self.is_counted.swap(true, Ordering::Relaxed) {
            self.stall_counter.inc();
        }
        self.token.cancel();
    }

    /// Aborts without counting a stall.
    pub fn abort(&self) {
        self.token.cancel();
    }

    #[must_use]
    pub fn is_aborted(&self) -> bool {
        self.token.is_cancelled()
    }

    pub async fn aborted(&self) {
        self.token.cancelled().await;
    }
}

/// A stream that aborts the connection if a write stays blocked for too long.
pub struct WriteTimeoutStream<S> {
    stream: S,
    timeout: Duration,
    abort: Arc<ConnectionAbort>,
    activity: Arc<ConnectionActivity>,
    /// The write timer, which runs while a write is blocked.
    write_timer: Option<Pin<Box<Sleep>>>,
    /// The linger timer, which starts when the write side is shut down.
    linger_timer: Option<Pin<Box<Sleep>>>,
}

impl<S> WriteTimeoutStream<S> {
    /// Wraps a stream. If a write is blocked for `timeout`, the connection is aborted through
    /// `abort`.
    pub fn new(
        stream: S,
        timeout: Duration,
        abort: Arc<ConnectionAbort>,
        activity: Arc<ConnectionActivity>,
    ) -> Self {
        Self {
            stream,
            timeout,
            abort,
            activity,
            write_timer: None,
            linger_timer: None,
        }
    }

    pub fn into_inner(self) -> S {
        self.stream
    }

    fn with_write_timeout<T>(
        &mut self,
        context: &mut Context<'_>,
        written: Poll<io::Result<T>>,
    ) -> Poll<io::Result<T>> {
        if written.is_ready() {
            self.write_timer = None;
            return written;
        }

        let timeout = self.timeout;
        let timer = self
            .write_timer
            .get_or_insert_with(|| Box::pin(tokio::time::sleep(timeout)));
        ready!(timer.as_mut().poll(context));
        self.abort.abort_stalled();
        Poll::Ready(Err(io::ErrorKind::TimedOut.into()))
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for WriteTimeoutStream<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let before = buffer.filled().len();
        let read = Pin::new(&mut self.stream).poll_read(context, buffer);
        if buffer.filled().len() > before {
            self.activity.record_bytes_received();
        }
        read
    }
}

impl<S: AsyncRead + Unpin> WriteTimeoutStream<S> {
    /// Discards input until the peer closes its side or [`LINGER`] expires.
    fn poll_linger(&mut self, context: &mut Context<'_>) -> Poll<()> {
        let timer = self
            .linger_timer
            .get_or_insert_with(|| Box::pin(tokio::time::sleep(LINGER)));
        let mut bytes = [0; 4_096];
        while timer.as_mut().poll(context).is_pending() {
            let mut buffer = ReadBuf::new(&mut bytes);
            let read = ready!(Pin::new(&mut self.stream).poll_read(context, &mut buffer));
            if read.is_err() || buffer.filled().is_empty() {
                break;
            }
        }

        Poll::Ready(())
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> AsyncWrite for WriteTimeoutStream<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.stream).poll_write(context, bytes);
        self.with_write_timeout(context, written)
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let flushed = Pin::new(&mut self.stream).poll_flush(context);
        self.with_write_timeout(context, flushed)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        if self.linger_timer.is_none() {
            let shut = Pin::new(&mut self.stream).poll_shutdown(context);
            ready!(self.with_write_timeout(context, shut))?;
        }
        if self.activity.had_body() {
            ready!(self.poll_linger(context));
        }
        Poll::Ready(Ok(()))
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        parts: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.stream).poll_write_vectored(context, parts);
        self.with_write_timeout(context, written)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt, duplex};

    use super::*;

    #[tokio::test]
    async fn who_takes_nothing_is_cut_off_and_who_takes_slowly_is_not() {
        let (near, mut far) = duplex(10);
        let stalled = Counter::default();
        let cut = Arc::new(ConnectionAbort::new(stalled.clone()));
        let mut near = WriteTimeoutStream::new(
            near,
            Duration::from_millis(300),
            cut.clone(),
            Arc::default(),
        );

        let slow = tokio::spawn(async move {
            for _ in 0..8 {
                tokio::time::sleep(Duration::from_millis(100)).await;
                far.read_exact(&mut [0; 10]).await.unwrap();
            }
            far
        });

        near.write_all(&[0; 80]).await.unwrap();
        let _far = slow.await.unwrap();
        near.write_all(&[0; 10]).await.unwrap();
        assert_eq!((stalled.get(), cut.is_aborted()), (0, false));
        assert_eq!(
            near.write_all(&[0; 10]).await.unwrap_err().kind(),
            io::ErrorKind::TimedOut
        );

        assert_eq!((stalled.get(), cut.is_aborted()), (1, true));
        cut.abort_stalled();
        assert_eq!(stalled.get(), 1, "counted once, whoever finds it too");
    }

    #[tokio::test]
    async fn whoever_still_sends_a_body_hears_the_answer_first() {
        let (near, mut far) = duplex(10);
        let activity = Arc::new(ConnectionActivity::default());
        let cut = Arc::new(ConnectionAbort::new(Counter::default()));
        let mut near = WriteTimeoutStream::new(near, Duration::from_secs(9), cut, activity.clone());
        drop(activity.begin_request(true));
        let sending = tokio::spawn(async move {
            far.write_all(&[0; 100]).await.unwrap();
            let mut answer = Vec::new();
            far.read_to_end(&mut answer).await.unwrap();
            answer
        });

        near.write_all(b"no").await.unwrap();
        near.shutdown().await.unwrap();
        assert_eq!(sending.await.unwrap(), b"no");
    }
}
