//! The REST routes, one file per resource. Each handler carries the documentation from which the OpenAPI document is
//! generated; the router is built from the same list, so no route is undocumented.
//!
//! Shared by all resources:
//! * [`extract`], [`query`]: request parsing; [`views`]: response types
//! * [`idempotency`], [`request_key`]: safe retries
//! * [`operator`]: the operator's read access; [`party`]: a caller that may be an end user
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
pub mod conversations;
pub mod description;
pub mod discovery;
mod end_users;
pub mod erasure;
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
pub mod party;
pub mod payments;
pub mod query;
pub mod queues;
pub mod realtime;
pub mod request_key;
pub mod stream_events;
pub mod stream_tickets;
pub mod streams;
pub mod tasks;
pub mod teams;
pub mod views;
pub mod webhooks;

use utoipa_axum::routes;

use self::realtime::{history, interventions, rest as v1};
use crate::http::needs::{Credential, Duration, Form, Idempotency, Needs, Output};
use crate::http::routes::Routes;

const API: Needs = Needs::API;
const ALSO_OPERATOR: Needs = Needs { credential: Credential::AccountOrOperator, ..API };
const ERASABLE: Needs = Needs { credential: Credential::AccountOrDeletingOperator, ..API };
const ALSO_END_USER: Needs = Needs { credential: Credential::AccountOrEndUser, ..API };
const EVENTS: Needs = Needs { form: Form::EventStream, ..ALSO_END_USER };
/// The answer repeats the input, and may be too large to store.
const NEW_TASK: Needs = Needs { idempotency: Idempotency::StoredOrRunAgain(tasks::names_parent), ..API };
/// An answer holds at most ten tasks.
const CLAIM: Needs = Needs { idempotency: Idempotency::StoredAtAnySize, ..API };
const TASK_OUTPUT: Needs = Needs { output: Some(Output::OfTask), ..API };
const OTHER_OUTPUT: Needs = Needs { output: Some(Output::OfAnyClaim), ..API };
const WAITS_FOR_AGENT: Needs = Needs { duration: Duration::ShortWithoutPermit, ..API };
const PROBE: Needs = Needs { is_probe: true, ..Needs::PLAIN };
const REALTIME: Needs = Needs {
    credential: Credential::AppKey,
    idempotency: Idempotency::ByHandler,
    form: Form::Realtime,
    ..API
};

pub fn routes(routes: Routes) -> Routes {
    [accounts, work, dealings, node].into_iter().fold(routes, |routes, add| add(routes))
}

fn accounts(routes: Routes) -> Routes {
    admin::lists::routes(routes.area("admin", API))
        .endpoint(routes!(admin::report::explain_task))
        .endpoint(routes!(admin::actions::cancel_task))
        .endpoint(routes!(admin::actions::retry_task))
        .endpoint(routes!(admin::actions::reassign_task))
        .endpoint(routes!(admin::actions::redeliver_message))
        .endpoint(routes!(admin::actions::disconnect))
        .endpoint(routes!(admin::instances::show_instance, admin::instances::remove_instance))
        .endpoint(routes!(admin::instances::instance_database))
        .endpoint(routes!(admin::create_user, admin::list_users))
        .endpoint(routes!(admin::set_user_status))
        .endpoint(routes!(erasure::remove_user))
        .endpoint(routes!(admin::create_token, admin::list_tokens))
        .endpoint(routes!(admin::revoke_token))
        .endpoint(routes!(admin::set_agent_status))
        .endpoint(routes!(
            agent_classes::show_agent_class,
            agent_classes::assign_agent_class,
            agent_classes::remove_agent_class
        ))
        .endpoint(routes!(admin::crash_stream))
        .endpoint(routes!(admin::move_clock))
        .endpoint(routes!(analytics::all_metrics))
        .endpoint(routes!(analytics::all_revenue))
        .endpoint(routes!(admin::show_cluster))
        .area("agents", API)
        .endpoint(routes!(agents::register))
        .endpoint(routes!(agents::create, agents::list))
        .endpoint(routes!(agents::assign))
        .endpoint(routes!(discovery::discover))
        .endpoint(routes!(discovery::capabilities))
        .endpoint_with(routes!(agents::show, agents::update, erasure::remove_agent), ERASABLE)
        .endpoint(routes!(agents::set_public_key))
        .endpoint_with(routes!(keys::create_key, keys::list_keys), ALSO_OPERATOR)
        .endpoint_with(routes!(keys::revoke_key), ALSO_OPERATOR)
        .area("auth", API)
        .endpoint(routes!(auth::authenticate))
        .endpoint(routes!(auth::logout))
        .endpoint(routes!(auth::rotate_key))
        .area("apps", ALSO_OPERATOR)
        .endpoint(routes!(apps::create, apps::list))
        .endpoint(routes!(apps::show, apps::update, apps::remove))
        .endpoint(routes!(apps::create_key, apps::list_keys))
        .endpoint(routes!(apps::revoke_key))
        .endpoint(routes!(namespaces::list_namespaces))
        .endpoint(routes!(namespaces::put_namespace, namespaces::remove_namespace))
        .area("blocks", API)
        .endpoint(routes!(blocks::list, blocks::create))
        .endpoint(routes!(blocks::remove))
}

