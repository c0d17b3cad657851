//! The REST API, with one module or folder per subject. This file lists all routes. Each handler
//! carries the documentation from which the OpenAPI document is generated, and the router is built
//! from the same list, so no route is undocumented.
//!
//! [`common`] has the request parsing, response types and idempotency handling that all subjects
//! share. [`description`] completes the OpenAPI document.
//!
//! The constants below describe what a route needs from the HTTP layer, such as the credentials
//! that it accepts, its body limit, and how repeated requests are deduplicated.
//!
//! Routes are grouped into named *areas*, and each area becomes a tag in the OpenAPI document.

pub mod accounts;
pub mod admin;
pub mod agents;
pub mod common;
pub mod conversations;
pub mod description;
mod files;
pub mod messages;
pub mod money;
pub mod operations;
pub mod queues;
pub mod realtime;
pub mod rules;
mod schedules;
pub mod streams;
pub mod tasks;
pub mod usage;
pub mod webhooks;

use self::accounts::{auth, erasure, keys};
use self::admin::{actions, agent_classes, instances, map, report, staff_tokens};
use self::agents::{analytics, blocks, discovery};
use self::conversations::states;
use self::messages::{handoffs, teams};
use self::money::{ledger, negotiations, payments, refunds};
use self::realtime::{apps, history, interventions, namespaces, rest as v1, sending, tokens};
use self::schedules::delegation;
use self::streams::{chunk, chunk_lines, tickets};
use self::tasks::{bulk, cleanups, events, hirings, questions, steps};
use crate::http::endpoint::endpoints;
use crate::http::route_options::{
    AcceptedCredential, BodyLimit, EndingRoute, ErrorFormat, IdempotencyMode, OutputTarget,
    RequestDuration, RouteOptions,
};
use crate::http::routes::Routes;

const API: RouteOptions = RouteOptions::API;
const REPEATABLE: RouteOptions = API.repeatable();
const ALLOWS_OPERATOR: RouteOptions = RouteOptions {
    credential: AcceptedCredential::AccountOrOperator,
    ..API
};
const ALLOWS_OPERATOR_DELETE: RouteOptions = RouteOptions {
    credential: AcceptedCredential::AccountOrDeletingOperator,
    ..API
};
const ALLOWS_END_USER: RouteOptions = RouteOptions {
    credential: AcceptedCredential::AccountOrEndUser,
    ..API
};
const EVENT_STREAM: RouteOptions = RouteOptions {
    error_format: ErrorFormat::EventStream,
    ..ALLOWS_END_USER
};
/// The route options for creating a task. If a client repeats a request with the same idempotency
/// key, the client normally gets the stored response to the first request. That response includes
/// the task's input, so it may have been too large to store. In that case, the handler runs again
/// and returns the existing task.
const NEW_TASK: RouteOptions = RouteOptions {
    idempotency: IdempotencyMode::StoredOrRunAgain(tasks::has_parent_task),
    ..REPEATABLE
};
/// The options for the routes with which a worker takes tasks from a queue. A worker that repeats a
/// request must get the same tasks again, so the response is stored however large it is. Its size
/// is still bounded, because a response contains at most ten tasks.
const CLAIM: RouteOptions = RouteOptions {
    idempotency: IdempotencyMode::StoredAtAnySize,
    ..API
};
// For delivering a task's output. If the request is rejected, the error is recorded on the task.
const TASK_OUTPUT: RouteOptions = RouteOptions {
    output_target: Some(OutputTarget::TaskInPath),
    ..API
};
const TURN_STATE: RouteOptions = RouteOptions {
    body: BodyLimit::State,
    idempotency: IdempotencyMode::None,
    ..API
};
/// For routes that deliver a task's output, but whose path does not contain the task's id.
const INDIRECT_TASK_OUTPUT: RouteOptions = RouteOptions {
    output_target: Some(OutputTarget::AnyClaimedTask),
    ..API
};
/// The options for sending an event to a task. The router does not deduplicate these requests,
/// because each task stores the idempotency keys of the events that it has received.
const TASK_EVENTS: RouteOptions = RouteOptions {
    idempotency: IdempotencyMode::ByHandler,
    ..ALLOWS_OPERATOR
};
const CALLBACK_URL: RouteOptions = RouteOptions {
    idempotency: IdempotencyMode::None,
    ..API
};
// For another service's callback to a task. The body stays unmodified, since it may be signed.
const CALLBACK: RouteOptions = RouteOptions {
    body: BodyLimit::AsSent,
    has_undocumented_input: true,
    ..CALLBACK_URL
};
// For requests that may wait for an agent. They take no permit for database access, so that the
// wait does not block other requests.
const WAITS_FOR_AGENT: RouteOptions = RouteOptions {
    duration: RequestDuration::ShortWithoutPermit,
    ..API
};
const PROBE: RouteOptions = RouteOptions {
    is_probe: true,
    ..RouteOptions::PLAIN
};
const REALTIME: RouteOptions = RouteOptions {
    credential: AcceptedCredential::AppKey,
    idempotency: IdempotencyMode::ByHandler,
    error_format: ErrorFormat::Realtime,
    ..API
};

