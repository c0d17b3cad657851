//! Endpoints that inspect or delete one instance of a hosted agent. The caller is the operator, or
//! the owner of the instance's class.

use axum::body::Body;
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use http::header::CONTENT_TYPE;
use muster_actors::runtime::fair_semaphore::FairPermit;
use muster_protocol::admin::stored::InstanceView;
use muster_protocol::base::error_code::ErrorCode;
use muster_protocol::hosted::names::{self, InstanceKey};
use muster_protocol::limits::Tenant;

use super::administrator::Administrator;
use crate::http::api_response::{ApiRejection, ApiResponse, ApiResult};
use crate::rest::common::extract::{IdPair, State};
use crate::rest::common::views::{Envelope, ErrorResponses, RemovedResponse};

pub fn instance_key(
    IdPair(class, name): &IdPair<String, String>,
) -> Result<InstanceKey, ErrorCode> {
    let class = names::normalize_class(class).ok_or(ErrorCode::NotFound)?;
    let name = names::validate_instance(name).ok_or(ErrorCode::NotFound)?;
    Ok(InstanceKey { class, name })
}

/// Returns an instance of a hosted agent with its state and timers, without waking it.
#[utoipa::path(get, path = "/api/v1/admin/instances/{class}/{name}",
    params(("class" = String, Path, description = "The class."), ("name" = String, Path, description = "The instance.")),
    security(("operator" = []), ("bearer" = [])),
    responses((status = 200, body = Envelope<InstanceView>), ErrorResponses))]
pub async fn show_instance(
    app: State,
    administrator: Administrator,
    path: IdPair<String, String>,
) -> ApiResult {
    ApiResponse::ok(
        &app.admin
            .instance(&instance_key(&path)?, administrator.user())
            .await?,
    )
}

/// Downloads an instance's database as an SQLite file.
#[utoipa::path(get, path = "/api/v1/admin/instances/{class}/{name}/database",
    params(("class" = String, Path, description = "The class."), ("name" = String, Path, description = "The instance.")),
    security(("operator" = []), ("bearer" = [])),
    responses((status = 200, description = "The SQLite database file. It is empty if the instance has no database.", content_type = "application/vnd.sqlite3", body = String), ErrorResponses))]
pub async fn instance_database(
    app: State,
    administrator: Administrator,
    path: IdPair<String, String>,
) -> Result<Response, ApiRejection> {
    let key = instance_key(&path)?;
    let database_bytes = app
        .admin
        .instance_row(&key, administrator.user())
        .await?
        .database_bytes;
    let memory_permit = app
        .admission
        .large_bytes
        .take(
            administrator.caller().principal.tenant,
            usize::try_from(database_bytes).unwrap_or(usize::MAX),
        )
        .await?;

    let file = DatabaseDownload {
        content: app
            .admin
            .instance_database(&key, administrator.user())
            .await?,
        _memory_permit: memory_permit,
    };
    Ok((
        [(CONTENT_TYPE, "application/vnd.sqlite3")],
        Body::from(Bytes::from_owner(file)),
    )
        .into_response())
}

/// A database file that is being downloaded. Its memory stays reserved until the client has read
/// it.
struct DatabaseDownload {
    content: Vec<u8>,
    _memory_permit: FairPermit<Tenant>,
}

impl AsRef<[u8]> for DatabaseDownload {
    fn as_ref(&self) -> &[u8] {
        &self.content
    }
}

/// Deletes an instance with its state, database and timers.
///
/// Its sockets close with code 1001. If a client reconnects, it starts a new, empty instance.
#[utoipa::path(delete, path = "/api/v1/admin/instances/{class}/{name}",
    params(("class" = String, Path, description = "The class."), ("name" = String, Path, description = "The instance.")),
    security(("operator" = []), ("bearer" = [])),
    responses((status = 200, body = Envelope<RemovedResponse>), ErrorResponses))]
pub async fn remove_instance(
    app: State,
    administrator: Administrator,
    path: IdPair<String, String>,
) -> ApiResult {
    let key = instance_key(&path)?;
    app.admin.instance_row(&key, administrator.user()).await?;
    app.hosted.delete_instance(&key).await?;
    // Log only the class. An app may keep an instance private by giving it an unguessable name, so
    // the name can be a secret.
    administrator.audit("delete instance", &key.class);
    ApiResponse::ok(&RemovedResponse { removed: true })
}
