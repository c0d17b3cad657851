//! Supervises the link actors. A crashed actor is restarted, and its session is reset because it is
//! unknown which messages were delivered.

use std::sync::Arc;

use ractor::{Actor, ActorProcessingErr, ActorRef, SupervisionEvent};

use super::nodes::ClusterNodes;
use super::peer::{LinkMessage, RemoteNode};

/// The supervisor's message type. The supervisor receives no messages.
pub struct NoMessage;

impl ractor::Message for NoMessage {}

pub struct LinkSupervisor {
    pub nodes: Arc<ClusterNodes>,
}

impl Actor for LinkSupervisor {
    type Msg = NoMessage;
    type State = ();
    type Arguments = ();

    async fn pre_start(&self, _: ActorRef<NoMessage>, (): ()) -> Result<(), ActorProcessingErr> {
        Ok(())
    }

    async fn handle_supervisor_evt(
        &self,
        _: ActorRef<NoMessage>,
        event: SupervisionEvent,
        (): &mut (),
    ) -> Result<(), ActorProcessingErr> {
        if let SupervisionEvent::ActorFailed(cell, error) = event {
            let owns_crashed_actor = |peer: &Arc<RemoteNode>| {
                peer.actor
                    .lock()
                    .as_ref()
                    .is_some_and(|actor| actor.get_id() == cell.get_id())
            };
            if let Some(peer) = self.nodes.all_peers().into_iter().find(owns_crashed_actor) {
                tracing::error!(peer = %peer.name, %error, "the link to another node crashed; restarting the link");
                self.nodes.spawn_link_actor(&peer);
                peer.notify_link(LinkMessage::Crashed);
            }
        }

        Ok(())
    }
}
