//! The format of the frames that nodes exchange. A frame contains its sender, its receiver, the
//! state of their session, and any number of length-prefixed messages.
//!
//! ```text
//! frame: format version (1 byte) · header length (2 bytes) · header · items
//! item:  message length (4 bytes) · message
//! ```
//!
//! Lengths are big-endian, and the header is MessagePack with field names. The format is the same
//! on every transport. Input is untrusted, so every length is checked before use.

use bytes::{BufMut, Bytes, BytesMut};
use serde::{Deserialize, Serialize};
use smol_str::SmolStr;

use super::reachability::{Sighting, fit_in_header};
use crate::base::node_key::{NodeKey, is_valid_name};

/// The version of the protocol between nodes. Adjacent versions are compatible, because a newer
/// version only adds fields and messages, which an older version skips.
pub const PROTOCOL_VERSION: u16 = 1;
/// The oldest version this one still understands.
pub const PROTOCOL_VERSION_MIN: u16 = 1;

const HEADER_BYTES_MAX: usize = 2_048;
/// Maximum length of a HOST:PORT address.
const ADDRESS_BYTES_MAX: usize = 262;
/// Maximum peer addresses per header.
pub const PEER_ADDRESSES_MAX: usize = 4;
/// The format version, a frame's first byte.
const FORMAT_VERSION: u8 = 1;
/// Size of a message's length prefix.
pub const ITEM_OVERHEAD_BYTES: usize = 4;
/// The maximum size of everything in a frame that precedes the messages.
pub const FRAME_OVERHEAD_BYTES_MAX: usize = 3 + HEADER_BYTES_MAX;

/// The header of a frame. Nodes of adjacent releases must understand each other, so the serialized
/// names must not change.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeFrameHeader {
    /// The sender's [`PROTOCOL_VERSION`].
    pub version: u16,
    pub cluster: SmolStr,
    pub from: NodeKey,
    /// The receiver, or `None` if the sender is only announcing itself.
    #[serde(default)]
    pub to: Option<NodeKey>,
    /// The sender's session epoch, a counter that increases whenever the sender resets the session
    /// (see [`super::session`]).
    #[serde(default)]
    pub epoch: u64,
    /// The last session epoch that the sender has seen from the receiver, or 0 if it has seen none.
    #[serde(default)]
    pub peer_epoch: u64,
    /// The frame's number in the session, counted from 1. A frame without messages has the
    /// number 0.
    #[serde(default)]
    pub number: u64,
    /// The number of the last frame that the sender has received in order.
    #[serde(default)]
    pub ack: u64,
    /// Whether the sender is shutting down.
    #[serde(default)]
    pub draining: bool,
    /// Whether the sender must not own streams, hosted agents or periodic jobs (see
    /// [`super::standing`]).
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub cannot_work: bool,
    /// The sender regularly rewrites (renews) its row in the database's table of running nodes.
    /// This is the number of its last renewal (see [`super::registry`]). Only heartbeats include
    /// this.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub renewal: Option<u64>,
    /// Whether this is the sender's last frame.
    #[serde(default)]
    pub goodbye: bool,
    /// The sender's monotonic clock, in microseconds, or 0.
    #[serde(default)]
    pub sent_us: u64,
    /// The `sent_us` of the last frame that the sender received from the other node, or 0 if it has
    /// received none. The other node thus gets its own timestamp back, and uses it to measure the
    /// round-trip time.
    #[serde(default)]
    pub echo_us: u64,
    /// How long the sender waited before it returned the timestamp in `echo_us`, in microseconds.
    /// This wait is not part of the round-trip time.
    #[serde(default)]
    #[serde(rename = "held_us")]
    pub echo_delay_us: u64,
    /// The sender's advertised HOST:PORT.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub address: Option<SmolStr>,
    /// Addresses of some of the sender's live peers.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[serde(rename = "others")]
    pub peer_addresses: Vec<SmolStr>,
    /// When the sender last received a frame from each of its peers. Not every frame includes this.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sightings: Option<Vec<Sighting>>,
    /// Tells the receiver whether its own frames are arriving. Suppose that node A sends this frame
    /// to node B. The value is the id of the direct connection on which A currently receives B's
    /// frames, or 0 if there is no such connection. If B learns that its direct connection to A
    /// does not work, B sends its frames by another route.
    #[serde(default)]
    #[serde(rename = "hears")]
    pub receiving_connection: u64,
}

