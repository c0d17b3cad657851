//! Sets and lists the rules that limit the tasks of a client's owner, and adds up what those use.

use http::Method;
use serde_json::Value;

use super::Client;
use super::api::escaped;
use super::schedules::log_warnings;
use super::selection::query_of;
use crate::error::Result;

fn rule_path(name: &str) -> String {
    format!("/api/v1/rules/{}", escaped(name))
}

impl Client {
    /// Creates or replaces a rule, such as `json!({"per": "org", "running": 3})`. Returns it with its use.
    ///
    /// `"open"` limits how many submitted tasks may be open at once. A further submission fails with `open_limit_reached`.
    pub async fn rule(&self, name: &str, rule: Value) -> Result<Value> {
        self.api.request(Method::PUT, &rule_path(name), &rule).await.inspect(log_warnings)
    }

    /// The owner's rules, each with its use.
    pub async fn rules(&self) -> Result<Vec<Value>> {
        Ok(serde_json::from_value(self.api.get("/api/v1/rules").await?)?)
    }

    /// Sums of what the owner's tasks have used, for a query such as `json!({"per": "org", "every": "day"})`.
    pub async fn usage(&self, query: Value) -> Result<Vec<Value>> {
        Ok(serde_json::from_value(self.api.get(&format!("/api/v1/usage?{}", query_of(&query)?)).await?)?)
    }

    /// Deletes a rule, if there is one of that name.
    pub async fn delete_rule(&self, name: &str) -> Result {
        match self.api.request(Method::DELETE, &rule_path(name), &Value::Null).await {
            Err(error) if error.code() != Some("not_found") => Err(error),
            _ => Ok(()),
        }
    }
}
