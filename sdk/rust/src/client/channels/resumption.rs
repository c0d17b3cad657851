//! Turns the frames of a subscription's successive connections into events, without I/O.
//!
//! A channel with history numbers its messages. The subscription's *position* is the number of the
//! last message that it has received, and each new connection starts after that position. Wherever
//! the frames do not prove that nothing was missed, the subscription reports a *gap*.

use std::collections::{BTreeMap, BTreeSet};

use serde::Deserialize;
use serde_json::value::RawValue;
use serde_json::{Value, json};

use super::events::{ChannelEvent, ChannelMessage, DirectMessage, GapReason, Peer};
use super::requests::ListedPeer;

#[derive(Default)]
pub struct SubscribeOptions {
    pub channel: String,
    pub since: Option<u64>,
    pub last: u64,
    pub group: Option<String>,
    pub presence: bool,
    pub direct: bool,
}

/// A frame from the server. Each kind of frame has only some of the fields.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct ServerFrame {
    #[serde(rename = "type")]
    pub kind: String,
    pub code: String,
    pub message: String,
    peer_id: String,
    seq: Option<u64>,
    recovered: Option<bool>,
    channel: String,
    channels: Vec<String>,
    from: String,
    /// The metadata and the data are parsed separately, so that an unreadable value does not hide
    /// the frame's `seq`.
    from_metadata: Option<Box<RawValue>>,
    data: Option<Box<RawValue>>,
    joined: Vec<ListedPeer>,
    left: Vec<ListedPeer>,
}

impl ServerFrame {
    /// Returns the sender's metadata and the data, or `None` if either is unreadable.
    fn parse_content(&self) -> Option<(Value, Value)> {
        let metadata = self.from_metadata.as_deref().map_or("{}", RawValue::get);
        let data = self.data.as_deref().map_or("null", RawValue::get);
        Some((
            serde_json::from_str(metadata).ok()?,
            serde_json::from_str(data).ok()?,
        ))
    }
}

/// Returns whether a channel name has an asterisk that is not escaped.
fn is_pattern(channel: &str) -> bool {
    let mut characters = channel.chars();
    while let Some(character) = characters.next() {
        match character {
            '*' => return true,
            '\\' => _ = characters.next(),
            _ => {}
        }
    }
    false
}

pub struct Resumption {
    options: SubscribeOptions,
    /// A group and a pattern cannot ask for earlier messages, so they have no position.
    can_resume: bool,
    position: Option<u64>,
    /// Whether the next message may be any number of messages after the position.
    may_skip: bool,
    has_subscribed: bool,
    own_peer_id: String,
    /// The metadata of the peers that were reported as joined, by peer id.
    peers: BTreeMap<String, Value>,
    /// Whether the next presence frame is the first of its connection, which lists all peers.
    awaits_all_peers: bool,
}

impl Resumption {
    pub fn new(options: SubscribeOptions) -> Self {
        let can_resume = options.group.is_none() && !is_pattern(&options.channel);
        Self {
            can_resume,
            position: options.since.filter(|_| can_resume),
            options,
            may_skip: false,
            has_subscribed: false,
            own_peer_id: String::new(),
            peers: BTreeMap::new(),
            awaits_all_peers: true,
        }
    }

    /// Returns the frame with which the next connection subscribes.
    pub fn subscribe_frame(&self) -> Value {
        let mut frame = json!({
            "type": "subscribe",
            "channel": self.options.channel,
            "requestId": "1",
            "includeSenderMetadata": true,
        });

        if !self.can_resume {
            // The server rejects the options that do not fit a group or a pattern.
            if let Some(group) = &self.options.group {
                frame["group"] = json!(group);
            }
            if let Some(since) = self.options.since {
                frame["since"] = json!(since);
            }
            if self.options.last > 0 {
                frame["last"] = json!(self.options.last);
            }
        } else if let Some(position) = self.position {
            frame["since"] = json!(position);
        } else {
            // Without `since` or `last`, the server would use a position that all processes of the
            // agent share.
            frame["last"] = json!(self.requested_last());
        }
        frame
    }

    fn requested_last(&self) -> u64 {
        if self.has_subscribed {
            0
        } else {
            self.options.last
        }
    }

    /// Returns the events that a frame causes.
    pub fn apply(&mut self, frame: ServerFrame) -> Vec<ChannelEvent> {
        match frame.kind.as_str() {
            "welcome" => {
                self.own_peer_id = frame.peer_id;
                self.awaits_all_peers = true;
                Vec::new()
            }
            "ack" => {
                let reason = self.on_ack(&frame);
                self.has_subscribed = true;
                reason.map(|reason| self.gap(reason)).into_iter().collect()
            }
            "gap" if !frame.channels.is_empty() => vec![self.gap(GapReason::NoHistory)],
            "gap" if self.options.direct => vec![self.gap(GapReason::Direct)],
            "message" => self.on_message(frame),
            "direct" if self.options.direct => vec![self.on_direct(frame)],
            "presence" if self.options.presence => self.on_presence(frame),
            _ => Vec::new(),
        }
    }

