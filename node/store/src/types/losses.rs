//! Lost deliveries. A *delivery* is one event for a webhook, or one message for a durable group of
//! a realtime app.

use muster_protocol::agents::account::CredentialOwner;
use muster_protocol::base::ids::UserId;

/// The accounts whose deliveries are late or lost, or may go to somebody whose access has ended.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TroubledAccounts {
    pub with_late_webhooks: Vec<CredentialOwner>,
    pub with_lost_events: Vec<CredentialOwner>,
    /// The accounts with an active webhook that was created by a credential that has expired.
    pub with_expired_webhook_makers: Vec<CredentialOwner>,
    pub with_lost_group_messages: Vec<UserId>,
}
