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

/// Returns the agent's unfinished payment channels that use another key than `current_key`.
pub(super) async fn find_channels(
    app: &App,
    agent: AgentId,
    current_key: PublicKey,
) -> Result<Vec<PaymentChannelId>, Refusal> {
    let payments = &app.core.payments;
    let mut ids = Vec::new();

    for status in [
        ChannelStatus::Pending,
        ChannelStatus::Open,
        ChannelStatus::Disputed,
    ] {
        let mut request = FIRST_PAGE;
        loop {
            let page = payments
                .list_of_agent_by_status(agent, status, request)
                .await?;
            for channel in page.items {
                let key = if channel.agent_a == agent {
                    Some(channel.key_a)
                } else {
                    channel.key_b
                };
                if key.is_some_and(|key| key != current_key) {
                    ids.push(channel.id);
                }
            }

            request.after = page.next;
            if request.after.is_none() {
                break;
            }
        }
    }

    // A channel whose status has changed during the search may have been found twice.
    ids.sort_unstable();
    ids.dedup();
    Ok(ids)
}

/// Returns the agent's open negotiations that use another key than `current_key`.
pub(super) async fn find_negotiations(
    app: &App,
    agent: AgentId,
    current_key: PublicKey,
) -> Result<Vec<NegotiationId>, Refusal> {
    let filter = NegotiationFilter {
        agent: Some(agent),
        user: None,
        status: Some(NegotiationStatus::Open),
    };
    let mut ids = Vec::new();

    let mut request = FIRST_PAGE;
    loop {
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
        if request.after.is_none() {
            return Ok(ids);
        }
    }
}
