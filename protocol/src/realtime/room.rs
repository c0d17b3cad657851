//! Tracks which peers are in a channel, and encodes the `presence` frames for the channel's
//! subscribers: first a snapshot of all peers, then diffs with joins and leaves.
//!
//! A peer appears once, however many connections it has.
//!
//! Frames must stay below 1 MiB. A client drops the connection when it gets a larger frame, and
//! after reconnecting it would get the same frame again. A large snapshot therefore omits the
//! peers' metadata, and a large diff is split into several frames.

use bytes::Bytes;
use smol_str::SmolStr;

use crate::base::json::{Json, write_string};

/// Maximum bytes of entries per frame. A larger snapshot lists only peer ids.
const ENTRIES_BYTES_MAX: usize = 512 * 1024;
/// Maximum size of an id-only snapshot. Peers that do not fit are omitted.
const IDS_BYTES_MAX: usize = 1_000_000;

/// The snapshot is cached only in channels with at least this many peers.
const CACHED_SNAPSHOT_PEERS_MIN: usize = 16;

/// Encodes a peer's presence entry: `{"peerId": …, "metadata": …}`.
#[must_use]
pub fn entry(peer: &str, metadata: Option<&Json>) -> Json {
    let mut out = b"{\"peerId\":".to_vec();
    write_string(&mut out, peer);
    if let Some(metadata) = metadata {
        out.extend_from_slice(b",\"metadata\":");
        out.extend_from_slice(metadata.as_bytes());
    }
    out.push(b'}');
    Json::from_trusted_bytes(out.into())
}

/// The peers of a channel.
#[derive(Debug, Default)]
pub struct ChannelPresence {
    /// The peer ids with their entries, sorted by peer id.
    peers: Vec<(SmolStr, Json)>,
    /// The cached snapshot. It is boxed to save memory, because most channels are too small to
    /// cache one.
    snapshot: Option<Box<EncodedPeerList>>,
}

/// All entries, encoded once for all new subscribers.
#[derive(Clone, Debug)]
struct EncodedPeerList {
    /// The concatenated entries, each followed by a comma.
    entries: Bytes,
    /// The offset at which each entry ends, after its comma.
    ends: Vec<usize>,
    /// Whether the metadata, and possibly some peers, were left out.
    is_truncated: bool,
}

/// A presence diff.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ChannelPresenceDiff {
    /// Peer ids with their entries.
    pub joined: Vec<(SmolStr, Json)>,
    pub left: Vec<(SmolStr, Json)>,
}

impl ChannelPresenceDiff {
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.joined.is_empty() && self.left.is_empty()
    }

    /// Whether the diff mentions this peer.
    #[must_use]
    pub fn mentions(&self, peer: &str) -> bool {
        self.joined
            .iter()
            .chain(&self.left)
            .any(|(peer_id, _)| peer_id == peer)
    }

    /// Returns the `presence` frames for the peer `to`, omitting that peer's own entry.
    #[must_use]
    pub fn frames(&self, channel: &str, to: &str) -> Vec<Vec<u8>> {
        let sides = [(&self.joined, true), (&self.left, false)];
        let all = sides.into_iter().flat_map(|(entries, has_joined)| {
            let others = entries.iter().filter(|(peer, _)| peer != to);
            others.map(move |(_, entry)| (entry, has_joined))
        });
        let mut frames: Vec<(Vec<&Json>, Vec<&Json>)> = Vec::new();
        // `bytes` is the size of the current frame. It starts at the maximum, so that the first
        // entry starts a new frame.
        let mut bytes = usize::MAX;

        for (entry, has_joined) in all {
            bytes = bytes.saturating_add(entry.as_bytes().len() + 1);
            if bytes > ENTRIES_BYTES_MAX {
                frames.push((Vec::new(), Vec::new()));
                bytes = entry.as_bytes().len() + 1;
            }

            if let Some((joined, left)) = frames.last_mut() {
                if has_joined {
                    joined.push(entry)
                } else {
                    left.push(entry)
                }
            }
        }

        frames
            .iter()
            .map(|(joined, left)| frame(channel, joined, left))
            .collect()
    }
}

fn frame_prefix(channel: &str) -> Vec<u8> {
    let mut out = b"{\"type\":\"presence\",\"channel\":".to_vec();
    write_string(&mut out, channel);
    out.extend_from_slice(b",\"joined\":[");
    out
}

