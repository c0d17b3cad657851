//! Routes messages from other nodes to the actors of task streams. The messages stay in order even
//! while a stream is being loaded or unloaded.

use muster_protocol::base::ids::TaskId;
use muster_protocol::base::node_key::NodeKey;
use muster_protocol::cluster::stream::{StreamMessage, StreamPeerMessage};
use muster_protocol::cluster::stream_ownership::{needs_loaded_stream, reply_without_stream};

use super::ack::send_to_peer;
use super::command::StreamCommand;
use super::registry::ReceivedMessage;
use super::{INBOX_COMMANDS_MAX, StreamHandle, StreamService};
use crate::runtime::inbox::PushError;

impl StreamHandle {
    /// Queues a message without waking the actor. Returns the message if the actor has stopped.
    fn queue_message(&self, received: ReceivedMessage) -> Option<ReceivedMessage> {
        let command = StreamCommand::Peer {
            node: received.node,
            number: received.number,
            message: received.message,
        };
        match self.inbox.push_quietly(command) {
            Err(PushError::Closed(StreamCommand::Peer {
                node,
                number,
                message,
            })) => Some(ReceivedMessage {
                node,
                number,
                message,
            }),
            _ => None,
        }
    }
}

impl StreamService {
    /// Notifies all streams that a node has joined or left, or that messages to or from it may have
    /// been lost.
    pub fn node_changed(&self, node: &NodeKey) {
        // A lost message may have said that the task of an unused stream has changed, or that
        // another node has taken over the stream.
        self.registry.unopened.clear();
        self.registry
            .send_to_all(|| StreamCommand::NodeChanged(node.clone()));
    }

    /// Makes all streams re-evaluate their ownership.
    pub fn members_changed(&self) {
        self.registry.send_to_all(|| StreamCommand::MembersChanged);
    }

    /// Routes a peer's message to its stream, opening the stream if needed.
    pub fn on_peer_message(&self, node: NodeKey, message: StreamMessage) {
        let task = message.task;
        let mut received = ReceivedMessage {
            node,
            number: message.follow_attempt,
            message: message.message,
        };

        let registry = &self.registry;
        let mut buffered_by_task = registry.buffered_peer_messages.lock();
        // While the stream is opening, the message queues behind the earlier ones.
        if let Some(buffered) = buffered_by_task.get_mut(&task) {
            if buffered.len() < INBOX_COMMANDS_MAX {
                buffered.push(received);
            }
            return;
        }

        let slot = registry.live.lock().get(&task).cloned();
        let handle = slot.as_ref().and_then(|slot| slot.get());
        if let Some(handle) = handle {
            match handle.queue_message(received) {
                None => return handle.process_queued(),
                Some(rejected) => received = rejected,
            }
        }

        // A stream that is still opening may be about to get this node as its owner, or may already
        // have sent the request that this message answers.
        let is_opening = slot.is_some() && handle.is_none();
        if is_opening || needs_loaded_stream(&received.message) {
            buffered_by_task.insert(task, vec![received]);
            let streams = self.clone();
            muster_platform::spawn(async move { streams.open_for_peers(task).await });
        } else {
            self.reply_without_stream(task, &received);
        }
    }

    fn reply_without_stream(&self, task: TaskId, received: &ReceivedMessage) {
        if received.message == StreamPeerMessage::Release {
            self.registry.unopened.take(task);
        }
        if let Some(reply) = reply_without_stream(&received.message) {
            let cluster = self.registry.context.cluster.as_ref();
            send_to_peer(cluster, &received.node, task, received.number, reply);
        }
    }

    /// Opens a stream for other nodes, and delivers their buffered messages.
    async fn open_for_peers(&self, task: TaskId) {
        let registry = &self.registry;
        loop {
            let opened = self.open(task).await;
            let mut buffered_by_task = registry.buffered_peer_messages.lock();
            let Some(buffered) = buffered_by_task.remove(&task) else {
                return;
            };

            let handle = match opened {
                Ok(handle) => handle,
                Err(refusal) => {
                    tracing::warn!(%refusal, %task, "cannot open a stream for another node");
                    for received in &buffered {
                        self.reply_without_stream(task, received);
                    }
                    return;
                }
            };

            let undelivered: Vec<ReceivedMessage> = buffered
                .into_iter()
                .filter_map(|received| handle.queue_message(received))
                .collect();
            handle.inbox.wake();
            if undelivered.is_empty() {
                return;
            }

            // The stream was unloaded meanwhile, so it must be opened again.
            registry.forget(&handle);
            buffered_by_task.insert(task, undelivered);
        }
    }
}
