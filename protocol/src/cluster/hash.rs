//! A hash that gives the same result in every version and on every machine. Nodes of two versions
//! can run side by side, and must agree on the result. The hash is not collision-resistant.

/// Computes FNV-1a, and then applies the SplitMix64 finalizer. Without the finalizer, similar
/// inputs would get similar hashes.
pub(super) fn hash(bytes: impl Iterator<Item = u8>) -> u64 {
    const OFFSET: u64 = 0xcbf2_9ce4_8422_2325;
    const PRIME: u64 = 0x0100_0000_01b3;
    let mut hash = bytes.fold(OFFSET, |hash, byte| {
        (hash ^ u64::from(byte)).wrapping_mul(PRIME)
    });
    hash = (hash ^ (hash >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    hash = (hash ^ (hash >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    hash ^ (hash >> 31)
}
