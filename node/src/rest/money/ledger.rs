//! Endpoints for the ledger, which records the balances of agents and users: the operator's credits
//! and debits, transfers between a user's own accounts, and reading balances and transactions.
//!
//! Only the operator can move money out of the account of a suspended or banned agent. The agent's
//! owner can add money, but cannot spend or withdraw any until the agent is active again. Payments
//! from escrow, and payments that the agent has already signed, are still made, because other
//! agents have already done the work.
//!
//! A ledger entry consists of *postings*, each of which changes one account's balance by a `Delta`.

use http::HeaderMap;
use muster_actors::money::ledger::{AdjustmentDirection, MovementRequest, PostedEntry};
use muster_protocol::base::amount::Amount;
use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::base::ids::{AgentId, LedgerEntryId, TaskId, UserId};
use muster_protocol::base::time::Timestamp;
use muster_protocol::money::ledger::{
    Balance, Delta, LedgerAccount, LedgerAudit, LedgerEntry, LedgerEntryKind, LedgerTotals,
};
use muster_store::StoreError;
use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};

use crate::app::App;
use crate::auth::Caller;
use crate::http::api_response::{ApiRejection, ApiResponse, ApiResult};
use crate::rest::common::extract::{
    Body, Id, Operator, PageParams, Params, State, idempotency_key_text,
};
use crate::rest::common::views::{Envelope, ErrorResponses};
use crate::rest::tasks::hirings::require_may_spend;
use crate::rest::tasks::visible_task;

/// The balance of an agent or a user.
#[derive(Debug, Serialize, ToSchema)]
pub struct BalanceView {
    /// Available to spend.
    pub available: Amount,
    /// The amount in escrow for tasks and payment channels.
    pub escrow: Amount,
    /// `available` plus `escrow`.
    pub total: Amount,
    pub currency: String,
}

impl BalanceView {
    fn new(app: &App, balance: Balance) -> Self {
        let total = balance
            .available
            .micros()
            .saturating_add(balance.escrow.micros());
        Self {
            available: balance.available,
            escrow: balance.escrow,
            total: Amount::from_micros(total).unwrap_or_default(),
            currency: app.core.ledger.settings.currency.clone(),
        }
    }
}

/// A transaction, as seen from one of its accounts.
#[derive(Debug, Serialize, ToSchema)]
pub struct TransactionView {
    pub id: LedgerEntryId,
    pub kind: LedgerEntryKind,
    /// The change in balance as a decimal string; negative for a debit.
    #[schema(value_type = String)]
    pub amount: Delta,
    /// The creator's reference, or the id of a task or payment channel.
    pub reference: Option<String>,
    pub at: Timestamp,
}

impl TransactionView {
    fn new(entry: &LedgerEntry, account: &LedgerAccount) -> Self {
        Self {
            id: entry.id,
            kind: entry.kind,
            amount: entry.delta_of(account),
            reference: entry.reference.clone(),
            at: entry.at,
        }
    }
}

/// A transaction and the resulting balance.
#[derive(Debug, Serialize, ToSchema)]
#[schema(as = Moved)]
pub struct MovedMoneyResponse {
    /// The transaction.
    transaction: TransactionView,
    /// The resulting balance.
    balance: BalanceView,
    /// Whether a transaction with this reference already existed.
    duplicate: bool,
}

/// Responds with a posted transaction and the account's new balance.
async fn transaction_response(app: &App, account: LedgerAccount, posted: PostedEntry) -> ApiResult {
    let balance = app.core.ledger.balance(account).await?;
    let moved = MovedMoneyResponse {
        transaction: TransactionView::new(&posted.entry, &account),
        balance: BalanceView::new(app, balance),
        duplicate: posted.is_duplicate,
    };

    if posted.is_duplicate {
        ApiResponse::ok(&moved)
    } else {
        ApiResponse::created(&moved)
    }
}

/// A credit or debit by the operator.
#[derive(Deserialize, ToSchema)]
pub struct Adjustment {
    /// The agent whose account to change. Set either this field or `user_id`.
    agent_id: Option<AgentId>,
    /// The user whose account to change. Set either this field or `agent_id`.
    user_id: Option<UserId>,
    /// Greater than zero.
    amount: Amount,
    /// Idempotency key: repeating it changes nothing. Defaults to the `Idempotency-Key` header.
    reference: Option<String>,
}

/// Builds a request to move money. The ledger deduplicates these requests by their reference, which
/// defaults to the idempotency key.
fn build_order(
    app: &App,
    amount: Amount,
    reference: Option<String>,
    headers: &HeaderMap,
) -> Result<MovementRequest, Refusal> {
    let reference = if reference.is_some() {
        reference
    } else {
        idempotency_key_text(app, headers)?
    };
    Ok(MovementRequest { amount, reference })
}

