//! Finds the payment channels and negotiations in which an agent's former signing key is still
//! valid. Each of them keeps the key that the agent had at its start. An agent that replaces a
//! stolen key must therefore end them too.

use muster_actors::ports::store::{NegotiationFilter, PageRequest};
use muster_protocol::base::error_code::Refusal;
use muster_protocol::base::ids::{AgentId, NegotiationId, PaymentChannelId};
use muster_protocol::money::negotiation::NegotiationStatus;
use muster_protocol::money::payment_channel::ChannelStatus;
use muster_protocol::signing::PublicKey;

use crate::app::App;

const FIRST_PAGE: PageRequest = PageRequest {
    limit: 100,
    after: None,
};
/// The maximum number of pages that are read for one status. Other agents can open channels and
/// negotiations with the agent, so they control how many there are.
const PAGES_MAX: usize = 10;
/// The maximum length of each list.
const IDS_MAX: usize = 100;

/// The payment channels or the negotiations that use a former key.
pub(super) struct FormerKeyUses<Id> {
    pub ids: Vec<Id>,
    /// False if the search has reached a limit or failed.
    pub is_complete: bool,
}

impl<Id> FormerKeyUses<Id> {
    /// A failed search is not an error, because the new key is already stored.
    fn from_search(mut ids: Vec<Id>, has_read_all: Result<bool, Refusal>) -> Self {
        if let Err(refusal) = &has_read_all {
            let reason = refusal.message_or_default();
            tracing::warn!(reason, "cannot list the uses of a former signing key");
        }

        let is_complete = has_read_all.unwrap_or(false) && ids.len() <= IDS_MAX;
        ids.truncate(IDS_MAX);
        Self { ids, is_complete }
    }
}

/// Returns the agent's unfinished payment channels that use another key than `current_key`.
pub(super) async fn find_channels(
    app: &App,
    agent: AgentId,
    current_key: PublicKey,
) -> FormerKeyUses<PaymentChannelId> {
    let mut ids = Vec::new();
    let has_read_all = collect_channels(app, agent, current_key, &mut ids).await;
    FormerKeyUses::from_search(ids, has_read_all)
}

/// Returns the agent's open negotiations that use another key than `current_key`.
pub(super) async fn find_negotiations(
    app: &App,
    agent: AgentId,
    current_key: PublicKey,
) -> FormerKeyUses<NegotiationId> {
    let mut ids = Vec::new();
    let has_read_all = collect_negotiations(app, agent, current_key, &mut ids).await;
    FormerKeyUses::from_search(ids, has_read_all)
}

/// Adds the channels that use a former key to `ids`. Returns whether it has read all pages.
async fn collect_channels(
    app: &App,
    agent: AgentId,
    current_key: PublicKey,
    ids: &mut Vec<PaymentChannelId>,
) -> Result<bool, Refusal> {
    let payments = &app.core.payments;
    let mut has_read_all = true;

    // The statuses are in the order of a channel's life, so that a change cannot hide a channel.
    for status in [
        ChannelStatus::Pending,
        ChannelStatus::Open,
        ChannelStatus::Disputed,
    ] {
        let mut request = FIRST_PAGE;
        for _ in 0..PAGES_MAX {
            let page = payments
                .list_of_agent_by_status(agent, status, request)
                .await?;
            for channel in page.items {
                let key = if channel.agent_a == agent {
                    Some(channel.key_a)
                } else {
                    channel.key_b
                };
                // A channel whose status has changed during the search may be found twice.
                if key.is_some_and(|key| key != current_key) && !ids.contains(&channel.id) {
                    ids.push(channel.id);
                }
            }

            request.after = page.next;
            if ids.len() > IDS_MAX {
                return Ok(false);
            }
            if request.after.is_none() {
                break;
            }
        }
        has_read_all &= request.after.is_none();
    }

    Ok(has_read_all)
}

/// Adds the negotiations that use a former key to `ids`. Returns whether it has read all pages.
async fn collect_negotiations(
    app: &App,
    agent: AgentId,
    current_key: PublicKey,
    ids: &mut Vec<NegotiationId>,
) -> Result<bool, Refusal> {
    let filter = NegotiationFilter {
        agent: Some(agent),
        user: None,
        status: Some(NegotiationStatus::Open),
    };

    let mut request = FIRST_PAGE;
    for _ in 0..PAGES_MAX {
        let page = app.core.negotiations.list(filter, request).await?;
        for negotiation in page.items {
            let party = if negotiation.client.agent == agent {
                negotiation.client
            } else {
                negotiation.provider
            };
            if party.key.is_some_and(|key| key != current_key) {
                ids.push(negotiation.id);
            }
        }

        request.after = page.next;
        if request.after.is_none() || ids.len() > IDS_MAX {
            break;
        }
    }

    Ok(request.after.is_none())
}
