//! Encrypts frames before they are sent through Redis, which is not trusted. Redis cannot read,
//! forge, alter or replay a frame, and cannot redirect it to another node or process. It can only
//! lose or delay frames. An encrypted frame is called an *envelope*, and has this layout:
//!
//! ```text
//! format version    1 byte
//! sender id         16 bytes
//! sequence number   8 bytes, big endian
//! frame             encrypted with ChaCha20-Poly1305, which adds a 16-byte tag
//! ```
//!
//! Each process chooses a random sender id at startup, and derives its own key (HKDF-SHA256) from
//! that id, the cluster secret and the cluster name. Because no two processes share a key, a
//! sequence number never repeats under the same key, and can serve as the nonce. The channel name,
//! which identifies the recipient's process, is authenticated together with the frame. A sender's
//! sequence numbers only increase, so the recipient can detect and drop an envelope that is
//! replayed or arrives out of order.
//!
//! An envelope does not say which secret was used. While the secret is being replaced, the
//! recipient tries both secrets on a sender's first envelope, and remembers the key that worked.
//!
//! The frame itself names the node that sent it, and any process that knows the secret is trusted.
//! Certificates, which tie a peer to a node name, apply only to direct connections.

use std::sync::Arc;

use aws_lc_rs::aead::{
    Aad, CHACHA20_POLY1305, LessSafeKey, MAX_TAG_LEN, NONCE_LEN, Nonce, UnboundKey,
};
use aws_lc_rs::hkdf::{HKDF_SHA256, Salt};
use muster_platform::cache::Cache;

/// The format version, which is an envelope's first byte.
const FORMAT_VERSION: u8 = 1;
/// The size of a sender id.
const SENDER_ID_BYTES: usize = 16;
/// Size of the plaintext header.
const HEADER_BYTES: usize = 1 + SENDER_ID_BYTES + 8;
/// Bytes that an envelope adds to a frame.
pub const OVERHEAD_BYTES: usize = HEADER_BYTES + MAX_TAG_LEN;
/// The HKDF context label.
const PURPOSE: &[u8] = b"muster cluster envelope 1";
/// To detect replayed messages, a node remembers the processes that it has heard from, up to this
/// number. Above the limit, the least recently active sender is forgotten, and its old messages
/// could be replayed. That is unlikely, because a node would first have to hear from this many
/// different processes.
const SENDERS_MAX: usize = 4_096;

pub type EnvelopeSenderId = [u8; SENDER_ID_BYTES];

/// Why an envelope is rejected.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EnvelopeError {
    Malformed,
    /// The envelope was not encrypted by a cluster member for this channel, or was modified in
    /// transit.
    Forged,
    /// This envelope or a later one was already accepted.
    Repeated,
}

impl EnvelopeError {
    #[must_use]
    pub fn reason(self) -> &'static str {
        match self {
            Self::Malformed => "malformed",
            Self::Forged => "forged",
            Self::Repeated => "repeated",
        }
    }
}

/// The secret shared by all nodes of a cluster.
#[derive(Clone)]
pub struct ClusterSecret {
    secret: String,
    cluster: String,
}

impl ClusterSecret {
    #[must_use]
    pub fn new(secret: &str, cluster: &str) -> Self {
        Self {
            secret: secret.to_owned(),
            cluster: cluster.to_owned(),
        }
    }

    /// Derives a sender's key. Derivation fails only for invalid lengths, which cannot occur here.
    fn key(&self, sender_id: &EnvelopeSenderId) -> Option<LessSafeKey> {
        let derived = Salt::new(HKDF_SHA256, sender_id).extract(self.secret.as_bytes());
        let info = [PURPOSE, self.cluster.as_bytes()];
        let key = UnboundKey::from(derived.expand(&info, &CHACHA20_POLY1305).ok()?);
        Some(LessSafeKey::new(key))
    }
}

/// Encrypts the frames that this process sends.
pub struct EnvelopeSealer {
    key: LessSafeKey,
    sender_id: EnvelopeSenderId,
    last_sequence_number: u64,
}

