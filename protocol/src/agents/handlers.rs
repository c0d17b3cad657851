//! The handlers that an agent's workers have declared.
//!
//! Most handlers are named after a capability, and may have options such as a price. A handler
//! whose name starts with `on:` is a *trigger handler*. Only the server creates tasks for it, when
//! the agent receives a message, a price offer or a request to vote.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::capability::normalized;
use crate::base::amount::Amount;
use crate::base::error_code::{ErrorCode, Refusal};
use crate::base::idempotency::derive_id;
use crate::base::json::is_default;
use crate::base::time::DAY_MS;
use crate::limit;
use crate::limits::Limits;

const FIELD: &str = "handlers";
const AGREEMENT_MS_MAX: i64 = 365 * DAY_MS;
const TRIGGER_PREFIX: &str = "on:";
pub const ON_VOTE: &str = "on:vote";
/// The handler for the direct messages that agents send through the realtime channels.
pub const ON_DIRECT: &str = "on:direct";
/// The handler for the direct messages of peers that are not agents. It has a name of its own, so
/// that a worker that expects only agents never claims such a message.
pub const ON_DIRECT_FROM_PEERS: &str = "on:direct:peers";
pub const ON_OFFER: &str = "on:offer";
/// The prefix of a handler that answers price offers for one capability, as in
/// `on:offer:translate`.
pub const ON_OFFER_FOR: &str = "on:offer:";
/// The handler with which a library answers offers for all capabilities that are not negotiable.
pub const ON_OFFER_FIXED: &str = "on:offer:*";
/// The prefix of the handlers with which `muster connect` runs its own cleanups.
const ON_RELAY_CLEANUP: &str = "on:muster.relay_cleanup:";

/// The terms on which a handler takes work.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(default)]
#[schema(as = HandlerTerms)]
pub struct HandlerOptions {
    /// The handler's price. A task must have at least this amount in escrow, unless the task's
    /// price comes from a negotiated agreement.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub price: Option<Amount>,
    /// Whether the server accepts handoffs for this handler automatically, without asking the
    /// agent. A handoff is a task that another agent offers to this agent.
    #[serde(skip_serializing_if = "is_default")]
    pub handoffs: bool,
    /// Whether a client can dispute the result of a task during the task's review period (`review_ms`).
    #[serde(skip_serializing_if = "is_default")]
    pub disputes: bool,
    /// Whether the handler charges for what a task uses, instead of having a price. Discovery shows
    /// this, so that clients know that they must set `up_to`.
    #[serde(skip_serializing_if = "is_default")]
    pub metered: bool,
    /// How long after its conclusion an agreement about this capability can be used to create a
    /// task, from 1 ms to 365 days. By default, an agreement at a fixed price lasts an hour, and
    /// any other a day.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub agreement_ms: Option<i64>,
    /// Only for `on:direct`. Whether the agent accepts direct messages from realtime peers that are
    /// not agents. This adds the handler `on:direct:peers`, which gets those messages as tasks.
    #[serde(skip_serializing_if = "is_default")]
    pub peers: bool,
}

/// The changes by handler name. `None` removes a handler.
pub type HandlerChanges = BTreeMap<String, Option<HandlerOptions>>;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Handlers(BTreeMap<String, HandlerOptions>);

/// Normalizes a handler's name for comparison. If the name contains a capability, as in `Translate`
/// or `on:offer:Translate`, the capability is converted to lower case. A name such as `on:Ping` is
/// left unchanged, because message types are case-sensitive.
#[must_use]
pub fn canonical_name(name: &str) -> String {
    match name.strip_prefix(ON_OFFER_FOR) {
        Some(capability) => format!("{ON_OFFER_FOR}{}", normalized(capability)),
        None if name.starts_with(TRIGGER_PREFIX) => name.to_owned(),
        None => normalized(name),
    }
}

/// Returns whether a handler's name is short enough. Its prefix does not count, so that every message
/// type and every capability can have a trigger handler.
#[must_use]
pub fn name_fits(name: &str, limits: &Limits) -> bool {
    let fits_capability = |text: &str| text.chars().count() <= limits.capability_chars_max;
    let fits_message_type = |text: &str| text.chars().count() <= limits.message_type_chars_max;
    fits_capability(name.strip_prefix(ON_OFFER_FOR).unwrap_or(name))
        || message_type(name).is_some_and(fits_message_type)
}

