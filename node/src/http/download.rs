//! Answers a request for a file's bytes. It reads one piece at a time, as fast as the client takes
//! them.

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
use muster_protocol::files::download::{self, Wanted, entity_tag};
use muster_protocol::files::file::StoredFile;
use muster_protocol::limits::Tenant;

use crate::admission::AnswerShare;
use crate::app::App;

struct Download {
    app: Arc<App>,
    tenant: Tenant,
    file: StoredFile,
    /// The bytes that are still to be sent.
    range: Range<u64>,
}

impl Download {
    async fn next(&mut self) -> Result<Option<Bytes>, Refusal> {
        if self.range.is_empty() {
            return Ok(None);
        }

        let piece_bytes = u64::from(self.file.piece_bytes.max(1));
        let share = AnswerShare::default();
        self.app
            .admission
            .reserve_answer(
                self.tenant,
                piece_bytes.min(self.file.size) as usize,
                &share,
            )
            .await;

        let number = self.range.start / piece_bytes;
        let piece = self.app.core.files.piece(&self.file, number).await?;
        let first = number * piece_bytes;
        let end = self.range.end.min(first + piece.len() as u64);
        let start = std::mem::replace(&mut self.range.start, end);
        Ok(Some(share.hold(
            piece.slice((start - first) as usize..(end - first) as usize),
        )))
    }
}

fn text(headers: &HeaderMap, name: HeaderName) -> Option<&str> {
    headers.get(name)?.to_str().ok()
}

/// A failure after the first piece closes the connection, and the client notices that bytes are
/// missing.
pub async fn respond(
    app: &Arc<App>,
    tenant: Tenant,
    file: StoredFile,
    asked: &HeaderMap,
) -> Result<Response<Body>, Refusal> {
    let size = file.size;
    let tag = entity_tag(&file);
    let mut response = Response::builder();
    for (name, value) in download::headers(&file) {
        response = response.header(name, value);
    }

    let invalid = |_| Refusal::from(ErrorCode::Internal);
    if text(asked, IF_NONE_MATCH).is_some_and(|known| known == "*" || known.contains(&tag)) {
        return response
            .status(StatusCode::NOT_MODIFIED)
            .body(Body::empty())
            .map_err(invalid);
    }

    let range =
        text(asked, RANGE).filter(|_| text(asked, IF_RANGE).is_none_or(|known| known == tag));
    let range = match range.map_or(Wanted::Whole, |range| Wanted::read(range, size)) {
        Wanted::Whole => 0..size,
        Wanted::Part(range) => {
            let told = format!("bytes {}-{}/{size}", range.start, range.end - 1);
            response = response
                .status(StatusCode::PARTIAL_CONTENT)
                .header(CONTENT_RANGE, told);
            range
        }
        Wanted::Unsatisfiable => {
            return Err(Refusal::new(ErrorCode::RangeNotSatisfiable).with("size", &size));
        }
    };

    response = response.header(CONTENT_LENGTH, HeaderValue::from(range.end - range.start));
    let is_whole = range == (0..size);
    let mut download = Download {
        app: app.clone(),
        tenant,
        file,
        range,
    };
    let first = Box::pin(download.next()).await?;
    if is_whole
        && let Some(served) =
            download::type_with_charset(&download.file, first.as_deref().unwrap_or_default())
        && let (Some(headers), Ok(served)) =
            (response.headers_mut(), HeaderValue::from_str(&served))
    {
        headers.insert(CONTENT_TYPE, served);
    }

    let rest = stream::try_unfold(download, |mut download| async move {
        Box::pin(download.next())
            .await
            .map(|bytes| bytes.map(|bytes| (bytes, download)))
    });
    let pieces = stream::iter(first.map(Ok))
        .chain(rest)
        .map_err(|refusal| std::io::Error::other(refusal.code.reason()));
    response.body(Body::from_stream(pieces)).map_err(invalid)
}
