//! The binary encoding of consecutive stream chunks. It is used in journal records and in
//! compressed segments.
//!
//! The encoding starts with the number of chunks. Each chunk then has the length of its idempotency
//! key plus one (0 means no key), the key, the length of its body, and the body. Numbers use
//! LEB128, which stores seven bits in each byte, lowest bits first.

use bytes::Bytes;
use muster_protocol::base::json::Json;
use muster_protocol::streams::chunk::Chunk;
use smol_str::SmolStr;

use crate::damage::is_json;

/// When a journal record is damaged, at most this many of the stream's chunks are reported as lost.
/// A limit is needed because the damaged record's chunk count cannot be trusted, and could be huge.
pub const LOST_CHUNKS_MAX: u64 = 8_192;

#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("a database row that contains stream chunks is damaged")]
pub struct DamagedChunks;

/// Returns the CRC-32 of the concatenated pieces.
pub fn checksum(pieces: &[&[u8]]) -> u32 {
    let mut hasher = crc32fast::Hasher::new();
    for piece in pieces {
        hasher.update(piece);
    }
    hasher.finalize()
}

pub fn write_chunks(row: &mut Vec<u8>, chunks: &[Chunk]) {
    write_varint(row, chunks.len() as u64);
    for chunk in chunks {
        match &chunk.idempotency_key {
            None => row.push(0),
            Some(key) => {
                write_varint(row, key.len() as u64 + 1);
                row.extend_from_slice(key.as_bytes());
            }
        }
        let body = chunk.body.as_bytes();
        write_varint(row, body.len() as u64);
        row.extend_from_slice(body);
    }
}

/// The idempotency keys and bodies of decoded chunks whose integrity has not been checked yet.
pub struct UncheckedChunks<'a>(Vec<(Option<&'a str>, &'a [u8])>);

impl<'a> UncheckedChunks<'a> {
    pub fn decode(rest: &mut &'a [u8]) -> Result<Self, DamagedChunks> {
        let mut chunks = Vec::new();
        for _ in 0..read_varint(rest)? {
            let key = match read_varint(rest)? {
                0 => None,
                length => Some(
                    std::str::from_utf8(take_bytes(rest, length - 1)?)
                        .map_err(|_| DamagedChunks)?,
                ),
            };
            let length = read_varint(rest)?;
            chunks.push((key, take_bytes(rest, length)?));
        }
        Ok(Self(chunks))
    }

    /// Builds the chunks without validating their bodies. The caller must have verified a checksum.
    pub fn trust(self, first_seq: u64) -> Result<Vec<Chunk>, DamagedChunks> {
        let end = first_seq
            .checked_add(self.0.len() as u64)
            .ok_or(DamagedChunks)?;
        let chunks = (first_seq..end)
            .zip(self.0)
            .map(|(seq, (key, body))| Chunk {
                seq,
                body: Json::from_trusted_bytes(Bytes::copy_from_slice(body)),
                idempotency_key: key.map(SmolStr::new),
            });
        Ok(chunks.collect())
    }

    /// Builds the chunks after checking that each body is valid JSON. This is for data from older
    /// releases, which has no checksum.
    pub fn validate(self, first_seq: u64) -> Result<Vec<Chunk>, DamagedChunks> {
        if self.0.iter().all(|(_, body)| is_json(body)) {
            self.trust(first_seq)
        } else {
            Err(DamagedChunks)
        }
    }
}

pub fn write_varint(row: &mut Vec<u8>, mut number: u64) {
    loop {
        let [low, ..] = number.to_le_bytes();
        number >>= 7;
        if number == 0 {
            row.push(low & 0x7F);
            return;
        }
        row.push(low | 0x80);
    }
}

pub fn read_varint(rest: &mut &[u8]) -> Result<u64, DamagedChunks> {
    let mut number = 0_u64;
    for shift in (0..64).step_by(7) {
        let byte = take_bytes(rest, 1)?[0];
        let bits = u64::from(byte & 0x7F);
        // Only one bit of the tenth byte fits into a `u64`.
        if shift == 63 && bits > 1 {
            return Err(DamagedChunks);
        }
        number |= bits << shift;
        if byte < 0x80 {
            return Ok(number);
        }
    }

    Err(DamagedChunks)
}

pub fn take_bytes<'a>(rest: &mut &'a [u8], count: u64) -> Result<&'a [u8], DamagedChunks> {
    let count = usize::try_from(count).map_err(|_| DamagedChunks)?;
    let (taken, left) = rest.split_at_checked(count).ok_or(DamagedChunks)?;
    *rest = left;
    Ok(taken)
}
