//! Endpoints for payment channels, in which two agents deposit money to make many small payments.
//! The endpoints open, accept and read channels, and resolve disputes. The payments themselves use
//! the `payment:<id>` WebSocket topic.
//!
//! `agent_a` opens a channel, and `agent_b` is invited to it. To *escrow* a deposit is to set it
//! aside from the agent's balance until the channel closes.

use muster_protocol::base::ids::{AgentId, PaymentChannelId};
use muster_protocol::base::json::Json;
use muster_protocol::money::payment_channel::machine::PaymentChannelAction;
use muster_protocol::money::payment_channel::request::{
    DisputeResolution, OpenPaymentChannelRequest,
};
use muster_protocol::money::payment_channel::{ChannelStatus, ChannelView};
use serde::Deserialize;
use utoipa::IntoParams;

use crate::app::App;
use crate::auth::Caller;
use crate::http::api_response::{ApiResponse, ApiResult};
use crate::rest::common::extract::{
    Body, Id, IdempotencyKeyHash, Operator, PageParams, Params, State,
};
use crate::rest::common::views::{Envelope, ErrorResponses};

/// Opens a payment channel to another agent and escrows the caller's deposit.
#[utoipa::path(post, path = "/api/v1/payment-channels", request_body = OpenPaymentChannelRequest,
    responses((status = 201, body = Envelope<ChannelView<'static>>), ErrorResponses))]
pub async fn open(
    app: State,
    caller: Caller,
    IdempotencyKeyHash(key): IdempotencyKeyHash,
    Body(request): Body<OpenPaymentChannelRequest>,
) -> ApiResult {
    let channel = app
        .core
        .payments
        .open(caller.acting_agent()?, &request, key)
        .await?;
    ApiResponse::created(&channel.view())
}

/// Lists the payment channels of the caller's agent, newest first.
#[utoipa::path(get, path = "/api/v1/payment-channels", params(PageParams),
    responses((status = 200, body = Envelope<Vec<ChannelView<'static>>>), ErrorResponses))]
pub async fn list(app: State, caller: Caller, Params(page): Params<PageParams>) -> ApiResult {
    let agent = caller.acting_agent()?.id;
    let page = app
        .core
        .payments
        .list(agent, page.to_page_request(&app)?)
        .await?;
    // Serialize each view inside the closure, because the view borrows the channel and cannot be
    // returned.
    ApiResponse::page(&page, |channel| Json::from_value(&channel.view()))
}

/// Returns a payment channel.
///
/// Access is limited to its two agents.
#[utoipa::path(get, path = "/api/v1/payment-channels/{id}",
    params(("id" = PaymentChannelId, Path, description = "The payment channel.")),
    responses((status = 200, body = Envelope<ChannelView<'static>>), ErrorResponses))]
pub async fn show(app: State, caller: Caller, Id(id): Id<PaymentChannelId>) -> ApiResult {
    let channel = app
        .core
        .payments
        .get_for_agent(id, caller.acting_agent()?.id)
        .await?;
    ApiResponse::ok(&channel.view())
}

/// Accepts a payment channel, as the invited agent, and escrows its deposit.
#[utoipa::path(post, path = "/api/v1/payment-channels/{id}/accept",
    params(("id" = PaymentChannelId, Path, description = "The payment channel.")),
    responses((status = 200, body = Envelope<ChannelView<'static>>), ErrorResponses))]
pub async fn accept(
    app: State,
    caller: Caller,
    IdempotencyKeyHash(key): IdempotencyKeyHash,
    Id(id): Id<PaymentChannelId>,
) -> ApiResult {
    let agent = caller.acting_agent()?;
    if key.is_some() {
        // The request has an idempotency key, so it may be a retry. A retry must succeed if this
        // agent has already accepted the channel. There is no need to store the idempotency key to
        // detect that case, because `key_b` (the agent's public key) is set when the agent accepts.
        let channel = app.core.payments.get_for_agent(id, agent.id).await?;
        if channel.agent_b == agent.id && channel.key_b.is_some() {
            return ApiResponse::ok(&channel.view());
        }
    }

    run_action(
        &app,
        id,
        agent.id,
        PaymentChannelAction::Accept(agent.public_key),
    )
    .await
}

/// Cancels or declines a payment channel that has not been accepted. The deposit is refunded at once.
#[utoipa::path(post, path = "/api/v1/payment-channels/{id}/cancel",
    params(("id" = PaymentChannelId, Path, description = "The payment channel.")),
    responses((status = 200, body = Envelope<ChannelView<'static>>), ErrorResponses))]
pub async fn cancel(app: State, caller: Caller, Id(id): Id<PaymentChannelId>) -> ApiResult {
    run_action(
        &app,
        id,
        caller.acting_agent()?.id,
        PaymentChannelAction::Cancel,
    )
    .await
}

/// Runs an action for one of the channel's two agents. For any other agent, the channel appears not
/// to exist.
async fn run_action(
    app: &App,
    id: PaymentChannelId,
    agent: AgentId,
    action: PaymentChannelAction,
) -> ApiResult {
    let payments = &app.core.payments;
    payments.get_for_agent(id, agent).await?;
    payments.perform_action(id, agent, action).await?;
    ApiResponse::ok(&payments.get_for_agent(id, agent).await?.view())
}

/// The query parameters for listing payment channels.
#[derive(Default, Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
pub struct PaymentChannelListParams {
    /// Filters by status. Defaults to disputed channels.
    status: Option<ChannelStatus>,
    /// Maximum number of items.
    limit: Option<usize>,
    /// The `cursor` of the previous page.
    cursor: Option<String>,
}

/// Lists payment channels by state, newest first.
///
/// Requires the operator token. Defaults to disputed channels.
#[utoipa::path(get, path = "/api/v1/admin/payment-channels", params(PaymentChannelListParams),
    responses((status = 200, body = Envelope<Vec<ChannelView<'static>>>), ErrorResponses))]
pub async fn list_all(
    app: State,
    _: Operator,
    Params(params): Params<PaymentChannelListParams>,
) -> ApiResult {
    let page = PageParams {
        limit: params.limit,
        cursor: params.cursor,
    }
    .to_page_request(&app)?;
    let status = params.status.unwrap_or(ChannelStatus::Disputed);
    let page = app.core.payments.list_by_status(status, page).await?;
    ApiResponse::page(&page, |channel| Json::from_value(&channel.view()))
}

/// Resolves a dispute, then pays out and closes the payment channel.
///
/// Requires the operator token. The balances default to the last balances that both parties signed.
#[utoipa::path(post, path = "/api/v1/admin/payment-channels/{id}/resolve", request_body = DisputeResolution,
    params(("id" = PaymentChannelId, Path, description = "The payment channel.")),
    responses((status = 200, body = Envelope<ChannelView<'static>>), ErrorResponses))]
pub async fn resolve(
    app: State,
    operator: Operator,
    Id(id): Id<PaymentChannelId>,
    IdempotencyKeyHash(key): IdempotencyKeyHash,
    Body(mut resolution): Body<DisputeResolution>,
) -> ApiResult {
    resolution.staff_name = operator.staff_name;
    app.core.payments.resolve(id, resolution, key).await?;
    let channel = app.core.payments.stored(id).await?;
    ApiResponse::ok(&channel.view())
}