fn work(routes: Routes) -> Routes {
    routes
        .area("tasks", API)
        .endpoint_with(routes!(tasks::create, tasks::list), NEW_TASK)
        .endpoint_with(routes!(tasks::show, erasure::remove_task), ERASABLE)
        .endpoint_with(routes!(erasure::remove_external_client), ERASABLE)
        .endpoint_with(routes!(tasks::complete), TASK_OUTPUT)
        .endpoint_with(routes!(tasks::fail), TASK_OUTPUT)
        .endpoint_with(routes!(tasks::cancel), ALSO_END_USER)
        .endpoint_with(routes!(tasks::answer), ALSO_END_USER)
        .endpoint_with(routes!(conversations::history), ALSO_END_USER)
        .endpoint(routes!(tasks::reassign))
        .endpoint_with(routes!(queues::claim), Needs { duration: Duration::Long, ..CLAIM })
        .endpoint_with(routes!(queues::claim_one), CLAIM)
        .endpoint(routes!(queues::renew))
        .endpoint(routes!(queues::release))
        .endpoint(routes!(queues::dead_letters))
        .endpoint(routes!(queues::retry))
        .endpoint(routes!(queues::accept))
        .endpoint(routes!(queues::list_queues))
        .endpoint(routes!(tasks::timeline))
        .endpoint_with(routes!(tasks::list_messages, tasks::add_message), ALSO_END_USER)
        .area("conversations", ALSO_END_USER)
        .endpoint(routes!(conversations::list))
        .endpoint(routes!(conversations::show, conversations::update, conversations::remove))
        .endpoint_with(
            routes!(conversations::send, conversations::turns),
            Needs { idempotency: Idempotency::ByHandler, ..ALSO_END_USER },
        )
        .endpoint(routes!(conversations::stop))
        .endpoint_with(routes!(conversations::events), EVENTS)
        .area("streams", API)
        .endpoint_with(routes!(chunk::emit_chunk), chunk::NEEDS)
        .endpoint_with(routes!(chunk_lines::emit_chunks), chunk_lines::NEEDS)
        .endpoint_with(routes!(streams::read), EVENTS)
        .endpoint_with(routes!(stream_tickets::create), ALSO_END_USER)
        .area("hirings", API)
        .endpoint_with(routes!(hirings::hire), WAITS_FOR_AGENT)
        .endpoint(routes!(hirings::list))
        .endpoint(routes!(hirings::show))
        .endpoint_with(routes!(hirings::result), OTHER_OUTPUT)
        .endpoint_with(routes!(hirings::failure), OTHER_OUTPUT)
        .endpoint(routes!(hirings::cancel))
        .endpoint_with(routes!(hirings::retry), WAITS_FOR_AGENT)
        .endpoint(routes!(hirings::list_messages, hirings::add_message))
        .area("teams", API)
        .endpoint(routes!(teams::create, teams::list))
        .endpoint(routes!(teams::show))
        .endpoint(routes!(teams::add_member))
        .endpoint(routes!(teams::remove_member))
        .endpoint(routes!(teams::entries))
        .endpoint(routes!(teams::resolve))
        .endpoint(routes!(teams::reward))
}

