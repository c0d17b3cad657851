//! Handles the live publications that reach a feed.

use muster_protocol::base::error_code::ErrorCode;
use muster_protocol::base::ids::AgentId;
use muster_protocol::base::json::Json;
use muster_protocol::tasks::channel::{Direction, Side};
use muster_protocol::tasks::outcome::Closing;
use muster_protocol::wire::topic::event;

use super::{Cursor, Feed, HELD_EVENTS_MAX, Inner, place};
use crate::egress::{Class, Outcome};
use crate::pubsub::Listener;
use crate::tasks::channel::{Audience, ChannelEvent, REASSIGNED};

impl Feed {
    /// A new attempt restarted the output. A client still catching up on the old output must
    /// rejoin.
    fn restarted(&self, payload: &Json) {
        let mut inner = self.inner.lock();
        let attempt = payload.parse::<Closing>().unwrap_or_default().attempt;
        inner.is_unsure |= !inner.is_begun;
        if !inner.streams[place(Direction::Output)].is_heard || attempt <= inner.restart {
            return;
        }
        if inner.is_behind {
            drop(inner);
            return self.outlet.fail(ErrorCode::ChannelCrash.reason());
        }

        inner.restart = attempt;
        inner.streams[place(Direction::Output)] = Cursor {
            is_heard: true,
            is_new: true,
            ..Cursor::default()
        };
        self.outlet
            .push(Class::Control, event::OUTPUT_RESTART, payload);
    }

    /// Handles a published chunk. Returns whether the feed must catch up from the store.
    fn chunk(&self, inner: &mut Inner, direction: Direction, nth: u64, payload: &Json) -> bool {
        let cursor = &mut inner.streams[place(direction)];
        cursor.newest = cursor.newest.max(nth);
        if inner.is_behind || nth <= cursor.told {
            return false;
        }

        if nth == cursor.told + 1
            && self
                .outlet
                .push(Class::Stream, direction.chunk_event(), payload)
                != Outcome::Full
        {
            cursor.told = nth;
            self.sent(inner, direction);
            return false;
        }

        true
    }

    /// Handles any other event. Returns whether it was buffered, which requires a catch-up.
    fn event(&self, inner: &mut Inner, name: &str, told: ChannelEvent) -> bool {
        let direction = told.of.map(|(direction, _)| direction);
        if let Some((direction, nth)) = told.of {
            let cursor = &mut inner.streams[place(direction)];
            cursor.newest = cursor.newest.max(nth);
            let is_waiting = inner.held.iter().any(|(_, _, of)| *of == Some(direction));
            if inner.streams[place(direction)].is_complete || is_waiting {
                return false;
            }
        }

        if is_end(name) && std::mem::replace(&mut inner.is_ended, true) {
            return false;
        }

        let is_next = direction.is_none_or(|direction| {
            let cursor = &inner.streams[place(direction)];
            cursor.told == cursor.newest
        });
        if !inner.is_behind
            && is_next
            && self.outlet.push(Class::Stream, name, &told.payload) != Outcome::Full
        {
            if let Some(direction) = direction {
                inner.streams[place(direction)].is_complete = true;
                self.sent(inner, direction);
            }
            self.note_if_over(inner);
            return false;
        }

        inner.held.push((name.into(), told.payload, direction));
        true
    }
}

fn is_end(name: &str) -> bool {
    let ends = [
        event::CHANNEL_TASK_COMPLETED,
        event::CHANNEL_TASK_FAILED,
        event::CHANNEL_TASK_CANCELLED,
    ];
    ends.contains(&name)
}

impl Listener for Feed {
    fn hear(&self, name: &str, payload: &Json) {
        let Ok(told) = payload.parse::<ChannelEvent>() else {
            tracing::error!(name, "cannot decode a task event that another node sent");
            return;
        };
        if name == event::OUTPUT_RESTART {
            return self.restarted(&told.payload);
        }

        if name == REASSIGNED {
            let provider = told.payload.parse::<AgentId>().ok();
            let mut inner = self.inner.lock();
            inner.is_unsure |= !inner.is_begun;

            // An agent that is both sides stays, as the client.
            let is_client = inner.streams[place(Direction::Output)].is_heard;
            let is_out = inner.is_begun && !is_client && provider != Some(self.agent);
            drop(inner);
            if is_out {
                self.outlet.close();
            }
            return;
        }

        let (starts, is_full) = {
            let mut inner = self.inner.lock();
            let is_mine = match told.to {
                Audience::Both => true,
                // Before the join's reply its side is unknown; chunks from that time are read from
                // the store.
                Audience::Only(Side::Client) => inner.streams[place(Direction::Output)].is_heard,
                Audience::Only(Side::Provider) => inner.streams[place(Direction::Input)].is_heard,
            };

            let falls_behind = match told.of {
                Some((direction, nth)) if name == direction.chunk_event() => {
                    if is_mine {
                        self.chunk(&mut inner, direction, nth, &told.payload)
                    } else {
                        let cursor = &mut inner.streams[place(direction)];
                        cursor.newest = cursor.newest.max(nth);
                        false
                    }
                }
                _ if is_mine => self.event(&mut inner, name, told),
                // A stream completed before the join's reply; reload the state from the store.
                Some(_) if !inner.is_begun => {
                    inner.is_unsure = true;
                    false
                }
                _ => false,
            };
            let starts = falls_behind && !std::mem::replace(&mut inner.is_behind, true);
            (starts, inner.held.len() > HELD_EVENTS_MAX)
        };

        if is_full {
            self.outlet.fail(ErrorCode::Overloaded.reason());
        } else if starts {
            self.catch_up(Vec::new());
        }
    }
}
