//! The REST routes, one file per resource. Each handler carries the documentation from which the OpenAPI document is
//! generated; the router is built from the same list, so no route is undocumented.
//!
//! Shared by all resources:
//! * [`extract`], [`query`]: request parsing; [`views`]: response types
//! * [`idempotency`], [`request_key`]: safe retries
//! * [`operator`]: the operator's read access
//! * [`description`]: completes the OpenAPI document

pub mod admin;
pub mod agent_classes;
pub mod agents;
pub mod analytics;
pub mod apps;
pub mod auth;
pub mod backlog_metrics;
pub mod blocks;
pub mod chunk;
pub mod chunk_lines;
pub mod description;
pub mod discovery;
pub mod extract;
pub mod handoffs;
pub mod hirings;
pub mod idempotency;
pub mod keys;
pub mod ledger;
pub mod messages;
pub mod namespaces;
pub mod negotiations;
pub mod operations;
pub mod operator;
pub mod payments;
pub mod query;
pub mod queues;
pub mod realtime;
pub mod request_key;
pub mod stream_tickets;
pub mod streams;
pub mod tasks;
pub mod teams;
pub mod views;
pub mod webhooks;

use std::sync::Arc;

use axum::Router;
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use self::description::area;
use self::realtime::{history, interventions, rest as v1};
use crate::app::App;

fn routes() -> OpenApiRouter<Arc<App>> {
    accounts().merge(work()).merge(dealings()).merge(node())
}

fn accounts() -> OpenApiRouter<Arc<App>> {
    OpenApiRouter::new()
        .merge(area(
            "admin",
            admin::lists::router()
                .routes(routes!(admin::actions::cancel_task))
                .routes(routes!(admin::actions::retry_task))
                .routes(routes!(admin::actions::reassign_task))
                .routes(routes!(admin::actions::redeliver_message))
                .routes(routes!(admin::actions::disconnect))
                .routes(routes!(admin::create_user, admin::list_users))
                .routes(routes!(admin::set_user_status))
                .routes(routes!(admin::create_token, admin::list_tokens))
                .routes(routes!(admin::revoke_token))
                .routes(routes!(admin::set_agent_status))
                .routes(routes!(
                    agent_classes::show_agent_class,
                    agent_classes::assign_agent_class,
                    agent_classes::remove_agent_class
                ))
                .routes(routes!(admin::crash_stream))
                .routes(routes!(admin::move_clock))
                .routes(routes!(analytics::all_metrics))
                .routes(routes!(analytics::all_revenue))
                .routes(routes!(admin::show_cluster)),
        ))
        .merge(area(
            "agents",
            OpenApiRouter::new()
                .routes(routes!(agents::register))
                .routes(routes!(agents::create, agents::list))
                .routes(routes!(agents::assign))
                .routes(routes!(discovery::discover))
                .routes(routes!(discovery::capabilities))
                .routes(routes!(agents::show, agents::update))
                .routes(routes!(agents::set_public_key))
                .routes(routes!(keys::create_key, keys::list_keys))
                .routes(routes!(keys::revoke_key)),
        ))
        .merge(area(
            "auth",
            OpenApiRouter::new()
                .routes(routes!(auth::authenticate))
                .routes(routes!(auth::logout))
                .routes(routes!(auth::rotate_key)),
        ))
        .merge(area(
            "apps",
            OpenApiRouter::new()
                .routes(routes!(apps::create, apps::list))
                .routes(routes!(apps::show, apps::update, apps::remove))
                .routes(routes!(apps::create_key, apps::list_keys))
                .routes(routes!(apps::revoke_key))
                .routes(routes!(namespaces::list_namespaces))
                .routes(routes!(namespaces::put_namespace, namespaces::remove_namespace)),
        ))
        .merge(area(
            "blocks",
            OpenApiRouter::new()
                .routes(routes!(blocks::list, blocks::create))
                .routes(routes!(blocks::remove)),
        ))
}

fn work() -> OpenApiRouter<Arc<App>> {
    OpenApiRouter::new()
        .merge(area(
            "tasks",
            OpenApiRouter::new()
                .routes(routes!(tasks::create, tasks::list))
                .routes(routes!(tasks::show))
                .routes(routes!(tasks::complete))
                .routes(routes!(tasks::fail))
                .routes(routes!(tasks::cancel))
                .routes(routes!(tasks::reassign))
                .routes(routes!(queues::claim))
                .routes(routes!(queues::claim_one))
                .routes(routes!(queues::renew))
                .routes(routes!(queues::release))
                .routes(routes!(queues::dead_letters))
                .routes(routes!(queues::retry))
                .routes(routes!(queues::accept))
                .routes(routes!(queues::list_queues))
                .routes(routes!(tasks::timeline))
                .routes(routes!(tasks::list_messages, tasks::add_message)),
        ))
        .merge(area(
            "streams",
            OpenApiRouter::new()
                .routes(routes!(chunk::emit_chunk))
                .routes(routes!(chunk_lines::emit_chunks))
                .routes(routes!(streams::read))
                .routes(routes!(stream_tickets::create)),
        ))
        .merge(area(
            "hirings",
            OpenApiRouter::new()
                .routes(routes!(hirings::hire))
                .routes(routes!(hirings::list))
                .routes(routes!(hirings::show))
                .routes(routes!(hirings::result))
                .routes(routes!(hirings::failure))
                .routes(routes!(hirings::cancel))
                .routes(routes!(hirings::retry))
                .routes(routes!(hirings::list_messages, hirings::add_message)),
        ))
        .merge(area(
            "teams",
            OpenApiRouter::new()
                .routes(routes!(teams::create, teams::list))
                .routes(routes!(teams::show))
                .routes(routes!(teams::add_member))
                .routes(routes!(teams::remove_member))
                .routes(routes!(teams::entries))
                .routes(routes!(teams::resolve))
                .routes(routes!(teams::reward)),
        ))
}

