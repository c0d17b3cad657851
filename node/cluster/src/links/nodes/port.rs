//! Implements the [`Cluster`] trait, through which the `actors` crate sends messages to other
//! nodes.

use std::sync::Arc;

use bytes::Bytes;
use muster_actors::ports::cluster::{Cluster, Receiver};
use muster_protocol::base::node_key::NodeKey;
use muster_protocol::cluster::membership::Membership;
use muster_protocol::cluster::{Members, Message};
use tokio::sync::watch;

use super::Nodes;
use crate::links::peer::LinkMessage;

impl Cluster for Nodes {
    fn me(&self) -> &NodeKey {
        &self.me
    }

    fn members(&self) -> watch::Receiver<Arc<Members>> {
        self.members.subscribe()
    }

    fn send(&self, to: &NodeKey, message: Message) -> bool {
        self.send_each(std::slice::from_ref(to), message) == 0
    }

    fn send_each(&self, to: &[NodeKey], message: Message) -> usize {
        if to.is_empty() {
            return 0;
        }

        let bytes = match message.encode() {
            Ok(bytes) => Bytes::from(bytes),
            Err(error) => {
                tracing::error!(%error, "cannot encode a message for other nodes, so the message was not sent");
                return to.len();
            }
        };
        to.iter()
            .filter(|node| !self.send_encoded(node, bytes.clone()))
            .count()
    }

    fn backlog(&self, to: &NodeKey) -> usize {
        self.find_peer(&to.name).map_or(0, |peer| peer.backlog())
    }

    fn start(&self, receiver: Arc<dyn Receiver>) {
        if self.receiver.set(receiver).is_ok()
            && let (Some(on_start), Some(this)) = (self.begin.lock().take(), self.this.upgrade())
        {
            on_start(this);
        }
    }

    fn drain(&self) {
        self.change(Membership::drain);
        for peer in self.all_peers() {
            peer.tell(LinkMessage::Tell);
        }
        self.announce();
    }
}
