//! Routes messages from other nodes to the actors of task streams. The messages stay in order even
//! while a stream is being loaded or unloaded.
//!
//! One node owns a stream and writes it. The other nodes *follow* the owner, which means that they
//! subscribe to its chunks. A node that wants to become the owner first asks the current owner to
//! *release* the stream.
//!
//! Subscriptions and release requests are numbered. The variable `follow` holds the number of the
//! one that a message belongs to. `unopened` caches the streams that this node has created and that
//! nobody has used yet.

use muster_protocol::base::ids::TaskId;
use muster_protocol::base::node_key::NodeKey;
use muster_protocol::cluster::stream::{StreamMessage, StreamPeerMessage};

use super::command::StreamCommand;
use super::{INBOX_COMMANDS_MAX, StreamService};
use crate::runtime;
use crate::runtime::inbox::PushError;

impl StreamService {
    /// Notifies all streams that a node has joined or left, or that messages to or from it may have
    /// been lost.
    pub fn node_changed(&self, node: &NodeKey) {
        // Clear the cache of unused streams. A lost message may have said that one of their tasks
        // has changed, or that another node has taken over its stream.
        self.registry.unopened.clear();
        self.registry.gone(node);
        self.send_to_all(|| StreamCommand::NodeChanged(node.clone()));
    }

    /// Makes all streams re-evaluate their ownership.
    pub fn members_changed(&self) {
        self.send_to_all(|| StreamCommand::MembersChanged);
    }

    fn send_to_all(&self, command: impl Fn() -> StreamCommand) {
        for handle in self
            .registry
            .live
            .lock()
            .values()
            .filter_map(|slot| slot.get())
        {
            let _ = handle.inbox.push_always(command());
        }
    }

    /// Routes a peer's message to its stream, opening the stream if needed.
    pub fn on_peer_message(&self, node: NodeKey, message: StreamMessage) {
        let StreamMessage {
            task,
            follow_attempt: follow,
            message: content,
        } = message;
        let registry = &self.registry;
        if content == StreamPeerMessage::Released {
            return registry.released(&node, follow);
        }

        let mut buffered_by_task = registry.buffered_peer_messages.lock();
        // While the stream is opening, queue behind earlier messages to preserve order.
        if let Some(buffered) = buffered_by_task.get_mut(&task) {
            if buffered.len() < INBOX_COMMANDS_MAX {
                buffered.push((node, follow, content));
            }
            return;
        }

        let (node, content) = match self.live_handle(task) {
            Some(handle) => match handle.inbox.push_quietly(StreamCommand::Peer {
                node,
                follow,
                what: content,
            }) {
                Err(PushError::Closed(StreamCommand::Peer {
                    node,
                    what: content,
                    ..
                })) => (node, content),
                _ => return handle.process_queued(),
            },
            None => (node, content),
        };

        // If the stream is still loading, this node may be about to become its owner. A release
        // request must then go to the stream's actor, instead of being confirmed right away.
        let is_opening =
            content == StreamPeerMessage::Release && registry.live.lock().contains_key(&task);
        let needs_stream = is_opening
            || matches!(
                content,
                StreamPeerMessage::Follow { .. } | StreamPeerMessage::Request { .. }
            );

        match content {
            _ if needs_stream => {
                buffered_by_task.insert(task, vec![(node, follow, content)]);
                let streams = self.clone();
                runtime::spawn(async move { streams.open_for_nodes(task).await });
            }
            StreamPeerMessage::Release => {
                registry.unopened.take(task);
                let _ = registry
                    .peer(node, task, follow)
                    .send(StreamPeerMessage::Released);
            }
            StreamPeerMessage::Following { .. } | StreamPeerMessage::Chunks { .. } => {
                let _ = registry
                    .peer(node, task, follow)
                    .send(StreamPeerMessage::Unfollow);
            }
            StreamPeerMessage::Follow { .. }
            | StreamPeerMessage::Request { .. }
            | StreamPeerMessage::Unfollow
            | StreamPeerMessage::Changed
            | StreamPeerMessage::NotOwner
            | StreamPeerMessage::Responses(_)
            | StreamPeerMessage::Moved { .. }
            | StreamPeerMessage::Released => {}
        }
    }

    /// Opens a stream for other nodes, and delivers their buffered messages.
    async fn open_for_nodes(&self, task: TaskId) {
        let registry = &self.registry;
        loop {
            let opened = self.open(task).await;
            let mut buffered_by_task = registry.buffered_peer_messages.lock();
            let Some(buffered) = buffered_by_task.remove(&task) else {
                return;
            };

            match opened {
                Ok(handle) => {
                    let mut buffered = buffered.into_iter();
                    let first_undelivered = buffered.find_map(|(node, follow, content)| {
                        let pushed = handle.inbox.push_always(StreamCommand::Peer {
                            node,
                            follow,
                            what: content,
                        });
                        match pushed {
                            Err(PushError::Closed(StreamCommand::Peer {
                                node,
                                follow,
                                what: content,
                            })) => Some((node, follow, content)),
                            _ => None,
                        }
                    });

                    let Some(first) = first_undelivered else {
                        return;
                    };
                    // The stream was unloaded meanwhile: reopen it.
                    registry.forget(&handle);
                    buffered_by_task.insert(task, std::iter::once(first).chain(buffered).collect());
                }
                Err(refusal) => {
                    tracing::warn!(%refusal, %task, "cannot open a stream for another node");
                    for (node, follow, _) in buffered {
                        let _ = registry
                            .peer(node, task, follow)
                            .send(StreamPeerMessage::NotOwner);
                    }
                    return;
                }
            }
        }
    }
}
