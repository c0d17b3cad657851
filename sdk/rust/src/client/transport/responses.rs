//! Parses the server's responses into typed records.

use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::Value;

use crate::error::{Error, Result};

/// Parses a response. `what` names the response in the error.
///
/// # Errors
///
/// Fails with the code `invalid_response` if a required field is missing or has the wrong type.
pub fn parse_response<T: DeserializeOwned>(what: &str, response: Value) -> Result<T> {
    serde_json::from_value(response).map_err(|error| {
        Error::coded(
            "invalid_response",
            format!("Muster's response with {what} cannot be read: {error}"),
        )
    })
}

/// Returns the `id` of the task, agent or other resource in a response.
pub fn parse_id(what: &str, response: Value) -> Result<String> {
    #[derive(Deserialize)]
    struct Resource {
        id: String,
    }

    parse_response::<Resource>(what, response).map(|resource| resource.id)
}

/// Returns the `url` in a response.
pub fn parse_url(what: &str, response: Value) -> Result<String> {
    #[derive(Deserialize)]
    struct Link {
        url: String,
    }

    parse_response::<Link>(what, response).map(|link| link.url)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_response_without_a_required_field_is_an_error_that_names_the_field() {
        assert_eq!(
            parse_id("a task", json!({ "id": "t", "new": 1 })).unwrap(),
            "t"
        );

        let error = parse_id("a task", json!({ "status": "pending" })).unwrap_err();
        assert_eq!(error.code(), Some("invalid_response"));
        assert!(error.to_string().contains("`id`"), "{error}");
    }
}
