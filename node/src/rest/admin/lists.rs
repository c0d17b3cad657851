//! Serves the web console's lists as REST endpoints. All lists share one set of query parameters,
//! and each endpoint documents only the parameters that apply to its list.
//!
//! A `ListDefinition` describes one list and the filters that it supports. Some lists can be
//! filtered by properties of tasks, such as `tags` and `error_type`. The code calls this group of
//! filters the *selection*, and those lists have the flag `by_selection`.

use muster_protocol::admin::live::{AlertRow, ChannelRow, ConnectionRow, NodeRow};
use muster_protocol::admin::schedule::ScheduleRow;
use muster_protocol::admin::stored::{
    AgentRow, AppKeyRow, AppRow, BalanceRow, FailureRow, InstanceRow, KeyRow, MessageRow,
    NegotiationRow, PaymentChannelRow, PaymentRow, QueueRow, StorageRow, StrandedMoneyRow, TaskRow,
    TeamRow, TransactionRow, WebhookRow,
};
use muster_protocol::admin::{self, ListDefinition, ListFilter, Overview, RawFilters};
use muster_protocol::agents::staff::hidden_from_viewer;
use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::base::ids::TaskId;
use muster_protocol::base::json::Json;
use muster_protocol::rules::rule::RuleView;
use muster_protocol::tasks::selection::{CommonTaskFilters, RawTaskFilters};
use muster_store::types::{PageRequest, ResultPage};
use serde::{Deserialize, Serialize};
use utoipa::openapi::path::{Parameter, ParameterBuilder, ParameterIn};
use utoipa::openapi::{ObjectBuilder, Required, Type};
use utoipa::{IntoParams, ToSchema};

use super::administrator::Administrator;
use crate::app::App;
use crate::http::api_response::{ApiRejection, ApiResponse, ApiResult};
use crate::http::endpoint::endpoints;
use crate::http::routes::Routes;
use crate::rest::common::extract::{PageParams, Params, State};
use crate::rest::common::views::{Envelope, ErrorResponses};

const MATCHES_PER_LIST: usize = 10;

#[derive(Clone, Default, Deserialize, Serialize)]
pub struct ListQuery {
    pub q: Option<String>,
    pub status: Option<String>,
    pub agent_id: Option<String>,
    pub from_agent_id: Option<String>,
    pub to_agent_id: Option<String>,
    pub capability: Option<String>,
    pub tags: Option<String>,
    pub error_type: Option<String>,
    pub failed_step: Option<String>,
    pub created_after: Option<String>,
    pub created_before: Option<String>,
    pub limit: Option<usize>,
    pub cursor: Option<String>,
    /// Lists only the children of this task. Only the console sets this field and the next two.
    #[serde(skip_deserializing)]
    pub parent: Option<TaskId>,
    /// The console's `children` parameter. It is kept so that the pagination links can repeat it.
    #[serde(skip_deserializing)]
    pub children: Option<String>,
    /// Omits child tasks unless the list is filtered.
    #[serde(skip)]
    pub prefers_top_level: bool,
    /// Lists all sockets of one worker process as one row.
    #[serde(skip)]
    pub combines_workers: bool,
}

impl ListQuery {
    /// Returns whether any filter has a value.
    pub fn is_filtered(&self) -> bool {
        let filters = [
            &self.q,
            &self.status,
            &self.agent_id,
            &self.from_agent_id,
            &self.to_agent_id,
            &self.capability,
            &self.tags,
            &self.error_type,
            &self.failed_step,
            &self.created_after,
            &self.created_before,
        ];

        self.parent.is_some()
            || filters
                .into_iter()
                .flatten()
                .any(|text| !text.trim().is_empty())
    }

    /// Returns whether the list leaves out child tasks. It never does so when a filter is set,
    /// because a search must find every match.
    pub fn is_top_level(&self) -> bool {
        self.prefers_top_level && !self.is_filtered()
    }

