//! Secrets in REST responses. Serializing a secret marks the response, and a marked response is
//! never stored or cached. Secrets that applications have put into their data can be masked.

use std::cell::Cell;

use axum::body::Body;
use bytes::Bytes;
use http::Response;
use http_body_util::BodyExt;
use muster_protocol::agents::account::Secret;
use muster_protocol::agents::secret_masks::mask_secrets;
use muster_protocol::base::json::Json;
use serde::{Serialize, Serializer};

thread_local! {
    /// Set when a secret is serialized, so that the response can be marked as containing a secret.
    /// A thread-local is needed because serde cannot pass state to nested values.
    static IS_REVEALED: Cell<bool> = const { Cell::new(false) };
}

/// A secret that a response discloses to its owner.
#[derive(Clone)]
pub struct RevealedSecret(String);

/// Marks a response that holds a [`RevealedSecret`].
#[derive(Clone, Copy, Debug)]
pub struct HoldsSecret;

impl From<&Secret> for RevealedSecret {
    fn from(secret: &Secret) -> Self {
        Self(secret.reveal().to_owned())
    }
}

impl From<String> for RevealedSecret {
    fn from(secret: String) -> Self {
        Self(secret)
    }
}

impl std::fmt::Debug for RevealedSecret {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Revealed(…)")
    }
}

impl Serialize for RevealedSecret {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        IS_REVEALED.set(true);
        serializer.serialize_str(&self.0)
    }
}

/// Serializes the data of a response, and reports whether it contains a secret.
pub fn serialize(data: &impl Serialize) -> (Json, Option<HoldsSecret>) {
    IS_REVEALED.set(false);
    let json = Json::from_value(data);
    (json, IS_REVEALED.get().then_some(HoldsSecret))
}

/// Masks Muster's secrets in a response. Each frame is masked separately, so a frame must be a
/// whole document or a whole server-sent event.
pub fn mask_response(response: Response<Body>) -> Response<Body> {
    fn mask_frame(data: Bytes) -> Bytes {
        let mut data = Vec::from(data);
        mask_secrets(&mut data);
        Bytes::from(data)
    }

    response.map(|body| Body::new(body.map_frame(|frame| frame.map_data(mask_frame))))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_secret_marks_its_answer_at_any_depth_and_no_other() {
        let (json, mark) = serialize(&("key", [Some(RevealedSecret::from("s".to_owned()))]));
        assert_eq!((json.as_str(), mark.is_some()), (r#"["key",["s"]]"#, true));
        assert!(serialize(&("key", [None::<RevealedSecret>])).1.is_none());
    }
}