pub fn routes(routes: Routes) -> Routes {
    let routes = account_routes(routes);
    let routes = task_routes(routes);
    let routes = collaboration_routes(routes);
    let routes = file_routes(routes);
    let routes = schedule_routes(routes);
    let routes = message_and_money_routes(routes);
    node_routes(routes)
}

/// Adds the routes for administration, agents, credentials and apps.
fn account_routes(routes: Routes) -> Routes {
    admin::lists::routes(routes.current_area("admin", API))
        .endpoint(endpoints!(report::explain_task))
        .endpoint_with(endpoints!(actions::cancel_task), REPEATABLE)
        .endpoint_with(endpoints!(actions::answer_task), REPEATABLE)
        .endpoint_with(endpoints!(actions::retry_task), REPEATABLE)
        .endpoint(endpoints!(actions::reassign_task))
        .endpoint(endpoints!(actions::release_task))
        .endpoint(endpoints!(actions::redeliver_message))
        .endpoint(endpoints!(actions::disconnect))
        .endpoint(endpoints!(
            actions::show_schedule_by_id,
            actions::pause_schedule_by_id,
            actions::remove_schedule_by_id
        ))
        .endpoint(endpoints!(actions::run_schedule_by_id))
        .endpoint(endpoints!(
            instances::show_instance,
            instances::remove_instance
        ))
        .endpoint(endpoints!(instances::instance_database))
        .endpoint(endpoints!(map::fleet_map))
        .endpoint(endpoints!(admin::create_user, admin::list_users))
        .endpoint(endpoints!(admin::set_user_status))
        .endpoint(endpoints!(erasure::remove_user))
        .endpoint(endpoints!(admin::create_token, admin::list_tokens))
        .endpoint_with(
            endpoints!(admin::revoke_token),
            RouteOptions {
                has_undocumented_input: true,
                ..API
            },
        )
        .endpoint(endpoints!(
            staff_tokens::create_staff_token,
            staff_tokens::list_staff_tokens
        ))
        .endpoint(endpoints!(staff_tokens::revoke_staff_token))
        .endpoint(endpoints!(staff_tokens::list_staff_keys))
        .endpoint(endpoints!(admin::set_agent_status))
        .endpoint(endpoints!(
            agent_classes::show_agent_class,
            agent_classes::assign_agent_class,
            agent_classes::remove_agent_class
        ))
        .endpoint(endpoints!(admin::crash_stream))
        .endpoint(endpoints!(admin::move_clock))
        .endpoint(endpoints!(analytics::all_metrics))
        .endpoint(endpoints!(analytics::all_revenue))
        .endpoint(endpoints!(admin::show_cluster))
        .current_area("agents", API)
        .endpoint(endpoints!(agents::register))
        .endpoint(endpoints!(agents::create, agents::list))
        .endpoint(endpoints!(agents::assign))
        .endpoint(endpoints!(discovery::discover))
        .endpoint(endpoints!(discovery::capabilities))
        .endpoint_with(
            endpoints!(agents::show, agents::update, erasure::remove_agent),
            ALLOWS_OPERATOR_DELETE,
        )
        .endpoint(endpoints!(agents::set_public_key))
        .endpoint_with(
            endpoints!(keys::create_key, keys::list_keys),
            ALLOWS_OPERATOR,
        )
        .endpoint_with(endpoints!(keys::revoke_key), ALLOWS_OPERATOR)
        .current_area("auth", API)
        .endpoint(endpoints!(auth::authenticate))
        .endpoint(endpoints!(auth::logout))
        .endpoint(endpoints!(auth::rotate_key))
        .current_area("apps", ALLOWS_OPERATOR)
        .endpoint(endpoints!(apps::create, apps::list))
        .endpoint(endpoints!(apps::show, apps::update, apps::remove))
        .endpoint(endpoints!(apps::create_key, apps::list_keys))
        .endpoint(endpoints!(apps::revoke_key))
        .endpoint(endpoints!(namespaces::list_namespaces))
        .endpoint(endpoints!(
            namespaces::put_namespace,
            namespaces::remove_namespace
        ))
        .current_area("blocks", API)
        .endpoint(endpoints!(blocks::list, blocks::create))
        .endpoint(endpoints!(blocks::remove))
}

