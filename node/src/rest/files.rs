//! Endpoints for files: uploads, downloads and signed URLs.
//!
//! The caller is an agent or an end user. An agent can name one of its end users in
//! `external_client`. Files are transferred in fixed-size *pieces*, whose memory counts against the
//! quota of the caller's tenant.

use axum::Extension;
use axum::response::Response;
use http::header::{CONTENT_TYPE, HeaderMap};
use muster_actors::files::NewFile;
use muster_actors::tasks::access::TaskRequester;
use muster_actors::tasks::files::Uploader;
use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::base::ids::{FileId, TaskId};
use muster_protocol::base::time::Timestamp;
use muster_protocol::files::file::{FileView, StoredFile};
use muster_protocol::files::signed_urls::{DEFAULT_VALIDITY_MS, VALIDITY_MS_MAX};
use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};

use super::common::extract::{Body, Id, Params, State};
use super::common::party::AccountOrEndUser;
use super::common::views::{Envelope, ErrorResponses};
use crate::admission::ResponseMemoryPermit;
use crate::auth::Caller;
use crate::http::api_response::{ApiRejection, ApiResponse, ApiResult};
use crate::http::body::{declares_compression, media_type};
use crate::http::connection_info::RequestOrigin;
use crate::http::download;
use crate::http::public_address::PublicAddress;
use crate::http::raw_body::RawBody;
use crate::http::revealed_secret::RevealedSecret;

/// The query parameters of an upload: the file's name, and who the file belongs to.
#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
pub struct UploadParams {
    /// The file's name: any text.
    name: Option<String>,
    /// Lets an agent upload the file on behalf of this end user.
    external_client: Option<String>,
    /// Lets a worker attach the file to the task that it is running. The file then belongs to the task's client.
    #[param(value_type = Option<TaskId>)]
    task_id: Option<TaskId>,
}

/// Rejects multipart and compressed bodies, because the file would be stored with that encoding
/// still applied.
fn require_plain_body(headers: &HeaderMap, content_type: &str) -> Result<(), Refusal> {
    let message = if media_type(Some(content_type)) == "multipart/form-data" {
        "send the file's bytes as the whole body, not in a form; with curl, use `--data-binary @FILE`"
    } else if declares_compression(headers) {
        "send the file's bytes without Content-Encoding"
    } else {
        return Ok(());
    };
    Err(Refusal::with_message(
        ErrorCode::UnsupportedMediaType,
        message,
    ))
}

/// Stores the request body as a file.
///
/// `Content-Type` sets the file's type. Uploading the same bytes, name and type returns the same file, so the request is
/// safe to repeat. A file that nothing refers to is deleted after a day.
#[utoipa::path(post, path = "/api/v1/files", params(UploadParams),
    request_body(content = String, content_type = "application/octet-stream", description = "The file's bytes."),
    responses((status = 201, body = Envelope<FileView>), ErrorResponses))]
pub async fn upload_file(
    app: State,
    caller: AccountOrEndUser,
    headers: HeaderMap,
    Params(params): Params<UploadParams>,
    Extension(body): Extension<RawBody>,
) -> ApiResult {
    let media_type = headers
        .get(CONTENT_TYPE)
        .and_then(|value| value.to_str().ok())
        .unwrap_or_default();
    require_plain_body(&headers, media_type)?;
    let new = NewFile {
        name: params.name.unwrap_or_default(),
        media_type: media_type.into(),
        size: body.size,
    };

    let piece_bytes = app.core.files.piece_bytes() as usize;
    let _memory_permit = app
        .admission
        .large_bytes
        .take(caller.principal().tenant, piece_bytes)
        .await?;

    let tasks = &app.core.tasks;
    let file = match (params.task_id, &caller) {
        (Some(task), AccountOrEndUser::Account(account)) => {
            Box::pin(tasks.files.upload_for_task(
                account.acting_agent()?,
                task,
                &new,
                body.into_stream(),
            ))
            .await?
        }
        (Some(_), AccountOrEndUser::EndUser(_)) => {
            return Err(Refusal::field(
                ErrorCode::Forbidden,
                "task_id",
                "cannot be set by an end user. Upload the file without this parameter",
            )
            .into());
        }
        (None, _) => {
            let uploader = Uploader::new(
                caller.sender()?,
                caller
                    .conversation_owner(&app, params.external_client)?
                    .external_client,
            );
            Box::pin(tasks.files.upload(&uploader, &new, body.into_stream())).await?
        }
    };
    ApiResponse::created(&file.view())
}