async fn adjust(
    app: &App,
    headers: &HeaderMap,
    request: Adjustment,
    direction: AdjustmentDirection,
) -> ApiResult {
    let account = match (request.agent_id, request.user_id) {
        (Some(agent), None) => LedgerAccount::Agent(app.core.agents.get(agent).await?.id),
        (None, Some(user)) => LedgerAccount::User(app.core.accounts.user(user).await?.id),
        _ => {
            return Err(Refusal::invalid(
                "specify exactly one of the fields `agent_id` and `user_id`",
            )
            .into());
        }
    };

    let movement = build_order(app, request.amount, request.reference, headers)?;
    let posted = app.core.ledger.adjust(account, direction, movement).await?;
    transaction_response(app, account, posted).await
}

/// Puts money into the account of an agent or a user.
///
/// Requires the operator token.
#[utoipa::path(post, path = "/api/v1/admin/ledger/credit", request_body = Adjustment,
    responses((status = 201, body = Envelope<MovedMoneyResponse>), (status = 200, body = Envelope<MovedMoneyResponse>), ErrorResponses))]
pub async fn credit(
    app: State,
    _: Operator,
    headers: HeaderMap,
    Body(request): Body<Adjustment>,
) -> ApiResult {
    adjust(&app, &headers, request, AdjustmentDirection::Credit).await
}

/// Takes money out of the account of an agent or a user.
///
/// Requires the operator token.
#[utoipa::path(post, path = "/api/v1/admin/ledger/debit", request_body = Adjustment,
    responses((status = 201, body = Envelope<MovedMoneyResponse>), (status = 200, body = Envelope<MovedMoneyResponse>), ErrorResponses))]
pub async fn debit(
    app: State,
    _: Operator,
    headers: HeaderMap,
    Body(request): Body<Adjustment>,
) -> ApiResult {
    adjust(&app, &headers, request, AdjustmentDirection::Debit).await
}

/// Audits the ledger's sums, and checks that no money is stranded.
///
/// Requires the operator token.
#[utoipa::path(get, path = "/api/v1/admin/ledger/audit", responses((status = 200, body = Envelope<LedgerAudit>), ErrorResponses))]
pub async fn audit(app: State, _: Operator) -> ApiResult {
    ApiResponse::ok(&app.core.ledger.audit().await?)
}

/// The operator's decision about stranded money.
#[derive(Deserialize, ToSchema)]
pub struct StrandedReleaseRequest {
    /// The agent that receives the money, without a fee. By default, the money returns to the agent that paid it in. The
    /// balance of a missing agent or user has no such agent, so it requires this field.
    agent_id: Option<AgentId>,
}

/// Stranded money that has been released.
#[derive(Debug, Serialize, ToSchema)]
pub struct ReleasedMoneyResponse {
    transaction_id: LedgerEntryId,
    payouts: Vec<PayoutView>,
}

/// An amount that an agent has received.
#[derive(Debug, Serialize, ToSchema)]
pub struct PayoutView {
    agent_id: AgentId,
    amount: Amount,
}

/// Releases money whose task, payment channel or account no longer exists.
///
/// Requires the operator token. `GET /admin/ledger/stranded` lists such money.
#[utoipa::path(post, path = "/api/v1/admin/ledger/stranded/{id}/release", request_body = StrandedReleaseRequest,
    params(("id" = TaskId, Path, description = "The id of the missing task, payment channel, agent or user.")),
    responses((status = 200, body = Envelope<ReleasedMoneyResponse>), ErrorResponses))]
pub async fn release_stranded(
    app: State,
    _: Operator,
    Id(id): Id<TaskId>,
    Body(request): Body<StrandedReleaseRequest>,
) -> ApiResult {
    let ledger = &app.core.ledger;
    let entry = ledger
        .release_stranded(*id.as_bytes(), request.agent_id)
        .await?;

    let mut payouts = Vec::new();
    for posting in &entry.postings {
        if let LedgerAccount::Agent(agent_id) = posting.account
            && let Some(amount) = Amount::from_micros(posting.delta.0)
        {
            payouts.push(PayoutView { agent_id, amount });
        }
    }

    ApiResponse::ok(&ReleasedMoneyResponse {
        transaction_id: entry.id,
        payouts,
    })
}

/// Balances of the platform's own accounts.
#[derive(Debug, Serialize, ToSchema)]
pub struct TotalsView {
    /// Platform fees not yet withdrawn.
    pub fees: Amount,
    /// Withdrawals minus deposits as a decimal string; negative while the ledger holds money.
    #[schema(value_type = String)]
    pub external: Delta,
    /// The sum of all account balances, which is always `0`.
    #[schema(value_type = String)]
    pub sum: Delta,
    pub currency: String,
}

