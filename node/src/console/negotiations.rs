//! The console page of one negotiation, with its offers, its agreed price and its tasks.
//!
//! As in the API, a user sees a negotiation only if they own one of its two agents.

use muster_protocol::base::error_code::ErrorCode;
use muster_protocol::base::ids::{AgreementId, NegotiationId};
use muster_protocol::money::negotiation::agreement::{Agreement, AgreementDocument};
use serde_json::{Value, json};

use super::content::format_json;
use crate::app::App;
use crate::http::api_response::ApiRejection;
use crate::rest::admin::administrator::Administrator;

pub async fn page(
    app: &App,
    administrator: &Administrator,
    id: NegotiationId,
) -> Result<Value, ApiRejection> {
    let user = administrator.user();
    let negotiation = app.core.negotiations.stored(id).await?;
    let (buyer, seller) = (negotiation.client.agent, negotiation.provider.agent);
    let agents = app.admin.agent_refs(vec![buyer, seller], user).await?;
    if user.is_some() && !agents.values().any(|agent| agent.own) {
        return Err(ErrorCode::NotFound.into());
    }

    let agreement = match negotiation.agreement {
        Some(id) => Some(app.core.negotiations.agreement(id).await?),
        None => None,
    };
    let deal = match &agreement {
        Some(agreement) => describe_deal(app, agreement).await?,
        None => Value::Null,
    };
    let tasks = app
        .admin
        .negotiated_tasks(&negotiation, agreement.as_ref(), user)
        .await?;

    Ok(json!({
        "view": "negotiation", "title": "Negotiation", "sections": [],
        "negotiation": {
            "id": id, "status": negotiation.status_at(app.core.environment.now()),
            "buyer": buyer, "seller": seller, "offers": negotiation.offers,
            "ended_by": negotiation.ended_by, "reason": negotiation.reason,
            "created_at": negotiation.created_at, "expires_at": negotiation.expires_at,
        },
        "agents": agents, "deal": deal, "tasks": tasks,
        "documents": [["Terms", format_json(&negotiation.terms)]],
    }))
}

/// Loads the page of the negotiation that has led to an agreement.
pub async fn page_of_agreement(
    app: &App,
    administrator: &Administrator,
    id: AgreementId,
) -> Result<Value, ApiRejection> {
    let agreement = app.core.negotiations.agreement(id).await?;
    page(app, administrator, agreement.session).await
}

async fn describe_deal(app: &App, agreement: &Agreement) -> Result<Value, ApiRejection> {
    let document: AgreementDocument = agreement
        .document
        .parse()
        .map_err(|_| ErrorCode::Internal)?;
    let usage = app.core.negotiations.agreement_status(agreement).await?;

    Ok(json!({
        "id": agreement.id, "price": document.amount,
        "status": usage.status, "expires_at": usage.expires_at,
        "buyer_offer": document.client_offer.map(|offer| offer.amount),
        "seller_offer": document.provider_offer.map(|offer| offer.amount),
    }))
}