/// Returns the message type that the handler `name` receives, such as `ping` for `on:ping`. Returns
/// `None` if the handler is not a message handler.
fn message_type(name: &str) -> Option<&str> {
    if name == ON_VOTE || is_offer_handler(name) || is_relay_cleanup(name) {
        return None;
    }
    name.strip_prefix(TRIGGER_PREFIX)
}

/// Returns whether the handler `name` answers price offers.
#[must_use]
pub fn is_offer_handler(name: &str) -> bool {
    name == ON_OFFER || name.starts_with(ON_OFFER_FOR)
}

/// Returns the name of the handler with which `muster connect` cleans up after the tasks of a
/// capability. Unlike a second capability, such a handler is not offered to clients, and only the
/// workers that name it get its tasks. The capability is hashed to keep the name short.
#[must_use]
pub fn relay_cleanup_name(capability: &str) -> String {
    let hash = u128::from_be_bytes(derive_id(&[normalized(capability).as_bytes()]));
    format!("{ON_RELAY_CLEANUP}{:012x}", hash >> 80)
}

/// Returns whether the handler `name` runs the cleanups of `muster connect`. Such a cleanup only
/// cancels the task's counterpart on an A2A server, so it releases nothing that a step has acquired.
#[must_use]
pub fn is_relay_cleanup(name: &str) -> bool {
    name.starts_with(ON_RELAY_CLEANUP)
}

impl Handlers {
    /// Validates the changes, and returns the handlers with the changes applied.
    pub fn with_changes(&self, changes: &HandlerChanges, limits: &Limits) -> Result<Self, Refusal> {
        let invalid =
            |message: &str| Err(Refusal::field(ErrorCode::InvalidPayload, FIELD, message));
        let mut handlers = self.0.clone();
        for (name, options) in changes {
            let name = canonical_name(name);
            let Some(options) = options else {
                handlers.remove(&name);
                if name == ON_DIRECT {
                    handlers.remove(ON_DIRECT_FROM_PEERS);
                }
                continue;
            };

            let is_blank = name.is_empty() || name == TRIGGER_PREFIX;
            if is_blank || !name_fits(&name, limits) || name.contains(char::is_control) {
                let limit = limit!(limits, capability_chars_max);
                return Err(limit.invalid_length_error(
                    ErrorCode::InvalidPayload,
                    FIELD,
                    "printable characters in each name",
                ));
            }

            if name == "on:task_handoff" {
                return invalid(
                    "cannot include `on:task_handoff`. To accept handoffs, set the `handoffs` option on a \
                     task handler",
                );
            }

            if options.peers && name != ON_DIRECT {
                return invalid("only the handler `on:direct` can set the option `peers`");
            }

            let task_options = HandlerOptions {
                peers: false,
                ..*options
            };
            if name.starts_with(TRIGGER_PREFIX) && !is_default(&task_options) {
                return invalid(
                    "a handler whose name starts with `on:` cannot set options such as `price` or `handoffs`. \
                     Only task handlers support these options",
                );
            }

            if options.metered && options.price > Some(Amount::ZERO) {
                return invalid(
                    "a handler cannot have both `price` and `metered`. A metered handler charges for what \
                     each task uses",
                );
            }

            if options
                .agreement_ms
                .is_some_and(|ms| !(1..=AGREEMENT_MS_MAX).contains(&ms))
            {
                return invalid(&format!(
                    "a handler's `agreement_ms` must be a whole number from 1 to {AGREEMENT_MS_MAX}"
                ));
            }

            // Turning the option off leaves this handler, so that accepted messages are not cancelled.
            if options.peers {
                handlers.insert(ON_DIRECT_FROM_PEERS.to_owned(), HandlerOptions::default());
            }

            handlers.insert(
                name,
                HandlerOptions {
                    price: options.price.filter(|price| *price > Amount::ZERO),
                    ..*options
                },
            );
        }

        let limit = limit!(limits, capabilities_max);
        // Workers add these handlers themselves, so they must not put an agent over the limit.
        let relay_count = handlers
            .keys()
            .filter(|name| is_relay_cleanup(name))
            .count();
        // A task handler without terms only repeats a capability.
        let plain_count = handlers
            .iter()
            .filter(|(name, options)| !name.starts_with(TRIGGER_PREFIX) && is_default(*options))
            .count();
        let added_count = usize::from(handlers.contains_key(ON_OFFER_FIXED))
            + relay_count.min(limit.value)
            + plain_count.min(limit.value);
        if handlers.len() - added_count > limit.value {
            return Err(limit.too_large_error(ErrorCode::InvalidPayload, FIELD, "items"));
        }
        Ok(Self(handlers))
    }