/// Adds the routes for tasks, their events, and the rules that limit them.
fn task_routes(routes: Routes) -> Routes {
    routes
        .current_area("tasks", API)
        .endpoint_with(endpoints!(tasks::create, tasks::list), NEW_TASK)
        .endpoint_with(
            endpoints!(tasks::show, erasure::remove_task),
            ALLOWS_OPERATOR_DELETE,
        )
        .endpoint_with(
            endpoints!(erasure::remove_external_client),
            ALLOWS_OPERATOR_DELETE,
        )
        .endpoint_with(
            endpoints!(tasks::complete),
            TASK_OUTPUT.repeatable().with_ending(EndingRoute::Task),
        )
        .endpoint_with(
            endpoints!(tasks::fail),
            TASK_OUTPUT.with_ending(EndingRoute::Task),
        )
        .endpoint_with(
            endpoints!(tasks::cancel),
            ALLOWS_END_USER.repeatable().with_ending(EndingRoute::Task),
        )
        .endpoint_with(endpoints!(tasks::answer), ALLOWS_END_USER.repeatable())
        .endpoint_with(endpoints!(conversations::history), ALLOWS_END_USER)
        .endpoint(endpoints!(tasks::reassign))
        .endpoint_with(
            endpoints!(queues::claim),
            RouteOptions {
                duration: RequestDuration::Long,
                ..CLAIM
            },
        )
        .endpoint_with(endpoints!(queues::claim_one), CLAIM)
        .endpoint_with(endpoints!(queues::renew), REPEATABLE)
        .endpoint(endpoints!(queues::release))
        .endpoint(endpoints!(queues::release_unbegun))
        .endpoint(endpoints!(queues::dead_letters))
        .endpoint_with(endpoints!(queues::retry), REPEATABLE)
        .endpoint_with(endpoints!(bulk::act_on_tasks), ALLOWS_OPERATOR)
        .endpoint_with(endpoints!(questions::list_staff_questions), ALLOWS_OPERATOR)
        .endpoint_with(endpoints!(queues::accept), REPEATABLE)
        .endpoint(endpoints!(queues::list_queues))
        .endpoint(endpoints!(tasks::timeline))
        .endpoint(endpoints!(steps::list_steps))
        .endpoint(endpoints!(steps::show_step))
        .endpoint(endpoints!(steps::logs))
        .endpoint(endpoints!(steps::records))
        .endpoint(endpoints!(steps::queued_children))
        .endpoint(endpoints!(steps::list_parked))
        .endpoint(endpoints!(steps::replay))
        .endpoint(endpoints!(steps::create_children))
        .endpoint(endpoints!(cleanups::list_cleanups, cleanups::defer_cleanup))
        .endpoint(endpoints!(cleanups::withdraw_cleanup))
        .endpoint(endpoints!(cleanups::register_undo))
        .endpoint(endpoints!(cleanups::report_stopping))
        .endpoint(endpoints!(cleanups::report_stopped))
        .endpoint(endpoints!(usage::show_task_usage, usage::report_usage))
        .endpoint(endpoints!(usage::change_budget))
        .endpoint_with(
            endpoints!(states::read_state, states::keep_state),
            TURN_STATE,
        )
        .endpoint_with(
            endpoints!(tasks::list_messages, tasks::add_message),
            ALLOWS_END_USER.repeatable(),
        )
        .current_area("events", TASK_EVENTS)
        .endpoint(endpoints!(events::send_event, events::list_events))
        .endpoint(endpoints!(events::notify))
        .endpoint_with(endpoints!(events::callback_url), CALLBACK_URL)
        .endpoint_with(endpoints!(events::call_back), CALLBACK)
        .current_area("rules", ALLOWS_OPERATOR)
        .endpoint(endpoints!(usage::sum_usage))
        .endpoint(endpoints!(rules::list_rules))
        .endpoint(endpoints!(
            rules::show_rule,
            rules::set_rule,
            rules::remove_rule
        ))
}

