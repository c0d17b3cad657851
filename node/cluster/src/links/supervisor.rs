//! Supervises the link actors, each of which handles the traffic with one other node. A crashed
//! actor is restarted, and its session is reset because it is unknown which messages were
//! delivered.

use std::sync::Arc;

use ractor::{Actor, ActorProcessingErr, ActorRef, SupervisionEvent};

use super::nodes::Nodes;
use super::peer::{LinkMessage, Peer};

/// The supervisor's message type. The supervisor receives no messages.
pub struct Nothing;

impl ractor::Message for Nothing {}

pub struct LinkSupervisor {
    pub nodes: Arc<Nodes>,
}

impl Actor for LinkSupervisor {
    type Msg = Nothing;
    type State = ();
    type Arguments = ();

    async fn pre_start(&self, _: ActorRef<Nothing>, (): ()) -> Result<(), ActorProcessingErr> {
        Ok(())
    }

    async fn handle_supervisor_evt(
        &self,
        _: ActorRef<Nothing>,
        event: SupervisionEvent,
        (): &mut (),
    ) -> Result<(), ActorProcessingErr> {
        if let SupervisionEvent::ActorFailed(cell, error) = event {
            let owns_crashed_actor = |peer: &Arc<Peer>| {
                peer.actor
                    .lock()
                    .as_ref()
                    .is_some_and(|actor| actor.get_id() == cell.get_id())
            };
            if let Some(peer) = self.nodes.all_peers().into_iter().find(owns_crashed_actor) {
                tracing::error!(peer = %peer.name, %error, "the link to another node crashed; restarting the link");
                self.nodes.begin_link(&peer);
                peer.tell(LinkMessage::Crashed);
            }
        }

        Ok(())
    }
}
