//! Serves the bytes of a stored file, with support for range requests. Files are stored in
//! fixed-size pieces, and the next piece is read only when the client is ready for it.
//!
//! Each piece counts against the memory quota of the downloading tenant until it has been sent.

use std::ops::Range;
use std::sync::Arc;

use axum::body::Body;
use bytes::Bytes;
use futures_util::{StreamExt, TryStreamExt, stream};
use http::header::{
    CONTENT_LENGTH, CONTENT_RANGE, CONTENT_TYPE, HeaderMap, HeaderName, HeaderValue, IF_NONE_MATCH,
    IF_RANGE, RANGE,
};
use http::{Response, StatusCode};
use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::files::download::{self, RequestedRange, entity_tag};
use muster_protocol::files::file::StoredFile;
use muster_protocol::limits::Tenant;

use crate::admission::ResponseMemoryPermit;
use crate::app::App;

struct FileDownload {
    app: Arc<App>,
    tenant: Tenant,
    file: StoredFile,
    /// The bytes that are still to be sent.
    remaining_range: Range<u64>,
}

impl FileDownload {
    async fn next_piece(&mut self) -> Result<Option<Bytes>, Refusal> {
        if self.remaining_range.is_empty() {
            return Ok(None);
        }

        let piece_bytes = u64::from(self.file.piece_bytes.max(1));
        let memory_permit = ResponseMemoryPermit::default();
        self.app
            .admission
            .reserve_response_memory(
                self.tenant,
                piece_bytes.min(self.file.size) as usize,
                &memory_permit,
            )
            .await;

        let piece_index = self.remaining_range.start / piece_bytes;
        let piece = self
            .app
            .core
            .files
            .read_piece(&self.file, piece_index)
            .await?;
        let piece_offset = piece_index * piece_bytes;
        let end = self
            .remaining_range
            .end
            .min(piece_offset + piece.len() as u64);
        let start = std::mem::replace(&mut self.remaining_range.start, end);
        Ok(Some(memory_permit.hold(piece.slice(
            (start - piece_offset) as usize..(end - piece_offset) as usize,
        ))))
    }
}

fn header_text(headers: &HeaderMap, name: HeaderName) -> Option<&str> {
    headers.get(name)?.to_str().ok()
}

/// Responds with the file, or with the requested range of it. If reading fails after the first
/// piece, the connection is closed, and the client notices that bytes are missing.
pub async fn respond(
    app: &Arc<App>,
    tenant: Tenant,
    file: StoredFile,
    request_headers: &HeaderMap,
) -> Result<Response<Body>, Refusal> {
    let size = file.size;
    let tag = entity_tag(&file);
    let mut response = Response::builder();
    for (name, value) in download::headers(&file) {
        response = response.header(name, value.as_bytes());
    }

    let internal_error = |_| Refusal::from(ErrorCode::Internal);
    if header_text(request_headers, IF_NONE_MATCH)
        .is_some_and(|client_tag| client_tag == "*" || client_tag.contains(&tag))
    {
        return response
            .status(StatusCode::NOT_MODIFIED)
            .body(Body::empty())
            .map_err(internal_error);
    }

    // With `If-Range`, the client wants the range only if the file has not changed.
    let is_unchanged =
        header_text(request_headers, IF_RANGE).is_none_or(|client_tag| client_tag == tag);
    let range = if is_unchanged {
        header_text(request_headers, RANGE)
    } else {
        None
    };
    let range = match range.map_or(RequestedRange::Full, |range| {
        RequestedRange::parse(range, size)
    }) {
        RequestedRange::Full => 0..size,
        RequestedRange::Partial(range) => {
            let content_range = format!("bytes {}-{}/{size}", range.start, range.end - 1);
            response = response
                .status(StatusCode::PARTIAL_CONTENT)
                .header(CONTENT_RANGE, content_range);
            range
        }
        RequestedRange::Unsatisfiable => {
            return Err(Refusal::new(ErrorCode::RangeNotSatisfiable).with_detail("size", &size));
        }
    };

    response = response.header(CONTENT_LENGTH, HeaderValue::from(range.end - range.start));
    let is_entire_file = range == (0..size);
    let mut download = FileDownload {
        app: app.clone(),
        tenant,
        file,
        remaining_range: range,
    };

    let first_piece = Box::pin(download.next_piece()).await?;
    if is_entire_file
        && let Some(content_type) =
            download::type_with_charset(&download.file, first_piece.as_deref().unwrap_or_default())
        && let (Some(headers), Ok(content_type)) =
            (response.headers_mut(), HeaderValue::from_str(&content_type))
    {
        headers.insert(CONTENT_TYPE, content_type);
    }

    let remaining_pieces = stream::try_unfold(download, |mut download| async move {
        Box::pin(download.next_piece())
            .await
            .map(|bytes| bytes.map(|bytes| (bytes, download)))
    });
    let pieces = stream::iter(first_piece.map(Ok))
        .chain(remaining_pieces)
        .map_err(|refusal| std::io::Error::other(refusal.code.reason()));
    response
        .body(Body::from_stream(pieces))
        .map_err(internal_error)
}