/// Names the task on whose behalf a worker reads a file.
#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
pub struct ReaderParams {
    /// The task that the calling worker is running. This limits access to the files of that task, its conversation and its
    /// children.
    #[param(value_type = Option<TaskId>)]
    task_id: Option<TaskId>,
}

/// Downloads a file.
///
/// The caller must own the file, or have access to a task that the file is attached to. `Range` is supported.
#[utoipa::path(get, path = "/api/v1/files/{id}", params(("id" = FileId, Path, description = "The file."), ReaderParams),
    responses((status = 200, content_type = "application/octet-stream", body = String, description = "The file's content, with its media type."),
        (status = 206, content_type = "application/octet-stream", body = String, description = "The requested byte range."), ErrorResponses))]
pub async fn download_file(
    app: State,
    caller: AccountOrEndUser,
    headers: HeaderMap,
    Id(id): Id<FileId>,
    Params(query): Params<ReaderParams>,
) -> Result<Response, ApiRejection> {
    let file = app
        .core
        .tasks
        .files
        .load_readable(caller.requester(), id, query.task_id)
        .await?;
    let mut response = download::respond(&app, caller.principal().tenant, file, &headers).await?;

    // Make the browser revalidate the file. Otherwise its cache could serve the file to a different
    // person who signs in later.
    response.headers_mut().insert(
        http::header::CACHE_CONTROL,
        http::HeaderValue::from_static("private, no-cache"),
    );
    Ok(response)
}

/// Returns a file's name, type, size and hash.
#[utoipa::path(get, path = "/api/v1/files/{id}/metadata", params(("id" = FileId, Path, description = "The file."), ReaderParams),
    responses((status = 200, body = Envelope<FileView>), ErrorResponses))]
pub async fn show_file(
    app: State,
    caller: AccountOrEndUser,
    Id(id): Id<FileId>,
    Params(query): Params<ReaderParams>,
) -> ApiResult {
    let file = app
        .core
        .tasks
        .files
        .load_readable(caller.requester(), id, query.task_id)
        .await?;

    let mut view = file.view();
    if let AccountOrEndUser::Account(account) = &caller
        && account.principal.acting_agent() == Ok(file.client)
    {
        view.external_client = file.external_client;
    }
    ApiResponse::ok(&view)
}

/// The query parameters for reading a file's charset.
#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
pub struct CharsetParams {
    /// The task that the calling worker is running. This limits access as it does for a download.
    #[param(value_type = Option<TaskId>)]
    task_id: Option<TaskId>,
    /// The media type of the `file` part that refers to the file. Its `charset` parameter wins over that of the upload.
    media_type: Option<String>,
}

/// The encoding of a stored file.
#[derive(Serialize, ToSchema)]
pub struct FileCharset {
    /// The encoding's name in the WHATWG Encoding Standard, in lower case. Omitted for UTF-8 and for a binary file.
    #[serde(skip_serializing_if = "Option::is_none")]
    charset: Option<String>,
}

/// Returns the encoding of a text file.
///
/// The server reads the file at least up to its first non-ASCII byte.
#[utoipa::path(get, path = "/api/v1/files/{id}/charset", params(("id" = FileId, Path, description = "The file."), CharsetParams),
    responses((status = 200, body = Envelope<FileCharset>), ErrorResponses))]
pub async fn show_file_charset(
    app: State,
    caller: AccountOrEndUser,
    Id(id): Id<FileId>,
    Params(query): Params<CharsetParams>,
) -> ApiResult {
    let file = app
        .core
        .tasks
        .files
        .load_readable(caller.requester(), id, query.task_id)
        .await?;

    // The search holds one piece, and a copy of at most two.
    let memory_permit = ResponseMemoryPermit::default();
    let held_bytes = 3 * file.size.min(file.piece_bytes.into()) as usize;
    app.admission
        .reserve_response_memory(caller.principal().tenant, held_bytes, &memory_permit)
        .await;

    let part_type = query.media_type.unwrap_or_default();
    let charset = Box::pin(app.core.files.charset(&file, &part_type)).await?;
    ApiResponse::ok(&FileCharset { charset })
}

/// The result of deleting a file.
#[derive(Serialize, ToSchema)]
pub struct RemovedFile {
    /// Always true.
    removed: bool,
    /// What still refers to the file, and can no longer read it: any of `task`, `schedule`, `message` and
    /// `hosted_agent`. Omitted if nothing does.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    #[schema(required = false)]
    referenced_by: Vec<String>,
}

