//! Encodes and decodes batches of changes to presence entries. A batch is encoded once, and the
//! same bytes are sent to every peer.
//!
//! An entry's *meta* is the data that clients see.

use std::borrow::Cow;
use std::sync::Arc;

use bytes::Bytes;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use smol_str::SmolStr;

use super::PresenceMessage;
use super::ReplicationLimits;
use super::state::{EntryChange, PresenceEntryId};
use crate::agents::audience::{AgentAudience, RestrictedVisibility};
use crate::agents::connection_role::ConnectionRole;
use crate::agents::presence::{PresenceAttributes, PresenceMeta, track_id, track_number};
use crate::agents::prices::{CapabilityPrice, Pricing};
use crate::base::amount::Amount;
use crate::base::json::{Json, as_bytes, is_default};

/// Maximum length of a `phx_ref`.
const REF_BYTES_MAX: usize = 64;

/// A batch of encoded changes. Each change is MessagePack with field names.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct EncodedBatch(Bytes);

impl EncodedBatch {
    /// Returns the size in bytes.
    #[must_use]
    pub fn len(&self) -> usize {
        self.0.len()
    }

    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the buffer's address, so that tests can check that batches share a buffer.
    #[cfg(test)]
    pub(super) fn buffer_address(&self) -> *const u8 {
        self.0.as_ptr()
    }
}

impl Serialize for EncodedBatch {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_bytes(&self.0)
    }
}

impl<'de> Deserialize<'de> for EncodedBatch {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct Text;
        impl serde::de::Visitor<'_> for Text {
            type Value = EncodedBatch;

            fn expecting(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                f.write_str("bytes")
            }

            fn visit_bytes<E>(self, bytes: &[u8]) -> Result<EncodedBatch, E> {
                Ok(EncodedBatch(Bytes::copy_from_slice(bytes)))
            }

            fn visit_byte_buf<E>(self, bytes: Vec<u8>) -> Result<EncodedBatch, E> {
                Ok(EncodedBatch(bytes.into()))
            }
        }
        deserializer.deserialize_bytes(Text)
    }
}

/// A change to a presence entry, as it is sent between nodes. The serialized field names are short,
/// because every change repeats them.
#[derive(Serialize, Deserialize)]
struct WireChange<'a> {
    #[serde(rename = "t")]
    topic: SmolStr,
    #[serde(rename = "k")]
    key: SmolStr,
    #[serde(rename = "n")]
    number: u64,
    #[serde(rename = "m", default, skip_serializing_if = "Option::is_none")]
    meta: Option<WireMeta<'a>>,
}

#[derive(Serialize, Deserialize)]
struct WireMeta<'a> {
    #[serde(rename = "r")]
    phx_ref: SmolStr,
    #[serde(rename = "p", default, skip_serializing_if = "Option::is_none")]
    phx_ref_prev: Option<SmolStr>,
    #[serde(rename = "o")]
    rank: u64,
    /// Omitted if it equals the content of the previous entry in the batch.
    #[serde(rename = "c", default, skip_serializing_if = "Option::is_none")]
    content: Option<WireContent<'a>>,
}

#[derive(Serialize, Deserialize)]
struct WireContent<'a> {
    #[serde(rename = "f", with = "as_bytes")]
    fields: Json,
    #[serde(rename = "a", default)]
    capabilities: Vec<Cow<'a, str>>,
    #[serde(rename = "s", default)]
    reputation: f64,
    #[serde(rename = "b", default)]
    base_price_micros: i64,
    /// Each item has a capability, its price in millionths, its kind of pricing, and whether it
    /// allows disputes.
    #[serde(rename = "p", default, skip_serializing_if = "Vec::is_empty")]
    special_prices: Vec<(String, Option<i64>, Pricing, bool)>,
    #[serde(rename = "w", default, skip_serializing_if = "is_default")]
    role: ConnectionRole,
    /// Present if the agent's visibility is restricted. Contains the agent, its owner, and who may
    /// see the agent.
    #[serde(rename = "v", default, skip_serializing_if = "Option::is_none")]
    restricted_visibility: Option<(String, Option<String>, String)>,
}

fn encode_visibility(visibility: &RestrictedVisibility) -> (String, Option<String>, String) {
    let RestrictedVisibility {
        agent,
        owner,
        audience,
    } = visibility;
    (
        agent.to_string(),
        owner.map(|owner| owner.to_string()),
        audience.text(),
    )
}

fn decode_visibility(
    agent: String,
    owner: Option<String>,
    audience: String,
) -> Result<RestrictedVisibility, MalformedBatch> {
    Ok(RestrictedVisibility {
        agent: agent.parse().map_err(|_| MalformedBatch)?,
        owner: owner
            .map(|owner| owner.parse().map_err(|_| MalformedBatch))
            .transpose()?,
        audience: AgentAudience::parse(&audience).ok_or(MalformedBatch)?,
    })
}

