//! The buyer's side of a price negotiation. The buyer makes a move (an offer, an acceptance or a
//! rejection), and then waits for an event that reports the seller's move. Each move runs as a
//! step, so its result is saved. A successful negotiation ends in an agreed price, which is called
//! a *deal*.
//!
//! A failed task can be retried as a new task, which inherits the saved results of the failed
//! task's steps. The new task may therefore find a negotiation that the failed task opened.

use std::time::Duration;

use futures_util::future::BoxFuture;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::methods::deal_event;
use super::negotiations::Negotiation;
use crate::amount::{Amount, invalid_amount};
use crate::client::tasks::targets::{Deal, Target, agent_id};
use crate::error::{Error, Result};
use crate::json::{or_default, view};
use crate::worker::operations::steps::Step;
use crate::worker::replay::digests::digest;
use crate::worker::task::handle::Task;
use crate::worker::task::request_step::{remaining_ms, request_step};

/// When a task ends, the server also ends the negotiations that the task opened, and gives this
/// reason.
const TASK_ENDED: &str = "its task has ended";

/// A builder for a price negotiation. Await it to get the [`Deal`]. If the seller will not
/// deal for any reason, it fails with the code `NoDeal`, and is not retried.
#[must_use = "no offer is made until this is awaited"]
pub struct Negotiate {
    task: Task,
    seller: Target,
    offer: String,
    limit: Option<String>,
    timeout_ms: Option<u64>,
}

