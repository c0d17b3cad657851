//! The client's methods for the payment of a task that has ended. The seller can refund it, and the
//! buyer can accept or dispute the result during the task's review period (`review_ms`).

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::amount::Amount;
use crate::client::base::Client;
use crate::client::transport::api::{Api, random_key, task_path};
use crate::client::transport::responses::parse_response;
use crate::error::Result;

/// Money that a seller has returned to a buyer.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Refund {
    /// The id of the ledger entry that paid the buyer.
    pub id: String,
    /// The amount that the buyer got back, as a decimal string.
    pub amount: String,
    /// Whether an earlier request with the same key made the refund.
    pub duplicate: bool,
}

/// A buyer's objection to the result of a task.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Dispute {
    /// `open`, `withdrawn`, `refunded` or `decided`.
    pub status: String,
    /// What the buyer objects to.
    pub reason: String,
    /// When the dispute was opened, in RFC 3339 format.
    pub opened_at: String,
    /// When the dispute was closed.
    pub closed_at: Option<String>,
    /// The amount that the operator's decision returned to the buyer.
    pub awarded: Option<String>,
    /// The staff member who decided the dispute. It is `None` if the operator token was used.
    pub decided_by: Option<String>,
}

#[derive(Deserialize)]
struct DisputedTask {
    dispute: Dispute,
}

/// Validates an amount, and returns it as the server formats it.
pub fn checked_amount(amount: Option<&str>) -> Result<Option<String>> {
    match amount {
        Some(text) => Ok(Some(Amount::parse("a refund", text)?.to_string())),
        None => Ok(None),
    }
}

pub async fn refund(
    api: &Api,
    task_id: &str,
    amount: Option<&str>,
    key: Option<&str>,
) -> Result<Refund> {
    let body = json!({ "amount": amount, "key": key });
    let response = api.post(&task_path(task_id, "/refund"), &body).await?;
    parse_response("the refund", response)
}

pub async fn accept(api: &Api, task_id: &str) -> Result {
    api.post(&task_path(task_id, "/accept"), &json!({})).await?;
    Ok(())
}

pub async fn open_dispute(api: &Api, task_id: &str, reason: &str, key: &str) -> Result<Dispute> {
    let body = json!({ "reason": reason, "key": key });
    parse_dispute(api.post(&task_path(task_id, "/dispute"), &body).await?)
}

pub async fn withdraw_dispute(api: &Api, task_id: &str) -> Result<Dispute> {
    let path = task_path(task_id, "/dispute/withdraw");
    parse_dispute(api.post(&path, &json!({})).await?)
}

fn parse_dispute(task: Value) -> Result<Dispute> {
    let task: DisputedTask = parse_response("the disputed task", task)?;
    Ok(task.dispute)
}

impl Client {
    /// Returns money to the buyer of an ended task that this client's agent has run. Without an
    /// `amount`, everything that is left is refunded. The platform returns its fee in proportion.
    ///
    /// Pass a `key` with an `amount` to make the call safe to repeat. Each key refunds a task once.
    pub async fn refund(
        &self,
        task_id: &str,
        amount: Option<&str>,
        key: Option<&str>,
    ) -> Result<Refund> {
        let amount = checked_amount(amount)?;
        // A random key keeps the library's own retries from refunding twice.
        let fallback_key = amount.is_some().then(random_key);
        let key = key.or(fallback_key.as_deref());
        refund(&self.api, task_id, amount.as_deref(), key).await
    }

    /// Accepts the result of a task during its review period, which pays the seller immediately.
    pub async fn accept(&self, task_id: &str) -> Result {
        accept(&self.api, task_id).await
    }

    /// Disputes the result of a task during its review period. The price stays in escrow until the
    /// seller refunds all of it, you withdraw the dispute, or the operator decides.
    ///
    /// Fails with the code `not_disputable` if the seller does not allow disputes, or if the review
    /// period is over.
    pub async fn dispute(&self, task_id: &str, reason: &str) -> Result<Dispute> {
        open_dispute(&self.api, task_id, reason, &random_key()).await
    }

    /// Withdraws the dispute of a task, which pays the seller immediately.
    pub async fn withdraw_dispute(&self, task_id: &str) -> Result<Dispute> {
        withdraw_dispute(&self.api, task_id).await
    }

    /// Returns the newest tasks with an open dispute in which this client's agent is the buyer or
    /// the seller.
    pub async fn disputed_tasks(&self, limit: usize) -> Result<Vec<Value>> {
        let path = "/api/v1/tasks?disputed=true";
        self.api.list_up_to(path, limit).await
    }
}
