//! The realtime channels at `/v1`, built on the node's shared topics, presence and connections.
//!
//! A channel maps to a topic of its app, in both [`crate::pubsub`] and [`crate::presence`]. This module adds what these
//! clients expect: the member list follows the subscription's reply in one frame, and existing members learn of the
//! newcomer before that.
//!
//! # Layout
//! * `peer`: a connection; `directory`: finds it; `expiry`: closes it with its token
//! * `subscriptions`: what it receives; `subscribing`: how that changes; `patterns`: wildcard subscriptions
//! * `room`: a channel's subscribers on this node, each a `member`; `tracking`: their presence
//! * `publishing`: accepts messages; `history`: stores them; `replay`: delivers them in order and fills gaps
//! * `resuming`: continues subscriptions after a close that the server chose
//! * `groups`: subscribers that share messages; `slots`: group members that acknowledge each
//! * `interventions`: questions to people; `bridge`: maps peers to agents and channels to Phoenix topics
//! * `node_requests`: requests to all nodes
//! * `apps`, [`keys`], `usage`: app management, the key cache and quotas

mod apps;
mod bridge;
mod directory;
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
mod slots;
mod subscribing;
mod subscriptions;
mod tracking;
mod usage;

use std::collections::HashMap;
use std::sync::atomic::{AtomicBool, AtomicUsize};
use std::sync::{Arc, Weak};

use muster_protocol::base::idempotency::hash;
use muster_protocol::base::ids::AppId;
use muster_protocol::base::json::Json;
use muster_protocol::realtime::frame::{Said, say, with_request};
use muster_protocol::wire::websocket::encoder;
use parking_lot::Mutex;
use smol_str::SmolStr;

use self::directory::Directory;
use self::expiry::Expiries;
use self::groups::Turns;
use self::history::History;
use self::keys::Keys;
use self::node_requests::Asking;
pub use self::peer::{Peer, PeerParts, RATE};
pub use self::publishing::Publish;
use self::resuming::Unsaved;
use self::room::Room;
pub use self::usage::Features;
use self::usage::Meters;
use crate::connections::Connections;
use crate::context::Context;
use crate::presence::Presence;
use crate::services::Core;
use crate::tasks::queues::Queues;

/// Event for a message published on a channel.
const MESSAGE: &str = "message";
/// Event for a direct message to a peer.
const DIRECT: &str = "direct";
/// Event carrying a complete frame for a peer.
const FRAME: &str = "frame";

pub struct Realtime {
    context: Arc<Context>,
    core: Arc<Core>,
    presence: Arc<Presence>,
    queues: Arc<Queues>,
    connections: Arc<Connections>,
    pub keys: Keys,
    meters: Meters,
    rooms: Mutex<HashMap<SmolStr, Weak<Room>>>,
    /// Number of local connections with pattern subscriptions.
    patterns: AtomicUsize,
    directory: Directory,
    expiries: Expiries,
    asking: Asking,
    history: History,
    unsaved: Mutex<Unsaved>,
    /// Whether a check for missed messages is scheduled.
    is_looking: AtomicBool,
    turns: Mutex<Turns>,
    myself: Weak<Self>,
}

/// Longest channel name used verbatim in a topic. Longer names are hashed, because other nodes reject long topics.
const NAME_BYTES_MAX: usize = 128;

fn channel_topic(app: AppId, channel: &str) -> SmolStr {
    if channel.len() <= NAME_BYTES_MAX {
        return smol_str::format_smolstr!("v1:{app}/{channel}");
    }
    let hash =
        hash(&[channel.as_bytes()]).iter().fold(String::new(), |text, byte| text + &format!("{byte:02x}"));
    smol_str::format_smolstr!("v1-long:{app}/{hash}")
}

const PEER_PREFIX: &str = "v1-peer:";

fn peer_topic(app: AppId, peer: &str) -> SmolStr {
    smol_str::format_smolstr!("{PEER_PREFIX}{app}/{peer}")
}

/// The inverse of [`peer_topic`], by which another node names a peer.
fn peer_of_topic(topic: &str) -> Option<(AppId, &str)> {
    let (app, peer) = topic.strip_prefix(PEER_PREFIX)?.split_once('/')?;
    Some((app.parse().ok()?, peer))
}

/// The topic for an app's pattern subscribers.
fn patterns_topic(app: AppId) -> SmolStr {
    smol_str::format_smolstr!("v1-patterns:{app}")
}

#[derive(Clone, Copy)]
pub struct PeerMessage<'a> {
    /// The sending connection's id, or 0 if there is none.
    pub by: u64,
    pub from: &'a str,
    /// The sender's metadata.
    pub metadata: Option<&'a Json>,
    pub data: &'a Json,
}

impl Realtime {
    #[must_use]
    pub fn new(core: &Arc<Core>) -> Arc<Self> {
        let context = &core.context;
        Arc::new_cyclic(|myself| Self {
            keys: Keys::new(context, core.connections.clone()),
            meters: Meters::default(),
            rooms: Mutex::default(),
            patterns: AtomicUsize::new(0),
            directory: Directory::default(),
            expiries: Expiries::default(),
            asking: Asking::default(),
            history: History::default(),
            unsaved: Mutex::default(),
            is_looking: AtomicBool::new(false),
            turns: Mutex::default(),
            myself: myself.clone(),
            presence: core.presence.clone(),
            queues: core.tasks.queues.clone(),
            core: core.clone(),
            connections: core.connections.clone(),
            context: context.clone(),
        })
    }

    /// Returns or creates a channel's room, which lives as long as it has members.
    fn room(&self, app: AppId, channel: &SmolStr) -> Arc<Room> {
        let topic = channel_topic(app, channel);
        let mut rooms = self.rooms.lock();
        if let Some(room) = rooms.get(&topic).and_then(Weak::upgrade) {
            return room;
        }
        let room = Room::new(topic.clone(), app, channel.clone(), self.myself.clone());
        rooms.insert(topic, Arc::downgrade(&room));
        room
    }

    /// Removes a dropped room from the map.
    fn forget(&self, topic: &SmolStr) {
        let mut rooms = self.rooms.lock();
        // A new room may have replaced it.
        if rooms.get(topic).is_some_and(|room| room.strong_count() == 0) {
            rooms.remove(topic);
        }
    }

    /// Sends to every connection of a peer, on all nodes, with the sender's `requestId`. Returns whether the peer is
    /// connected.
    pub fn send(&self, app: AppId, to: &str, outgoing: PeerMessage<'_>, request: Option<&str>) -> bool {
        let PeerMessage { by, from, metadata, data } = outgoing;
        let said = say(by, from, metadata, data, None);
        let message = request.map_or(said.clone(), |request| with_request(&said, request));
        let here = self.directory.find(app, to);
        let Some(said) = Said::read(&message) else { return false };
        if !here.is_empty() {
            let mut frame = Vec::with_capacity(message.as_bytes().len());
            said.direct(&mut frame);
            let frame = encoder::text(&frame);
            here.iter().for_each(|peer| peer.tell(&frame));
        }
        self.context.pubsub.publish_elsewhere(&peer_topic(app, to), DIRECT, &message) > 0 || !here.is_empty()
    }

    /// Closes a peer's connections on this node and returns their number.
    fn remove_here(&self, app: AppId, peer: &str) -> usize {
        let here = self.directory.find(app, peer);
        here.iter().for_each(|peer| peer.remove());
        here.len()
    }
}
