//! The realtime channels at `/v1`. A peer belongs to an app and can subscribe to the app's
//! channels, publish to them, and send direct messages to other peers.
//!
//! Each channel maps to a topic in both [`crate::pubsub`] and [`crate::presence`]. This module adds
//! the ordering that these clients expect: existing members learn of a new member before its
//! subscription is confirmed, and the member list follows the confirmation in one frame.
//!
//! A *grant* is the identity and the permissions that a peer's token gives it. An app's *meter*
//! holds its usage counters and its cached settings. A channel with *history* stores its messages,
//! and numbers them with consecutive sequence numbers (seqs). A *question* here is an intervention:
//! a stored request that waits for a person's answer.
//!
//! # Layout
//! A module uses only modules from its own line and the lines above it.
//! * Basics: `replay` (ranges of history), `node_requests` (requests to all nodes), [`keys`] and
//!   [`end_users`] (credential caches), `open_questions`, `usage` (quotas), `history_reader`,
//!   `resume_point` (what a subscriber has confirmed), `lost_commits` (seqs after a failover)
//! * Reaching a connection: `socket` (its frames), `directory` (lookup by peer id), `expiry`
//! * Delivery: `member` (one subscriber), `room` (one channel's subscribers on this node), `rooms`,
//!   `patterns` (wildcards), `groups` and `group_workers` (subscribers that divide messages)
//! * Services: `fanout`, `history_writer`, `publishing`, `interventions` (questions to people),
//!   `apps`, `checkpoints` and `resuming` (continuing subscriptions after a reconnect),
//!   `held_back` and `direct_messages`, `gaps` (reporting losses between nodes)
//! * One connection's requests: `bridge` (agents and tasks), `subscriptions`, `subscribing`,
//!   `question_requests`
//! * `peer`: the connection, which combines these parts

mod apps;
mod bridge;
mod checkpoints;
mod direct_messages;
mod directory;
pub mod end_users;
mod expiry;
mod fanout;
mod gaps;
mod group_workers;
mod groups;
mod held_back;
mod history_reader;
mod history_writer;
mod interventions;
pub mod keys;
mod lost_commits;
mod member;
mod node_requests;
mod open_questions;
mod patterns;
mod peer;
mod publishing;
mod question_requests;
mod replay;
mod resume_point;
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

use self::apps::AppService;
use self::checkpoints::process_tag;
use self::direct_messages::DirectMessages;
pub use self::direct_messages::DirectRequest;
use self::directory::{PeerDirectory, parse_peer_topic};
use self::end_users::EndUserVerifier;
use self::expiry::TokenExpiries;
use self::fanout::Fanout;
use self::gaps::GapNotices;
use self::groups::GroupRouter;
pub use self::history_reader::ChannelHistory;
use self::history_writer::HistoryWriter;
use self::interventions::Interventions;
use self::keys::AppKeyCache;
use self::node_requests::{
    GROUP_MESSAGE_EVENT, NodeRequest, NodeRequestEnvelope, NodeRequester, PresenceBarrier,
    REPLY_EVENT, REQUEST_EVENT,
};
use self::patterns::PatternRouter;
pub use self::peer::{DEFAULT_FRAME_RATE, PeerAdmission, PeerConnection};
use self::publishing::Publisher;
pub use self::publishing::{ChannelPublishRequest, PeerMessage};
use self::resuming::ResumePositions;
use self::rooms::ChannelRooms;
pub use self::socket::PeerMode;
use self::subscribing::SubscriptionServices;
use self::usage::AppMeters;
use crate::context::Context;
use crate::pubsub::TopicListener;
use crate::services::Core;

/// The pubsub event for a message that was published on a channel.
const MESSAGE_EVENT: &str = "message";

/// Holds the realtime services of this node. It receives requests from other nodes, and passes each
/// request to the service that handles it.
pub struct Realtime {
    pub apps: AppService,
    pub keys: Arc<AppKeyCache>,
    pub end_users: Arc<EndUserVerifier>,
    pub meters: Arc<AppMeters>,
    pub directory: Arc<PeerDirectory>,
    pub expiries: TokenExpiries<PeerConnection>,
    pub rooms: Arc<ChannelRooms>,
    pub gaps: Arc<GapNotices>,
    pub publisher: Publisher,
    pub direct_messages: DirectMessages,
    pub interventions: Arc<Interventions>,
    fanout: Arc<Fanout>,
    subscription_services: SubscriptionServices,
    nodes: Arc<NodeRequester>,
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
        let nodes = Arc::new(NodeRequester::new(context.clone()));
        let keys = Arc::new(AppKeyCache::new(context, connections.clone()));
        let end_users = Arc::new(EndUserVerifier::new(
            context,
            connections.clone(),
            keys.clone(),
        ));
        let meters = Arc::new(AppMeters::new(
            context.clone(),
            connections.clone(),
            nodes.clone(),
        ));

