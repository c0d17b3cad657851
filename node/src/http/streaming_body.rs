//! A text request body that the handler reads as it arrives. Workers use such a body to upload a
//! model's output, so it may stay open for as long as the model writes.

use std::sync::Arc;

use bytes::Bytes;
use encoding_rs::Decoder;
use http_body_util::BodyExt;
use hyper::body::{Body as _, Incoming};
use muster_protocol::base::error_code::{ErrorCode, Refusal};
use parking_lot::Mutex;

use super::{body, incoming};

pub struct StreamingBody {
    source: BodySource,
    transcoding: Transcoding,
}

enum BodySource {
    Arriving(Incoming),
    /// A body that was read completely in advance, because it had to be decompressed.
    Buffered(Bytes),
}

/// How the bytes are converted to UTF-8.
enum Transcoding {
    /// Detecting the encoding takes two bytes. This holds the bytes received so far.
    Undetected(Vec<u8>),
    Passthrough,
    Utf16(Box<Decoder>),
}

/// Carries a [`StreamingBody`] to its handler in the request's extensions. The wrapper is needed
/// because extensions must be cloneable.
#[derive(Clone)]
pub struct StreamingBodySlot(Arc<Mutex<Option<StreamingBody>>>);

impl StreamingBodySlot {
    pub fn new(body: Incoming) -> Self {
        let body = StreamingBody {
            source: BodySource::Arriving(body),
            transcoding: Transcoding::Undetected(Vec::new()),
        };
        Self(Arc::new(Mutex::new(Some(body))))
    }

    #[must_use]
    pub fn take(&self) -> Option<StreamingBody> {
        self.0.lock().take()
    }
}

impl StreamingBody {
    #[must_use]
    pub fn from_buffered(text: Bytes) -> Self {
        Self {
            source: BodySource::Buffered(text),
            transcoding: Transcoding::Passthrough,
        }
    }

    /// Whether the length of the body is known in advance.
    #[must_use]
    pub fn has_length(&self) -> bool {
        match &self.source {
            BodySource::Arriving(body) => body.size_hint().upper().is_some(),
            BodySource::Buffered(_) => true,
        }
    }

    /// Returns the next bytes, with UTF-16 transcoded, or `None` at the end. It is cancel safe.
    ///
    /// # Errors
    /// Fails if the body was cut off.
    pub async fn next(&mut self) -> Result<Option<Bytes>, Refusal> {
        let bytes = match &mut self.source {
            BodySource::Buffered(text) => {
                Some(std::mem::take(text)).filter(|text| !text.is_empty())
            }
            BodySource::Arriving(body) => {
                let message = || Some("the body was cut off".to_owned());
                let frame = body.frame().await.transpose();
                let frame = frame.map_err(|_| Refusal {
                    message: message(),
                    ..ErrorCode::MalformedRequest.into()
                })?;
                // Trailers carry no text.
                frame.map(|frame| frame.into_data().unwrap_or_default())
            }
        };

        Ok(match (bytes, &mut self.transcoding) {
            (Some(bytes), _) => Some(self.transcode(bytes)),
            (None, Transcoding::Undetected(first)) => {
                Some(Bytes::from(std::mem::take(first))).filter(|first| !first.is_empty())
            }
            (None, _) => None,
        })
    }

    fn transcode(&mut self, mut bytes: Bytes) -> Bytes {
        if let Transcoding::Undetected(first) = &mut self.transcoding {
            first.extend_from_slice(&bytes);
            if first.len() < 2 {
                return Bytes::new();
            }
            bytes = std::mem::take(first).into();
            let decoder = body::detect_utf16(&bytes)
                .map(|encoding| Box::new(encoding.new_decoder_with_bom_removal()));
            self.transcoding = decoder.map_or(Transcoding::Passthrough, Transcoding::Utf16);
        }

        let Transcoding::Utf16(decoder) = &mut self.transcoding else {
            return bytes;
        };

        let mut text = String::with_capacity(
            decoder
                .max_utf8_buffer_length(bytes.len())
                .unwrap_or_default(),
        );
        // The capacity reserved above is enough for all of the input.
        let _ = decoder.decode_to_string(&bytes, &mut text, false);
        text.into()
    }
}

impl Drop for StreamingBody {
    fn drop(&mut self) {
        if let BodySource::Arriving(body) =
            std::mem::replace(&mut self.source, BodySource::Buffered(Bytes::new()))
        {
            incoming::discard(body);
        }
    }
}