    fn selection(&self) -> RawTaskFilters<'_> {
        RawTaskFilters {
            tags: self.tags.as_deref(),
            error_type: self.error_type.as_deref(),
            failed_step: self.failed_step.as_deref(),
            created_after: self.created_after.as_deref(),
            created_before: self.created_before.as_deref(),
        }
    }

    pub async fn run(
        &self,
        app: &App,
        who: &Administrator,
        listing: &ListDefinition,
    ) -> Result<ResultPage<Json>, ApiRejection> {
        if !who.may_read_list(listing) {
            return Err(hidden_from_viewer().into());
        }
        if listing.list == admin::NODES.list && who.user().is_some() {
            let message = "listing nodes requires the operator token";
            return Err(Refusal::with_message(ErrorCode::Forbidden, message).into());
        }

        let raw_filters = RawFilters {
            q: self.q.as_deref(),
            status: self.status.as_deref(),
            agent_id: self.agent_id.as_deref(),
            from_agent_id: self.from_agent_id.as_deref(),
            to_agent_id: self.to_agent_id.as_deref(),
            capability: self.capability.as_deref(),
        };

        let selection = self.selection().parse(app.core.environment.now())?;
        check_selection(listing, &selection)?;

        let filter = ListFilter {
            selection,
            parent: self.parent,
            only_top_level: self.is_top_level(),
            combines_workers: self.combines_workers,
            ..ListFilter::parse(listing, who.user(), raw_filters)?
        };

        let page = PageParams {
            limit: self.limit,
            cursor: self.cursor.clone(),
        }
        .to_page_request(app)?;
        Ok(app.admin.list(listing.list, filter, page).await?)
    }

    async fn respond(&self, app: &App, who: &Administrator, listing: &ListDefinition) -> ApiResult {
        let listing = Box::pin(self.run(app, who, listing));
        let (page, omits_nodes) = muster_actors::admin::detect_omitted_nodes(listing).await;
        Ok(ApiResponse::page(&page?, Json::clone)?.with_omitted_nodes(omits_nodes))
    }
}

/// Checks that a list supports the filters that are set in `selection`.
fn check_selection(listing: &ListDefinition, selection: &CommonTaskFilters) -> Result<(), Refusal> {
    if listing.by_selection {
        return Ok(());
    }

    let mut supported = CommonTaskFilters::default();
    let mut names = "`tags`, `error_type`, `failed_step`, `created_after` or `created_before`";
    if listing.by_direction {
        supported.created_after = selection.created_after;
        supported.created_before = selection.created_before;
        names = "`tags`, `error_type` or `failed_step`";
    }

    if *selection == supported {
        return Ok(());
    }
    let message = format!("this list cannot be filtered by {names}. Remove those query parameters");
    Err(Refusal::invalid(message))
}

/// Returns the OpenAPI descriptions of the query parameters that a list supports.
fn openapi_parameters(listing: &ListDefinition) -> Vec<Parameter> {
    let string_parameter = |name: &str, description: &str, values: Option<Vec<&str>>| {
        let parameter = ParameterBuilder::new()
            .name(name)
            .parameter_in(ParameterIn::Query)
            .required(Required::False);
        let schema = ObjectBuilder::new()
            .schema_type(Type::String)
            .enum_values(values);
        parameter
            .description(Some(description))
            .schema(Some(schema))
            .build()
    };

    let filters = [
        Some(string_parameter(
            "q",
            &format!("{}.", listing.searches),
            None,
        )),
        (!listing.statuses.is_empty()).then(|| {
            string_parameter(
                "status",
                "Filters by status.",
                Some(listing.statuses.to_vec()),
            )
        }),
        listing
            .by_agent
            .then(|| string_parameter("agent_id", "Filters by agent.", None)),
        listing.by_direction.then(|| {
            string_parameter("from_agent_id", "Filters by client, sender or payer.", None)
        }),
        listing.by_direction.then(|| {
            string_parameter(
                "to_agent_id",
                "Filters by provider, recipient or payee.",
                None,
            )
        }),
        listing
            .by_capability
            .then(|| string_parameter("capability", "Filters by capability.", None)),
    ];

    let is_filtered_by_time = listing.by_selection || listing.by_direction;
    let task_filters = [
        ("tags", listing.by_selection),
        ("error_type", listing.by_selection),
        ("failed_step", listing.by_selection),
        ("created_after", is_filtered_by_time),
        ("created_before", is_filtered_by_time),
    ];
    let task_filters = task_filters.map(|(name, applies)| {
        applies.then(|| string_parameter(name, "As in `GET /tasks`.", None))
    });

    filters
        .into_iter()
        .chain(task_filters)
        .flatten()
        .chain(PageParams::into_params(|| None))
        .collect()
}