/// Adds the routes for conversations, streams, hirings and teams.
fn collaboration_routes(routes: Routes) -> Routes {
    routes
        .current_area("conversations", ALLOWS_END_USER)
        .endpoint_with(
            endpoints!(conversations::list),
            RouteOptions {
                duration: RequestDuration::LongWith("wait_ms"),
                ..ALLOWS_END_USER
            },
        )
        .endpoint(endpoints!(
            conversations::show,
            conversations::update,
            conversations::remove
        ))
        .endpoint_with(
            endpoints!(conversations::send, conversations::turns),
            RouteOptions {
                idempotency: IdempotencyMode::ByHandler,
                ..ALLOWS_END_USER
            },
        )
        .endpoint_with(
            endpoints!(conversations::stop),
            ALLOWS_END_USER.with_ending(EndingRoute::Conversation),
        )
        .endpoint_with(endpoints!(conversations::events), EVENT_STREAM)
        .current_area("streams", API)
        .endpoint_with(endpoints!(chunk::emit_chunk), chunk::NEEDS)
        .endpoint_with(endpoints!(chunk_lines::emit_chunks), chunk_lines::NEEDS)
        .endpoint_with(endpoints!(streams::read), EVENT_STREAM)
        .endpoint_with(endpoints!(tickets::create), ALLOWS_END_USER)
        .current_area("hirings", API)
        .endpoint_with(endpoints!(hirings::hire), WAITS_FOR_AGENT.repeatable())
        .endpoint(endpoints!(hirings::list))
        .endpoint(endpoints!(hirings::show))
        .endpoint_with(
            endpoints!(hirings::result),
            INDIRECT_TASK_OUTPUT
                .repeatable()
                .with_ending(EndingRoute::Hiring),
        )
        .endpoint_with(
            endpoints!(hirings::failure),
            INDIRECT_TASK_OUTPUT.with_ending(EndingRoute::Hiring),
        )
        .endpoint_with(
            endpoints!(hirings::cancel),
            API.repeatable().with_ending(EndingRoute::Hiring),
        )
        .endpoint_with(endpoints!(hirings::retry), WAITS_FOR_AGENT)
        .endpoint(endpoints!(hirings::list_messages, hirings::add_message))
        .current_area("teams", API)
        .endpoint_with(endpoints!(teams::create, teams::list), REPEATABLE)
        .endpoint(endpoints!(teams::show))
        .endpoint(endpoints!(teams::add_member))
        .endpoint(endpoints!(teams::remove_member))
        .endpoint(endpoints!(teams::open_vote))
        .endpoint(endpoints!(teams::cast_ballot))
        .endpoint(endpoints!(teams::entries))
        .endpoint(endpoints!(teams::resolve))
        .endpoint_with(endpoints!(teams::reward), REPEATABLE)
}