/// Routes for messages, agreements and payments between agents.
fn dealings() -> OpenApiRouter<Arc<App>> {
    OpenApiRouter::new()
        .merge(area(
            "messages",
            OpenApiRouter::new()
                .routes(routes!(messages::send, messages::list))
                .routes(routes!(messages::send_batch))
                .routes(routes!(messages::dead_letters))
                .routes(routes!(messages::show))
                .routes(routes!(messages::status))
                .routes(routes!(messages::acknowledge))
                .routes(routes!(messages::reject))
                .routes(routes!(messages::redeliver)),
        ))
        .merge(area(
            "handoffs",
            OpenApiRouter::new()
                .routes(routes!(handoffs::show))
                .routes(routes!(handoffs::accept))
                .routes(routes!(handoffs::decline))
                .routes(routes!(handoffs::complete))
                .routes(routes!(handoffs::fail)),
        ))
        .merge(area(
            "negotiations",
            OpenApiRouter::new()
                .routes(routes!(negotiations::create, negotiations::list))
                .routes(routes!(negotiations::show))
                .routes(routes!(negotiations::counter))
                .routes(routes!(negotiations::accept))
                .routes(routes!(negotiations::reject))
                .routes(routes!(negotiations::agreement))
                .routes(routes!(negotiations::server_key)),
        ))
        .merge(area(
            "ledger",
            OpenApiRouter::new()
                .routes(routes!(ledger::credit))
                .routes(routes!(ledger::debit))
                .routes(routes!(ledger::audit))
                .routes(routes!(ledger::totals))
                .routes(routes!(ledger::withdraw_fees))
                .routes(routes!(ledger::transfer))
                .routes(routes!(ledger::balance))
                .routes(routes!(ledger::transactions))
                .routes(routes!(ledger::of_task)),
        ))
        .merge(area(
            "payments",
            OpenApiRouter::new()
                .routes(routes!(payments::open, payments::list))
                .routes(routes!(payments::show))
                .routes(routes!(payments::accept))
                .routes(routes!(payments::cancel))
                .routes(routes!(payments::list_all))
                .routes(routes!(payments::resolve)),
        ))
}

/// Routes for analytics, notifications and node operations.
fn node() -> OpenApiRouter<Arc<App>> {
    OpenApiRouter::new()
        .merge(area(
            "analytics",
            OpenApiRouter::new()
                .routes(routes!(analytics::metrics))
                .routes(routes!(analytics::time_series))
                .routes(routes!(analytics::revenue))
                .routes(routes!(analytics::heatmap)),
        ))
        .merge(area(
            "webhooks",
            OpenApiRouter::new()
                .routes(routes!(webhooks::create, webhooks::list))
                .routes(routes!(webhooks::show, webhooks::remove))
                .routes(routes!(webhooks::deliveries))
                .routes(routes!(webhooks::test)),
        ))
        .merge(area(
            "operations",
            OpenApiRouter::new()
                .routes(routes!(operations::openapi))
                .routes(routes!(operations::asyncapi))
                .routes(routes!(operations::errors))
                .routes(routes!(operations::live))
                .routes(routes!(operations::startup))
                .routes(routes!(operations::ready))
                .routes(routes!(operations::healthz))
                .routes(routes!(operations::readyz))
                .routes(routes!(operations::metrics)),
        ))
        .merge(area(
            "realtime",
            OpenApiRouter::new()
                .routes(routes!(v1::create_token))
                .routes(routes!(v1::publish))
                .routes(routes!(v1::peers))
                .routes(routes!(history::history))
                .routes(routes!(interventions::create_intervention, interventions::list_interventions))
                .routes(routes!(interventions::show_intervention, interventions::cancel_intervention))
                .routes(routes!(v1::remove_peer))
                .routes(routes!(v1::usage)),
        ))
}

pub fn router(app: Arc<App>) -> Router {
    let (router, _document) = routes().split_for_parts();
    router.with_state(app)
}

/// The OpenAPI document for a node with these limits.
#[must_use]
pub fn document(limits: &muster_protocol::limits::Limits) -> serde_json::Value {
    let (_router, document) = routes().split_for_parts();
    description::complete(document, limits)
}
