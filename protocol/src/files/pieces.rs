//! A file's bytes are stored as numbered pieces, so that no step needs the whole file in memory.
//!
//! A stored piece ends with the CRC-32 of its file's id, its number and its content, in four bytes,
//! low byte first.

use bytes::Bytes;

use super::file::StoredFile;
use crate::base::ids::FileId;

/// Other writes to the embedded store wait for one piece.
pub const IN_STORE_BYTES: u32 = 256 * 1024;
/// Each piece in a bucket is a request, and each transfer holds one in memory.
pub const IN_BUCKET_BYTES: u32 = 2 * 1024 * 1024;
pub const CHECKSUM_BYTES: usize = 4;

fn checksum(file: FileId, number: u64, content: &[u8]) -> [u8; CHECKSUM_BYTES] {
    let mut hasher = crc32fast::Hasher::new();
    [file.as_bytes().as_slice(), &number.to_le_bytes(), content]
        .into_iter()
        .for_each(|bytes| hasher.update(bytes));
    hasher.finalize().to_le_bytes()
}

#[must_use]
pub fn encode(file: FileId, number: u64, mut content: Vec<u8>) -> Vec<u8> {
    let checksum = checksum(file, number, &content);
    content.extend_from_slice(&checksum);
    content
}

/// A stored piece's content. `None` if it is damaged.
#[must_use]
pub fn decode(file: &StoredFile, number: u64, stored: &Bytes) -> Option<Bytes> {
    let piece_bytes = u64::from(file.piece_bytes);
    let expected = piece_bytes.min(file.size.checked_sub(number * piece_bytes)?);
    let (content, stored_checksum) = stored.split_last_chunk()?;
    let is_intact =
        content.len() as u64 == expected && checksum(file.id, number, content) == *stored_checksum;
    is_intact.then(|| stored.slice_ref(content))
}
