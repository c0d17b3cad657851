//! OpenAPI schemas of the types with custom serialization.

use utoipa::openapi::RefOr;
use utoipa::openapi::schema::{KnownFormat, ObjectBuilder, Schema, SchemaFormat, Type};
use utoipa::{PartialSchema, ToSchema};

use super::amount::Amount;
use super::ids::{
    AgentId, AgreementId, AppId, ConnectionId, ConversationId, CredentialId, DeliveryId, EntryId,
    FileId, HiringId, InterventionId, LedgerEntryId, MessageId, NegotiationId, PaymentChannelId,
    ScheduleId, TaskId, TeamId, UserId, VoteId, WebhookId,
};
use super::json::{Json, LossyString};
use super::time::Timestamp;

fn string_schema(format: Option<KnownFormat>, description: &str) -> RefOr<Schema> {
    ObjectBuilder::new()
        .schema_type(Type::String)
        .format(format.map(SchemaFormat::KnownFormat))
        .description(Some(description))
        .into()
}

macro_rules! text_schema {
    ($($name:ident: $format:expr, $description:literal;)*) => {$(
        impl PartialSchema for $name {
            fn schema() -> RefOr<Schema> {
                string_schema($format, $description)
            }
        }

        impl ToSchema for $name {}
    )*};
}

text_schema! {
    AgentId: Some(KnownFormat::Uuid), "An agent's id.";
    UserId: Some(KnownFormat::Uuid), "A user's id.";
    TaskId: Some(KnownFormat::Uuid), "A task's id.";
    HiringId: Some(KnownFormat::Uuid), "A hiring's id.";
    CredentialId: Some(KnownFormat::Uuid), "A credential's id; never its secret.";
    ConversationId: Some(KnownFormat::Uuid), "A conversation's id.";
    ScheduleId: Some(KnownFormat::Uuid), "A schedule's id.";
    FileId: Some(KnownFormat::Uuid), "A file's id.";
    NegotiationId: Some(KnownFormat::Uuid), "A negotiation's id.";
    AgreementId: Some(KnownFormat::Uuid), "An agreement's id.";
    AppId: Some(KnownFormat::Uuid), "An app's id.";
    MessageId: Some(KnownFormat::Uuid), "A message's id.";
    WebhookId: Some(KnownFormat::Uuid), "A webhook's id.";
    ConnectionId: Some(KnownFormat::Uuid), "A connection's id.";
    DeliveryId: Some(KnownFormat::Uuid), "The id of a webhook delivery.";
    PaymentChannelId: Some(KnownFormat::Uuid), "A payment channel's id.";
    InterventionId: Some(KnownFormat::Uuid), "The id of a question to a person.";
    LedgerEntryId: Some(KnownFormat::Uuid), "The id of a ledger entry.";
    TeamId: Some(KnownFormat::Uuid), "A team's id.";
    EntryId: Some(KnownFormat::Uuid), "The id of a team's knowledge entry or escalation.";
    VoteId: Some(KnownFormat::Uuid), "A vote's id.";
    Timestamp: Some(KnownFormat::DateTime), "ISO-8601, UTC, with milliseconds.";
    Amount: None, "A decimal amount with at most six fraction digits.";
    LossyString: None, "Text; lone surrogates become U+FFFD.";
}

impl PartialSchema for Json {
    fn schema() -> RefOr<Schema> {
        ObjectBuilder::new()
            .schema_type(utoipa::openapi::schema::SchemaType::AnyValue)
            .description(Some("Any JSON value."))
            .into()
    }
}

impl ToSchema for Json {}

/// Returns the schema of a value in a time series, which is a count, an amount or null.
pub fn value_of_a_point() -> RefOr<Schema> {
    let types = [Type::Number, Type::String, Type::Null];
    ObjectBuilder::new()
        .schema_type(utoipa::openapi::schema::SchemaType::from_iter(types))
        .description(Some(
            "A count, a money amount as a string, or null if there is no value.",
        ))
        .into()
}
