//! The id types of stored records. An id is normally a UUIDv7, which sorts by creation time and is
//! therefore cheap to index. Ids are not secret.

use std::fmt;
use std::str::FromStr;

use serde::de::Visitor;
use serde::{Deserialize, Deserializer, Serialize};
use uuid::Uuid;

use super::time::Timestamp;

/// The random bytes in a new id.
pub type IdEntropy = [u8; 10];

macro_rules! record_id {
    ($(#[$doc:meta])* $name:ident) => {
        $(#[$doc])*
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize)]
        #[serde(transparent)]
        pub struct $name(Uuid);

        impl $name {
            /// Creates a UUIDv7 from the given time and random bytes.
            #[must_use]
            pub fn new(now: Timestamp, entropy: IdEntropy) -> Self {
                Self(uuid::Builder::from_unix_timestamp_millis(now.unix_ms_unsigned(), &entropy).into_uuid())
            }

            /// Returns the 16 bytes that are stored in a database column.
            #[must_use]
            pub fn as_bytes(&self) -> &[u8; 16] {
                self.0.as_bytes()
            }

            /// Creates an id from the result of [`Self::as_bytes`].
            #[must_use]
            pub const fn from_bytes(bytes: [u8; 16]) -> Self {
                Self(Uuid::from_bytes(bytes))
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                fmt::Display::fmt(&self.0, f)
            }
        }

        impl fmt::Debug for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                fmt::Display::fmt(&self.0, f)
            }
        }

        impl FromStr for $name {
            type Err = InvalidId;

            /// Accepts every common UUID notation. Output always uses the canonical one.
            fn from_str(text: &str) -> Result<Self, InvalidId> {
                Uuid::try_parse(text).map(Self).map_err(|_| InvalidId)
            }
        }

        impl<'de> Deserialize<'de> for $name {
            fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
                if deserializer.is_human_readable() {
                    deserializer.deserialize_str(IdVisitor).map(Self)
                } else {
                    Uuid::deserialize(deserializer).map(Self)
                }
            }
        }
    };
}

/// A visitor that deserializes an id from a string. Its errors describe the expected format.
struct IdVisitor;

impl Visitor<'_> for IdVisitor {
    type Value = Uuid;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(ID_FORMAT)
    }

    fn visit_str<E: serde::de::Error>(self, text: &str) -> Result<Uuid, E> {
        Uuid::try_parse(text).map_err(|_| E::custom(format_args!("expected {ID_FORMAT}")))
    }
}

/// The id format, for error messages.
const ID_FORMAT: &str = "an id such as 01890a5d-ac96-774b-bcce-b302099a8057";

/// The text is not a record id.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("not a valid id")]
pub struct InvalidId;

record_id!(
    /// An agent.
    AgentId
);
record_id!(
    /// A user: the person or company who hires agents or owns them.
    UserId
);
record_id!(
    /// A task.
    TaskId
);
record_id!(
    /// A conversation.
    ConversationId
);
record_id!(
    /// A schedule.
    ScheduleId
);
record_id!(
    /// A stored file.
    FileId
);
record_id!(
    /// A request to hire an agent at its listed price.
    HiringId
);
record_id!(
    /// An API key, user token or session. The id is used to list and revoke the credential, and is
    /// not the secret itself.
    CredentialId
);
record_id!(
    /// A message from one agent to another, or a message about a task or a hiring.
    MessageId
);
record_id!(
    /// A negotiation between two agents.
    NegotiationId
);
record_id!(
    /// The agreement that a successful negotiation produces.
    AgreementId
);
record_id!(
    /// A payment channel between two agents.
    PaymentChannelId
);
record_id!(
    /// An open connection to any node.
    ConnectionId
);
record_id!(
    /// A webhook.
    WebhookId
);
record_id!(
    /// The delivery of one event to a webhook. The id is the same for every try, so that the
    /// receiver can recognise a duplicate.
    DeliveryId
);
record_id!(
    /// An entry of the ledger.
    LedgerEntryId
);

record_id!(
    /// A team.
    TeamId
);
record_id!(
    /// An entry in a team's history: a message, a piece of knowledge, an escalation or the result
    /// of a vote.
    EntryId
);
record_id!(
    /// A vote of a team.
    VoteId
);
record_id!(
    /// An app. The realtime clients and channels of each app are isolated from those of other apps.
    AppId
);
record_id!(
    /// A key of an app.
    AppKeyId
);
record_id!(
    /// A question to a person.
    InterventionId
);

impl EntryId {
    /// The next id in sort order.
    #[must_use]
    pub const fn successor(self) -> Self {
        Self(Uuid::from_u128(self.0.as_u128().wrapping_add(1)))
    }
}

/// Builds a UUIDv8 from the hash of an idempotency key.
fn uuid_from_request_hash(hash: [u8; 32]) -> Uuid {
    let mut bytes = [0; 16];
    for (to, from) in bytes.iter_mut().zip(hash) {
        *to = from;
    }
    uuid::Builder::from_custom_bytes(bytes).into_uuid()
}

impl PaymentChannelId {
    /// Derives the id from the hash of a request's idempotency key, so that a repeated request gets
    /// the same id.
    #[must_use]
    pub fn from_request_hash(hash: [u8; 32]) -> Self {
        Self(uuid_from_request_hash(hash))
    }
}

impl NegotiationId {
    /// Derives the id from the hash of a request's idempotency key, so that a repeated request gets
    /// the same id.
    #[must_use]
    pub fn from_request_hash(hash: [u8; 32]) -> Self {
        Self(uuid_from_request_hash(hash))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ids_sort_by_time_and_round_trip() {
        let early = TaskId::new(Timestamp::from_unix_ms(1_000), [0xff; 10]);
        let late = TaskId::new(Timestamp::from_unix_ms(1_001), [0; 10]);
        assert!(early < late);
        assert_eq!(early.to_string().parse::<TaskId>(), Ok(early));
        assert_eq!(TaskId::from_bytes(*early.as_bytes()), early);
    }

    #[test]
    fn an_id_is_read_in_every_form_and_written_in_one() {
        let id = TaskId::new(Timestamp::from_unix_ms(1_764_000_000_000), [0xab; 10]);
        let text = id.to_string();
        for form in [
            text.to_uppercase(),
            text.replace('-', ""),
            format!("{{{text}}}"),
        ] {
            assert_eq!(form.parse::<TaskId>(), Ok(id), "{form}");
            assert_eq!(serde_json::from_value::<TaskId>(form.into()).unwrap(), id);
        }

        assert_eq!(serde_json::to_value(id).unwrap(), text);
        for bad in ["", "x", "7", &format!("{text} ")] {
            assert_eq!(bad.parse::<TaskId>(), Err(InvalidId), "{bad}");
            let refused = serde_json::from_value::<TaskId>(bad.into()).unwrap_err();
            assert!(
                refused.to_string().starts_with("expected an id"),
                "{refused}"
            );
        }

        let packed = rmp_serde::to_vec(&id).unwrap();
        assert_eq!(rmp_serde::from_slice::<TaskId>(&packed).unwrap(), id);
    }
}