    fn on_ack(&mut self, ack: &ServerFrame) -> Option<GapReason> {
        let is_reconnect = self.has_subscribed;
        let is_incomplete = ack.recovered == Some(false);
        // The server answers with the number 0 and `recovered: false` if there is no history.
        let lacks_history = ack.seq == Some(0) && is_incomplete;
        let newest_seq = match ack.seq {
            Some(seq) if self.can_resume && !lacks_history => seq,
            _ => {
                self.position = None;
                let wants_history = self.options.since.is_some() || self.options.last > 0;
                return (is_reconnect || wants_history).then_some(GapReason::NoHistory);
            }
        };

        let Some(position) = self.position else {
            // The history may hold fewer messages than `last` has asked for.
            let last = self.requested_last();
            self.position = Some(newest_seq.saturating_sub(last));
            self.may_skip = last > 0;
            return is_reconnect.then_some(GapReason::NoHistory);
        };

        self.may_skip = is_incomplete;
        if is_incomplete {
            self.position = Some(position.min(newest_seq));
            return Some(GapReason::Expired);
        }
        (is_reconnect && self.options.direct).then_some(GapReason::Direct)
    }

    fn on_message(&mut self, frame: ServerFrame) -> Vec<ChannelEvent> {
        let mut events = Vec::new();
        if let (Some(position), Some(seq)) = (self.position, frame.seq) {
            // The server never repeats a message, so a lower number means that the channel has
            // started to count again.
            let has_skipped = seq.saturating_sub(position) > 1 && !self.may_skip;
            if seq <= position || has_skipped {
                events.push(self.gap(GapReason::Expired));
            }
        }
        self.position = frame.seq.filter(|_| self.can_resume);
        self.may_skip = false;

        events.push(match frame.parse_content() {
            Some((metadata, data)) => ChannelEvent::Message(ChannelMessage {
                channel: frame.channel,
                from: frame.from,
                metadata,
                data,
                seq: frame.seq,
            }),
            None => self.gap(GapReason::Unreadable),
        });
        events
    }

    fn on_direct(&self, frame: ServerFrame) -> ChannelEvent {
        match frame.parse_content() {
            Some((metadata, data)) => ChannelEvent::Direct(DirectMessage {
                from: frame.from,
                metadata,
                data,
            }),
            None => self.gap(GapReason::Unreadable),
        }
    }

    fn on_presence(&mut self, frame: ServerFrame) -> Vec<ChannelEvent> {
        let left_ids: Vec<String> = if self.awaits_all_peers {
            let present: BTreeSet<&String> = frame.joined.iter().map(|peer| &peer.id).collect();
            let absent = self.peers.keys().filter(|id| !present.contains(id));
            absent.cloned().collect()
        } else {
            frame.left.into_iter().map(|peer| peer.id).collect()
        };
        self.awaits_all_peers = false;

        let mut events = Vec::new();
        for id in left_ids {
            if let Some(metadata) = self.peers.remove(&id) {
                let peer = Peer { id, metadata };
                events.push(ChannelEvent::Left { peer });
            }
        }

        for listed in frame.joined {
            // The server omits the metadata from a very large list.
            let is_unchanged = match (self.peers.get(&listed.id), &listed.metadata) {
                (Some(known), Some(metadata)) => known == metadata,
                (Some(_), None) => true,
                (None, _) => false,
            };
            if !is_unchanged && listed.id != self.own_peer_id {
                let peer = Peer::from(listed);
                self.peers.insert(peer.id.clone(), peer.metadata.clone());
                events.push(ChannelEvent::Joined { peer });
            }
        }
        events
    }

    fn gap(&self, reason: GapReason) -> ChannelEvent {
        let cause = match reason {
            GapReason::NoHistory => {
                "it cannot read earlier messages. Enable history with `muster app namespace`, and \
                 subscribe without a group or a pattern"
            }
            GapReason::Expired => "the channel's history no longer has them",
            GapReason::Direct => "a connection was lost, and direct messages are not stored",
            GapReason::Unreadable => "a message has JSON that this library cannot represent",
        };
        let channel = &self.options.channel;
        let message =
            format!("The subscription to {channel} may have missed messages, because {cause}.");
        ChannelEvent::Gap { reason, message }
    }
}

#[cfg(test)]
mod tests;
