//! Handles files for the protocol endpoints.
//!
//! Tasks store references to files, which this module replaces with URLs that a client can fetch.
//! It also reads requests whose inline files make them larger than the body limit.

use axum::extract::{FromRequest, Request};
use bytes::Bytes;
use futures_util::StreamExt;
use muster_actors::tasks::files::Uploader;
use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::files::data_urls::DataUrl;
use muster_protocol::files::extraction::DataUrlExtractor;
use muster_protocol::limit;
use muster_protocol::protocol_endpoints::follower::TaskOutput;
use muster_protocol::protocol_endpoints::history::Turn;
use muster_protocol::streams::part::StreamPart;
use muster_protocol::tasks::record::Task;

use super::client::EndpointClient;
use crate::http::api_response::ApiRejection;
use crate::http::incoming::CHAT_BODY_LIMIT_FACTOR;
use crate::http::raw_body::RawBody;

/// The body of a route with `BodyLimit::WithFiles`. Read it with
/// [`EndpointClient::read_with_files`].
pub enum BodyWithFiles {
    Buffered(Bytes),
    TooLarge(RawBody),
}

impl<S: Send + Sync> FromRequest<S> for BodyWithFiles {
    type Rejection = ApiRejection;

    async fn from_request(mut request: Request, state: &S) -> Result<Self, ApiRejection> {
        match request.extensions_mut().remove() {
            Some(body) => Ok(Self::TooLarge(body)),
            None => Ok(Self::Buffered(
                Bytes::from_request(request, state)
                    .await
                    .map_err(|_| ErrorCode::MalformedRequest)?,
            )),
        }
    }
}

impl EndpointClient {
    /// Replaces the reference in a `file` part with a signed URL.
    pub fn sign_file_url(&self, part: &mut StreamPart) {
        self.app.core.files.signer.sign_part(
            &self.address.0,
            part,
            self.app.core.environment.now(),
        );
    }

    /// Returns a task's output so far, with signed URLs for its files.
    pub async fn signed_output(&self, task: &Task) -> Result<TaskOutput, Refusal> {
        let mut output = self.load_start(task).await?.output;
        for part in output.parts_mut() {
            self.sign_file_url(part);
        }

        Ok(output)
    }

    /// Makes the files in `turns` readable for a web page. The turns must be ordered oldest first.
    ///
    /// A file normally gets a signed URL, which the web page fetches from this server. But if the
    /// caller is an app's backend and `http.public_url` is not set, the page might be unable to
    /// reach this server. In that case, a file that was originally sent as a `data:` URL is
    /// returned inline, as a `data:` URL again. The total size of these inline files is limited,
    /// and the newest files are inlined first.
    pub async fn make_files_readable(&self, turns: Vec<&mut Turn>) -> Result<(), Refusal> {
        let config = &self.app.config;
        let can_reach_server = self.party.end_user().is_some() || config.http.public_url.is_some();
        let mut inline_budget_bytes = if can_reach_server {
            0
        } else {
            config.limits.history_page_bytes_max as u64
        };

        for turn in turns.into_iter().rev() {
            for part in turn.file_parts() {
                Box::pin(
                    self.app
                        .core
                        .files
                        .inline_part(part, &mut inline_budget_bytes),
                )
                .await?;
                self.sign_file_url(part);
            }
        }

        Ok(())
    }

    /// Reads the request's body. If the body exceeds the limit, its inline files are stored as they
    /// arrive and replaced with references.
    pub async fn read_with_files(&self, body: BodyWithFiles) -> Result<Bytes, Refusal> {
        let body = match body {
            BodyWithFiles::Buffered(bytes) => return Ok(bytes),
            BodyWithFiles::TooLarge(body) => body,
        };
        let limit = limit!(self.app.config.limits, http_body_bytes_max);
        let too_large = || limit.refusal(ErrorCode::PayloadTooLarge);
        if body.size > Some(limit.value.saturating_mul(CHAT_BODY_LIMIT_FACTOR) as u64) {
            return Err(too_large());
        }

        // Reserve enough memory for the body without its files, and for one file at a time. That
        // file is in memory in both its encoded and its decoded form.
        let tenant = self.party.principal().tenant;
        let _memory_permit = self
            .app
            .admission
            .large_bytes
            .take(tenant, limit.value.saturating_mul(3))
            .await?;

        let uploader = Uploader::new(self.party.sender()?, self.owner.external_client.clone());
        let mut frames = body.into_stream();
        let mut extractor = DataUrlExtractor::default();
        while let Some(frame) = frames.next().await.transpose()? {
            let mut rest = &frame[..];
            while let Some(url) = extractor.push(&mut rest) {
                let Some(inline) = DataUrl::parse_for_storage(&url) else {
                    extractor.write_replacement(&url);
                    continue;
                };

                drop(url);
                let files = &self.app.core.tasks.files;
                let reference = Box::pin(files.store_inline(&uploader, None, inline)).await?;
                extractor.write_replacement(&reference.to_string());
            }

            if extractor.bytes() > limit.value {
                return Err(too_large());
            }
        }

        Ok(extractor.finish().into())
    }
}