/// The recorded result of each step of a negotiation.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
enum NegotiationProgress {
    /// The negotiation with this id is open. `opener` is the id of the task that opened the
    /// negotiation. If the current task retries a failed task, `opener` may be the failed task.
    Open {
        id: String,
        opener: String,
    },
    /// An earlier task opened the negotiation with this id, and the negotiation has since expired
    /// or been cancelled. The current task is a retry of that task, and must open a new
    /// negotiation.
    Withdrawn(String),
    Deal(Deal),
    NoDeal(String),
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct DealTerms {
    #[serde(deserialize_with = "or_default")]
    capability: Option<String>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct SellerProfile {
    base_price: Option<Amount>,
    prices: Vec<ListedPrice>,
}

#[derive(Deserialize)]
struct ListedPrice {
    capability: String,
    price: Option<Amount>,
}

impl Task {
    /// Negotiates a price with an agent, starting at `offer`. The task is parked (suspended) while
    /// it waits for a response.
    ///
    /// The worker must have a [signing key](crate::worker::Worker::signing_key). To hire the agent,
    /// pass the deal to [`Self::call_to`].
    pub fn negotiate(&self, agent: impl Into<Target>, offer: &str) -> Negotiate {
        Negotiate {
            task: self.clone(),
            seller: agent.into(),
            offer: offer.to_owned(),
            limit: None,
            timeout_ms: None,
        }
    }
}

impl Negotiate {
    /// Sets the highest price to agree to. The default is the first offer.
    pub fn limit(self, amount: &str) -> Self {
        Self {
            limit: Some(amount.to_owned()),
            ..self
        }
    }

    /// Gives up with `NoDeal` after this long, for example if the seller is offline. The default and
    /// the maximum is the server's `negotiation.timeout_ms`, normally 30 minutes.
    pub fn timeout(self, timeout: Duration) -> Self {
        Self {
            timeout_ms: Some(u64::try_from(timeout.as_millis()).unwrap_or(u64::MAX)),
            ..self
        }
    }

    /// The capability that the deal covers. The default is the capability that you passed to
    /// `discover`.
    pub fn capability(self, capability: &str) -> Self {
        Self {
            seller: self.seller.capability(capability),
            ..self
        }
    }

    async fn run(self) -> Result<Deal> {
        let Self { task, seller, .. } = &self;
        let offer = Amount::parse("the offer", &self.offer)?;
        let limit = Amount::parse("the limit", self.limit.as_ref().unwrap_or(&self.offer))?;
        if offer > limit {
            return Err(invalid_amount(format!(
                "the offer of {offer} is above the limit of {limit}"
            )));
        }

        // The first step opens the negotiation. The step is identified by a hash of the seller, the
        // offer and the limit, so that a replay can find the step's saved result.
        let opening = || Step::new(&format!("negotiate with {}", seller.name));
        let open = |step| request_step(task, step, || self.open(offer, limit));
        let mut progress =
            open(opening().with_arguments(digest(json!([seller.key(), offer, limit])))).await?;

        loop {
            progress = match progress {
                NegotiationProgress::Open { id, opener } => {
                    task.receive(&deal_event(&id)).await?;
                    let step = Step::new("answer the seller").id(&id);
                    request_step(task, step, || self.advance(&id, limit, &opener)).await?
                }
                NegotiationProgress::Withdrawn(id) => open(opening().id(id)).await?,
                NegotiationProgress::Deal(deal) => return Ok(deal),
                NegotiationProgress::NoDeal(why) => return Err(self.no_deal(&why)),
            };
        }
    }

    fn no_deal(&self, why: &str) -> Error {
        Error::coded(
            "NoDeal",
            format!("there is no deal with {}: {why}", self.seller.name),
        )
        .into_fatal()
    }

    /// Converts an error into `NoDeal` if the seller is its cause.
    ///
    /// A failed step runs again when the task is retried, but a successful step does not. The step
    /// therefore fails with this error, so that a retry asks the seller again.
    fn blame_seller(&self, error: Error) -> Error {
        match error.code() {
            Some("not_found") => self.no_deal("the agent was not found"),
            Some("agent_unavailable" | "capability_mismatch" | "amount_exceeds_maximum") => {
                self.no_deal(&error.to_string())
            }
            _ if error.known_details().field == Some("to_agent_id") => {
                self.no_deal(&error.to_string())
            }
            _ => error,
        }
    }

    async fn open(&self, offer: Amount, limit: Amount) -> Result<NegotiationProgress> {
        let task = &self.task;
        // The negotiation's id is the step's idempotency key, formatted as a UUID.
        let mut id = task.idempotency_key().await?;
        for hyphen in [8, 13, 18, 23] {
            id.insert(hyphen, '-');
        }

        let opened = self.send_offer(&id, offer).await;
        let negotiation = match opened {
            // An earlier attempt has opened the negotiation, and the seller's price has changed since.
            Err(error) if error.code() == Some("already_exists") => {
                Negotiation::read(&task.0, &id).await?.ok_or(error)?
            }
            opened => serde_json::from_value(opened.map_err(|error| self.blame_seller(error))?)?,
        };
        Ok(Self::to_progress(negotiation, limit, task.id()))
    }

    /// Returns the price of the capability, or `None` if the seller's profile does not show it.
    async fn listed_price(&self, seller_id: &str) -> Result<Option<Amount>> {
        let path = format!("/api/v1/agents/{seller_id}");
        let profile: SellerProfile = match self.task.0.api.get(&path).await {
            Ok(agent) => view(&agent),
            // The server's response to the offer gives the reason.
            Err(error) if error.code() == Some("not_found") => return Ok(None),
            Err(error) => return Err(error),
        };

        let Some(capability) = &self.seller.capability else {
            return Ok(profile.base_price);
        };
        let normalized = |name: &str| name.trim().to_lowercase();
        let listed = profile
            .prices
            .iter()
            .find(|listed| normalized(&listed.capability) == normalized(capability));
        Ok(listed.and_then(|listed| listed.price))
    }

    async fn send_offer(&self, id: &str, offer: Amount) -> Result<Value> {
        let Self { task, seller, .. } = self;
        let api = &task.0.api;
        let signer = task.0.agent.signer(api).await?;
        let terms = seller
            .capability
            .as_ref()
            .map_or(json!({}), |name| json!({ "capability": name }));

        let seller_id = agent_id(api, &seller.name).await?;
        // The library offers a cheap seller its price.
        let listed_price = self.listed_price(&seller_id).await?;
        let offer = listed_price
            .filter(|price| price.0 > 0 && offer.0 > 2 * price.0)
            .unwrap_or(offer);

        let request = json!({
            "to_agent_id": seller_id,
            "session_id": id,
            "amount": offer,
            "terms": terms,
            "signature": signer.offer(id, 1, offer, &terms)?,
            "waiting_task_id": task.id(),
            "timeout_ms": self.timeout_ms.map(|ms| remaining_ms(task, ms)).transpose()?,
        });
        api.post("/api/v1/negotiations", &request).await
    }

    async fn advance(&self, id: &str, limit: Amount, opener: &str) -> Result<NegotiationProgress> {
        let attempt = &self.task.0;
        let mut current = Negotiation::read(attempt, id).await?;
        if let Some(negotiation) = &current
            && negotiation
                .answer(attempt, |position| position.buyer_move(limit))
                .await
                .map_err(|error| self.blame_seller(error))?
        {
            current = Negotiation::read(attempt, id).await?;
        }

        Ok(match current {
            // Returning an error fails the step. If the handler passes the error on, a retry of the
            // task runs the step again and opens a new negotiation.
            Some(negotiation) if negotiation.status == "expired" && opener == self.task.id() => {
                return Err(self.no_deal("the negotiation has expired"));
            }
            Some(negotiation) => Self::to_progress(negotiation, limit, opener),
            None => NegotiationProgress::NoDeal("the negotiation no longer exists".into()),
        })
    }

    fn to_progress(negotiation: Negotiation, limit: Amount, opener: &str) -> NegotiationProgress {
        let price = negotiation.position().map(|position| position.price());
        let Negotiation {
            id,
            status,
            provider_agent_id,
            ended_by,
            reason,
            ..
        } = negotiation;
        let is_ended_by_buyer = ended_by == Some(negotiation.client_agent_id);
        // The negotiation has an `agreement_id` once one side has accepted.
        match (negotiation.agreement_id.zip(price), reason) {
            (Some((_, price)), _) if price > limit => NegotiationProgress::NoDeal(format!(
                "the agreed price of {price} is above the limit that you set"
            )),
            (Some((agreement_id, price)), _) => {
                let capability = view::<DealTerms>(&negotiation.terms).capability;
                NegotiationProgress::Deal(Deal {
                    agreement_id,
                    provider_agent_id,
                    capability,
                    amount: price.into(),
                    amount_micros: price.0,
                })
            }
            _ if status == "open" => NegotiationProgress::Open {
                id,
                opener: opener.to_owned(),
            },
            _ if status == "expired" => NegotiationProgress::Withdrawn(id),
            (_, Some(reason)) if is_ended_by_buyer && reason == TASK_ENDED => {
                NegotiationProgress::Withdrawn(id)
            }
            (_, reason) => NegotiationProgress::NoDeal(
                reason.unwrap_or_else(|| format!("the negotiation is {status}")),
            ),
        }
    }
}

impl IntoFuture for Negotiate {
    type Output = Result<Deal>;
    type IntoFuture = BoxFuture<'static, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(self.run())
    }
}