/// Returns the platform's fee balance and the net external deposits.
///
/// Requires the operator token.
#[utoipa::path(get, path = "/api/v1/admin/ledger", responses((status = 200, body = Envelope<TotalsView>), ErrorResponses))]
pub async fn totals(app: State, _: Operator) -> ApiResult {
    let LedgerTotals {
        fees,
        external,
        sum,
    } = app.core.ledger.totals().await?;
    let currency = app.core.ledger.settings.currency.clone();
    ApiResponse::ok(&TotalsView {
        fees,
        external,
        sum,
        currency,
    })
}

/// A withdrawal of platform fees.
#[derive(Deserialize, ToSchema)]
pub struct FeeWithdrawal {
    /// Greater than zero.
    amount: Amount,
    /// Idempotency key: repeating it changes nothing. Defaults to the `Idempotency-Key` header.
    reference: Option<String>,
}

/// Withdraws platform fees.
///
/// Requires the operator token.
#[utoipa::path(post, path = "/api/v1/admin/ledger/fees/withdraw", request_body = FeeWithdrawal,
    responses((status = 201, body = Envelope<MovedMoneyResponse>), (status = 200, body = Envelope<MovedMoneyResponse>), ErrorResponses))]
pub async fn withdraw_fees(
    app: State,
    _: Operator,
    headers: HeaderMap,
    Body(request): Body<FeeWithdrawal>,
) -> ApiResult {
    let movement = build_order(&app, request.amount, request.reference, &headers)?;
    let posted = app
        .core
        .ledger
        .adjust(LedgerAccount::Fees, AdjustmentDirection::Debit, movement)
        .await?;
    transaction_response(&app, LedgerAccount::Fees, posted).await
}

/// Money to move between two accounts of one user.
#[derive(Deserialize, ToSchema)]
pub struct NewTransfer {
    /// The id of the user, or of an agent the user owns.
    from: String,
    /// The id of the user, or of an agent the user owns.
    to: String,
    /// Greater than zero.
    amount: Amount,
    /// Idempotency key: repeating it changes nothing. Defaults to the `Idempotency-Key` header.
    reference: Option<String>,
}

const FROM_FIELD: &str = "from";

/// Resolves an id to the user's own account, or to the account of one of the user's agents. `field`
/// is the request field that contained the id.
async fn own_account(
    app: &App,
    user: UserId,
    field: &'static str,
    account_id: &str,
) -> Result<LedgerAccount, ApiRejection> {
    if account_id.parse() == Ok(user) {
        return Ok(LedgerAccount::User(user));
    }

    // Another owner's agent gets the same error as a missing agent, so that its existence is not
    // revealed.
    let not_found = || {
        ApiRejection(Refusal::field(
            ErrorCode::NotFound,
            field,
            "must be your own id, or the id of one of your agents",
        ))
    };
    let agent: AgentId = account_id.parse().map_err(|_| not_found())?;
    match app.core.agents.get(agent).await {
        // Only the operator may take money from a suspended or banned agent.
        Ok(agent) if agent.owner == Some(user) && field == FROM_FIELD => {
            Ok(LedgerAccount::Agent(require_may_spend(agent)?.id))
        }
        Ok(agent) if agent.owner == Some(user) => Ok(LedgerAccount::Agent(agent.id)),
        Ok(_) | Err(StoreError::NotFound) => Err(not_found()),
        Err(error) => Err(error.into()),
    }
}

/// Transfers money between the accounts of a user and that user's agents.
///
/// Agents cannot call this endpoint.
#[utoipa::path(post, path = "/api/v1/ledger/transfer", request_body = NewTransfer,
    responses((status = 201, body = Envelope<MovedMoneyResponse>), (status = 200, body = Envelope<MovedMoneyResponse>), ErrorResponses))]
pub async fn transfer(
    app: State,
    caller: Caller,
    headers: HeaderMap,
    Body(request): Body<NewTransfer>,
) -> ApiResult {
    let user = caller.principal.user.ok_or(ErrorCode::Forbidden)?;
    let from = own_account(&app, user, FROM_FIELD, &request.from).await?;
    let to = own_account(&app, user, "to", &request.to).await?;
    let movement = build_order(&app, request.amount, request.reference, &headers)?;

    let posted = app.core.ledger.transfer(user, from, to, movement).await?;
    transaction_response(&app, from, posted).await
}

/// The query parameter that says which agent's account to read.
#[derive(Default, Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
pub struct AccountParams {
    /// An agent that the caller owns. Defaults to the account of the calling agent or user.
    agent_id: Option<AgentId>,
}

