//! The realtime channels at `/v1`, built on the node's shared topics, presence and connections.
//!
//! A channel maps to a topic of its app, in both [`crate::pubsub`] and [`crate::presence`]. This
//! module adds what these clients expect: the member list follows the subscription's reply in one
//! frame, and existing members learn of the newcomer before that.
//!
//! # Layout
//! * `peer`: a connection; `directory`: finds and reaches it; `expiry`: closes it with its token
//! * `subscriptions`: what it receives; `subscribing`: how that changes; `patterns`: wildcard
//!   subscriptions
//! * `rooms`: the channels in use on this node; `room`: one channel's subscribers, each a `member`
//! * `publishing`: accepts messages; `history`: stores them; `replay`: delivers them in order and
//!   fills gaps
//! * `resuming`: continues subscriptions after a close that the server chose
//! * `groups`: subscribers that share messages; `slots`: group members that acknowledge each
//! * `interventions`: questions to people; `bridge`: maps peers to agents and channels to Phoenix
//!   topics
//! * `node_requests`: requests to all nodes
//! * `apps`, [`keys`], `usage`: app management, the key cache and quotas; [`end_users`]: what their
//!   tokens depend on

mod apps;
mod bridge;
mod directory;
pub mod end_users;
mod expiry;
mod groups;
mod history;
mod interventions;
pub mod keys;
mod member;
mod node_requests;
mod patterns;
mod peer;
mod publishing;
mod replay;
mod resuming;
mod room;
mod rooms;
mod slots;
mod subscribing;
mod subscriptions;
mod usage;

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

use muster_protocol::base::ids::AppId;
use muster_protocol::base::json::Json;
use smol_str::SmolStr;

use self::apps::Apps;
use self::directory::{Directory, peer_of_topic};
use self::end_users::EndUsers;
use self::expiry::Expiries;
use self::groups::Groups;
use self::history::HistoryWriter;
use self::interventions::Interventions;
use self::keys::Keys;
use self::node_requests::{Envelope, NodeRequest, Nodes, PresenceBarrier, REPLY, REQUEST, ROUTED};
use self::patterns::Patterns;
use self::publishing::{Fanout, Publisher};
use self::resuming::{PositionWriter, Positions};
use self::rooms::Rooms;
use self::usage::Meters;
use crate::context::Context;
use crate::pubsub::Listener;
use crate::queues::Queues;
use crate::runtime;
use crate::runtime::group_commit::{self, Bounds, Queue};
use crate::services::Core;

pub use self::history::History;
pub use self::peer::{Admission, Peer, RATE};
pub use self::publishing::{PeerMessage, Publish};

/// Event for a message published on a channel.
const MESSAGE: &str = "message";

/// Wires the parts, hands them to connections and endpoints, and routes other nodes' requests to
/// them.
pub struct Realtime {
    pub apps: Apps,
    pub keys: Arc<Keys>,
    pub end_users: Arc<EndUsers>,
    pub meters: Arc<Meters>,
    pub directory: Arc<Directory>,
    pub expiries: Expiries,
    pub rooms: Arc<Rooms>,
    pub publisher: Publisher,
    pub interventions: Interventions,
    fanout: Arc<Fanout>,
    positions: Queue<Positions>,
    barrier: PresenceBarrier,
    nodes: Arc<Nodes>,
    context: Arc<Context>,
    core: Arc<Core>,
    queues: Arc<Queues>,
}

