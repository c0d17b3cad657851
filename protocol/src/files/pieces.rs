//! A file's bytes are stored as numbered pieces, so that the complete file never has to be in
//! memory.
//!
//! A stored piece ends with a four-byte, little-endian CRC-32 of the file's id, the piece's number
//! and its content.

use bytes::Bytes;

use super::file::StoredFile;
use crate::base::ids::FileId;

/// The piece size in the database. It is small because other writes to SQLite must wait while a
/// piece is written.
pub const DATABASE_PIECE_BYTES: u32 = 256 * 1024;
/// The piece size in an object storage bucket. Each piece needs one request, and each transfer
/// keeps one piece in memory.
pub const BUCKET_PIECE_BYTES: u32 = 2 * 1024 * 1024;
pub const CHECKSUM_BYTES: usize = 4;

fn checksum(file: FileId, number: u64, content: &[u8]) -> [u8; CHECKSUM_BYTES] {
    let mut hasher = crc32fast::Hasher::new();
    hasher.update(file.as_bytes());
    hasher.update(&number.to_le_bytes());
    hasher.update(content);
    hasher.finalize().to_le_bytes()
}

#[must_use]
pub fn encode(file: FileId, number: u64, mut content: Vec<u8>) -> Vec<u8> {
    let checksum = checksum(file, number, &content);
    content.extend_from_slice(&checksum);
    content
}

/// Returns the content of a stored piece, or `None` if the piece is corrupt.
#[must_use]
pub fn decode(file: &StoredFile, number: u64, stored: &Bytes) -> Option<Bytes> {
    let piece_bytes = u64::from(file.piece_bytes);
    let expected_size = piece_bytes.min(file.size.checked_sub(number * piece_bytes)?);
    let (content, stored_checksum) = stored.split_last_chunk()?;
    let is_intact = content.len() as u64 == expected_size
        && checksum(file.id, number, content) == *stored_checksum;
    is_intact.then(|| stored.slice_ref(content))
}
