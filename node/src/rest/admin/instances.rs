//! One instance of a hosted agent, for the operator and for the owner of its class.

use axum::body::Body;
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use http::header::CONTENT_TYPE;
use muster_actors::runtime::shares::Share;
use muster_protocol::admin::stored::InstanceView;
use muster_protocol::base::error_code::ErrorCode;
use muster_protocol::hosted::names::{self, Key};
use muster_protocol::limits::Tenant;

use super::administrator::Administrator;
use crate::http::answer::{Answer, Handled, Refused};
use crate::rest::common::extract::{Pair, State};
use crate::rest::common::views::{Envelope, Refusals, Removed};

pub fn key_of(Pair(class, name): &Pair<String, String>) -> Result<Key, ErrorCode> {
    let (class, name) = names::class(class)
        .zip(names::instance(name))
        .ok_or(ErrorCode::NotFound)?;
    Ok(Key { class, name })
}

/// Returns an instance of a hosted agent with its state and timers, without waking it.
#[utoipa::path(get, path = "/api/v1/admin/instances/{class}/{name}",
    params(("class" = String, Path, description = "The class."), ("name" = String, Path, description = "The instance.")),
    security(("operator" = []), ("bearer" = [])),
    responses((status = 200, body = Envelope<InstanceView>), Refusals))]
pub async fn show_instance(app: State, who: Administrator, path: Pair<String, String>) -> Handled {
    Answer::ok(&app.admin.instance(&key_of(&path)?, who.user()).await?)
}

/// Downloads an instance's database as an SQLite file.
#[utoipa::path(get, path = "/api/v1/admin/instances/{class}/{name}/database",
    params(("class" = String, Path, description = "The class."), ("name" = String, Path, description = "The instance.")),
    security(("operator" = []), ("bearer" = [])),
    responses((status = 200, description = "The SQLite database file. It is empty if the instance has no database.", content_type = "application/vnd.sqlite3", body = String), Refusals))]
pub async fn instance_database(
    app: State,
    who: Administrator,
    path: Pair<String, String>,
) -> Result<Response, Refused> {
    let key = key_of(&path)?;
    let bytes = app
        .admin
        .instance_row(&key, who.user())
        .await?
        .database_bytes;
    let share = app
        .admission
        .large_bytes
        .take(
            who.caller().principal.tenant,
            usize::try_from(bytes).unwrap_or(usize::MAX),
        )
        .await?;

    let file = File {
        content: app.admin.instance_database(&key, who.user()).await?,
        _share: share,
    };
    Ok((
        [(CONTENT_TYPE, "application/vnd.sqlite3")],
        Body::from(Bytes::from_owner(file)),
    )
        .into_response())
}

/// A download, which holds its share of the node's memory until the client has read it.
struct File {
    content: Vec<u8>,
    _share: Share<Tenant>,
}

impl AsRef<[u8]> for File {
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
    responses((status = 200, body = Envelope<Removed>), Refusals))]
pub async fn remove_instance(
    app: State,
    who: Administrator,
    path: Pair<String, String>,
) -> Handled {
    let key = key_of(&path)?;
    app.admin.instance_row(&key, who.user()).await?;
    app.hosted.delete_instance(&key).await?;
    // An instance's name may be all that keeps strangers out of it.
    who.audit("delete instance", &key.class);
    Answer::ok(&Removed { removed: true })
}