fn file_routes(routes: Routes) -> Routes {
    let without_keys = RouteOptions {
        idempotency: IdempotencyMode::None,
        ..ALLOWS_END_USER
    };
    routes
        .current_area("files", without_keys)
        .endpoint_with(
            endpoints!(files::upload_file),
            RouteOptions {
                body: BodyLimit::Raw,
                duration: RequestDuration::Long,
                ..without_keys
            },
        )
        // A download may have to wait for object storage. It takes no permit for store access, so
        // that it does not delay the same user's other requests.
        .endpoint_with(
            endpoints!(files::download_file, files::remove_file),
            RouteOptions {
                duration: RequestDuration::ShortWithoutPermit,
                ..without_keys
            },
        )
        .endpoint_with(
            endpoints!(files::show_file_charset),
            RouteOptions {
                duration: RequestDuration::ShortWithoutPermit,
                ..without_keys
            },
        )
        .endpoint_with(endpoints!(files::download_signed_file), RouteOptions::PLAIN)
        .endpoint(endpoints!(files::show_file))
        .endpoint(endpoints!(files::sign_file_url))
        // End users may not list a task's files, because the list would include files that the
        // app's backend has hidden from them.
        .endpoint_with(endpoints!(files::list_task_files), API)
}

/// Adds the routes for schedules. Also adds the routes with which a running task posts a turn to
/// its conversation, or sets the conversation's title.
fn schedule_routes(routes: Routes) -> Routes {
    routes
        .current_area("schedules", API)
        .endpoint(endpoints!(schedules::list_schedules))
        .endpoint(endpoints!(
            schedules::show_schedule,
            schedules::set_schedule,
            schedules::pause_schedule,
            schedules::remove_schedule
        ))
        .endpoint_with(endpoints!(schedules::run_schedule), REPEATABLE)
        .endpoint(endpoints!(delegation::list_task_schedules))
        .endpoint(endpoints!(
            delegation::set_task_schedule,
            delegation::remove_task_schedule
        ))
        .endpoint(endpoints!(delegation::post_turn))
        .endpoint(endpoints!(delegation::set_title))
}

/// Routes for messages, agreements and payments between agents.
fn message_and_money_routes(routes: Routes) -> Routes {
    routes
        .current_area("messages", API)
        .endpoint_with(endpoints!(messages::send, messages::list), messages::NEEDS)
        .endpoint(endpoints!(messages::send_batch))
        .endpoint(endpoints!(messages::dead_letters))
        .endpoint(endpoints!(messages::show))
        .endpoint(endpoints!(messages::status))
        .endpoint_with(endpoints!(messages::acknowledge), REPEATABLE)
        .endpoint(endpoints!(messages::reject))
        .endpoint(endpoints!(messages::redeliver))
        .current_area("handoffs", API)
        .endpoint(endpoints!(handoffs::show))
        .endpoint(endpoints!(handoffs::accept))
        .endpoint_with(
            endpoints!(handoffs::decline),
            API.with_ending(EndingRoute::Handoff),
        )
        .endpoint_with(
            endpoints!(handoffs::complete),
            INDIRECT_TASK_OUTPUT
                .repeatable()
                .with_ending(EndingRoute::Handoff),
        )
        .endpoint_with(
            endpoints!(handoffs::fail),
            INDIRECT_TASK_OUTPUT.with_ending(EndingRoute::Handoff),
        )
        .current_area("negotiations", API)
        .endpoint_with(
            endpoints!(negotiations::create, negotiations::list),
            REPEATABLE,
        )
        .endpoint(endpoints!(negotiations::show))
        .endpoint(endpoints!(negotiations::counter))
        .endpoint_with(endpoints!(negotiations::accept), REPEATABLE)
        .endpoint_with(endpoints!(negotiations::reject), REPEATABLE)
        .endpoint(endpoints!(negotiations::agreement))
        .endpoint(endpoints!(negotiations::agreement_status))
        .endpoint(endpoints!(negotiations::withdraw_agreement))
        .endpoint(endpoints!(negotiations::server_key))
        .current_area("ledger", API)
        .endpoint_with(endpoints!(ledger::credit), REPEATABLE)
        .endpoint_with(endpoints!(ledger::debit), REPEATABLE)
        .endpoint(endpoints!(ledger::audit))
        .endpoint(endpoints!(ledger::release_stranded))
        .endpoint(endpoints!(ledger::totals))
        .endpoint_with(endpoints!(ledger::withdraw_fees), REPEATABLE)
        .endpoint_with(endpoints!(ledger::transfer), REPEATABLE)
        .endpoint(endpoints!(ledger::balance))
        .endpoint(endpoints!(ledger::transactions))
        .endpoint(endpoints!(ledger::of_task))
        .endpoint_with(endpoints!(refunds::refund_task), REPEATABLE)
        .endpoint(endpoints!(refunds::dispute_task))
        .endpoint(endpoints!(refunds::withdraw_task_dispute))
        .endpoint(endpoints!(refunds::resolve_task_dispute))
        .current_area("payments", API)
        .endpoint_with(endpoints!(payments::open, payments::list), REPEATABLE)
        .endpoint(endpoints!(payments::show))
        .endpoint_with(endpoints!(payments::accept), REPEATABLE)
        .endpoint_with(endpoints!(payments::cancel), REPEATABLE)
        .endpoint(endpoints!(payments::list_all))
        .endpoint_with(endpoints!(payments::resolve), REPEATABLE)
}

