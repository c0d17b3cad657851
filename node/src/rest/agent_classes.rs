//! The operator's view of the classes of hosted agents.

use muster_actors::ports::store::AgentClass;
use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::base::ids::UserId;
use muster_protocol::hosted::frame::Access;
use muster_protocol::hosted::names;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::extract::{Body, Id, Operator, State};
use super::views::{Envelope, Refusals, Removed};
use crate::app::App;
use crate::http::answer::{Answer, Handled};

/// A class of hosted agents.
#[derive(Serialize, ToSchema)]
pub struct AgentClassView {
    /// The class name as it appears in URLs.
    class: String,
    /// A user, or an agent without an owner.
    owner_id: UserId,
    /// The access rule that its hosts declare, or a stricter one kept from its former owner.
    access: Access,
    /// Instances that are awake or have stored something.
    instances: u64,
    /// Connected hosts that serve it.
    hosts: usize,
}

/// To whom a class is given.
#[derive(Deserialize, ToSchema)]
pub struct AgentClassOwner {
    /// A user or an agent; an agent of a user stands for that user.
    owner_id: UserId,
    /// Whether the instances of a former owner stay behind the access rule that they had, however open the new owner's
    /// code is. Default: true.
    keep_access: Option<bool>,
}

fn shown(app: &App, class: &AgentClass) -> Handled {
    Answer::ok(&AgentClassView {
        class: class.name.to_string(),
        owner_id: UserId::from_bytes(class.owner),
        access: app.hosted.offers.access(class),
        instances: class.instances,
        hosts: app.hosted.offers.count_hosts(&class.name),
    })
}

/// Shows a class of hosted agents.
#[utoipa::path(get, path = "/api/v1/admin/agent-classes/{class}",
    params(("class" = String, Path, description = "As in code or in addresses: `ChatAgent` or `chat-agent`.")),
    responses((status = 200, body = Envelope<AgentClassView>), Refusals))]
pub async fn show_agent_class(app: State, _: Operator, Id(name): Id<String>) -> Handled {
    let name = names::class(&name).ok_or(ErrorCode::NotFound)?;
    shown(&app, &app.hosted.classes.get_stored(name).await?.ok_or(ErrorCode::NotFound)?)
}

/// Reserves a class of hosted agents for an owner, or transfers it with its instances' state and databases. A transfer
/// takes three seconds, disconnects the class's hosts and clients, and deletes its timers.
#[utoipa::path(put, path = "/api/v1/admin/agent-classes/{class}", request_body = AgentClassOwner,
    params(("class" = String, Path, description = "As in code or in addresses: `ChatAgent` or `chat-agent`.")),
    responses((status = 200, body = Envelope<AgentClassView>), Refusals))]
pub async fn assign_agent_class(
    app: State,
    _: Operator,
    Id(name): Id<String>,
    Body(new): Body<AgentClassOwner>,
) -> Handled {
    let name = names::class(&name)
        .ok_or_else(|| Refusal::field(ErrorCode::InvalidPayload, "class", names::CLASS_RULE))?;
    let class = app.hosted.classes.assign(name, new.owner_id, new.keep_access.unwrap_or(true)).await?;
    shown(&app, &class)
}

/// Deletes a class of hosted agents with all its instances, and disconnects its hosts and clients. The next host to
/// declare the name gets it.
#[utoipa::path(delete, path = "/api/v1/admin/agent-classes/{class}",
    params(("class" = String, Path, description = "As in code or in addresses: `ChatAgent` or `chat-agent`.")),
    responses((status = 200, body = Envelope<Removed>), Refusals))]
pub async fn remove_agent_class(app: State, _: Operator, Id(name): Id<String>) -> Handled {
    app.hosted.classes.delete(names::class(&name).ok_or(ErrorCode::NotFound)?).await?;
    Answer::ok(&Removed { removed: true })
}
