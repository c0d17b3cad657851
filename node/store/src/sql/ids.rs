//! Converts record ids to SQL parameters and from columns.

use muster_protocol::base::ids::{
    AgentId, AgreementId, AppId, AppKeyId, ConversationId, CredentialId, DeliveryId, EntryId,
    FileId, HiringId, InterventionId, LedgerEntryId, MessageId, NegotiationId, PaymentChannelId,
    ScheduleId, TaskId, TeamId, UserId, WebhookId,
};

use super::row::{Cell, FromCell};
use super::value::Value;

macro_rules! impl_sql_conversions {
    ($($id:ident),*) => {
        $(
            impl From<$id> for Value<'_> {
                fn from(id: $id) -> Self {
                    Self::Id(*id.as_bytes())
                }
            }

            impl FromCell<'_> for $id {
                fn from_cell(cell: Cell<'_>) -> Option<Self> {
                    <[u8; 16]>::from_cell(cell).map(Self::from_bytes)
                }
            }
        )*
    };
}
impl_sql_conversions!(
    AgentId,
    AgreementId,
    AppId,
    AppKeyId,
    ConversationId,
    CredentialId,
    DeliveryId,
    EntryId,
    HiringId,
    InterventionId,
    LedgerEntryId,
    MessageId,
    NegotiationId,
    PaymentChannelId,
    FileId,
    ScheduleId,
    TaskId,
    TeamId,
    UserId,
    WebhookId
);
