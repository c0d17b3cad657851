//! Loads the data of each console page as JSON for the templates. A page has a `view` (which
//! template to show), a `title`, the view's own data, and `sections`, each of which is a table.
//!
//! A *pool* is the group of connected workers that offer a capability.

use http::Uri;
use muster_protocol::admin::live::WorkerPoolRow;
use muster_protocol::admin::stored::{InstanceView, QueueRow, StoredRow};
use muster_protocol::admin::{self, ListDefinition, ListFilter, StoredList};
use muster_protocol::agents::capability::normalized;
use muster_protocol::agents::staff::hidden_from_viewer;
use muster_protocol::base::error_code::ErrorCode;
use muster_protocol::base::ids::{AgentId, AppId, MessageId};
use muster_protocol::base::json::Json;
use muster_protocol::protocol_endpoints::object::Object;
use muster_protocol::wire::phoenix::params::ConnectionParams;
use muster_store::types::{COUNTED_MAX, PageRequest, ResultPage};
use serde_json::{Value, json};

use super::charts::charts;
use super::content::format_json;
use super::forms::FormFields;
use super::map::{self, MapPage};
use super::{bulk, chat, negotiations, rules, steps, task, teams, usage};
use crate::app::App;
use crate::config::OPEN_REGISTRATION_WARNING;
use crate::http::api_response::{ApiRejection, encode_cursor};
use crate::rest::admin::administrator::Administrator;
use crate::rest::admin::cluster_status;
use crate::rest::admin::instances::instance_key;
use crate::rest::admin::lists::{ListQuery, search_lists};
use crate::rest::common::extract::{IdPair, PageParams, read_query};
use crate::rest::common::operator::path_id;

/// The number of rows in a table that shares its page with other tables.
const EXCERPT_ROWS: usize = 10;
/// How many queues the overview checks for waiting tasks.
const QUEUES_MAX: usize = 10_000;

type PageResult = Result<Value, ApiRejection>;

pub async fn load(app: &App, administrator: &Administrator, uri: &Uri) -> PageResult {
    let loading = Box::pin(load_by_path(app, administrator, uri));
    let (page, omits_nodes) = muster_actors::admin::detect_omitted_nodes(loading).await;

    let mut page = page?;
    page["omits_nodes"] = omits_nodes.into();
    Ok(page)
}

async fn load_by_path(app: &App, administrator: &Administrator, uri: &Uri) -> PageResult {
    let pages = PageLoader { app, administrator };
    let query = ListQuery {
        combines_workers: true,
        ..read_query::<ListQuery>(uri)?
    };
    let path: Vec<&str> = uri
        .path()
        .split('/')
        .filter(|part| !part.is_empty())
        .skip(1)
        .collect();
    let mut page = match path[..] {
        [] | ["sign-in"] => Box::pin(pages.overview()).await?,
        ["search"] => pages.search(&query).await?,
        ["try"] => json!({ "view": "try", "title": "Try it" }),
        ["bulk"] => Box::pin(bulk::page(app, administrator, uri)).await?,
        ["usage"] => Box::pin(usage::page(app, administrator, uri)).await?,
        ["map"] => Box::pin(pages.map(uri)).await?,
        ["balances"] => Box::pin(pages.balances(&query)).await?,
        ["users"] => pages.users(&query).await?,
        ["nodes"] => pages.nodes().await?,
        ["agents", id] => Box::pin(pages.agent(path_id(id)?)).await?,
        ["tasks"] => Box::pin(pages.tasks(query, uri)).await?,
        ["tasks", id] => Box::pin(task::page(app, administrator, path_id(id)?)).await?,
        ["tasks", id, "steps"] => {
            Box::pin(steps::list(app, administrator, path_id(id)?, query.cursor)).await?
        }
        ["tasks", id, "steps", number] => {
            Box::pin(steps::page(
                app,
                administrator,
                path_id(id)?,
                path_id(number)?,
            ))
            .await?
        }
        ["conversations", id] => {
            Box::pin(chat::page(app, administrator, path_id(id)?, query.cursor)).await?
        }
        ["playground"] => chat::playground(app, administrator, query.capability.as_deref()).await?,
        ["messages", id] => pages.message(path_id(id)?).await?,
        ["negotiations", id] => {
            Box::pin(negotiations::page(app, administrator, path_id(id)?)).await?
        }
        ["negotiations", "agreements", id] => {
            let id = path_id(id)?;
            Box::pin(negotiations::page_of_agreement(app, administrator, id)).await?
        }
        ["teams", id] => {
            Box::pin(teams::page(app, administrator, path_id(id)?, query.cursor)).await?
        }
        ["apps", id] => pages.app(path_id(id)?).await?,
        ["instances", "show"] => {
            pages
                .instance(query.q.as_deref().unwrap_or_default())
                .await?
        }
        [name] => {
            let listing = admin::LISTINGS
                .into_iter()
                .find(|listing| listing.name == name)
                .ok_or(ErrorCode::NotFound)?;
            let mut rows = query.run(app, administrator, listing).await?;
            if listing.list == admin::QUEUES.list {
                pages.add_idle_queues(&query, &mut rows).await?;
            }
            json!({ "view": "list", "title": listing.title, "sections": [section(listing, &query, &rows)] })
        }
        _ => return Err(ErrorCode::NotFound.into()),
    };

    if page["sections"]
        .as_array()
        .into_iter()
        .flatten()
        .any(|section| section["list"]["name"] == "queues")
    {
        page["pauses"] = Box::pin(rules::pauses(app, administrator)).await?;
    }

    if path == [admin::PAYMENT_CHANNELS.name] {
        page["disputed_tasks"] = Box::pin(pages.disputed_tasks()).await?;
    }

    page["currency"] = app.core.ledger.settings.currency.as_str().into();
    page["area"] = path.first().copied().unwrap_or_default().into();
    page["here"] = uri.path_and_query().map(ToString::to_string).into();
    Ok(page)
}