impl EnvelopeSealer {
    /// Creates a sealer. `sender_id` must be a fresh random value.
    #[must_use]
    pub fn new(secret: &ClusterSecret, sender_id: EnvelopeSenderId) -> Option<Self> {
        Some(Self {
            key: secret.key(&sender_id)?,
            sender_id,
            last_sequence_number: 0,
        })
    }

    #[must_use]
    pub fn sender_id(&self) -> EnvelopeSenderId {
        self.sender_id
    }

    /// Encrypts a frame for one channel.
    #[must_use]
    pub fn seal(&mut self, channel: &str, frame: &[u8]) -> Option<Vec<u8>> {
        self.last_sequence_number = self.last_sequence_number.checked_add(1)?;
        let mut envelope = Vec::with_capacity(frame.len() + OVERHEAD_BYTES);
        envelope.push(FORMAT_VERSION);
        envelope.extend_from_slice(&self.sender_id);
        envelope.extend_from_slice(&self.last_sequence_number.to_be_bytes());
        let authenticated = associated_data(&envelope, channel);
        envelope.extend_from_slice(frame);

        let (_, sealed) = envelope.split_at_mut(HEADER_BYTES);
        let tag = self
            .key
            .seal_in_place_separate_tag(
                nonce(self.last_sequence_number),
                Aad::from(authenticated),
                sealed,
            )
            .ok()?;
        envelope.extend_from_slice(tag.as_ref());
        Some(envelope)
    }
}

/// Returns the data that is authenticated but not encrypted: the header and the channel name.
fn associated_data(header: &[u8], channel: &str) -> Vec<u8> {
    [header, channel.as_bytes()].concat()
}

fn nonce(number: u64) -> Nonce {
    let mut nonce = [0; NONCE_LEN];
    nonce[NONCE_LEN - 8..].copy_from_slice(&number.to_be_bytes());
    Nonce::assume_unique_for_key(nonce)
}

/// A sender from which a valid envelope has been received.
#[derive(Clone)]
struct VerifiedSender {
    key: Arc<LessSafeKey>,
    last_sequence_number: u64,
}

/// Decrypts the frames that this process receives, and detects replays.
pub struct EnvelopeOpener {
    secret: ClusterSecret,
    secondary_secret: Option<ClusterSecret>,
    senders: Cache<EnvelopeSenderId, VerifiedSender>,
}

/// A decrypted envelope.
#[derive(Debug, PartialEq, Eq)]
pub struct OpenedEnvelope {
    pub sender_id: EnvelopeSenderId,
    pub frame: Vec<u8>,
}

impl EnvelopeOpener {
    #[must_use]
    pub fn new(secret: ClusterSecret) -> Self {
        Self {
            secret,
            secondary_secret: None,
            senders: Cache::new(SENDERS_MAX),
        }
    }

    /// Makes the opener accept envelopes that were encrypted with a second secret.
    #[must_use]
    pub fn also_accepting(self, secondary_secret: Option<ClusterSecret>) -> Self {
        Self {
            secondary_secret,
            ..self
        }
    }