    #[must_use]
    pub fn options_for(&self, capability: &str) -> HandlerOptions {
        if self.0.is_empty() {
            return HandlerOptions::default();
        }
        self.0
            .get(&normalized(capability))
            .copied()
            .unwrap_or_default()
    }

    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    #[must_use]
    pub fn highest_price(&self) -> Amount {
        self.0
            .values()
            .filter_map(|options| options.price)
            .max()
            .unwrap_or_default()
    }

    #[must_use]
    pub fn has_task_handler(&self, capability: &str) -> bool {
        !capability.starts_with(TRIGGER_PREFIX) && self.0.contains_key(&normalized(capability))
    }

    #[must_use]
    pub fn has_trigger(&self, name: &str) -> bool {
        name.starts_with(TRIGGER_PREFIX) && self.0.contains_key(&canonical_name(name))
    }

    /// Returns whether a handler receives the direct messages of realtime peers.
    #[must_use]
    pub fn accepts_peers(&self) -> bool {
        self.0.get(ON_DIRECT).is_some_and(|options| options.peers)
            && self.0.contains_key(ON_DIRECT_FROM_PEERS)
    }

    /// Returns the names of the trigger handlers.
    pub fn triggers(&self) -> impl Iterator<Item = &str> {
        let names = self.0.keys().map(String::as_str);
        names.filter(|name| name.starts_with(TRIGGER_PREFIX))
    }

    /// Returns whether a handler bargains about this capability's price.
    #[must_use]
    pub fn is_negotiable(&self, capability: &str) -> bool {
        !self.0.is_empty()
            && (self.has_trigger(ON_OFFER)
                || self.has_trigger(&format!("{ON_OFFER_FOR}{capability}")))
    }

    /// Returns the lifetime of a new agreement. An agreement that names no capability can pay for
    /// any of them, so it gets the shortest lifetime that a handler has set.
    #[must_use]
    pub fn agreement_ms(&self, capability: Option<&str>) -> Option<i64> {
        match capability {
            Some(capability) => self.options_for(capability).agreement_ms,
            None => self
                .0
                .values()
                .filter_map(|options| options.agreement_ms)
                .min(),
        }
    }

    pub fn message_types(&self) -> impl Iterator<Item = &str> {
        self.0.keys().filter_map(|name| message_type(name))
    }

    /// The name of the handler for messages of this type.
    #[must_use]
    pub fn for_message(&self, kind: &str) -> Option<&str> {
        self.0
            .keys()
            .map(String::as_str)
            .find(|name| message_type(name) == Some(kind))
    }

    /// If exactly one of the agent's capabilities has a price, returns that capability.
    #[must_use]
    pub fn only_priced_capability(&self) -> Option<&str> {
        let mut priced = self.0.iter().filter(|(_, options)| options.price.is_some());
        let (name, _) = priced.next()?;
        if priced.next().is_some() {
            return None;
        }
        Some(name.as_str())
    }

    /// Returns whether any capability is for sale and is not negotiable, so that a worker may serve
    /// [`ON_OFFER_FIXED`].
    #[must_use]
    pub fn has_fixed_terms(&self) -> bool {
        self.0.iter().any(|(name, options)| {
            (options.price.is_some() || options.metered) && !self.is_negotiable(name)
        })
    }

