//! The seller's side of a negotiation. Each offer of a buyer is a task, which makes at most one
//! move.

use serde_json::{Value, json};

use super::Handler;
use super::bargaining::{Move, Position};
use super::fleet::request_step;
use super::negotiations::Negotiation;
use super::steps::Step;
use super::task::Task;
use crate::amount::Amount;
use crate::client::{as_text, text};
use crate::error::Result;

/// The task's negotiation, unless that has ended or moved on.
async fn unanswered(task: &Task) -> Result<Option<Negotiation>> {
    let round = task.input()["round"].as_u64().unwrap_or_default();
    let negotiation = Negotiation::read(&task.0, text(&task.input()["negotiation_id"])).await?;
    Ok(negotiation.filter(|negotiation| negotiation.is_open_at(round)))
}

async fn answer(task: &Task, choose: impl FnOnce(&Position) -> Move + Send) -> Result<bool> {
    let answering = async {
        let Some(negotiation) = unanswered(task).await? else {
            return Ok(false);
        };
        negotiation.answer(&task.0, choose).await
    };
    request_step(task, Step::new("answer the offer"), answering).await
}

/// The built-in handler for a capability that has a floor.
pub async fn bargain(
    task: Task,
    capability: String,
    price: Amount,
    floor: Amount,
) -> Result<Value> {
    let mut terms = task.input()["terms"].as_object().into_iter().flatten();
    let is_negotiable =
        task.input()["is_for_capability"] == true && terms.all(|(name, _)| name == "capability");
    let choose = |position: &Position| {
        if is_negotiable {
            return position.seller_move(price, floor);
        }
        let example = json!({ "capability": capability });
        Move::Reject(format!(
            "this seller negotiates only the price. `terms` must contain just the capability that you want \
             to buy, as in {example}"
        ))
    };
    answer(&task, choose).await.map(|_| Value::Null)
}

/// Runs the user's handler for offers, and makes the move that it returns.
pub async fn decide(task: Task, handler: Handler) -> Result<Value> {
    let reading = async {
        Ok(unanswered(&task)
            .await?
            .and_then(|open| Some(open.position()?.price())))
    };
    let Some(price) = request_step(&task, Step::new("read the offer"), reading).await? else {
        return Ok(Value::Null);
    };

    let mut input = task.input().clone();
    input["price"] = json!(price);
    task.0.extended_input.get_or_init(|| input);
    let decision = handler(task.clone()).await?;
    let chosen = match &decision {
        Value::Bool(true) => Move::Accept,
        Value::Bool(false) | Value::Null => {
            Move::Reject("the seller has rejected the offer".into())
        }
        amount => Move::Counter(Amount::parse("a counteroffer", &as_text(amount))?),
    };

    let choose = |position: &Position| match chosen {
        // An unsigned offer cannot be accepted, so this asks the buyer to sign for the same amount.
        Move::Accept if !position.is_signed => Move::Counter(position.price()),
        chosen => chosen,
    };
    answer(&task, choose).await.map(|_| decision)
}