macro_rules! lists {
    ($($(#[doc = $doc:tt])+ $name:ident: $path:tt, $listing:ident, $row:ident;)+) => {
        $(mod $name {
            use super::*;

            struct Filters;

            impl IntoParams for Filters {
                fn into_params(_: impl Fn() -> Option<ParameterIn>) -> Vec<Parameter> {
                    openapi_parameters(&admin::$listing)
                }
            }

            $(#[doc = $doc])+
            #[utoipa::path(get, path = $path, params(Filters), security(("operator" = []), ("bearer" = [])),
                responses((status = 200, body = Envelope<Vec<$row>>), ErrorResponses))]
            pub async fn $name(app: State, who: Administrator, Params(query): Params<ListQuery>) -> ApiResult {
                query.respond(&app, &who, &admin::$listing).await
            }
        })+

        pub fn routes(routes: Routes) -> Routes {
            routes.endpoint(endpoints!(self::overview, self::search, $($name::$name),+))
        }
    };
}

lists! {
    /// Lists agents with their presence and load, newest first. Users see only their own agents.
    agents: "/api/v1/admin/agents", AGENTS, AgentRow;
    /// Lists tasks, newest first. Users see only their agents' tasks.
    tasks: "/api/v1/admin/tasks", TASKS, TaskRow;
    /// Groups failed tasks by capability, error and step. This covers the newest 1,000 failed tasks that were not retried.
    /// Users see only their agents' tasks.
    failures: "/api/v1/admin/failures", FAILURES, FailureRow;
    /// Lists rules with their current usage. Users see only their own rules.
    rules: "/api/v1/admin/rules", RULES, RuleView;
    /// Lists schedules with their next and recent runs, in no particular order. Users see only their agents' schedules.
    schedules: "/api/v1/admin/schedules", SCHEDULES, ScheduleRow;
    /// Counts open tasks by capability. Users see only their agents' tasks.
    queues: "/api/v1/admin/queues", QUEUES, QueueRow;
    /// Lists the connections of all nodes, newest first. Users see only the connections of their tokens, agents and apps.
    connections: "/api/v1/admin/connections", CONNECTIONS, ConnectionRow;
    /// Lists the instances of hosted agents, by class and name. Users see only their own classes.
    instances: "/api/v1/admin/instances", INSTANCES, InstanceRow;
    /// Lists messages, newest first. Users see only their agents' messages.
    messages: "/api/v1/admin/messages", MESSAGES, MessageRow;
    /// Lists teams, newest first. Users see only the teams of which one of their agents is a member.
    teams: "/api/v1/admin/teams", TEAMS, TeamRow;
    /// Lists negotiations, newest first. Users see only their agents' negotiations.
    negotiations: "/api/v1/admin/negotiations", NEGOTIATIONS, NegotiationRow;
    /// Lists balances. Users see only their own account and their agents' accounts.
    balances: "/api/v1/admin/ledger/balances", BALANCES, BalanceRow;
    /// Lists ledger entries, newest first. Users see only their own account and their agents' accounts.
    transactions: "/api/v1/admin/ledger/transactions", TRANSACTIONS, TransactionRow;
    /// Lists payments between agents, and their refunds, newest first. Users see only what their agents paid or were paid.
    /// For agents with a long history, a page can be short or empty and still have a next page. `total_count` then covers
    /// only the part of the ledger that was examined for the page.
    payments: "/api/v1/admin/ledger/payments", PAYMENTS, PaymentRow;
    /// Lists money whose task, payment channel or account no longer exists. Users see only what their agents paid in.
    stranded_money: "/api/v1/admin/ledger/stranded", STRANDED_MONEY, StrandedMoneyRow;
    /// Lists payment channels in any state. Users see only their agents' channels.
    payment_channels: "/api/v1/admin/ledger/payment-channels", PAYMENT_CHANNELS, PaymentChannelRow;
    /// Lists webhooks with their recent attempts. Users see only their own and their agents' webhooks.
    webhooks: "/api/v1/admin/webhooks", WEBHOOKS, WebhookRow;
    /// Lists active alerts. Users see only the alerts for their agents, queues and quota.
    alerts: "/api/v1/admin/alerts", ALERTS, AlertRow;
    /// Lists keys and tokens, without secrets. Users see only their own tokens and their agents' keys.
    keys: "/api/v1/admin/keys", KEYS, KeyRow;
    /// Lists each owner's stored bytes and quota, largest first. Users see only their own storage.
    storage: "/api/v1/admin/storage", STORAGE, StorageRow;
    /// Lists apps, newest first. Users see only their own apps.
    apps: "/api/v1/admin/apps", APPS, AppRow;
    /// Lists app keys, without secrets. Users see only their own apps' keys.
    app_keys: "/api/v1/admin/app-keys", APP_KEYS, AppKeyRow;
    /// Lists the realtime API's channels (at `/v1`) that have subscribers. A channel with
    /// subscribers on several nodes may be counted more than once in `total_count`. Users see only
    /// their own apps' channels.
    channels: "/api/v1/admin/channels", CHANNELS, ChannelRow;
    /// Lists the reachable nodes and their load. Requires the operator token.
    nodes: "/api/v1/admin/nodes", NODES, NodeRow;
}

/// Counts agents, connections, open work and money.
///
/// Users see only their own resources.
#[utoipa::path(get, path = "/api/v1/admin/overview", security(("operator" = []), ("bearer" = [])),
    responses((status = 200, body = Envelope<Overview>), ErrorResponses))]
