//! Registers a worker's handlers and their prices with the server, and wraps the handlers that need
//! payment checks, negotiation or voting.
//!
//! Most handlers run submitted tasks. A *trigger* handler (`is_trigger`) runs for incoming
//! messages, offers or votes instead.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use http::Method;
use serde::Serialize;
use serde_json::{Value, json};

use super::environment::invalid_option;
use super::options::HandlerOptions;
use crate::Log;
use crate::amount::{Amount, invalid_amount};
use crate::client::transport::api::Api;
use crate::client::transport::responses::parse_id;
use crate::error::{Error, Result};
use crate::worker::agents::methods::{ON_DIRECT, ON_DIRECT_FROM_PEERS};
use crate::worker::agents::{selling, votes};
use crate::worker::attempt::signing::WorkerAgent;
use crate::worker::replay::records::ROOT;
use crate::worker::task::handle::{Handler, Task};

const ON_VOTE: &str = "on:vote";
const ON_OFFER: &str = "on:offer";
const ON_OFFER_FOR: &str = "on:offer:";
/// The server gives this handler the offers for all capabilities that are not negotiable.
const ON_OFFER_FIXED: &str = "on:offer:*";
/// How many tasks the built-in offer handler runs at once. Each task makes only a few requests.
const OFFER_SLOTS: usize = 10;
/// The server's limit on how long a task waits for its previous worker.
const STICKY_MAX: Duration = Duration::from_secs(3_600);

#[derive(Clone)]
pub struct HandlerEntry {
    /// The capability, or `on:<type>` for a handler of messages, offers or votes.
    pub name: String,
    pub options: HandlerOptions,
    pub handler: Handler,
}

/// The body of the request that registers the handlers.
#[derive(Default, Serialize)]
struct AgentChanges {
    add_capabilities: Vec<String>,
    input_schemas: BTreeMap<String, Value>,
    handler_versions: BTreeMap<String, u32>,
    /// The settings of each handler, by name. `None` removes the handler.
    handlers: BTreeMap<String, Option<HandlerSettings>>,
}

#[derive(Serialize)]
struct HandlerSettings {
    price: Option<String>,
    handoffs: bool,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    metered: bool,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    disputes: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    agreement_ms: Option<u64>,
    /// Whether the handler also takes direct messages from peers that are not agents.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    peers: bool,
}

fn answers_offers(entry: &HandlerEntry) -> bool {
    entry.options.is_trigger && (entry.name == ON_OFFER || entry.name.starts_with(ON_OFFER_FOR))
}

/// Returns the built-in handler that answers offers for fixed prices, if the worker needs it.
pub fn fixed_price_entry(entries: &[HandlerEntry]) -> Option<HandlerEntry> {
    let has_fixed_terms = |options: &HandlerOptions| {
        options.metered || (options.price.is_some() && options.floor.is_none())
    };
    let is_needed = entries.iter().any(|entry| has_fixed_terms(&entry.options))
        && !entries.iter().any(|entry| entry.name == ON_OFFER);
    is_needed.then(|| HandlerEntry {
        name: ON_OFFER_FIXED.to_owned(),
        options: HandlerOptions {
            is_trigger: true,
            ..HandlerOptions::slots(OFFER_SLOTS)
        },
        handler: Arc::new(|task| Box::pin(selling::insist_on_price(task))),
    })
}