/// Deletes a file that is not attached to any task.
///
/// The caller must own the file.
#[utoipa::path(delete, path = "/api/v1/files/{id}", params(("id" = FileId, Path, description = "The file.")),
    responses((status = 200, body = Envelope<RemovedFile>), ErrorResponses))]
pub async fn remove_file(app: State, caller: AccountOrEndUser, Id(id): Id<FileId>) -> ApiResult {
    let referenced_by = Box::pin(app.core.tasks.files.delete(caller.requester(), id)).await?;
    ApiResponse::ok(&RemovedFile {
        removed: true,
        referenced_by,
    })
}

/// A request for a signed URL.
#[derive(Default, Deserialize, ToSchema)]
pub struct FileUrlRequest {
    /// How long the URL is valid, up to 7 days. Defaults to one hour.
    #[schema(minimum = 1, maximum = 604800000)]
    expires_in_ms: Option<i64>,
}

/// A signed URL for a file.
#[derive(Serialize, ToSchema)]
pub struct FileUrl {
    /// Anyone with this URL can read the file.
    #[schema(value_type = String)]
    url: RevealedSecret,
    expires_at: Timestamp,
}

/// Creates a signed URL for a file.
///
/// A browser or a model provider can use the URL without a credential.
#[utoipa::path(post, path = "/api/v1/files/{id}/url", request_body = Option<FileUrlRequest>,
    params(("id" = FileId, Path, description = "The file."), ReaderParams),
    responses((status = 200, body = Envelope<FileUrl>), ErrorResponses))]
pub async fn sign_file_url(
    app: State,
    caller: AccountOrEndUser,
    PublicAddress(base): PublicAddress,
    Id(id): Id<FileId>,
    Params(query): Params<ReaderParams>,
    Body(request): Body<FileUrlRequest>,
) -> ApiResult {
    let lifetime_ms = request.expires_in_ms.unwrap_or(DEFAULT_VALIDITY_MS);
    if !(1..=VALIDITY_MS_MAX).contains(&lifetime_ms) {
        let message = format!("must be from 1 to {VALIDITY_MS_MAX}");
        return Err(Refusal::field(ErrorCode::InvalidPayload, "expires_in_ms", message).into());
    }

    app.core
        .tasks
        .files
        .load_readable(caller.requester(), id, query.task_id)
        .await?;
    let expires_at = app.core.environment.now().plus_ms(lifetime_ms);
    ApiResponse::ok(&FileUrl {
        url: app.core.files.signer.url(&base, id, expires_at).into(),
        expires_at,
    })
}

/// The query parameters of a signed URL.
#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
pub struct SignedParams {
    /// Part of the signed URL. Do not change it.
    expires: i64,
    /// Part of the signed URL. Do not change it.
    signature: String,
}

/// Downloads a file from a signed URL.
///
/// `Range` is supported. An expired URL returns 403.
#[utoipa::path(get, path = "/api/v1/files/{id}/content", security(()),
    params(("id" = FileId, Path, description = "The file."), SignedParams),
    responses((status = 200, content_type = "application/octet-stream", body = String, description = "The file's content, with its media type."),
        (status = 206, content_type = "application/octet-stream", body = String, description = "The requested byte range."), ErrorResponses))]
pub async fn download_signed_file(
    app: State,
    origin: RequestOrigin,
    headers: HeaderMap,
    Id(id): Id<FileId>,
    Params(signed): Params<SignedParams>,
) -> Result<Response, ApiRejection> {
    let file = app
        .core
        .files
        .signed_file(id, signed.expires, &signed.signature)
        .await?;
    Ok(download::respond(
        &app,
        app.auth.cached_tenant(None, origin.address),
        file,
        &headers,
    )
    .await?)
}

/// Lists the files attached to a task, oldest first.
///
/// The caller must be a party to the task.
#[utoipa::path(get, path = "/api/v1/tasks/{id}/files", params(("id" = TaskId, Path, description = "The task.")),
    responses((status = 200, body = Envelope<Vec<FileView>>), ErrorResponses))]
pub async fn list_task_files(app: State, caller: Caller, Id(id): Id<TaskId>) -> ApiResult {
    app.core
        .tasks
        .access
        .load_with_roles(TaskRequester::Account(&caller.principal), id)
        .await?;

    let files = app.core.tasks.files.list_for_task(id).await?;
    let views: Vec<_> = files.iter().map(StoredFile::view).collect();
    ApiResponse::ok(&views)
}