pub async fn overview(app: State, who: Administrator) -> ApiResult {
    ApiResponse::ok(&app.admin.overview(who.user()).await?)
}

/// What to search for.
#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
pub struct SearchQuery {
    /// An id, or a text to search for. The text can be any part of an agent's name, an agent's DID,
    /// a channel, a topic or an address.
    q: String,
}

/// The matches in one list.
#[derive(Serialize, ToSchema)]
pub struct Matches {
    /// The last segment of the list's path.
    list: &'static str,
    total_count: u64,
    /// The first ten matches, in the format of that list.
    items: Vec<Json>,
}

/// Searches by id or text.
///
/// An id is looked up in all lists. Text is matched against agents, end users' tasks, connections and channels. Users see
/// only their own resources.
#[utoipa::path(get, path = "/api/v1/admin/search", params(SearchQuery), security(("operator" = []), ("bearer" = [])),
    responses((status = 200, body = Envelope<Vec<Matches>>), ErrorResponses))]
pub async fn search(
    app: State,
    who: Administrator,
    Params(query): Params<SearchQuery>,
) -> ApiResult {
    let found = search_lists(&app, &who, &query.q, false).await?.into_iter();
    let matches = found.map(|(listing, page)| Matches {
        list: listing.name,
        total_count: page.total,
        items: page.items,
    });
    ApiResponse::ok(&matches.collect::<Vec<_>>())
}

/// Searches the lists for an id or a text. Returns each list that has a match, with its first
/// matching rows. With `combines_workers`, all sockets of one worker process are one row.
pub async fn search_lists(
    app: &App,
    who: &Administrator,
    text: &str,
    combines_workers: bool,
) -> Result<Vec<(&'static ListDefinition, ResultPage<Json>)>, ApiRejection> {
    let mut filter = ListFilter::parse(
        &admin::AGENTS,
        who.user(),
        RawFilters {
            q: Some(text),
            ..RawFilters::default()
        },
    )?;
    filter.combines_workers = combines_workers;

    let listings: &[&ListDefinition] = match (filter.searched_id(), &filter.text) {
        (Some(_), _) => &admin::LISTINGS,
        (None, Some(_)) => &[
            &admin::AGENTS,
            &admin::TASKS,
            &admin::CONNECTIONS,
            &admin::CHANNELS,
        ],
        (None, None) => &[],
    };

    let mut found = Vec::new();
    for listing in listings {
        if !who.may_read_list(listing) {
            continue;
        }

        // Skip the lists of failures and payments, whose matches would duplicate those in the
        // lists of tasks and transactions.
        if [admin::FAILURES.list, admin::PAYMENTS.list].contains(&listing.list) {
            continue;
        }

        let first_page = PageRequest {
            limit: MATCHES_PER_LIST,
            after: None,
        };
        let page = app
            .admin
            .list(listing.list, filter.clone(), first_page)
            .await?;
        if !page.items.is_empty() {
            found.push((*listing, page));
        }
    }

    Ok(found)
}