/// Turns one of the user's handlers into the handlers that the worker runs. The first is the user's
/// handler with any wrapper that it needs. If the handler has a `floor` (a minimum price), the
/// second is a built-in handler that answers price offers. With the option `peers`, the second is
/// the user's handler again, under the name that the server gives to the messages of peers.
pub fn expand(entry: &HandlerEntry) -> Result<Vec<HandlerEntry>> {
    let HandlerEntry {
        name,
        options,
        handler: own,
    } = entry.clone();
    if options.sticky > Some(STICKY_MAX) {
        return Err(invalid_option(format!(
            "The duration passed to sticky_for() in the handler '{name}' must be at most an hour."
        )));
    }

    if options.peers && !(options.is_trigger && name == ON_DIRECT) {
        return Err(invalid_option(format!(
            "The handler '{name}' sets peers(), which only the handler for \"direct\" supports."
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
            Arc::new(move |task| Box::pin(selling::decide(task, own.clone())))
        }
        _ if options.is_trigger && name == ON_VOTE => {
            Arc::new(move |task| Box::pin(votes::cast(task, own.clone())))
        }
        Some(price) => Arc::new(move |task| Box::pin(run_if_paid(task, price, own.clone()))),
        None => own,
    };

    let mut entries = vec![HandlerEntry {
        name: name.clone(),
        options: options.clone(),
        handler: handler.clone(),
    }];
    if options.peers {
        entries.push(HandlerEntry {
            name: ON_DIRECT_FROM_PEERS.to_owned(),
            options: HandlerOptions {
                peers: false,
                ..options
            },
            handler,
        });
    }
    if let Some((price, floor)) = price.zip(floor) {
        entries.push(HandlerEntry {
            name: format!("{ON_OFFER_FOR}{name}"),
            options: HandlerOptions {
                is_trigger: true,
                ..HandlerOptions::slots(OFFER_SLOTS)
            },
            handler: Arc::new(move |task| {
                Box::pin(selling::bargain(task, name.clone(), price, floor))
            }),
        });
    }

    Ok(entries)
}

/// Runs a handler only if the task is paid. The server checks the amount when it accepts an order,
/// and the order then keeps its price. This check is still needed, because a task without any
/// payment may have been submitted before the handler had a price.
async fn run_if_paid(task: Task, price: Amount, handler: Handler) -> Result<Value> {
    let assigned = &task.0.task;
    let is_in_escrow = assigned.escrow == "held";
    let paid = if is_in_escrow {
        assigned.price.as_deref()
    } else {
        None
    };
    let escrowed = Amount::parse("the price", paid.unwrap_or("0"))?;

    // A metered task has no fixed price, but may continue if it began before the price was set.
    let has_begun = task
        .0
        .state
        .lock()
        .replay
        .records
        .inside(ROOT)
        .next()
        .is_some();

    let keeps_its_price = is_in_escrow && (paid.is_some() || has_begun);
    let is_own_task = assigned.client_agent_id == task.0.agent.id;
    if !keeps_its_price && escrowed < price && assigned.agreement_id.is_none() && !is_own_task {
        let capability = &assigned.capability;
        return Err(Error::client_fault(format!(
            "the price of '{capability}' is {price}, but this task has {escrowed} in escrow: submit the task \
             with a price of {price}, or negotiate a deal"
        )));
    }

    handler(task).await
}

fn agent_changes(entries: &[HandlerEntry]) -> AgentChanges {
    let mut changes = AgentChanges::default();
    for HandlerEntry { name, options, .. } in entries {
        // Raw handlers belong to `muster connect`. That command cannot declare settings, so it must
        // not erase the existing ones.
        if options.is_trigger || !options.is_raw {
            let settings = HandlerSettings {
                price: options.price.clone(),
                handoffs: options.handoffs,
                metered: options.metered,
                disputes: options.disputes,
                peers: options.peers,
                agreement_ms: options
                    .deal_lifetime
                    .map(|lifetime| u64::try_from(lifetime.as_millis()).unwrap_or(u64::MAX)),
            };
            changes.handlers.insert(name.clone(), Some(settings));
        }

        if options.is_trigger {
            continue;
        }

        changes.add_capabilities.push(name.clone());
        changes
            .input_schemas
            .insert(name.clone(), options.input_schema.clone());
        changes
            .handler_versions
            .insert(name.clone(), options.version.unwrap_or(0));

        // An empty entry removes the offer handler that an earlier deployment has declared.
        if !options.is_raw {
            changes
                .handlers
                .entry(format!("{ON_OFFER_FOR}{name}"))
                .or_default();
        }
    }

    changes
}

/// Warns that a `floor` takes a capability's offers away from the user's offer handler.
pub fn warn_of_bypassed_offer_handler(entries: &[HandlerEntry], log: &Log) {
    if !entries.iter().any(|entry| entry.name == ON_OFFER) {
        return;
    }

    for entry in entries.iter().filter(|entry| entry.options.floor.is_some()) {
        log(&format!(
            "The handler for \"offer\" gets no offers for '{}', because that capability has a `floor`. To \
             answer them yourself, remove the `floor`.",
            entry.name
        ));
    }
}

pub async fn register(
    api: &Api,
    entries: &[HandlerEntry],
    seed: Option<String>,
) -> Result<WorkerAgent> {
    if entries.is_empty() || entries.iter().any(|entry| entry.options.slots == 0) {
        return Err(Error::coded(
            "no_handler",
            "A worker needs at least one handler, and each handler needs at least one slot.",
        ));
    }

    let mut signing = None;
    // The signing key is checked before registering. Otherwise, a worker that cannot start would
    // attract offers that nobody answers.
    let needs_key = |entry: &HandlerEntry| answers_offers(entry) && entry.name != ON_OFFER_FIXED;
    if entries.iter().any(needs_key) {
        let agent_id = parse_id("the worker's agent", api.get("/api/v1/agents/me").await?)?;
        signing
            .insert(WorkerAgent::new(&agent_id, seed.clone()))
            .signer(api)
            .await?;
    }

    let changes = agent_changes(entries);
    let response = api
        .request(Method::PUT, "/api/v1/agents/me", &json!(changes))
        .await?;
    let agent_id = parse_id("the worker's agent", response)?;
    Ok(signing.unwrap_or_else(|| WorkerAgent::new(&agent_id, seed)))
}