    /// Decrypts an envelope that was received on `channel`. Fails if the envelope is malformed,
    /// forged or replayed.
    pub fn open(
        &mut self,
        channel: &str,
        mut envelope: Vec<u8>,
    ) -> Result<OpenedEnvelope, EnvelopeError> {
        if envelope.len() < OVERHEAD_BYTES || envelope[0] != FORMAT_VERSION {
            return Err(EnvelopeError::Malformed);
        }

        let authenticated = associated_data(&envelope[..HEADER_BYTES], channel);
        let (sender_id, sequence_number) = envelope[1..HEADER_BYTES].split_at(SENDER_ID_BYTES);
        let sender_id: EnvelopeSenderId =
            sender_id.try_into().map_err(|_| EnvelopeError::Malformed)?;
        let sequence_number = u64::from_be_bytes(
            sequence_number
                .try_into()
                .map_err(|_| EnvelopeError::Malformed)?,
        );
        let sender = self.senders.get(&sender_id);
        let decrypt = |key: &LessSafeKey, ciphertext: &mut [u8]| -> Option<usize> {
            let associated = Aad::from(authenticated.as_slice());
            let frame = key.open_in_place(nonce(sequence_number), associated, ciphertext);
            frame.ok().map(|frame| frame.len())
        };

        let ciphertext = &mut envelope[HEADER_BYTES..];
        let key = match &sender {
            Some(sender) => sender.key.clone(),
            None => {
                // Try the key on a copy, because a failed decryption overwrites its input.
                let fits = |key: &LessSafeKey| decrypt(key, &mut ciphertext.to_vec()).is_some();
                let secondary_key = self
                    .secondary_secret
                    .as_ref()
                    .and_then(|secret| secret.key(&sender_id));
                let key = secondary_key
                    .filter(fits)
                    .or_else(|| self.secret.key(&sender_id));
                Arc::new(key.ok_or(EnvelopeError::Forged)?)
            }
        };
        let length = decrypt(&key, ciphertext).ok_or(EnvelopeError::Forged)?;

        if sender.is_some_and(|sender| sequence_number <= sender.last_sequence_number) {
            return Err(EnvelopeError::Repeated);
        }

        self.senders.insert(
            sender_id,
            VerifiedSender {
                key,
                last_sequence_number: sequence_number,
            },
        );
        envelope.truncate(HEADER_BYTES + length);
        envelope.drain(..HEADER_BYTES);
        Ok(OpenedEnvelope {
            sender_id,
            frame: envelope,
        })
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const CHANNEL: &str = "muster:fleet:b#7";

    fn secret() -> ClusterSecret {
        ClusterSecret::new("a secret that is as long as one has to be", "fleet")
    }

    fn sealer(stream: u8) -> EnvelopeSealer {
        EnvelopeSealer::new(&secret(), [stream; SENDER_ID_BYTES]).unwrap()
    }

    fn open(
        opener: &mut EnvelopeOpener,
        channel: &str,
        envelope: &[u8],
    ) -> Result<Vec<u8>, EnvelopeError> {
        opener
            .open(channel, envelope.to_vec())
            .map(|opened| opened.frame)
    }

    #[test]
    fn what_is_sealed_is_hidden_and_opens_once() {
        let mut sealer = sealer(1);
        let mut opener = EnvelopeOpener::new(secret());
        for frame in [
            &b"the first of these frames"[..],
            b"",
            b"the third of these frames",
        ] {
            let envelope = sealer.seal(CHANNEL, frame).unwrap();
            assert_eq!(envelope.len(), frame.len() + OVERHEAD_BYTES);
            assert!(frame.is_empty() || !envelope.windows(frame.len()).any(|part| part == frame));
            assert_eq!(open(&mut opener, CHANNEL, &envelope).unwrap(), frame);
            assert_eq!(
                open(&mut opener, CHANNEL, &envelope),
                Err(EnvelopeError::Repeated)
            );
        }

        let one = sealer.seal(CHANNEL, b"same").unwrap();
        let other = sealer.seal(CHANNEL, b"same").unwrap();
        assert_ne!(
            one[HEADER_BYTES..],
            other[HEADER_BYTES..],
            "each with a nonce of its own"
        );
    }

    #[test]
    fn what_is_for_another_node_another_life_or_all_opens_nowhere_else() {
        let envelope = sealer(1).seal(CHANNEL, b"frame").unwrap();
        for channel in [
            "muster:fleet:c#7",
            "muster:fleet:b#8",
            "muster:fleet",
            "muster:other:b#7",
            "",
        ] {
            let opened = open(&mut EnvelopeOpener::new(secret()), channel, &envelope);
            assert_eq!(opened, Err(EnvelopeError::Forged), "{channel}");
        }
    }

    #[test]
    fn another_secret_and_another_cluster_open_nothing() {
        let envelope = sealer(1).seal(CHANNEL, b"frame").unwrap();
        let others = [
            ClusterSecret::new("a secret that is as long as one has to be", "other"),
            ClusterSecret::new("a secret that is as long as one has to bE", "fleet"),
            // The same letters, divided otherwise.
            ClusterSecret::new("a secret that is as long as one has to befleet", ""),
        ];

        for other in others {
            assert_eq!(
                open(&mut EnvelopeOpener::new(other), CHANNEL, &envelope),
                Err(EnvelopeError::Forged)
            );
        }
    }

    #[test]
    fn either_of_two_secrets_opens_once_and_a_third_never() {
        let named = |name: &str| ClusterSecret::new(name, "fleet");
        let mut opener = EnvelopeOpener::new(named("old")).also_accepting(Some(named("new")));
        for (id, name) in [(1, "old"), (2, "new")] {
            let mut sealer = EnvelopeSealer::new(&named(name), [id; SENDER_ID_BYTES]).unwrap();
            for frame in [&b"first"[..], b"second"] {
                let envelope = sealer.seal(CHANNEL, frame).unwrap();
                assert_eq!(open(&mut opener, CHANNEL, &envelope).unwrap(), frame);
                assert_eq!(
                    open(&mut opener, CHANNEL, &envelope),
                    Err(EnvelopeError::Repeated)
                );
            }
        }

        let envelope = sealer(3).seal(CHANNEL, b"frame").unwrap();
        assert_eq!(
            open(&mut opener, CHANNEL, &envelope),
            Err(EnvelopeError::Forged)
        );
    }

    #[test]
    fn what_was_recorded_does_not_come_again_and_nobody_else_is_held_up_by_it() {
        let mut sealer = sealer(1);
        let mut opener = EnvelopeOpener::new(secret());
        let recorded: Vec<Vec<u8>> = (0..5)
            .map(|_| sealer.seal(CHANNEL, b"x").unwrap())
            .collect();
        assert!(open(&mut opener, CHANNEL, &recorded[0]).is_ok());
        assert!(
            open(&mut opener, CHANNEL, &recorded[3]).is_ok(),
            "some may be lost"
        );

        for envelope in &recorded[..4] {
            assert_eq!(
                open(&mut opener, CHANNEL, envelope),
                Err(EnvelopeError::Repeated)
            );
        }

        assert!(open(&mut opener, CHANNEL, &recorded[4]).is_ok());
        let mut other = self::sealer(2);
        assert!(open(&mut opener, CHANNEL, &other.seal(CHANNEL, b"y").unwrap()).is_ok());
    }

    #[test]
    fn forgeries_leave_nothing_behind_and_what_is_remembered_is_bounded() {
        let mut opener = EnvelopeOpener {
            senders: Cache::new(3),
            ..EnvelopeOpener::new(secret())
        };

        for stream in 0..50 {
            let mut envelope = sealer(stream).seal(CHANNEL, b"x").unwrap();
            envelope[HEADER_BYTES] ^= 1;
            assert_eq!(
                open(&mut opener, CHANNEL, &envelope),
                Err(EnvelopeError::Forged)
            );
        }

        assert_eq!(opener.senders.count(), 0);
        let mut first = sealer(0);
        for stream in 1..50 {
            assert!(open(&mut opener, CHANNEL, &first.seal(CHANNEL, b"x").unwrap()).is_ok());
            assert!(
                open(
                    &mut opener,
                    CHANNEL,
                    &sealer(stream).seal(CHANNEL, b"x").unwrap()
                )
                .is_ok()
            );
        }

        assert_eq!(opener.senders.count(), 3);
        assert!(
            opener.senders.get(&[0; SENDER_ID_BYTES]).is_some(),
            "who speaks is remembered"
        );
    }

    proptest! {
        #[test]
        fn one_altered_byte_anywhere_and_any_cut_are_refused(
            frame in proptest::collection::vec(any::<u8>(), 0..200), place in any::<usize>(), flip in 1_u8..,
            cut in any::<usize>()
        ) {
            let mut envelope = sealer(1).seal(CHANNEL, &frame).unwrap();
            let length = envelope.len();
            let cut = envelope[..cut % length].to_vec();
            prop_assert!(open(&mut EnvelopeOpener::new(secret()), CHANNEL, &cut).is_err());
            envelope[place % length] ^= flip;
            prop_assert!(open(&mut EnvelopeOpener::new(secret()), CHANNEL, &envelope).is_err());
        }

        #[test]
        fn bytes_of_no_envelope_are_refused(bytes in proptest::collection::vec(any::<u8>(), 0..100)) {
            prop_assert!(open(&mut EnvelopeOpener::new(secret()), CHANNEL, &bytes).is_err());
        }
    }
}
