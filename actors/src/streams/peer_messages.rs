//! Routes messages from other nodes to stream actors, preserving their order while streams open and
//! close.

use muster_protocol::base::ids::TaskId;
use muster_protocol::base::node_key::NodeKey;
use muster_protocol::cluster::stream::{StreamMessage, StreamPeerMessage};

use super::command::Command;
use super::{INBOX_COMMANDS_MAX, Streams};
use crate::runtime;
use crate::runtime::inbox::Refused;

impl Streams {
    /// Notifies all streams that a node has joined or left, or that messages to or from it may have
    /// been lost.
    pub fn node_changed(&self, node: &NodeKey) {
        // Its news of a changed task or a claimed stream may be among them.
        self.registry.unopened.clear();
        self.registry.gone(node);
        self.tell_all(|| Command::Gone(node.clone()));
    }

    /// Makes all streams re-evaluate their ownership.
    pub fn members_changed(&self) {
        self.tell_all(|| Command::Examine);
    }

    fn tell_all(&self, command: impl Fn() -> Command) {
        for handle in self
            .registry
            .live
            .lock()
            .values()
            .filter_map(|slot| slot.get())
        {
            let _stream_gone = handle.inbox.push_always(command());
        }
    }

    /// Routes a peer's message to its stream, opening the stream if needed.
    pub fn hear(&self, node: NodeKey, message: StreamMessage) {
        let StreamMessage { task, follow, what } = message;
        let registry = &self.registry;
        if what == StreamPeerMessage::Released {
            return registry.released(&node, follow);
        }

        let mut asked = registry.asked.lock();
        // While the stream is opening, queue behind earlier messages to preserve order.
        if let Some(waiting) = asked.get_mut(&task) {
            if waiting.len() < INBOX_COMMANDS_MAX {
                waiting.push((node, follow, what));
            }
            return;
        }

        let (node, what) = match self.live_handle(task) {
            Some(handle) => match handle
                .inbox
                .push_quietly(Command::Peer { node, follow, what })
            {
                Err(Refused::Closed(Command::Peer { node, what, .. })) => (node, what),
                _ => return handle.prompt(),
            },
            None => (node, what),
        };

        // A stream that is opening may become the owner, and so has to hear of a release.
        let is_opening =
            what == StreamPeerMessage::Release && registry.live.lock().contains_key(&task);
        let needs_stream = is_opening
            || matches!(
                what,
                StreamPeerMessage::Follow { .. } | StreamPeerMessage::Request { .. }
            );

        match what {
            _ if needs_stream => {
                asked.insert(task, vec![(node, follow, what)]);
                let streams = self.clone();
                runtime::spawn(async move { streams.open_for_nodes(task).await });
            }
            StreamPeerMessage::Release => {
                registry.unopened.take(task);
                let _gone = registry
                    .peer(node, task, follow)
                    .tell(StreamPeerMessage::Released);
            }
            StreamPeerMessage::Following { .. } | StreamPeerMessage::Chunks { .. } => {
                let _gone = registry
                    .peer(node, task, follow)
                    .tell(StreamPeerMessage::Unfollow);
            }
            StreamPeerMessage::Follow { .. }
            | StreamPeerMessage::Request { .. }
            | StreamPeerMessage::Unfollow
            | StreamPeerMessage::Changed
            | StreamPeerMessage::NotOwner
            | StreamPeerMessage::Answers(_)
            | StreamPeerMessage::Moved { .. }
            | StreamPeerMessage::Released => {}
        }
    }

    /// Opens a stream for other nodes, and delivers their buffered messages.
    async fn open_for_nodes(&self, task: TaskId) {
        let registry = &self.registry;
        loop {
            let opened = self.open(task).await;
            let mut asked = registry.asked.lock();
            let Some(waiting) = asked.remove(&task) else {
                return;
            };

            match opened {
                Ok(handle) => {
                    let mut waiting = waiting.into_iter();
                    let closed = waiting.find_map(|(node, follow, what)| {
                        let pushed = handle
                            .inbox
                            .push_always(Command::Peer { node, follow, what });
                        match pushed {
                            Err(Refused::Closed(Command::Peer { node, follow, what })) => {
                                Some((node, follow, what))
                            }
                            _ => None,
                        }
                    });

                    let Some(first) = closed else { return };
                    // The stream was unloaded meanwhile: reopen it.
                    registry.forget(&handle);
                    asked.insert(task, std::iter::once(first).chain(waiting).collect());
                }
                Err(refusal) => {
                    tracing::warn!(%refusal, %task, "cannot open a stream for another node");
                    for (node, follow, _) in waiting {
                        let _gone = registry
                            .peer(node, task, follow)
                            .tell(StreamPeerMessage::NotOwner);
                    }
                    return;
                }
            }
        }
    }
}