    /// Chooses the handler that answers a price offer. Returns the handler's name and a flag. The
    /// flag is `true` if the handler was declared specifically for the offer's capability.
    ///
    /// An offer does not have to name a capability. If it names none, and the agent has exactly one
    /// capability with a price, the offer is taken to be for that capability. If several
    /// capabilities have a price, this function does not guess, because the resulting agreement
    /// could be used to pay for any of them.
    ///
    /// If no handler matches the offer, this function still picks one of the agent's offer
    /// handlers, so that the handler can reject the offer. Otherwise, the buyer would wait for an
    /// answer that never comes. The result is never [`ON_OFFER_FIXED`], which does not negotiate.
    #[must_use]
    pub fn for_offer(&self, capability: Option<&str>) -> Option<(&str, bool)> {
        let capability = capability
            .or_else(|| self.only_priced_capability())
            .map(normalized);
        let names = || {
            let all_names = self.0.keys().map(String::as_str);
            all_names.filter(|name| *name != ON_OFFER_FIXED)
        };
        let exact_match = names().find(|name| {
            capability.is_some() && name.strip_prefix(ON_OFFER_FOR) == capability.as_deref()
        });
        let any_offer_handler = || names().find(|name| is_offer_handler(name));
        exact_match
            .or_else(any_offer_handler)
            .map(|name| (name, exact_match.is_some()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn declare(handlers: &Handlers, changes: &str) -> Result<Handlers, Refusal> {
        handlers.with_changes(&serde_json::from_str(changes).unwrap(), &Limits::default())
    }

    #[test]
    fn a_message_cannot_pass_for_a_vote_or_an_offer() {
        let all = r#"{"on:vote": {}, "on:offer": {}, "on:offer:Write": {}, "on:Note": {}}"#;
        let handlers = declare(&Handlers::default(), all).unwrap();
        assert_eq!(handlers.message_types().collect::<Vec<_>>(), ["Note"]);
        assert_eq!(
            ["Note", "note", "vote"].map(|kind| handlers.for_message(kind)),
            [Some("on:Note"), None, None]
        );

        for wrong in [
            r#"{"on:": {}}"#,
            r#"{"on:task_handoff": {}}"#,
            r#"{"on:note": {"price": "1"}}"#,
            r#"{"on:note": {"peers": true}}"#,
        ] {
            assert!(declare(&handlers, wrong).is_err(), "{wrong}");
        }
    }

    #[test]
    fn the_prefix_of_a_name_does_not_count_towards_its_length() {
        for prefix in ["", TRIGGER_PREFIX, ON_OFFER_FOR] {
            let is_accepted = |length| {
                let changes = format!(r#"{{"{prefix}{}": {{}}}}"#, "x".repeat(length));
                declare(&Handlers::default(), &changes).is_ok()
            };
            assert!(is_accepted(64) && !is_accepted(65), "{prefix}");
        }
    }

    #[test]
    fn the_handler_for_peers_outlasts_its_option_but_not_the_direct_handler() {
        let open = declare(&Handlers::default(), r#"{"on:direct": {"peers": true}}"#).unwrap();
        assert!(open.accepts_peers());

        let closed = declare(&open, r#"{"on:direct": {}}"#).unwrap();
        assert!(!closed.accepts_peers());
        assert!(closed.has_trigger(ON_DIRECT_FROM_PEERS));

        let unserved = declare(&open, r#"{"on:direct:peers": null}"#).unwrap();
        assert!(!unserved.accepts_peers());

        let removed = declare(&open, r#"{"on:direct": null}"#).unwrap();
        assert_eq!(removed, Handlers::default());
    }

    #[test]
    fn an_agreement_for_any_capability_gets_the_shortest_lifetime() {
        let all = r#"{"write": {"agreement_ms": 900}, "film": {"agreement_ms": 50}, "draw": {"metered": true}}"#;
        let handlers = declare(&Handlers::default(), all).unwrap();
        assert_eq!(
            [Some("Write"), Some("draw"), None].map(|name| handlers.agreement_ms(name)),
            [Some(900), None, Some(50)]
        );

        for wrong in [
            r#"{"write": {"agreement_ms": 0}}"#,
            r#"{"write": {"agreement_ms": 9223372036854775807}}"#,
            r#"{"draw": {"metered": true, "price": "1"}}"#,
        ] {
            assert!(declare(&handlers, wrong).is_err(), "{wrong}");
        }
    }

    #[test]
    fn a_discount_on_one_capability_cannot_buy_another() {
        let one = declare(
            &Handlers::default(),
            r#"{"Write": {"price": "4"}, "on:offer:Write": {}}"#,
        )
        .unwrap();
        assert_eq!(one.for_offer(None), Some(("on:offer:write", true)));

        let two = declare(&one, r#"{"film": {"price": "90"}}"#).unwrap();
        assert_eq!(two.for_offer(Some("WRITE")), Some(("on:offer:write", true)));
        assert_eq!(two.for_offer(None), Some(("on:offer:write", false)));
        assert_eq!(
            declare(&two, r#"{"on:offer": {}}"#)
                .unwrap()
                .for_offer(Some("film")),
            Some((ON_OFFER, false))
        );
        assert_eq!(two.highest_price().to_string(), "90");
    }
}
