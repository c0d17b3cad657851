//! The realtime channels at `/v1`. A client, called a *peer*, belongs to an *app* and can subscribe
//! to the app's channels, publish to them, and send direct messages to other peers.
//!
//! Each channel maps to a topic in both [`crate::pubsub`] and [`crate::presence`]. This module adds
//! the ordering that these clients expect: existing members learn of a new member before its
//! subscription is confirmed, and the member list follows the confirmation in one frame.
//!
//! # Layout
//! A module uses only modules from its own line and the lines above it.
//! * Basics: `replay` (ranges of history), `node_requests` (requests to all nodes), [`keys`] and
//!   [`end_users`] (credential caches), `open_questions`, `usage` (quotas), `history_reader`
//! * Reaching a connection: `socket` (its frames), `directory` (lookup by peer id), `expiry`
//! * Delivery: `member` (one subscriber), `room` (one channel's subscribers on this node), `rooms`,
//!   `patterns` (wildcards), `groups` and `group_workers` (subscribers that divide messages)
//! * Services: `fanout`, `history_writer`, `publishing`, `interventions` (questions to people),
//!   `apps`, `resuming` (continuing subscriptions after a reconnect)
//! * One connection's requests: `bridge` (agents and tasks), `subscriptions`, `subscribing`,
//!   `question_requests`
//! * `peer`: the connection, which combines these parts

mod apps;
mod bridge;
mod directory;
pub mod end_users;
mod expiry;
mod fanout;
mod group_workers;
mod groups;
mod history;
mod history_reader;
mod interventions;
pub mod keys;
mod member;
mod node_requests;
mod open_questions;
mod patterns;
mod peer;
mod publishing;
mod question_requests;
mod replay;
mod resuming;
mod room;
mod rooms;
mod socket;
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
use self::fanout::Fanout;
use self::groups::Groups;
use self::history::HistoryWriter;
use self::interventions::Interventions;
use self::keys::Keys;
use self::node_requests::{Envelope, NodeRequest, Nodes, PresenceBarrier, REPLY, REQUEST, ROUTED};
use self::patterns::Patterns;
use self::publishing::Publisher;
use self::resuming::ResumePositions;
use self::rooms::Rooms;
use self::subscribing::SubscriptionServices;
use self::usage::Meters;
use crate::context::Context;
use crate::pubsub::Listener;
use crate::runtime;
use crate::services::Core;

pub use self::history_reader::History;
pub use self::peer::{Admission, Peer, RATE};
pub use self::publishing::{PeerMessage, Publish};

/// The pubsub event for a message that was published on a channel.
const MESSAGE: &str = "message";

/// Holds the realtime services of this node, and passes other nodes' requests to them.
pub struct Realtime {
    pub apps: Apps,
    pub keys: Arc<Keys>,
    pub end_users: Arc<EndUsers>,
    pub meters: Arc<Meters>,
    pub directory: Arc<Directory>,
    pub expiries: Expiries<Peer>,
    pub rooms: Arc<Rooms>,
    pub publisher: Publisher,
    pub interventions: Arc<Interventions>,
    fanout: Arc<Fanout>,
    subscription_services: SubscriptionServices,
    nodes: Arc<Nodes>,
    context: Arc<Context>,
    core: Arc<Core>,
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

        let patterns = Arc::new(Patterns::new(context.pubsub.clone(), nodes.clone()));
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
            interventions: Arc::new(Interventions {
                context: context.clone(),
                meters: meters.clone(),
                directory: directory.clone(),
                nodes: nodes.clone(),
            }),
            expiries: Expiries::new(),
            subscription_services: SubscriptionServices {
                rooms: rooms.clone(),
                fanout: fanout.clone(),
                queues,
                positions: ResumePositions::new(context),
                barrier: PresenceBarrier::new(presence.clone(), &nodes),
            },
            context: context.clone(),
            core: core.clone(),
            keys,
            end_users,
            meters,
            directory,
            rooms,
            fanout,
            nodes,
        })
    }

    /// Returns the presence entry of each peer in a channel, on all nodes.
    pub async fn peers_in(&self, app: AppId, channel: &str) -> BTreeMap<SmolStr, Json> {
        let barrier = &self.subscription_services.barrier;
        self.rooms.peers_in(app, channel, barrier).await
    }

    /// Starts listening for requests from other nodes.
    pub async fn join_nodes(self: &Arc<Self>) {
        if !self.context.cluster.is_alone() {
            self.nodes.listen(Arc::new(Arc::downgrade(self))).await;
        }
    }

    fn handle_request(self: Arc<Self>, request: Envelope) {
        let body = request.what.clone();
        let nodes = self.nodes.clone();
        let reply = move |value| nodes.reply(&request, value);

        match body {
            NodeRequest::FlushPresence => self.core.presence.when_told(Box::new(move || reply(0))),
            NodeRequest::Remove(topic) => {
                let closed = peer_of_topic(&topic)
                    .map_or(0, |(app, peer)| self.directory.disconnect_here(app, peer));
                reply(closed);
            }
            NodeRequest::CountPatterns(app, channel) => {
                reply(self.fanout.patterns.count_here(app, &channel))
            }
            NodeRequest::Asked(app) => {
                self.meters.of(app).questions.record_possible_question();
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

        // Parse errors are ignored, because a newer node may send events that this node cannot
        // read.
        let _ = match event {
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