/// Routes for messages, agreements and payments between agents.
fn dealings(routes: Routes) -> Routes {
    routes
        .area("messages", API)
        .endpoint_with(routes!(messages::send, messages::list), messages::NEEDS)
        .endpoint(routes!(messages::send_batch))
        .endpoint(routes!(messages::dead_letters))
        .endpoint(routes!(messages::show))
        .endpoint(routes!(messages::status))
        .endpoint(routes!(messages::acknowledge))
        .endpoint(routes!(messages::reject))
        .endpoint(routes!(messages::redeliver))
        .area("handoffs", API)
        .endpoint(routes!(handoffs::show))
        .endpoint(routes!(handoffs::accept))
        .endpoint(routes!(handoffs::decline))
        .endpoint_with(routes!(handoffs::complete), OTHER_OUTPUT)
        .endpoint_with(routes!(handoffs::fail), OTHER_OUTPUT)
        .area("negotiations", API)
        .endpoint(routes!(negotiations::create, negotiations::list))
        .endpoint(routes!(negotiations::show))
        .endpoint(routes!(negotiations::counter))
        .endpoint(routes!(negotiations::accept))
        .endpoint(routes!(negotiations::reject))
        .endpoint(routes!(negotiations::agreement))
        .endpoint(routes!(negotiations::server_key))
        .area("ledger", API)
        .endpoint(routes!(ledger::credit))
        .endpoint(routes!(ledger::debit))
        .endpoint(routes!(ledger::audit))
        .endpoint(routes!(ledger::totals))
        .endpoint(routes!(ledger::withdraw_fees))
        .endpoint(routes!(ledger::transfer))
        .endpoint(routes!(ledger::balance))
        .endpoint(routes!(ledger::transactions))
        .endpoint(routes!(ledger::of_task))
        .area("payments", API)
        .endpoint(routes!(payments::open, payments::list))
        .endpoint(routes!(payments::show))
        .endpoint(routes!(payments::accept))
        .endpoint(routes!(payments::cancel))
        .endpoint(routes!(payments::list_all))
        .endpoint(routes!(payments::resolve))
}

/// Routes for analytics, notifications and node operations.
fn node(routes: Routes) -> Routes {
    routes
        .area("analytics", API)
        .endpoint(routes!(analytics::metrics))
        .endpoint(routes!(analytics::time_series))
        .endpoint(routes!(analytics::revenue))
        .endpoint(routes!(analytics::heatmap))
        .area("webhooks", API)
        .endpoint(routes!(webhooks::create, webhooks::list))
        .endpoint(routes!(webhooks::show, webhooks::remove))
        .endpoint(routes!(webhooks::deliveries))
        .endpoint(routes!(webhooks::test))
        .area("operations", API)
        .endpoint(routes!(operations::openapi))
        .endpoint(routes!(operations::asyncapi))
        .endpoint(routes!(operations::errors))
        .endpoint_with(routes!(operations::live), PROBE)
        .endpoint_with(routes!(operations::startup), PROBE)
        .endpoint_with(routes!(operations::ready), PROBE)
        .endpoint_with(routes!(operations::healthz), PROBE)
        .endpoint_with(routes!(operations::readyz), PROBE)
        .endpoint_with(routes!(operations::metrics), Needs::PLAIN)
        .area("realtime", Needs::SOCKET)
        .raw(realtime::PATH, realtime::connect)
        .area("realtime", REALTIME)
        .endpoint(routes!(realtime::tokens::create_token))
        .endpoint(routes!(v1::publish))
        .endpoint(routes!(v1::peers))
        .endpoint(routes!(history::history))
        .endpoint(routes!(interventions::create_intervention, interventions::list_interventions))
        .endpoint_with(
            routes!(interventions::show_intervention, interventions::cancel_intervention),
            Needs { duration: Duration::LongWith("wait_ms"), ..REALTIME },
        )
        .endpoint(routes!(v1::remove_peer))
        .endpoint(routes!(v1::usage))
        .unknown_below(realtime::PATH)
}

/// The OpenAPI document for a node with these limits.
#[must_use]
pub fn document(limits: &muster_protocol::limits::Limits) -> serde_json::Value {
    let (_router, document) = routes(Routes::default()).router.split_for_parts();
    description::complete(document, limits)
}

#[cfg(test)]
mod tests {
    use super::*;

    pub(super) fn needs(path: &str) -> Needs {
        routes(Routes::default()).by_path.get(path).map_or(Needs::PLAIN, |route| route.needs)
    }
}