fn section(listing: &ListDefinition, query: &ListQuery, rows: &ResultPage<Json>) -> Value {
    json!({
        "list": listing, "title": listing.title, "query": query,
        "rows": rows.items, "total": rows.total, "is_capped": rows.total == COUNTED_MAX,
        "next": rows.next.map(encode_cursor),
        "is_top_level": query.is_top_level(), "is_filtered": query.is_filtered(),
    })
}

fn search_query(id: impl ToString) -> ListQuery {
    ListQuery {
        q: Some(id.to_string()),
        ..ListQuery::default()
    }
}

struct PageLoader<'a> {
    app: &'a App,
    administrator: &'a Administrator,
}

impl PageLoader<'_> {
    async fn excerpt(&self, listing: &ListDefinition, query: ListQuery) -> PageResult {
        let limit = Some(EXCERPT_ROWS.min(self.app.config.limits.page_items_max));
        let rows = ListQuery {
            limit,
            combines_workers: true,
            ..query.clone()
        }
        .run(self.app, self.administrator, listing)
        .await?;
        Ok(section(listing, &query, &rows))
    }

    /// Returns the newest tasks with an open dispute, which share a page with the payment channels.
    async fn disputed_tasks(&self) -> PageResult {
        let query = ListQuery {
            status: Some("disputed".into()),
            ..ListQuery::default()
        };
        self.excerpt(&admin::TASKS, query).await
    }

    async fn single_row(
        &self,
        listing: &ListDefinition,
        query: ListQuery,
    ) -> Result<Json, ApiRejection> {
        Ok(query
            .run(self.app, self.administrator, listing)
            .await?
            .items
            .pop()
            .ok_or(ErrorCode::NotFound)?)
    }

    async fn tasks(&self, mut query: ListQuery, uri: &Uri) -> PageResult {
        let params = ConnectionParams::parse(uri.query().unwrap_or_default())
            .map_err(|_| ErrorCode::MalformedRequest)?;
        let form = FormFields(params);
        if let Some(id) = form.field("parent") {
            query.parent = Some(path_id(id)?);
        }

        query.children = form.field("children").map(str::to_owned);
        query.prefers_top_level = query.children.as_deref() != Some("show");
        let rows = query
            .run(self.app, self.administrator, &admin::TASKS)
            .await?;
        Ok(
            json!({ "view": "list", "title": "Tasks", "sections": [section(&admin::TASKS, &query, &rows)] }),
        )
    }

    /// Adds a row to the list of queues for each capability that has connected workers but no open
    /// task. The rows are added only if the whole list fits on one page, and the user has not
    /// filtered the list by agent.
    async fn add_idle_queues(
        &self,
        query: &ListQuery,
        rows: &mut ResultPage<Json>,
    ) -> Result<(), ApiRejection> {
        if rows.next.is_some()
            || query.cursor.is_some()
            || query.agent_id.as_ref().is_some_and(|id| !id.is_empty())
        {
            return Ok(());
        }

        let mut pools = self.app.admin.pools(self.administrator.user()).await?;
        for row in &rows.items {
            pools.remove(&normalized(
                &Object::from_json(Some(row)).text("capability"),
            ));
        }

        pools.retain(|name, _| {
            query
                .q
                .as_ref()
                .is_none_or(|text| name.contains(&normalized(text)))
        });

        for pool in pools.into_values() {
            let WorkerPoolRow {
                capability,
                workers,
                free_slots,
                names,
                ..
            } = pool;
            rows.items.push(Json::from_value(&QueueRow {
                capability,
                workers,
                free_slots,
                worker_names: names,
                ..QueueRow::default()
            }));
        }

        Ok(())
    }

    /// Returns the table of queues with waiting tasks. Queues without workers come first, followed
    /// by those that have waited longest.
    async fn waiting_queues(&self) -> PageResult {
        let all = PageRequest {
            limit: QUEUES_MAX,
            after: None,
        };
        let rows = self
            .app
            .admin
            .list_stored(
                StoredList::Queues,
                ListFilter::all(self.administrator.user()),
                all,
            )
            .await?
            .items;

        let queues = rows.iter().filter_map(|row| {
            if let StoredRow::Queue(queue) = row {
                Some(queue)
            } else {
                None
            }
        });
        let mut waiting: Vec<_> = queues.filter(|queue| queue.waiting > 0).collect();
        waiting.sort_by_key(|queue| (queue.workers > 0, queue.oldest_at));

        let items = waiting
            .iter()
            .take(EXCERPT_ROWS)
            .map(Json::from_value)
            .collect();
        let mut section = section(
            &admin::QUEUES,
            &ListQuery::default(),
            &ResultPage {
                items,
                total: waiting.len() as u64,
                next: None,
            },
        );
        section["title"] = "Queues with waiting tasks".into();
        Ok(section)
    }

    async fn overview(&self) -> PageResult {
        let counts = self.app.admin.overview(self.administrator.user()).await?;
        let alerts = self.excerpt(&admin::ALERTS, ListQuery::default()).await?;
        let top_level = ListQuery {
            prefers_top_level: true,
            ..ListQuery::default()
        };
        let mut tasks = self.excerpt(&admin::TASKS, top_level).await?;
        tasks["title"] = "Latest top-level tasks".into();

        let queues = if counts.backlog.tasks_waiting > 0 {
            self.waiting_queues().await?
        } else {
            Value::Null
        };
        let problem_sections = [queues, alerts]
            .into_iter()
            .filter(|section| !section["rows"][0].is_null());
        let sections: Vec<Value> = problem_sections.chain([tasks]).collect();
        let charts = charts(&self.app.admin.last_hour(self.administrator.user()).await?);
        let is_exposed =
            self.administrator.user().is_none() && self.app.config.allows_remote_registration();
        let warning = is_exposed.then(|| OPEN_REGISTRATION_WARNING.join(" "));
        let unused = self.app.admin.unused_lists().await?;
        Ok(json!({
            "view": "overview", "title": "Overview", "warning": warning, "counts": counts, "charts": charts,
            "has_ledger": !unused.contains(&admin::BALANCES.name), "sections": sections,
        }))
    }

    async fn map(&self, uri: &Uri) -> PageResult {
        let MapPage {
            mut page,
            selection,
        } = map::load(self.app, self.administrator, uri).await?;

        let mut sections = Vec::new();
        if let Some(query) = selection {
            for listing in [&admin::TASKS, &admin::MESSAGES, &admin::PAYMENTS] {
                sections.push(self.excerpt(listing, query.clone()).await?);
            }
        }
        page["sections"] = sections.into();
        Ok(page)
    }

    /// Lists the balances. Stranded money is rare, so it has no place in the menu and appears here.
    async fn balances(&self, query: &ListQuery) -> PageResult {
        let listing = &admin::BALANCES;
        let rows = query.run(self.app, self.administrator, listing).await?;
        let mut sections = vec![section(listing, query, &rows)];

        let stranded = self
            .excerpt(&admin::STRANDED_MONEY, ListQuery::default())
            .await?;
        if !stranded["rows"][0].is_null() {
            sections.push(stranded);
        }
        Ok(json!({ "view": "list", "title": listing.title, "sections": sections }))
    }

    async fn users(&self, query: &ListQuery) -> PageResult {
        if self.administrator.user().is_some() {
            return Err(ErrorCode::Forbidden.into());
        }

        let request = PageParams {
            limit: query.limit,
            cursor: query.cursor.clone(),
        }
        .to_page_request(self.app)?;
        let page = self.app.core.accounts.users(request).await?;
        Ok(
            json!({ "view": "users", "title": "Users", "users": page.items, "next": page.next.map(encode_cursor), "sections": [] }),
        )
    }

    async fn search(&self, query: &ListQuery) -> PageResult {
        let text = query.q.as_deref().unwrap_or_default();
        let found = search_lists(self.app, self.administrator, text, true).await?;
        let sections: Vec<Value> = found
            .iter()
            .map(|(listing, rows)| section(listing, &search_query(text), rows))
            .collect();
        Ok(json!({ "view": "search", "title": "Search", "searched": text, "sections": sections }))
    }

    async fn nodes(&self) -> PageResult {
        let all = ListQuery {
            limit: Some(self.app.config.limits.page_items_max),
            ..ListQuery::default()
        };
        let mut nodes = section(
            &admin::NODES,
            &all,
            &all.run(self.app, self.administrator, &admin::NODES).await?,
        );
        nodes["title"] = "Load and ownership".into();
        Ok(
            json!({ "view": "nodes", "title": "Nodes", "cluster": cluster_status(self.app), "sections": [nodes] }),
        )
    }

    async fn agent(&self, id: AgentId) -> PageResult {
        let agent_query = ListQuery {
            agent_id: Some(id.to_string()),
            ..ListQuery::default()
        };
        let agent = self.single_row(&admin::AGENTS, agent_query.clone()).await?;
        let mut sections = Vec::new();
        for listing in [
            &admin::CONNECTIONS,
            &admin::TASKS,
            &admin::MESSAGES,
            &admin::NEGOTIATIONS,
            &admin::TEAMS,
            &admin::BALANCES,
            &admin::KEYS,
        ] {
            if !self.administrator.may_read_list(listing) {
                continue;
            }
            let section = self.excerpt(listing, agent_query.clone()).await?;
            if !section["rows"][0].is_null() {
                sections.push(section);
            }
        }

        let account = self.app.core.agents.get(id).await?;
        let owner_name = match account.owner {
            Some(owner) => Some(self.app.core.accounts.user(owner).await?.name),
            None => None,
        };
        Ok(json!({
            "view": "agent", "title": "Agent", "agent": agent, "owner_name": owner_name, "prices": account.prices(),
            "takes_work_from": account.takes_work_from, "sections": sections,
        }))
    }

    async fn message(&self, id: MessageId) -> PageResult {
        let messages = &self.app.core.messages;
        let caller = self
            .administrator
            .caller_on_behalf_of(messages.get(id).await?.from);
        let (message, _) = messages.get_visible(&caller.principal, id).await?;
        let mut delivery = self.excerpt(&admin::MESSAGES, search_query(id)).await?;
        delivery["title"] = "Delivery".into();
        let payload = message.view().payload.map(format_json);
        Ok(
            json!({ "view": "message", "title": "Message", "sections": [delivery], "documents": [["Payload", payload]] }),
        )
    }

    /// Loads the page of a hosted agent's instance. The key (`class/name`) comes from the query
    /// string, because browsers would rewrite a path that contains a name such as `..`.
    async fn instance(&self, key: &str) -> PageResult {
        if !self.administrator.may_read_list(&admin::INSTANCES) {
            return Err(hidden_from_viewer().into());
        }

        let (class, name) = key.split_once('/').ok_or(ErrorCode::NotFound)?;
        let key = instance_key(&IdPair(class.into(), name.into()))?;
        let InstanceView { row, state, timers } = self
            .app
            .admin
            .instance(&key, self.administrator.user())
            .await?;
        let timers = (!timers.is_empty()).then(|| format_json(&Json::from_value(&timers)));
        Ok(json!({
            "view": "instance", "title": "Instance", "instance": row, "sections": [],
            "documents": [["State", state.as_ref().map(format_json)], ["Next timers", timers]],
        }))
    }

    async fn app(&self, id: AppId) -> PageResult {
        let name = self
            .app
            .realtime
            .apps
            .get(self.administrator.user(), id)
            .await?
            .name;
        let mut sections = Vec::new();
        for listing in [&admin::APP_KEYS, &admin::CHANNELS, &admin::CONNECTIONS] {
            if self.administrator.may_read_list(listing) {
                sections.push(self.excerpt(listing, search_query(id)).await?);
            }
        }
        Ok(
            json!({ "view": "app", "title": "App", "app": { "id": id, "name": name }, "sections": sections }),
        )
    }
}
