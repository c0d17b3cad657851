//! Storage of payment channels, in which two agents deposit money in order to make many small
//! payments.

use async_trait::async_trait;
use muster_protocol::base::ids::{AgentId, PaymentChannelId};
use muster_protocol::base::time::Timestamp;
use muster_protocol::money::ledger::LedgerEntry;
use muster_protocol::money::payment_channel::receipt::{ReceiptQuery, TransferReceipt};
use muster_protocol::money::payment_channel::{ChannelStatus, PaymentChannelRecord};

use super::{PageRequest, ResultPage, StoreResult};

#[async_trait]
pub trait PaymentStore: Send + Sync + 'static {
    /// Atomically adds a channel and posts the deposit of the agent that opens it. Fails with
    /// `AlreadyExists` if the id is taken, and with `LimitReached` if that agent has already opened
    /// `live_max` channels that are still live.
    async fn create_payment_channel(
        &self,
        channel: PaymentChannelRecord,
        entry: Option<LedgerEntry>,
        live_max: usize,
    ) -> StoreResult<()>;
    async fn payment_channel(&self, id: PaymentChannelId) -> StoreResult<PaymentChannelRecord>;
    /// The channels of an agent, newest first by id.
    async fn payment_channels(
        &self,
        agent: AgentId,
        page: PageRequest,
    ) -> StoreResult<ResultPage<PaymentChannelRecord>>;
    /// The channels in a state, newest first by id.
    async fn payment_channels_in(
        &self,
        status: ChannelStatus,
        page: PageRequest,
    ) -> StoreResult<ResultPage<PaymentChannelRecord>>;
    /// Atomically updates a channel, posts `entry` and adds `receipt`. Fails with `Conflict` if
    /// `version` is outdated.
    async fn save_payment_channel(
        &self,
        version: u64,
        channel: PaymentChannelRecord,
        entry: Option<LedgerEntry>,
        receipt: Option<TransferReceipt>,
    ) -> StoreResult<()>;
    async fn transfer_receipt(
        &self,
        id: PaymentChannelId,
        query: ReceiptQuery,
    ) -> StoreResult<Option<TransferReceipt>>;
    /// The oldest `limit` disputed channels, each with its two agents.
    async fn disputed_channels(
        &self,
        limit: usize,
    ) -> StoreResult<Vec<(PaymentChannelId, [AgentId; 2])>>;
    /// Channels with a deadline that has passed, oldest first.
    async fn payment_channels_due(
        &self,
        now: Timestamp,
        limit: usize,
    ) -> StoreResult<Vec<PaymentChannelId>>;
}
