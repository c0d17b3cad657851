//! Consecutive chunks as bytes, for journals and segments.
//!
//! The number of chunks comes first, then each chunk: the length of its key plus one (0: no key), the key, the length
//! of its body, the body. Numbers are LEB128: seven bits a byte, lowest first.

use bytes::Bytes;
use muster_actors::ports::store::StoreError;
use muster_protocol::base::json::Json;
use muster_protocol::streams::chunk::Chunk;
use smol_str::SmolStr;

use crate::sql::Failure;

#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("a row of chunks is damaged, or of a newer version")]
pub struct Damaged;

impl From<Damaged> for Failure {
    fn from(damaged: Damaged) -> Self {
        StoreError::Unavailable(damaged.to_string()).into()
    }
}

pub fn write_chunks(row: &mut Vec<u8>, chunks: &[Chunk]) {
    write_number(row, chunks.len() as u64);
    for chunk in chunks {
        match &chunk.idempotency_key {
            None => row.push(0),
            Some(key) => {
                write_number(row, key.len() as u64 + 1);
                row.extend_from_slice(key.as_bytes());
            }
        }
        let body = chunk.body.as_bytes();
        write_number(row, body.len() as u64);
        row.extend_from_slice(body);
    }
}

pub fn read_chunks(rest: &mut &[u8], first_seq: u64) -> Result<Vec<Chunk>, Damaged> {
    let count = read_number(rest)?;
    let mut chunks = Vec::new();
    for index in 0..count {
        let key = match read_number(rest)? {
            0 => None,
            length => {
                let key = std::str::from_utf8(take(rest, length - 1)?).map_err(|_| Damaged)?;
                Some(SmolStr::new(key))
            }
        };
        let length = read_number(rest)?;
        let body = Json::from_trusted_bytes(Bytes::copy_from_slice(take(rest, length)?));
        let seq = first_seq.checked_add(index).ok_or(Damaged)?;
        chunks.push(Chunk { seq, body, idempotency_key: key });
    }
    Ok(chunks)
}

pub fn write_number(row: &mut Vec<u8>, mut number: u64) {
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

pub fn read_number(rest: &mut &[u8]) -> Result<u64, Damaged> {
    let mut number = 0_u64;
    for shift in (0..64).step_by(7) {
        let byte = take(rest, 1)?[0];
        let bits = u64::from(byte & 0x7F);
        // The tenth byte has room for one bit.
        if shift == 63 && bits > 1 {
            return Err(Damaged);
        }
        number |= bits << shift;
        if byte < 0x80 {
            return Ok(number);
        }
    }
    Err(Damaged)
}

pub fn take<'a>(rest: &mut &'a [u8], count: u64) -> Result<&'a [u8], Damaged> {
    let count = usize::try_from(count).map_err(|_| Damaged)?;
    let (taken, left) = rest.split_at_checked(count).ok_or(Damaged)?;
    *rest = left;
    Ok(taken)
}