/// Adds the routes for analytics, webhooks, node operations and the realtime API.
fn node_routes(routes: Routes) -> Routes {
    routes
        .current_area("analytics", API)
        .endpoint(endpoints!(analytics::metrics))
        .endpoint(endpoints!(analytics::time_series))
        .endpoint(endpoints!(analytics::revenue))
        .endpoint(endpoints!(analytics::heatmap))
        .endpoint(endpoints!(analytics::benchmarks))
        .current_area("webhooks", API)
        .endpoint(endpoints!(webhooks::create, webhooks::list))
        .endpoint(endpoints!(webhooks::show, webhooks::remove))
        .endpoint(endpoints!(webhooks::deliveries))
        .endpoint(endpoints!(webhooks::enable))
        .endpoint(endpoints!(webhooks::test))
        .current_area("operations", API)
        .endpoint(endpoints!(operations::openapi))
        .endpoint(endpoints!(operations::asyncapi))
        .endpoint(endpoints!(operations::errors))
        .endpoint_with(endpoints!(operations::version), PROBE)
        .endpoint_with(endpoints!(operations::live), PROBE)
        .endpoint_with(endpoints!(operations::startup), PROBE)
        .endpoint_with(endpoints!(operations::ready), PROBE)
        .endpoint_with(endpoints!(operations::healthz), PROBE)
        .endpoint_with(endpoints!(operations::readyz), PROBE)
        .endpoint_with(endpoints!(operations::metrics), RouteOptions::PLAIN)
        .current_area("realtime", RouteOptions::SOCKET)
        .raw(realtime::PATH, realtime::connect)
        .raw(realtime::LISTEN_PATH, realtime::connect)
        .current_area("realtime", REALTIME)
        .endpoint(endpoints!(tokens::create_token))
        .endpoint(endpoints!(v1::publish))
        .endpoint(endpoints!(v1::peers))
        .endpoint(endpoints!(history::history))
        .endpoint(endpoints!(
            interventions::create_intervention,
            interventions::list_interventions
        ))
        .endpoint_with(
            endpoints!(
                interventions::show_intervention,
                interventions::cancel_intervention
            ),
            RouteOptions {
                duration: RequestDuration::LongWith("wait_ms"),
                ..REALTIME
            },
        )
        .endpoint(endpoints!(sending::send_to_peer))
        .endpoint(endpoints!(v1::remove_peer))
        .endpoint(endpoints!(v1::usage))
        .fallback_below(realtime::PATH)
}

/// The OpenAPI document for a node with these limits.
#[must_use]
pub fn document(limits: &muster_protocol::limits::Limits) -> serde_json::Value {
    description::complete(&routes(Routes::default()), limits)
}

#[cfg(test)]
mod tests {
    use super::*;

    pub(super) fn needs(path: &str) -> RouteOptions {
        routes(Routes::default())
            .by_path
            .get(path)
            .map_or(RouteOptions::PLAIN, |route| route.options)
    }
}
