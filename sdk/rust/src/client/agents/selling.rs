//! The client's methods for a seller: checking and withdrawing deals, and comparing itself with
//! other sellers. A *deal* is a negotiated price, which the server calls an agreement.

use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::client::base::Client;
use crate::client::transport::api::percent_encoded;
use crate::client::transport::responses::parse_response;
use crate::error::Result;

/// Whether a deal can still pay for a task.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct DealStatus {
    /// The id of the signed agreement.
    pub id: String,
    /// `unused`, `used`, `expired` or `withdrawn`.
    pub status: String,
    /// From this time on, no new task can use the deal. The time is in RFC 3339 format.
    pub expires_at: Option<String>,
    /// When the seller withdrew the deal.
    pub withdrawn_at: Option<String>,
}

/// The figures by which sellers are compared. A figure is `None` if it is unknown.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct BenchmarkFigures {
    /// The fraction of tasks that completed.
    pub success_rate: Option<f64>,
    /// The mean duration of a task.
    pub avg_duration_ms: Option<u64>,
    /// The listed price, as a decimal string.
    pub price: Option<String>,
}

/// An agent's figures for one capability, next to the medians of other owners.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Benchmarks {
    /// The compared capability.
    pub capability: String,
    /// The period, such as `24h`.
    pub period: String,
    /// The agent's own figures.
    pub agent: BenchmarkFigures,
    /// The approximate medians. Each needs at least five other owners.
    pub median: BenchmarkFigures,
}

impl Client {
    /// Returns whether a deal can still pay for a task. The buyer and the seller may both ask.
    pub async fn deal_status(&self, agreement_id: &str) -> Result<DealStatus> {
        let path = format!(
            "/api/v1/agreements/{}/status",
            percent_encoded(agreement_id)
        );
        parse_response("the deal's status", self.api.get(&path).await?)
    }

    /// Withdraws an unused deal in which this client's agent is the seller. Fails with the code
    /// `agreement_used` if a task has already used the deal.
    pub async fn withdraw_deal(&self, agreement_id: &str) -> Result<DealStatus> {
        let path = format!(
            "/api/v1/agreements/{}/withdraw",
            percent_encoded(agreement_id)
        );
        parse_response("the deal's status", self.api.post(&path, &json!({})).await?)
    }

    /// Compares this client's agent with the other sellers of one of its capabilities. The periods
    /// are the same as for [`Self::analytics`].
    pub async fn benchmarks(&self, capability: &str, period: Option<&str>) -> Result<Benchmarks> {
        let path = format!(
            "/api/v1/analytics/agents/me/benchmarks?capability={}&period={}",
            percent_encoded(capability),
            percent_encoded(period.unwrap_or("24h"))
        );
        parse_response("the benchmarks", self.api.get(&path).await?)
    }
}