fn frame(channel: &str, joined: &[&Json], left: &[&Json]) -> Vec<u8> {
    let mut out = frame_prefix(channel);
    let write = |out: &mut Vec<u8>, entries: &[&Json]| {
        for (index, entry) in entries.iter().enumerate() {
            if index > 0 {
                out.push(b',');
            }
            out.extend_from_slice(entry.as_bytes());
        }
    };
    write(&mut out, joined);
    out.extend_from_slice(b"],\"left\":[");
    write(&mut out, left);
    out.extend_from_slice(b"]}");
    out
}

impl ChannelPresence {
    /// Applies changes to the list of peers, and returns who joined and who left. Each change is a
    /// peer id with its new entry, or with `None` if the peer has left. A peer may appear only once
    /// in `changes`.
    pub fn apply_changes(&mut self, changes: Vec<(SmolStr, Option<Json>)>) -> ChannelPresenceDiff {
        let mut diff = ChannelPresenceDiff::default();
        let mut new_peers = Vec::new();
        let mut removed_count = 0;
        for (peer, entry) in changes {
            let position = self
                .peers
                .binary_search_by(|(peer_id, _)| peer_id.cmp(&peer));
            match (position, entry) {
                // The peer's metadata may have changed on reconnect.
                (Ok(index), Some(entry)) if self.peers[index].1 != entry => {
                    diff.joined.push((peer, entry.clone()));
                    self.peers[index].1 = entry;
                }
                (Ok(_), Some(_)) | (Err(_), None) => {}
                (Err(_), Some(entry)) => {
                    diff.joined.push((peer.clone(), entry.clone()));
                    new_peers.push((peer, entry));
                }
                (Ok(index), None) => {
                    // `null` marks the entry for removal after the loop. No real entry is `null`.
                    diff.left.push((
                        peer,
                        std::mem::replace(&mut self.peers[index].1, Json::null()),
                    ));
                    removed_count += 1;
                }
            }
        }

        if removed_count > 0 {
            self.peers.retain(|(_, entry)| *entry != Json::null());
        }

        if !new_peers.is_empty() {
            self.peers.reserve_exact(if self.peers.is_empty() {
                new_peers.len()
            } else {
                0
            });
            self.peers.extend(new_peers);
            self.peers.sort_by(|(a, _), (b, _)| a.cmp(b));
        }

        if !diff.is_empty() {
            self.snapshot = None;
        }
        diff
    }

    /// The entry of a peer, if it is there.
    #[must_use]
    pub fn get(&self, peer: &str) -> Option<&Json> {
        let position = self
            .peers
            .binary_search_by(|(peer_id, _)| peer_id.as_str().cmp(peer))
            .ok()?;
        Some(&self.peers[position].1)
    }

    #[must_use]
    pub fn len(&self) -> usize {
        self.peers.len()
    }

    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.peers.is_empty()
    }

    /// Returns the `presence` frame for a joining peer, which lists all other peers. The frame is
    /// returned in slices, most of which are shared between subscribers.
    pub fn snapshot(&mut self, channel: &str, own_peer_id: &str) -> Vec<Bytes> {
        let position = self
            .peers
            .binary_search_by(|(peer_id, _)| peer_id.as_str().cmp(own_peer_id));
        let EncodedPeerList {
            entries,
            ends,
            is_truncated,
        } = &**self
            .snapshot
            .get_or_insert_with(|| Box::new(EncodedPeerList::encode(&self.peers)));
        let own_range = match position {
            Ok(index) if index < ends.len() => {
                (if index == 0 { 0 } else { ends[index - 1] })..ends[index]
            }
            _ => 0..0,
        };
        let mut parts = vec![
            entries.slice(..own_range.start),
            entries.slice(own_range.end..),
        ];

        // Drop the trailing comma.
        if let Some(last) = parts.iter_mut().rev().find(|part| !part.is_empty()) {
            *last = last.slice(..last.len() - 1);
        }

        parts.insert(0, frame_prefix(channel).into());
        parts.push(Bytes::from_static(if *is_truncated {
            br#"],"left":[],"truncated":true}"#
        } else {
            br#"],"left":[]}"#
        }));
        parts.retain(|part| !part.is_empty());
        if self.peers.len() < CACHED_SNAPSHOT_PEERS_MIN {
            self.snapshot = None;
        }
        parts
    }
}