/// Returns an upper bound on the encoded size of an agent's visibility restriction.
pub(super) fn visibility_bytes(facts: &PresenceAttributes) -> usize {
    /// The size of an id with its quotes and comma.
    const ID_BYTES: usize = 40;
    match facts
        .restricted_visibility
        .as_ref()
        .map(|visibility| &visibility.audience)
    {
        None => 0,
        Some(AgentAudience::Listed(agents)) => ID_BYTES * (agents.len() + 3),
        Some(_) => ID_BYTES * 3,
    }
}

/// Returns an upper bound on the size of an agent's special prices and of its connection's role,
/// both when encoded and in memory.
pub(super) fn prices_and_role_bytes(facts: &PresenceAttributes) -> usize {
    /// The size of a price or of a worker's capability, without the capability's name.
    const ITEM_BYTES: usize = 48;
    let price_bytes: usize = facts
        .special_prices
        .iter()
        .map(|listed| ITEM_BYTES + listed.capability.len())
        .sum();
    let role_bytes = match &facts.role {
        ConnectionRole::Provider => 0,
        ConnectionRole::Watcher => ITEM_BYTES,
        ConnectionRole::Worker(names) | ConnectionRole::WorkerIgnoringOffers(names) => {
            ITEM_BYTES
                + names
                    .iter()
                    .map(|name| ITEM_BYTES + name.len())
                    .sum::<usize>()
        }
    };
    price_bytes + role_bytes
}

/// Returns an upper bound on an entry's encoded size in a batch.
pub(super) fn encoded_bytes_max(id: &PresenceEntryId, meta: &PresenceMeta) -> usize {
    /// The size of the field names, headers and numbers, and of `phx_ref` and `phx_ref_prev`.
    const FIXED_BYTES: usize = 107 + 2 * REF_BYTES_MAX;

    /// The size of a MessagePack string header.
    const STRING_HEADER_BYTES: usize = 5;
    let capabilities: usize = meta
        .attributes
        .capabilities
        .iter()
        .map(|text| text.len() + STRING_HEADER_BYTES)
        .sum();
    FIXED_BYTES
        + id.topic.len()
        + id.key.len()
        + meta.fields.as_bytes().len()
        + capabilities
        + visibility_bytes(&meta.attributes)
        + prices_and_role_bytes(&meta.attributes)
}

/// Encodes changes into batches.
#[derive(Default)]
pub(super) struct BatchWriter {
    out: Vec<u8>,
    count: u64,
    previous_meta: Option<Arc<PresenceMeta>>,
}

impl BatchWriter {
    /// Adds a change, or returns `false` if the batch would become too long. The first change is
    /// always accepted.
    pub fn add(
        &mut self,
        id: &PresenceEntryId,
        meta: Option<&Arc<PresenceMeta>>,
        limits: &ReplicationLimits,
    ) -> bool {
        let before = self.out.len();
        let change = WireChange {
            topic: id.topic.clone(),
            key: id.key.clone(),
            number: track_number(id.track),
            meta: meta.map(|meta| self.wire_meta(meta)),
        };

        // Writing to a Vec cannot fail, and MessagePack can represent all these types.
        let written =
            change.serialize(&mut rmp_serde::Serializer::new(&mut self.out).with_struct_map());
        if written.is_err() || (self.count > 0 && self.out.len() > limits.piece_bytes_max) {
            self.out.truncate(before);
            return false;
        }

        self.count += 1;
        if let Some(meta) = meta {
            self.previous_meta = Some(meta.clone());
        }
        true
    }

    fn wire_meta<'a>(&self, meta: &'a PresenceMeta) -> WireMeta<'a> {
        let is_same = |last: &Arc<PresenceMeta>| {
            last.fields == meta.fields && last.attributes == meta.attributes
        };
        let content = (!self.previous_meta.as_ref().is_some_and(is_same)).then(|| WireContent {
            fields: meta.fields.clone(),
            capabilities: meta
                .attributes
                .capabilities
                .iter()
                .map(|text| text.as_str().into())
                .collect(),
            reputation: meta.attributes.reputation,
            base_price_micros: meta.attributes.base_price.micros(),
            special_prices: meta
                .attributes
                .special_prices
                .iter()
                .map(|listed| {
                    let micros = listed.price.map(Amount::micros);
                    (
                        listed.capability.clone(),
                        micros,
                        listed.pricing,
                        listed.disputes,
                    )
                })
                .collect(),
            role: meta.attributes.role.clone(),
            restricted_visibility: meta
                .attributes
                .restricted_visibility
                .as_ref()
                .map(encode_visibility),
        });

        let phx_ref = meta.phx_ref.clone();
        let phx_ref_prev = meta.phx_ref_prev.clone();
        WireMeta {
            phx_ref,
            phx_ref_prev,
            rank: meta.rank,
            content,
        }
    }

    /// Finishes the batch. Returns the number of changes in it, and its bytes.
    pub fn finish(&mut self) -> (u64, EncodedBatch) {
        self.previous_meta = None;
        (
            std::mem::take(&mut self.count),
            EncodedBatch(std::mem::take(&mut self.out).into()),
        )
    }
}

