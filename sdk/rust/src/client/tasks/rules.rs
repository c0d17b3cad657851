//! The client's methods for rules and usage totals. A rule limits an account's tasks.

use bytes::Bytes;
use http::Method;
use serde_json::Value;

use super::schedules::log_warnings;
use super::selection::filter_query;
use crate::client::base::Client;
use crate::client::transport::api::percent_encoded;
use crate::error::Result;

fn rule_path(name: &str) -> String {
    format!("/api/v1/rules/{}", percent_encoded(name))
}

impl Client {
    /// Creates or replaces a rule, such as `json!({"per": "org", "running": 3})`. Returns the rule
    /// and its current usage.
    ///
    /// `"open"` limits how many submitted tasks can be unfinished at the same time. Further
    /// submissions fail with `open_limit_reached`.
    pub async fn rule(&self, name: &str, rule: Value) -> Result<Value> {
        self.api
            .request(Method::PUT, &rule_path(name), &rule)
            .await
            .inspect(log_warnings)
    }

    /// Returns all rules of the account that owns this client, including the current usage of each
    /// rule.
    pub async fn rules(&self) -> Result<Vec<Value>> {
        Ok(serde_json::from_value(
            self.api.get("/api/v1/rules").await?,
        )?)
    }

    /// Returns usage totals for the account that owns this client. An example query is
    /// `json!({"per": "org", "every": "day"})`.
    ///
    /// Logs a warning if some totals may be too low.
    pub async fn usage(&self, query: Value) -> Result<Vec<Value>> {
        let path = format!("/api/v1/usage?{}", filter_query(&query)?);
        let (mut envelope, _) = self.api.exchange(Method::GET, &path, Bytes::new()).await?;
        if envelope["incomplete"] == true {
            log::warn!(
                "The usage totals may be too low, because Muster no longer has the details of some usage on these days."
            );
        }
        Ok(serde_json::from_value(envelope["data"].take())?)
    }

    /// Deletes the named rule. Does nothing if the rule does not exist.
    pub async fn delete_rule(&self, name: &str) -> Result {
        match self
            .api
            .request(Method::DELETE, &rule_path(name), &Value::Null)
            .await
        {
            Err(error) if error.code() != Some("not_found") => Err(error),
            _ => Ok(()),
        }
    }
}
