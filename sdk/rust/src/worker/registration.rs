//! Declares a worker's handlers and their terms to the server, and adds the behaviour that those
//! terms imply.

use std::sync::Arc;
use std::time::Duration;

use http::Method;
use serde_json::{Map, Value, json};

use super::environment::invalid;
use super::options::HandlerOptions;
use super::records::ROOT;
use super::signing::OwnAgent;
use super::task::Task;
use super::{Handler, offers, votes};
use crate::amount::{Amount, invalid_amount};
use crate::client::api::Api;
use crate::client::text;
use crate::error::{Error, Result};

const ON_VOTE: &str = "on:vote";
const ON_OFFER: &str = "on:offer";
const ON_OFFER_FOR: &str = "on:offer:";
/// The slots of the built-in handler for offers, whose tasks take only a few requests.
const OFFER_SLOTS: usize = 10;
/// The server's limit.
const STICKY_MAX: Duration = Duration::from_secs(3_600);

/// A handler with the name of its capability or trigger.
pub type Entry = (String, HandlerOptions, Handler);

fn answers_offers((name, options, _): &Entry) -> bool {
    options.is_trigger && (name == ON_OFFER || name.starts_with(ON_OFFER_FOR))
}

/// The handlers that run for one of the user's.
pub fn expand(entry: &Entry) -> Result<Vec<Entry>> {
    let (name, options, own) = entry.clone();
    if options.sticky > Some(STICKY_MAX) {
        return Err(invalid(format!(
            "The duration passed to sticky_for() in the handler '{name}' must be at most an hour."
        )));
    }

    let parse = |what, amount: &Option<String>| {
        amount
            .as_ref()
            .map(|amount| Amount::parse(&format!("the {what} of '{name}'"), amount))
            .transpose()
    };
    let price = parse("price", &options.price)?;
    let floor = parse("floor", &options.floor)?;
    if floor > price {
        return Err(invalid_amount(format!(
            "the handler '{name}' sets `floor`, the lowest price that it accepts in a negotiation. The \
             handler must also set a `price` that is at least as high as `floor`"
        )));
    }

    let handler: Handler = match price {
        _ if answers_offers(entry) => {
            Arc::new(move |task| Box::pin(offers::decide(task, own.clone())))
        }
        _ if options.is_trigger && name == ON_VOTE => {
            Arc::new(move |task| Box::pin(votes::cast(task, own.clone())))
        }
        Some(price) => Arc::new(move |task| Box::pin(run_if_paid(task, price, own.clone()))),
        None => own,
    };

    let mut entries = vec![(name.clone(), options, handler)];
    if let Some((price, floor)) = price.zip(floor) {
        entries.push((
            format!("{ON_OFFER_FOR}{name}"),
            HandlerOptions {
                is_trigger: true,
                ..HandlerOptions::slots(OFFER_SLOTS)
            },
            Arc::new(move |task| Box::pin(offers::bargain(task, name.clone(), price, floor))),
        ));
    }

    Ok(entries)
}

/// The server refuses unpaid tasks, but one may have been submitted before the price was declared.
async fn run_if_paid(task: Task, price: Amount, handler: Handler) -> Result<Value> {
    let view = &task.0.task;
    let held = Amount::parse(
        "the price",
        task.price()
            .filter(|_| view["escrow"] == "held")
            .unwrap_or("0"),
    )?;

    // A raised price does not apply to work that has begun.
    let has_begun = task
        .0
        .state
        .lock()
        .replay
        .records
        .inside(ROOT)
        .next()
        .is_some();

    let keeps_its_price = has_begun && view["escrow"] == "held";
    if !keeps_its_price
        && held < price
        && view["agreement_id"].is_null()
        && task.client() != task.0.agent.id
    {
        let capability = text(&view["capability"]);
        return Err(Error::fatal(format!(
            "the price of '{capability}' is {price}, but this task has {held} in escrow: submit the task \
             with a price of {price}, or negotiate a deal"
        )));
    }

    handler(task).await
}

fn changes_of(entries: &[Entry]) -> Value {
    let mut capabilities = Vec::new();
    let mut schemas = Map::new();
    let mut handlers = Map::new();
    for (name, options, _) in entries {
        if options.is_trigger || options.price.is_some() || options.handoffs {
            handlers.insert(
                name.clone(),
                json!({ "price": options.price, "handoffs": options.handoffs }),
            );
        }

        if options.is_trigger {
            continue;
        }

        capabilities.push(name);
        schemas.insert(name.clone(), options.input_schema.clone());

        // Null removes what an earlier version of the worker declared. A relay has no options for
        // terms, and leaves them alone.
        if !options.is_raw {
            handlers.entry(name).or_insert(Value::Null);
            handlers
                .entry(format!("{ON_OFFER_FOR}{name}"))
                .or_insert(Value::Null);
        }
    }

    json!({ "add_capabilities": capabilities, "input_schemas": schemas, "handlers": handlers })
}

pub async fn register(api: &Api, entries: &[Entry], seed: Option<String>) -> Result<OwnAgent> {
    if entries.is_empty() || entries.iter().any(|(_, options, _)| options.slots == 0) {
        return Err(Error::coded(
            "no_handler",
            "A worker needs at least one handler, and each handler needs at least one slot.",
        ));
    }

    let mut signing = None;
    // The key is checked first, or a worker that cannot start would invite offers that nobody
    // answers.
    if entries.iter().any(answers_offers) {
        let agent = api.get("/api/v1/agents/me").await?;
        signing
            .insert(OwnAgent::new(text(&agent["id"]), seed.clone()))
            .signer(api)
            .await?;
    }

    let changes = changes_of(entries);
    let agent = api
        .request(Method::PUT, "/api/v1/agents/me", &changes)
        .await?;
    let mut declared = changes["handlers"].as_object().into_iter().flatten();
    if agent["handlers"].is_null()
        && let Some((name, _)) = declared.find(|(_, terms)| !terms.is_null())
    {
        let message = format!(
            "the server at {} is too old for the handler '{name}': upgrade the server to use `price`, \
             `floor`, `handoffs` or `worker.on`.",
            api.url
        );
        return Err(Error::coded("server_too_old", message));
    }

    Ok(signing.unwrap_or_else(|| OwnAgent::new(text(&agent["id"]), seed)))
}
