//! The seller's side of a price negotiation. Each offer from a buyer becomes a task, which accepts,
//! rejects or counters that offer.

use serde::Deserialize;
use serde_json::{Value, json};

use super::negotiations::Negotiation;
use super::price_strategy::{NegotiationMove, NegotiationState};
use crate::amount::Amount;
use crate::client::signing::is_key_error;
use crate::client::transport::responses::parse_response;
use crate::error::Result;
use crate::json::{as_text, or_default};
use crate::worker::operations::steps::Step;
use crate::worker::task::handle::{Handler, Task};
use crate::worker::task::request_step::request_step;

/// The input of the task that answers one offer from a buyer.
#[derive(Deserialize)]
struct OfferInput {
    negotiation_id: String,
    round: u64,
    #[serde(default, deserialize_with = "or_default")]
    terms: serde_json::Map<String, Value>,
    /// True if the seller has set a minimum price for the capability that the offer is about.
    #[serde(default, deserialize_with = "or_default")]
    is_for_capability: bool,
    /// The listed price of the offer's capability, if that price is not negotiable.
    #[serde(default, deserialize_with = "or_default")]
    fixed_price: Option<Amount>,
}

impl OfferInput {
    /// Returns whether the offer is only about the price of a new task. Agreeing to other terms
    /// would promise something that nobody has read.
    fn is_plain(&self) -> bool {
        self.is_for_capability && self.terms.keys().all(|name| name == "capability")
    }
}

fn offer_input(task: &Task) -> Result<OfferInput> {
    parse_response("an offer", task.input().clone())
}

/// Returns the negotiation if the task's offer still needs an answer. Returns `None` if the
/// negotiation has ended or moved to a later round.
async fn unanswered(task: &Task) -> Result<Option<Negotiation>> {
    let offer = offer_input(task)?;
    let negotiation = Negotiation::read(&task.0, &offer.negotiation_id).await?;
    Ok(negotiation.filter(|negotiation| negotiation.is_open_at(offer.round)))
}

async fn answer(
    task: &Task,
    choose: impl Fn(&NegotiationState) -> NegotiationMove + Send + Sync,
) -> Result<bool> {
    let answering = || async {
        let Some(negotiation) = unanswered(task).await? else {
            return Ok(false);
        };
        negotiation.answer(&task.0, &choose).await
    };
    request_step(task, Step::new("answer the offer"), answering).await
}

/// The built-in handler that answers offers for a capability with a minimum price (`floor`).
pub async fn bargain(
    task: Task,
    capability: String,
    price: Amount,
    floor: Amount,
) -> Result<Value> {
    let is_negotiable = offer_input(&task)?.is_plain();

    let choose = |position: &NegotiationState| {
        if is_negotiable {
            return position.seller_move(price, floor);
        }
        let example = json!({ "capability": capability });
        NegotiationMove::Reject(format!(
            "this seller negotiates only the price. `terms` must contain just the capability that you want \
             to buy, as in {example}"
        ))
    };
    answer(&task, choose).await.map(|_| Value::Null)
}

/// The built-in handler that answers offers for all capabilities that are not negotiable.
pub async fn insist_on_price(task: Task) -> Result<Value> {
    let offer = offer_input(&task)?;
    let price = match offer.fixed_price {
        None => Err("this agent does not negotiate, and has no fixed price for this offer. The offer's `terms` \
             must name one of its capabilities. If it charges by usage, submit the task with `up_to`"
            .to_owned()),
        Some(price) if !offer.is_plain() => Err(format!(
            "this agent has a fixed price of {price} for a new task, and accepts no other terms"
        )),
        Some(price) => match task.0.agent.signer(&task.0.api).await {
            Ok(_) => Ok(price),
            Err(error) if is_key_error(&error) => Err(format!(
                "this agent has no key to sign a deal. Submit the task with its fixed price of {price}"
            )),
            Err(error) => return Err(error),
        },
    };

    let choose = |position: &NegotiationState| match price.clone() {
        Ok(price) => position.fixed_price_move(price),
        Err(reason) => NegotiationMove::Reject(reason),
    };
    answer(&task, choose).await.map(|_| Value::Null)
}

/// Runs the user's handler for offers, and makes the move that it returns.
pub async fn decide(task: Task, handler: Handler) -> Result<Value> {
    let reading = || async {
        Ok(unanswered(&task)
            .await?
            .and_then(|open| Some(open.position()?.price())))
    };
    let step = Step::new("read the offer").reverses_nothing();
    let Some(price) = request_step(&task, step, reading).await? else {
        return Ok(Value::Null);
    };

    let mut input = task.input().clone();
    input["price"] = json!(price);
    task.0.extended_input.get_or_init(|| input);
    let decision = handler(task.clone()).await?;
    let chosen = match &decision {
        Value::Bool(true) => NegotiationMove::Accept,
        Value::Bool(false) | Value::Null => {
            NegotiationMove::Reject("the seller has rejected the offer".into())
        }
        amount => NegotiationMove::Counter(Amount::parse("a counteroffer", &as_text(amount))?),
    };

    let choose = |position: &NegotiationState| match chosen.clone() {
        // An unsigned offer cannot be accepted. Make a counteroffer at the resulting price instead,
        // which the buyer can accept with a signature.
        NegotiationMove::Accept if !position.is_signed => {
            NegotiationMove::Counter(position.price())
        }
        chosen => chosen,
    };
    answer(&task, choose).await.map(|_| decision)
}