/// A decoded frame.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodeFrame {
    pub header: NodeFrameHeader,
    pub items: FrameItems,
}

/// The bytes are not a valid frame.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("invalid cluster frame: {0}")]
pub struct MalformedFrame(&'static str);

impl NodeFrame {
    /// Parses the header and checks the messages' lengths, without decoding them.
    pub fn decode(bytes: &Bytes) -> Result<Self, MalformedFrame> {
        let [format_version, high, low, ..] = bytes[..] else {
            return Err(MalformedFrame("too short"));
        };
        if format_version != FORMAT_VERSION {
            return Err(MalformedFrame("unknown form"));
        }

        let end = 3 + usize::from(u16::from_be_bytes([high, low]));
        if end > FRAME_OVERHEAD_BYTES_MAX {
            return Err(MalformedFrame("the header is too long"));
        }

        let header = bytes
            .get(3..end)
            .ok_or(MalformedFrame("the header is truncated"))?;
        let header: NodeFrameHeader =
            rmp_serde::from_slice(header).map_err(|_| MalformedFrame("header"))?;
        let names = [
            Some(&header.cluster),
            Some(&header.from.name),
            header.to.as_ref().map(|to| &to.name),
        ];
        if names.into_iter().flatten().any(|name| !is_valid_name(name)) {
            return Err(MalformedFrame("name"));
        }

        let mut addresses = header.peer_addresses.iter().chain(&header.address);
        if header.peer_addresses.len() > PEER_ADDRESSES_MAX
            || addresses.any(|address| address.len() > ADDRESS_BYTES_MAX)
        {
            return Err(MalformedFrame("address"));
        }

        if header
            .sightings
            .as_ref()
            .is_some_and(|sightings| !fit_in_header(sightings))
        {
            return Err(MalformedFrame("sightings"));
        }

        Ok(Self {
            header,
            items: FrameItems::new(bytes.slice(end..))?,
        })
    }

    /// Encodes a frame. `items` must have been built with [`FrameItems::append`].
    ///
    /// # Errors
    /// Fails if the header is too long, for example because of a long name.
    pub fn encode(header: &NodeFrameHeader, items: &[u8]) -> Result<Bytes, MalformedFrame> {
        let header_bytes = rmp_serde::to_vec_named(header).map_err(|_| MalformedFrame("header"))?;
        let length = u16::try_from(header_bytes.len())
            .map_err(|_| MalformedFrame("the header is too long"))?;
        if header_bytes.len() > HEADER_BYTES_MAX {
            return Err(MalformedFrame("the header is too long"));
        }

        let mut bytes = BytesMut::with_capacity(3 + header_bytes.len() + items.len());
        bytes.put_u8(FORMAT_VERSION);
        bytes.put_u16(length);
        bytes.put_slice(&header_bytes);
        bytes.put_slice(items);
        Ok(bytes.freeze())
    }
}

/// Concatenated length-prefixed messages. Iterates over them in order.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct FrameItems(Bytes);

impl FrameItems {
    fn new(bytes: Bytes) -> Result<Self, MalformedFrame> {
        let mut rest = &bytes[..];
        while !rest.is_empty() {
            let (length, after_prefix) = rest.split_first_chunk::<4>().ok_or(MalformedFrame(
                "the length prefix of a message is truncated",
            ))?;
            let length = usize::try_from(u32::from_be_bytes(*length))
                .map_err(|_| MalformedFrame("a message is too long"))?;
            rest = after_prefix
                .get(length..)
                .ok_or(MalformedFrame("a message is truncated"))?;
        }

        Ok(Self(bytes))
    }

    /// Appends a message. A message that is too long for the length prefix is dropped, but the
    /// configured limits are far below that size.
    pub fn append(items: &mut BytesMut, message: &[u8]) {
        if let Ok(length) = u32::try_from(message.len()) {
            items.put_u32(length);
            items.put_slice(message);
        }
    }

    #[must_use]
    pub fn as_bytes(&self) -> &[u8] {
        &self.0
    }

    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

impl Iterator for FrameItems {
    type Item = Bytes;

    fn next(&mut self) -> Option<Bytes> {
        let (length, _) = self.0.split_first_chunk::<4>()?;
        let end = usize::try_from(u32::from_be_bytes(*length))
            .ok()?
            .checked_add(4)?;
        let message = (end <= self.0.len()).then(|| self.0.slice(4..end))?;
        self.0 = self.0.slice(end..);
        Some(message)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::base::node_key::NAME_BYTES_MAX;

    fn header() -> NodeFrameHeader {
        NodeFrameHeader {
            version: PROTOCOL_VERSION,
            cluster: "muster".into(),
            from: NodeKey {
                name: "a".into(),
                incarnation: 7,
            },
            to: Some(NodeKey {
                name: "b".into(),
                incarnation: 8,
            }),
            epoch: 1,
            peer_epoch: 2,
            number: 3,
            ack: 4,
            draining: true,
            cannot_work: true,
            renewal: Some(9),
            goodbye: false,
            sent_us: 5,
            echo_us: 6,
            echo_delay_us: 7,
            address: Some("a.example:4100".into()),
            peer_addresses: vec!["[::1]:1".into()],
            sightings: None,
            receiving_connection: 8,
        }
    }

    #[test]
    fn frames_round_trip() {
        let mut items = BytesMut::new();
        for message in [&b"one"[..], b"", b"three"] {
            FrameItems::append(&mut items, message);
        }
        let frame = NodeFrame::decode(&NodeFrame::encode(&header(), &items).unwrap()).unwrap();
        assert_eq!(frame.header, header());
        let messages: Vec<Bytes> = frame.items.collect();
        assert_eq!(messages, [&b"one"[..], b"", b"three"]);
    }

    #[test]
    fn a_newer_header_is_understood_and_an_older_one_has_defaults() {
        #[derive(Serialize)]
        struct Newer {
            version: u16,
            cluster: &'static str,
            from: NodeKey,
            colour: &'static str,
        }

        let newer = Newer {
            version: 9,
            cluster: "c",
            from: header().from,
            colour: "red",
        };
        let head = rmp_serde::to_vec_named(&newer).unwrap();
        let mut bytes = vec![FORMAT_VERSION, 0, u8::try_from(head.len()).unwrap()];
        bytes.extend(head);

        let frame = NodeFrame::decode(&bytes.into()).unwrap();
        assert_eq!(
            (frame.header.version, frame.header.number, frame.header.to),
            (9, 0, None)
        );
    }

    #[test]
    fn names_are_checked() {
        for name in ["", "a b", "a\n", "ü", &"a".repeat(NAME_BYTES_MAX + 1)] {
            let bytes = NodeFrame::encode(
                &NodeFrameHeader {
                    cluster: name.into(),
                    ..header()
                },
                &[],
            )
            .unwrap();
            assert!(NodeFrame::decode(&bytes).is_err(), "{name:?}");
        }
    }

    proptest! {
        #[test]
        fn whatever_the_bytes_reading_ends_and_stays_within_them(
            cut in 0_usize..300, flip in 0_usize..300, to in any::<u8>()
        ) {
            let mut items = BytesMut::new();
            FrameItems::append(&mut items, &[7; 100]);
            let mut bytes = NodeFrame::encode(&header(), &items).unwrap().to_vec();
            let place = flip % bytes.len();
            bytes[place] = to;
            bytes.truncate(cut);
            if let Ok(frame) = NodeFrame::decode(&bytes.into()) {
                prop_assert!(frame.items.map(|item| item.len()).sum::<usize>() <= 300);
            }
        }
    }
}