        let directory = Arc::new(PeerDirectory::new(context.clone(), nodes.clone()));
        let rooms = Arc::new(ChannelRooms::new(
            context.clone(),
            presence.clone(),
            meters.clone(),
        ));
        rooms.watch_for_lost_commits();

        let patterns = Arc::new(PatternRouter::new(context.pubsub.clone(), nodes.clone()));
        let groups = GroupRouter::new(context.clone(), presence.clone(), rooms.clone());
        let fanout = Arc::new(Fanout {
            pubsub: context.pubsub.clone(),
            patterns,
            groups,
        });

        Arc::new(Self {
            apps: AppService {
                context: context.clone(),
                notices: core.agent_notifications.clone(),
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
            direct_messages: DirectMessages::new(core.clone(), directory.clone()),
            interventions: Arc::new(Interventions {
                context: context.clone(),
                meters: meters.clone(),
                directory: directory.clone(),
                nodes: nodes.clone(),
            }),
            expiries: TokenExpiries::new(),
            gaps: GapNotices::new(directory.clone()),
            subscription_services: SubscriptionServices {
                rooms: rooms.clone(),
                fanout: fanout.clone(),
                queues,
                positions: Arc::new(ResumePositions::new(
                    context,
                    directory.clone(),
                    nodes.clone(),
                )),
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
    pub async fn listen_to_other_nodes(self: &Arc<Self>) {
        if !self.context.cluster.is_alone() {
            self.nodes.listen(Arc::new(Arc::downgrade(self))).await;
        }
    }

    fn handle_request(self: Arc<Self>, request: NodeRequestEnvelope) {
        let body = request.body.clone();
        let nodes = self.nodes.clone();
        let reply = move |value| nodes.reply(&request, value);

        match body {
            NodeRequest::FlushPresence => {
                self.core.presence.when_flushed(Box::new(move || reply(0)))
            }
            NodeRequest::DisconnectPeer(topic) => {
                let closed = parse_peer_topic(&topic)
                    .map_or(0, |(app, peer)| self.directory.disconnect_local(app, peer));
                reply(closed);
            }
            NodeRequest::CountPatterns(app, channel) => {
                reply(self.fanout.patterns.count_local_subscribers(app, &channel))
            }
            NodeRequest::QuestionOpened(app) => {
                self.meters
                    .for_app(app)
                    .questions
                    .record_possible_question();
                reply(0);
            }
            NodeRequest::SaveSilentConnections(app, peer, key) => {
                muster_platform::spawn(async move {
                    let positions = &self.subscription_services.positions;
                    positions
                        .save_silent_connections(app, &peer, key, None)
                        .await;
                    reply(process_tag(self.context.cluster.me()) as usize);
                });
            }
            NodeRequest::AppChanged(app) => {
                muster_platform::spawn(async move {
                    self.apps.reload(app).await;
                    reply(0);
                });
            }
            NodeRequest::CountConnections(app) => {
                muster_platform::spawn(async move {
                    // The requesting node also needs the app's message count, which it reads from
                    // the store and not from the reply. So write that count before replying. The
                    // argument 0 leaves the stored peak number of connections unchanged.
                    if let Err(error) = self.meters.write_usage(app, 0).await {
                        tracing::warn!(%error, "cannot store the number of realtime messages that an app has used");
                    }
                    reply(self.meters.local_connection_count(app));
                });
            }
        }
    }
}

impl TopicListener for Weak<Realtime> {
    fn on_event(&self, event: &str, payload: &Json) {
        let Some(realtime) = self.upgrade() else {
            return;
        };

        // Parse errors are ignored, because a newer node may send events that this node cannot
        // read.
        let _ = match event {
            REQUEST_EVENT => payload
                .parse()
                .map(|request| realtime.handle_request(request)),
            REPLY_EVENT => payload
                .parse()
                .map(|reply| realtime.nodes.handle_reply(&reply)),
            GROUP_MESSAGE_EVENT => payload
                .parse()
                .map(|routed| realtime.fanout.groups.handle_routed(routed)),
            _ => Ok(()),
        };
    }
}
