//! Computes and applies the difference (delta) between two JSON texts.
//!
//! A delta is a series of *edits*. Each edit inserts some new bytes, and then copies a range of the
//! base text. It is encoded as three little-endian `u64` values followed by the new bytes. The
//! values are the number of new bytes, and the start and length of the range.
//!
//! The search for matching ranges works like a line-based diff, but it splits the texts at commas
//! instead of line ends. It looks for a match only at a comma, so it does not have to compute a
//! hash at every byte of a long string, such as an image.

use std::collections::HashMap;

/// The minimum length of a *key*, which is a piece of text that is used to find matching ranges in
/// the two texts. A key starts at a comma, and ends at the first comma that is at least this many
/// bytes later.
const KEY_BYTES_MIN: usize = 32;
/// The shortest range that is worth copying from the base text. Each copy takes 24 bytes to encode,
/// so a shorter range would save little.
const COPY_BYTES_MIN: usize = 64;
/// Bytes are compared in blocks of this size, for speed.
const BLOCK_BYTES: usize = 128;

/// Returns the delta that turns `base` into `text`.
pub(super) fn diff(base: &[u8], text: &[u8]) -> Vec<u8> {
    let mut delta = Vec::new();
    let mut encoded_until = common_prefix_len(base, text);
    push_edit(&mut delta, &[], 0, encoded_until);

    let key_offsets = key_offsets(base, encoded_until);
    let mut search_from = encoded_until;
    while !key_offsets.is_empty()
        && let Some(comma) = next_comma(text, search_from)
    {
        search_from = comma + 1;
        let Some(&base_offset) = key_offsets.get(key_at(text, comma)) else {
            continue;
        };

        let match_before = common_suffix_len(&base[..base_offset], &text[encoded_until..comma]);
        let length = match_before + common_prefix_len(&base[base_offset..], &text[comma..]);
        if length >= COPY_BYTES_MIN {
            push_edit(
                &mut delta,
                &text[encoded_until..comma - match_before],
                base_offset - match_before,
                length,
            );
            encoded_until = comma - match_before + length;
            search_from = encoded_until;
        }
    }

    let suffix_len = common_suffix_len(base, &text[encoded_until..]);
    push_edit(
        &mut delta,
        &text[encoded_until..text.len() - suffix_len],
        base.len() - suffix_len,
        suffix_len,
    );
    delta
}

/// Applies a delta. Returns `None` if the delta is malformed or does not fit this base.
pub(super) fn apply(base: &[u8], mut delta: &[u8]) -> Option<Vec<u8>> {
    let mut text = Vec::with_capacity(base.len() + delta.len());
    loop {
        let new_len = take_number(&mut delta)?;
        let start = take_number(&mut delta)?;
        let length = take_number(&mut delta)?;
        text.extend_from_slice(delta.split_off(..new_len)?);
        text.extend_from_slice(base.get(start..)?.get(..length)?);
        if delta.is_empty() {
            return Some(text);
        }
    }
}

fn push_edit(delta: &mut Vec<u8>, new_bytes: &[u8], start: usize, length: usize) {
    for number in [new_bytes.len(), start, length] {
        delta.extend_from_slice(&(number as u64).to_le_bytes());
    }
    delta.extend_from_slice(new_bytes);
}

fn take_number(delta: &mut &[u8]) -> Option<usize> {
    u64::from_le_bytes(delta.split_off(..8)?.try_into().ok()?)
        .try_into()
        .ok()
}

/// Splits `base` into keys, from offset `at` onwards, and maps each key to the offset where it
/// first occurs. The keys do not overlap, which keeps their number small.
fn key_offsets(base: &[u8], mut at: usize) -> HashMap<&[u8], usize> {
    let mut offsets = HashMap::new();
    while let Some(comma) = next_comma(base, at) {
        let key = key_at(base, comma);
        offsets.entry(key).or_insert(comma);
        at = comma + key.len();
    }
    offsets
}

fn next_comma(text: &[u8], at: usize) -> Option<usize> {
    Some(at + memchr::memchr(b',', text.get(at..)?)?)
}

fn key_at(text: &[u8], comma: usize) -> &[u8] {
    &text[comma..next_comma(text, comma + KEY_BYTES_MIN).unwrap_or(text.len())]
}

fn common_prefix_len(one: &[u8], other: &[u8]) -> usize {
    let (own_blocks, _) = one.as_chunks::<BLOCK_BYTES>();
    let (other_blocks, _) = other.as_chunks::<BLOCK_BYTES>();
    let blocks = own_blocks.iter().zip(other_blocks);
    let block_bytes = blocks.take_while(|(one, other)| one == other).count() * BLOCK_BYTES;

    let bytes = one[block_bytes..].iter().zip(&other[block_bytes..]);
    block_bytes + bytes.take_while(|(one, other)| one == other).count()
}

fn common_suffix_len(one: &[u8], other: &[u8]) -> usize {
    let blocks = one
        .rchunks_exact(BLOCK_BYTES)
        .zip(other.rchunks_exact(BLOCK_BYTES));
    let block_bytes = blocks.take_while(|(one, other)| one == other).count() * BLOCK_BYTES;
    let bytes = one[..one.len() - block_bytes]
        .iter()
        .rev()
        .zip(other[..other.len() - block_bytes].iter().rev());
    block_bytes + bytes.take_while(|(one, other)| one == other).count()
}
