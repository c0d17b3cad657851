//! Ensures that a hosted agent's calls to other agents are sent in the order in which they were
//! made. Each call runs in its own tokio task, so calls could overtake each other. To prevent that,
//! each call takes a *ticket*, and waits until the previous call has dropped its own.

use tokio::sync::oneshot;

/// Keeps one caller's calls in order by giving each call a ticket. The field is a channel that
/// closes when the most recent ticket is dropped. The next ticket waits on that channel.
#[derive(Default)]
pub(super) struct CallOrder(Option<oneshot::Receiver<()>>);

/// One call's position in a [`CallOrder`]. Dropping the ticket lets the next call proceed.
pub(super) struct CallTicket {
    previous_dropped: Option<oneshot::Receiver<()>>,
    _signal_on_drop: oneshot::Sender<()>,
}

impl CallOrder {
    pub fn next_ticket(&mut self) -> CallTicket {
        let (sender, receiver) = oneshot::channel();
        CallTicket {
            previous_dropped: self.0.replace(receiver),
            _signal_on_drop: sender,
        }
    }
}

impl CallTicket {
    /// Waits until the previous ticket has been dropped.
    pub async fn wait(&mut self) {
        if let Some(previous_dropped) = self.previous_dropped.take() {
            // Nothing is ever sent, so the result is always an error.
            let _ = previous_dropped.await;
        }
    }
}