impl Realtime {
    #[must_use]
    pub fn new(core: &Arc<Core>) -> Arc<Self> {
        let Core {
            context,
            presence,
            connections,
            ..
        } = &**core;

        let queues = core.queues.clone();
        let nodes = Arc::new(Nodes::new(context.clone()));
        let keys = Arc::new(Keys::new(context, connections.clone()));
        let end_users = Arc::new(EndUsers::new(context, connections.clone(), keys.clone()));
        let meters = Arc::new(Meters::new(
            context.clone(),
            connections.clone(),
            nodes.clone(),
        ));

        let directory = Arc::new(Directory::new(context.clone(), nodes.clone()));
        let rooms = Arc::new(Rooms::new(
            context.clone(),
            presence.clone(),
            meters.clone(),
        ));

        let patterns = Arc::new(Patterns::new(
            context.pubsub.clone(),
            meters.clone(),
            nodes.clone(),
        ));
        let groups = Groups::new(context.clone(), presence.clone(), rooms.clone());
        let fanout = Arc::new(Fanout {
            pubsub: context.pubsub.clone(),
            patterns,
            groups,
        });

        Arc::new(Self {
            apps: Apps {
                context: context.clone(),
                notices: core.notices.clone(),
                keys: keys.clone(),
                end_users: end_users.clone(),
                meters: meters.clone(),
                directory: directory.clone(),
                nodes: nodes.clone(),
            },
            publisher: Publisher {
                quotas: context.quotas.clone(),
                environment: context.environment.clone(),
                queues: queues.clone(),
                rooms: rooms.clone(),
                history: HistoryWriter::new(context, queues.clone(), fanout.clone()),
                fanout: fanout.clone(),
            },
            interventions: Interventions {
                context: context.clone(),
                meters: meters.clone(),
                directory: directory.clone(),
                nodes: nodes.clone(),
            },
            expiries: Expiries::default(),
            positions: group_commit::start(
                PositionWriter(context.clone()),
                Bounds::NONE,
                &context.metrics,
            ),
            barrier: PresenceBarrier::new(presence.clone(), &nodes),
            context: context.clone(),
            core: core.clone(),
            keys,
            end_users,
            meters,
            directory,
            rooms,
            fanout,
            nodes,
            queues,
        })
    }

    /// The distinct peers in a channel, on all nodes.
    pub async fn peers_in(&self, app: AppId, channel: &str) -> BTreeMap<SmolStr, Json> {
        self.rooms.peers_in(app, channel, &self.barrier).await
    }

    /// Starts handling what other nodes send.
    pub async fn join_nodes(self: &Arc<Self>) {
        if !self.context.cluster.is_alone() {
            self.nodes.listen(Arc::new(Arc::downgrade(self))).await;
        }
    }

    fn handle_request(self: Arc<Self>, request: Envelope) {
        let what = request.what.clone();
        let nodes = self.nodes.clone();
        let reply = move |value| nodes.reply(&request, value);
        match what {
            NodeRequest::FlushPresence => self.core.presence.when_told(Box::new(move || reply(0))),
            NodeRequest::Remove(topic) => {
                reply(
                    peer_of_topic(&topic)
                        .map_or(0, |(app, peer)| self.directory.disconnect_here(app, peer)),
                );
            }
            NodeRequest::CountPatterns(app, channel) => {
                reply(self.fanout.patterns.count_here(app, &channel))
            }
            NodeRequest::Asked(app) => {
                self.meters.of(app).questions.note();
                reply(0);
            }
            NodeRequest::Changed(app) => {
                runtime::spawn(async move {
                    self.apps.reload(app).await;
                    reply(0);
                });
            }
            NodeRequest::Count(app) => {
                runtime::spawn(async move {
                    // The requesting node reads the usage from the store.
                    if let Err(error) = self.meters.write_usage(app, 0).await {
                        tracing::warn!(%error, "cannot store the number of realtime messages that an app has used");
                    }
                    reply(self.meters.connections_here(app));
                });
            }
        }
    }
}

impl Listener for Weak<Realtime> {
    fn hear(&self, event: &str, payload: &Json) {
        let Some(realtime) = self.upgrade() else {
            return;
        };

        // A newer node may send events that this node cannot read.
        let _unreadable = match event {
            REQUEST => payload
                .parse()
                .map(|request| realtime.handle_request(request)),
            REPLY => payload
                .parse()
                .map(|reply| realtime.nodes.handle_reply(&reply)),
            ROUTED => payload
                .parse()
                .map(|routed| realtime.fanout.groups.handle_routed(routed)),
            _ => Ok(()),
        };
    }
}