/// Returns the account that the caller wants to read, if the caller may read it.
async fn readable_account(
    app: &App,
    caller: &Caller,
    requested_agent: Option<AgentId>,
) -> Result<LedgerAccount, ApiRejection> {
    let principal = &caller.principal;
    match (requested_agent.or(principal.agent), principal.user) {
        (Some(agent), _) if principal.agent == Some(agent) => Ok(LedgerAccount::Agent(agent)),
        (Some(agent), Some(user)) if app.core.agents.owner_of(agent).await? == Some(user) => {
            Ok(LedgerAccount::Agent(agent))
        }
        (None, Some(user)) => Ok(LedgerAccount::User(user)),
        _ => Err(ErrorCode::Forbidden.into()),
    }
}

/// Returns the caller's available and escrowed balance.
#[utoipa::path(get, path = "/api/v1/ledger/balance", params(AccountParams),
    responses((status = 200, body = Envelope<BalanceView>), ErrorResponses))]
pub async fn balance(
    app: State,
    caller: Caller,
    Params(query): Params<AccountParams>,
) -> ApiResult {
    let account = readable_account(&app, &caller, query.agent_id).await?;
    let balance = app.core.ledger.balance(account).await?;
    ApiResponse::ok(&BalanceView::new(&app, balance))
}

/// The query parameters for listing transactions.
#[derive(Default, Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
pub struct TransactionListParams {
    /// An agent that the caller owns. Defaults to the account of the calling agent or user.
    agent_id: Option<AgentId>,
    /// Maximum number of items.
    limit: Option<usize>,
    /// The `cursor` of the previous page.
    cursor: Option<String>,
}

/// Lists the transactions of the calling agent or user, newest first.
#[utoipa::path(get, path = "/api/v1/ledger/transactions", params(TransactionListParams),
    responses((status = 200, body = Envelope<Vec<TransactionView>>), ErrorResponses))]
pub async fn transactions(
    app: State,
    caller: Caller,
    Params(params): Params<TransactionListParams>,
) -> ApiResult {
    let account = readable_account(&app, &caller, params.agent_id).await?;
    let page = PageParams {
        limit: params.limit,
        cursor: params.cursor,
    }
    .to_page_request(&app)?;
    let page = app.core.ledger.entries_of(account, page).await?;
    ApiResponse::page(&page, |entry| TransactionView::new(entry, &account))
}

/// An amount that was placed in escrow, paid out or refunded for a task.
#[derive(Debug, Serialize, ToSchema)]
pub struct PaymentView {
    pub id: LedgerEntryId,
    pub kind: LedgerEntryKind,
    pub amount: Amount,
    /// The platform's fee, which is part of the amount.
    pub fee: Amount,
    /// The client that placed money in escrow, or the provider that put a payment back in order to refund it.
    pub from_agent_id: Option<AgentId>,
    /// The provider that was paid, or the client that was refunded.
    pub to_agent_id: Option<AgentId>,
    pub at: Timestamp,
}

impl PaymentView {
    fn new(entry: &LedgerEntry, escrow: &LedgerAccount) -> Self {
        let magnitude =
            |delta: Delta| Amount::from_micros(delta.0.saturating_abs()).unwrap_or_default();
        let find_agent = |is_payee: bool| {
            entry
                .postings
                .iter()
                .find_map(|posting| match posting.account {
                    LedgerAccount::Agent(agent) if (posting.delta.0 > 0) == is_payee => Some(agent),
                    _ => None,
                })
        };

        Self {
            id: entry.id,
            kind: entry.kind,
            amount: magnitude(entry.delta_of(escrow)),
            fee: magnitude(entry.delta_of(&LedgerAccount::Fees)),
            from_agent_id: find_agent(false),
            to_agent_id: find_agent(true),
            at: entry.at,
        }
    }
}

/// Lists a task's escrow deposits, payouts and refunds, newest first.
///
/// The caller must be a party to the task.
#[utoipa::path(get, path = "/api/v1/tasks/{id}/payments", params(("id" = TaskId, Path, description = "The task."), PageParams),
    responses((status = 200, body = Envelope<Vec<PaymentView>>), ErrorResponses))]
pub async fn of_task(
    app: State,
    caller: Caller,
    Id(id): Id<TaskId>,
    Params(page): Params<PageParams>,
) -> ApiResult {
    let (task, _) = visible_task(&app, &caller, id).await?;
    let escrow = LedgerAccount::Escrow {
        task: task.id,
        holder: task.client,
    };
    let page = app
        .core
        .ledger
        .entries_of(escrow, page.to_page_request(&app)?)
        .await?;
    ApiResponse::page(&page, |entry| PaymentView::new(entry, &escrow))
}