impl EncodedPeerList {
    fn encode(peers: &[(SmolStr, Json)]) -> Self {
        let bytes: usize = peers
            .iter()
            .map(|(_, entry)| entry.as_bytes().len() + 1)
            .sum();
        let includes_metadata = bytes <= ENTRIES_BYTES_MAX;
        let mut entries = Vec::with_capacity(bytes.min(IDS_BYTES_MAX));
        let mut ends = Vec::with_capacity(peers.len());

        for (peer, full_entry) in peers {
            if includes_metadata {
                entries.extend_from_slice(full_entry.as_bytes());
            } else {
                entries.extend_from_slice(entry(peer, None).as_bytes());
            }

            entries.push(b',');
            if entries.len() > IDS_BYTES_MAX {
                entries.truncate(ends.last().copied().unwrap_or(0));
                break;
            }
            ends.push(entries.len());
        }

        Self {
            entries: entries.into(),
            ends,
            is_truncated: !includes_metadata,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use serde_json::Value;

    use super::*;

    fn come(peer: &str, metadata: Option<&Json>) -> (SmolStr, Option<Json>) {
        (peer.into(), Some(entry(peer, metadata)))
    }

    fn snapshot(room: &mut ChannelPresence, own: &str) -> Value {
        serde_json::from_slice(&room.snapshot("c", own).concat()).unwrap()
    }

    fn ids(entries: &Value) -> BTreeSet<String> {
        entries
            .as_array()
            .unwrap()
            .iter()
            .map(|entry| entry["peerId"].as_str().unwrap().to_owned())
            .collect()
    }

    #[test]
    fn everybody_is_told_once_of_everybody_else() {
        let mut room = ChannelPresence::default();
        let name = Json::from_value(&serde_json::json!({ "name": "B" }));
        let news = room.apply_changes(vec![
            come("b", Some(&name)),
            come("a", None),
            come("c", None),
        ]);
        assert_eq!((news.joined.len(), news.left.len()), (3, 0));

        for own in ["a", "b", "c", "d"] {
            let frame = snapshot(&mut room, own);
            let others = ["a", "b", "c"].into_iter().filter(|other| *other != own);
            assert_eq!(ids(&frame["joined"]), others.map(str::to_owned).collect());
            assert_eq!(frame["left"], serde_json::json!([]));
        }

        // Another connection of a peer that is there; one that was not there.
        assert!(
            room.apply_changes(vec![come("a", None), ("x".into(), None)])
                .is_empty()
        );
        let news = room.apply_changes(vec![("b".into(), None), come("d", None)]);
        assert_eq!(
            (news.mentions("d"), news.mentions("b"), news.mentions("a")),
            (true, true, false)
        );

        assert!(
            !String::from_utf8(news.frames("c", "d").concat())
                .unwrap()
                .contains("\"d\"")
        );
        let frames = news.frames("c", "a");
        assert_eq!(
            String::from_utf8(frames.concat()).unwrap(),
            r#"{"type":"presence","channel":"c","joined":[{"peerId":"d"}],"left":[{"peerId":"b","metadata":{"name":"B"}}]}"#
        );

        assert_eq!(
            (room.len(), room.get("b"), room.get("d")),
            (3, None, Some(&entry("d", None)))
        );
        room.apply_changes(vec![("a".into(), None), ("c".into(), None)]);
        assert_eq!(snapshot(&mut room, "d")["joined"], serde_json::json!([]));
    }

    #[test]
    fn no_frame_is_too_large_for_a_client() {
        let mut room = ChannelPresence::default();
        let metadata = Json::from_value(&"x".repeat(4_000));
        let peers = (0..1_000)
            .map(|n| come(&format!("peer-{n:04}"), Some(&metadata)))
            .collect();
        let news = room.apply_changes(peers);
        let frames = news.frames("c", "");
        assert!(frames.iter().all(|frame| frame.len() < 600_000));

        let told: usize = frames
            .iter()
            .map(|frame| ids(&serde_json::from_slice::<Value>(frame).unwrap()["joined"]).len())
            .sum();
        assert_eq!(told, 1_000);
        let frame = snapshot(&mut room, "peer-0500");
        assert_eq!(
            (
                ids(&frame["joined"]).len(),
                frame["joined"][0].get("metadata")
            ),
            (999, None)
        );

        let many = (0..60_000).map(|n| come(&format!("p{n}"), None)).collect();
        room.apply_changes(many);
        assert!(room.snapshot("c", "p1").concat().len() < 1_048_576);
        snapshot(&mut room, "p59999");
    }
}
