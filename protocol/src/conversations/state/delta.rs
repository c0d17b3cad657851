//! The difference between two JSON texts.
//!
//! A delta is a series of *edits*. Each has three little-endian `u64` and then its new bytes: how
//! many new bytes there are, and the start and length of the piece of the base that follows them.
//! Equal pieces are found as a line diff finds them, with commas for line ends, so long strings
//! such as images cost no work for each byte.

use std::collections::HashMap;

/// A key runs from a comma to the first comma that is at least this far away.
const KEY_BYTES_MIN: usize = 32;
/// A shorter piece saves little more than its edit costs.
const COPY_BYTES_MIN: usize = 64;
/// Slices of this size are compared at once.
const BLOCK_BYTES: usize = 128;

pub(super) fn between(base: &[u8], text: &[u8]) -> Vec<u8> {
    let mut delta = Vec::new();
    let mut done = common_start(base, text);
    push_edit(&mut delta, &[], 0, done);
    let places = places_of_keys(base, done);
    let mut at = done;
    while !places.is_empty()
        && let Some(comma) = next_comma(text, at)
    {
        at = comma + 1;
        let Some(&found) = places.get(key_at(text, comma)) else {
            continue;
        };

        let before = common_end(&base[..found], &text[done..comma]);
        let length = before + common_start(&base[found..], &text[comma..]);
        if length >= COPY_BYTES_MIN {
            push_edit(
                &mut delta,
                &text[done..comma - before],
                found - before,
                length,
            );
            done = comma - before + length;
            at = done;
        }
    }

    let end = common_end(base, &text[done..]);
    push_edit(
        &mut delta,
        &text[done..text.len() - end],
        base.len() - end,
        end,
    );
    delta
}

/// `None` unless the delta fits this base.
pub(super) fn apply(base: &[u8], mut delta: &[u8]) -> Option<Vec<u8>> {
    let mut text = Vec::with_capacity(base.len() + delta.len());
    loop {
        let new = take_number(&mut delta)?;
        let start = take_number(&mut delta)?;
        let length = take_number(&mut delta)?;
        text.extend_from_slice(delta.split_off(..new)?);
        text.extend_from_slice(base.get(start..)?.get(..length)?);
        if delta.is_empty() {
            return Some(text);
        }
    }
}

fn push_edit(delta: &mut Vec<u8>, new: &[u8], start: usize, length: usize) {
    for number in [new.len(), start, length] {
        delta.extend_from_slice(&(number as u64).to_le_bytes());
    }
    delta.extend_from_slice(new);
}

fn take_number(delta: &mut &[u8]) -> Option<usize> {
    u64::from_le_bytes(delta.split_off(..8)?.try_into().ok()?)
        .try_into()
        .ok()
}

/// Where keys first stand in the base, from `at` on. They do not overlap, which bounds their
/// number.
fn places_of_keys(base: &[u8], mut at: usize) -> HashMap<&[u8], usize> {
    let mut places = HashMap::new();
    while let Some(comma) = next_comma(base, at) {
        let key = key_at(base, comma);
        places.entry(key).or_insert(comma);
        at = comma + key.len();
    }
    places
}

fn next_comma(text: &[u8], at: usize) -> Option<usize> {
    Some(at + memchr::memchr(b',', text.get(at..)?)?)
}

fn key_at(text: &[u8], comma: usize) -> &[u8] {
    &text[comma..next_comma(text, comma + KEY_BYTES_MIN).unwrap_or(text.len())]
}

fn common_start(one: &[u8], other: &[u8]) -> usize {
    let blocks = one
        .chunks_exact(BLOCK_BYTES)
        .zip(other.chunks_exact(BLOCK_BYTES));
    let whole = blocks.take_while(|(one, other)| one == other).count() * BLOCK_BYTES;
    whole
        + one[whole..]
            .iter()
            .zip(&other[whole..])
            .take_while(|(one, other)| one == other)
            .count()
}

fn common_end(one: &[u8], other: &[u8]) -> usize {
    let blocks = one
        .rchunks_exact(BLOCK_BYTES)
        .zip(other.rchunks_exact(BLOCK_BYTES));
    let whole = blocks.take_while(|(one, other)| one == other).count() * BLOCK_BYTES;
    let bytes = one[..one.len() - whole]
        .iter()
        .rev()
        .zip(other[..other.len() - whole].iter().rev());
    whole + bytes.take_while(|(one, other)| one == other).count()
}
