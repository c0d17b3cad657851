//! Starts the actors of a node under one supervisor, and connects them to the cluster.
//!
//! `Core` holds the services for tasks and agents. `Realtime` serves publish/subscribe channels,
//! and `HostedAgents` serves long-lived objects such as chat rooms.

mod dispatch;
pub mod parts;
mod recovery;
mod services;
mod task_services;

use std::sync::Arc;

use ractor::{Actor, ActorProcessingErr, ActorRef};

use self::dispatch::ClusterEventRouter;
use self::parts::NodeParts;
use crate::admin::Admin;
use crate::erasure::Erasure;
use crate::hosted::HostedAgents;
use crate::realtime::Realtime;
use crate::runtime::inbox::Wake;
use crate::runtime::supervisor::Supervisor;
use crate::services::Core;

/// A node's running services, and the protocols that are built on them. Cluster events are handled
/// until this value is dropped.
pub struct Actors {
    pub core: Arc<Core>,
    pub realtime: Arc<Realtime>,
    pub hosted: Arc<HostedAgents>,
    pub admin: Arc<Admin>,
    pub erasure: Arc<Erasure>,
    supervisor: ActorRef<Wake>,
}

impl Actors {
    pub async fn start(parts: NodeParts) -> Result<Arc<Self>, ActorProcessingErr> {
        let session_key = parts.server_key.derive("console sessions");
        let store = parts.store.clone();
        let core = Arc::new(services::build(parts));
        let realtime = Realtime::new(&core);
        let hosted = HostedAgents::new(&core);
        let mut children = Vec::from_iter(core.pubsub.children());
        children.extend([
            core.presence.child(),
            core.streams.child(),
            core.sockets.child(),
            core.mailboxes.child(),
            crate::queues::QueueDispatcher::child_spec(&core.queues, core.tasks.effects.clone()),
            core.payments.child(),
            core.negotiations.child(),
            core.teams.child(),
            hosted.child(),
        ]);

        let root = Supervisor {
            environment: core.environment.clone(),
            metrics: core.metrics.clone(),
        };
        let (supervisor, _) = Actor::spawn(None, root, children).await?;
        let admin = Admin::new(&core, &realtime, session_key);
        let erasure = Erasure::new(&core, &realtime, &hosted);
        let actors = Arc::new(Self {
            core,
            realtime,
            hosted,
            admin,
            erasure,
            supervisor,
        });

        actors.join_cluster();
        actors.core.streams.watch_database_history();
        actors.realtime.listen_to_other_nodes().await;
        actors.core.queues.join_cluster().await;
        actors.admin.subscribe_to_cluster_queries().await;
        Box::pin(recovery::recover(&actors.core, store.as_ref())).await?;
        Ok(actors)
    }

    /// Starts handling cluster events and membership changes.
    fn join_cluster(self: &Arc<Self>) {
        if self.core.cluster.is_alone() {
            return;
        }

        let mut members = self.core.cluster.members();
        self.core
            .cluster
            .start(Arc::new(ClusterEventRouter(Arc::downgrade(self))));
        let weak = Arc::downgrade(self);
        muster_platform::spawn(async move {
            loop {
                let current_members = members.borrow_and_update().clone();
                let Some(actors) = weak.upgrade() else { return };
                actors.core.pubsub.members_changed(&current_members);
                actors.core.streams.members_changed();
                actors.hosted.members_changed();
                drop(actors);
                if members.changed().await.is_err() {
                    return;
                }
            }
        });
    }

    /// Resolves when the root supervisor stops, which is fatal to the node.
    pub async fn failed(&self) {
        // Waiting can fail only by timing out, and there is no timeout.
        let _ = self.supervisor.wait(None).await;
    }
}
