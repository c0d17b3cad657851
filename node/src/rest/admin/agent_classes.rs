//! The operator's endpoints for the classes of hosted agents.

use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::base::ids::UserId;
use muster_protocol::hosted::frame::Access;
use muster_protocol::hosted::names;
use muster_store::types::AgentClass;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::app::App;
use crate::http::api_response::{ApiResponse, ApiResult};
use crate::rest::common::extract::{Body, Id, Operator, State};
use crate::rest::common::views::{Envelope, ErrorResponses, RemovedResponse};

/// A class of hosted agents.
#[derive(Serialize, ToSchema)]
pub struct AgentClassView {
    /// The class name as it appears in URLs.
    class: String,
    /// A user, or an agent without an owner.
    owner_id: UserId,
    /// The rule for who may access the class, as declared by the processes that run it (its hosts).
    /// If the class was transferred and the former owner had a stricter rule, that stricter rule
    /// applies.
    access: Access,
    /// Instances that are awake or have stored something.
    instances: u64,
    /// Connected hosts that serve it.
    hosts: usize,
    /// The Cloudflare project whose data the instances hold, or `Muster's Agent`. `null` if the next
    /// host decides.
    project: Option<String>,
    /// The package of the program whose data the instances hold. `null` if the next host decides.
    package: Option<String>,
    /// Present if this request has deleted the former owner's timers, or if the class has data that
    /// the next project may be unable to read.
    #[serde(skip_serializing_if = "Option::is_none")]
    warning: Option<String>,
}

/// The new owner of a class.
#[derive(Deserialize, ToSchema)]
pub struct AgentClassOwner {
    /// The id of a user or an agent. If the agent belongs to a user, that user becomes the owner.
    owner_id: UserId,
    /// Whether existing instances keep their access rule when the new owner declares a less strict rule. Default: true.
    keep_access: Option<bool>,
}

fn class_response(app: &App, class: &AgentClass, warning: Option<String>) -> ApiResult {
    ApiResponse::ok(&AgentClassView {
        class: class.name.to_string(),
        owner_id: UserId::from_bytes(class.owner),
        access: app.hosted.offers.access(class),
        instances: class.instances,
        hosts: app.hosted.offers.count_hosts(&class.name),
        project: class.project_keys.first().map(ToString::to_string),
        package: class.package.as_ref().map(ToString::to_string),
        warning,
    })
}

/// Returns a class of hosted agents.
#[utoipa::path(get, path = "/api/v1/admin/agent-classes/{class}",
    params(("class" = String, Path, description = "The class name, as written in code (`ChatAgent`) or in URLs (`chat-agent`).")),
    responses((status = 200, body = Envelope<AgentClassView>), ErrorResponses))]
pub async fn show_agent_class(app: State, _: Operator, Id(name): Id<String>) -> ApiResult {
    let name = names::normalize_class(&name).ok_or(ErrorCode::NotFound)?;
    let class = app
        .hosted
        .classes
        .get_stored(name)
        .await?
        .ok_or(ErrorCode::NotFound)?;
    class_response(&app, &class, None)
}

/// Reserves a class of hosted agents for an owner, or transfers the class to a new owner. A
/// transfer includes the state and databases of the class's instances. It takes three seconds,
/// disconnects the class's hosts and clients, and deletes the class's timers.
///
/// Even if the owner stays the same, the next project that hosts the class gets its instances.
#[utoipa::path(put, path = "/api/v1/admin/agent-classes/{class}", request_body = AgentClassOwner,
    params(("class" = String, Path, description = "The class name, as written in code (`ChatAgent`) or in URLs (`chat-agent`).")),
    responses((status = 200, body = Envelope<AgentClassView>), ErrorResponses))]
pub async fn assign_agent_class(
    app: State,
    _: Operator,
    Id(name): Id<String>,
    Body(new): Body<AgentClassOwner>,
) -> ApiResult {
    let name = names::normalize_class(&name).ok_or_else(|| {
        Refusal::field(
            ErrorCode::InvalidPayload,
            "class",
            names::INVALID_CLASS_NAME,
        )
    })?;
    let assignment = app
        .hosted
        .classes
        .assign(name, new.owner_id, new.keep_access.unwrap_or(true))
        .await?;

    let deleted_timers = assignment.deleted_timers;
    let mut warnings = Vec::new();
    if deleted_timers > 0 {
        warnings.push(format!(
            "The former owner's timers were deleted ({deleted_timers}). The new owner's code must schedule \
             the calls that it still needs."
        ));
    }
    warnings.extend(assignment.data_warning);

    let warning = (!warnings.is_empty()).then(|| warnings.join(" "));
    class_response(&app, &assignment.class, warning)
}

/// Deletes a class of hosted agents with all its instances.
///
/// Its hosts and clients are disconnected. Any host can then register the class name.
#[utoipa::path(delete, path = "/api/v1/admin/agent-classes/{class}",
    params(("class" = String, Path, description = "The class name, as written in code (`ChatAgent`) or in URLs (`chat-agent`).")),
    responses((status = 200, body = Envelope<RemovedResponse>), ErrorResponses))]
pub async fn remove_agent_class(app: State, _: Operator, Id(name): Id<String>) -> ApiResult {
    app.hosted
        .classes
        .delete(names::normalize_class(&name).ok_or(ErrorCode::NotFound)?)
        .await?;
    ApiResponse::ok(&RemovedResponse { removed: true })
}