/// A batch could not be decoded, or contains invalid data.
#[derive(Debug)]
pub(super) struct MalformedBatch;

/// Wraps a message in a [`PresenceMessage::Channels`]. The inner message is stored as bytes, so
/// that decoding a message never recurses.
pub(super) fn wrap_channel_message(message: &PresenceMessage) -> PresenceMessage {
    PresenceMessage::Channels(EncodedBatch(
        rmp_serde::to_vec_named(message).unwrap_or_default().into(),
    ))
}

pub(super) fn decode_channel_message(
    batch: &EncodedBatch,
) -> Result<PresenceMessage, MalformedBatch> {
    rmp_serde::from_slice(&batch.0).map_err(|_| MalformedBatch)
}

/// Decodes a batch of `count` changes. `origin` is the number that identifies the sending peer
/// within this process. It becomes part of the entries' ids.
pub(super) fn decode_batch(
    batch: &EncodedBatch,
    count: u64,
    origin: u16,
    limits: &ReplicationLimits,
) -> Result<Vec<EntryChange>, MalformedBatch> {
    let mut reader = rmp_serde::Deserializer::from_read_ref(&batch.0);
    let mut previous_content: Option<(Json, Arc<PresenceAttributes>)> = None;
    let mut changes: Vec<EntryChange> = Vec::new();
    for _ in 0..count {
        let change = WireChange::deserialize(&mut reader).map_err(|_| MalformedBatch)?;
        let names = [&change.topic, &change.key];
        if names
            .iter()
            .any(|name| name.is_empty() || name.len() > limits.name_bytes_max)
            || track_number(change.number) != change.number
        {
            return Err(MalformedBatch);
        }

        let track = track_id(origin, change.number);
        let meta = match change.meta {
            None => None,
            Some(meta) => {
                let refs = [Some(&meta.phx_ref), meta.phx_ref_prev.as_ref()];
                if refs
                    .into_iter()
                    .flatten()
                    .any(|text| text.is_empty() || text.len() > REF_BYTES_MAX)
                {
                    return Err(MalformedBatch);
                }

                if let Some(content) = meta.content {
                    previous_content = Some(content.validate()?);
                }

                let (fields, facts) = previous_content.clone().ok_or(MalformedBatch)?;
                let phx_ref = meta.phx_ref;
                let phx_ref_prev = meta.phx_ref_prev;
                Some(Arc::new(PresenceMeta {
                    id: track,
                    phx_ref,
                    phx_ref_prev,
                    rank: meta.rank,
                    fields,
                    attributes: facts,
                }))
            }
        };

        // One connection's entries in several topics are adjacent, so they can share one allocation
        // for the key.
        let key = match changes.last() {
            Some(before) if before.id.key == change.key => before.id.key.clone(),
            _ => change.key,
        };
        changes.push(EntryChange {
            id: PresenceEntryId {
                key,
                track,
                topic: change.topic,
            },
            meta,
        });
    }

    Ok(changes)
}

impl WireContent<'_> {
    fn validate(self) -> Result<(Json, Arc<PresenceAttributes>), MalformedBatch> {
        let text = self.fields.as_bytes();
        // The fields must be a JSON object, because `phx_ref` is later inserted into the text.
        let is_object = text.starts_with(b"{") && text.ends_with(b"}");
        if !is_object || !self.reputation.is_finite() {
            return Err(MalformedBatch);
        }

        let base_price = Amount::from_micros(self.base_price_micros).ok_or(MalformedBatch)?;
        let capabilities = self.capabilities.into_iter().map(Cow::into_owned).collect();
        let visibility = self
            .restricted_visibility
            .map(|(agent, owner, audience)| decode_visibility(agent, owner, audience))
            .transpose()?;

        let mut special_prices = Vec::new();
        for (capability, micros, pricing, disputes) in self.special_prices {
            let price = micros
                .map(|micros| Amount::from_micros(micros).ok_or(MalformedBatch))
                .transpose()?;
            special_prices.push(CapabilityPrice {
                capability,
                price,
                pricing,
                disputes,
            });
        }

        let facts = PresenceAttributes {
            capabilities,
            reputation: self.reputation,
            base_price,
            special_prices,
            role: self.role,
            restricted_visibility: visibility,
        };
        Ok((self.fields, Arc::new(facts)))
    }
}
