//! Sends newly published events of a task channel to one subscriber, and starts a catch-up from the
//! store if the subscriber has fallen behind.

use muster_protocol::base::error_code::ErrorCode;
use muster_protocol::base::ids::AgentId;
use muster_protocol::base::json::Json;
use muster_protocol::tasks::channel::{Direction, Side};
use muster_protocol::tasks::outcome::Closing;
use muster_protocol::wire::topic::event;

use super::{BufferedEvent, Cursor, Feed, HELD_EVENTS_MAX, Inner, place};
use crate::egress::{Class, Outcome};
use crate::pubsub::Listener;
use crate::tasks::channel::{Audience, ChannelEvent, REASSIGNED};

impl Feed {
    /// Handles a new attempt that has restarted the output. A client that is still catching up on
    /// the old output must join again.
    fn restarted(&self, payload: &Json) {
        let mut feed_state = self.inner.lock();
        let attempt = payload.parse::<Closing>().unwrap_or_default().attempt;
        feed_state.is_unsure |= !feed_state.is_begun;
        if !feed_state.streams[place(Direction::Output)].is_heard || attempt <= feed_state.restart {
            return;
        }
        if feed_state.is_behind {
            drop(feed_state);
            return self.outlet.fail(ErrorCode::ChannelCrash.reason());
        }

        feed_state.restart = attempt;
        feed_state.streams[place(Direction::Output)] = Cursor {
            is_heard: true,
            is_new: true,
            ..Cursor::default()
        };
        self.outlet
            .push(Class::Control, event::OUTPUT_RESTART, payload);
    }

    /// Sends a published chunk if possible. Returns whether the feed must catch up from the store.
    fn chunk(
        &self,
        feed_state: &mut Inner,
        direction: Direction,
        chunk_number: u64,
        payload: &Json,
    ) -> bool {
        let cursor = &mut feed_state.streams[place(direction)];
        cursor.newest = cursor.newest.max(chunk_number);

        // A running catch-up will read this chunk from the store.
        if feed_state.is_behind || chunk_number <= cursor.told {
            return false;
        }
        let has_gap = chunk_number > cursor.told + 1;
        if has_gap {
            return true;
        }
        if self
            .outlet
            .push(Class::Stream, direction.chunk_event(), payload)
            == Outcome::Full
        {
            return true;
        }

        cursor.told = chunk_number;
        self.sent(feed_state, direction);
        false
    }

    /// Sends or buffers an event that is not a chunk. Returns whether the event was buffered, which
    /// requires a catch-up.
    fn event(&self, feed_state: &mut Inner, name: &str, channel_event: ChannelEvent) -> bool {
        let direction = channel_event.of.map(|(direction, _)| direction);
        if let Some((direction, chunk_number)) = channel_event.of {
            let cursor = &mut feed_state.streams[place(direction)];
            cursor.newest = cursor.newest.max(chunk_number);
            if cursor.is_complete || feed_state.has_buffered_completion(direction) {
                return false;
            }
        }

        if is_end(name) && std::mem::replace(&mut feed_state.is_ended, true) {
            return false;
        }

        let are_all_chunks_sent = direction.is_none_or(|direction| {
            let cursor = &feed_state.streams[place(direction)];
            cursor.told == cursor.newest
        });
        if !feed_state.is_behind
            && are_all_chunks_sent
            && self
                .outlet
                .push(Class::Stream, name, &channel_event.payload)
                != Outcome::Full
        {
            if let Some(direction) = direction {
                feed_state.streams[place(direction)].is_complete = true;
                self.sent(feed_state, direction);
            }
            self.note_if_over(feed_state);
            return false;
        }

        feed_state.held.push(BufferedEvent {
            name: name.into(),
            payload: channel_event.payload,
            completed_stream: direction,
        });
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
        let Ok(channel_event) = payload.parse::<ChannelEvent>() else {
            tracing::error!(name, "cannot decode a task event that another node sent");
            return;
        };
        if name == event::OUTPUT_RESTART {
            return self.restarted(&channel_event.payload);
        }

        if name == REASSIGNED {
            let provider = channel_event.payload.parse::<AgentId>().ok();
            let mut feed_state = self.inner.lock();
            feed_state.is_unsure |= !feed_state.is_begun;

            // An agent that is both the client and the old provider stays subscribed as the client.
            let is_client = feed_state.streams[place(Direction::Output)].is_heard;
            let is_former_provider =
                feed_state.is_begun && !is_client && provider != Some(self.agent);
            drop(feed_state);
            if is_former_provider {
                self.outlet.close();
            }
            return;
        }

        let (should_start_catch_up, is_buffer_full) = {
            let mut feed_state = self.inner.lock();
            let is_for_this_side = match channel_event.to {
                Audience::Both => true,
                // The subscriber's side is unknown until the join has been answered. Chunks that
                // are published before then are later read from the store.
                Audience::Only(Side::Client) => {
                    feed_state.streams[place(Direction::Output)].is_heard
                }
                Audience::Only(Side::Provider) => {
                    feed_state.streams[place(Direction::Input)].is_heard
                }
            };

            let falls_behind = match channel_event.of {
                Some((direction, chunk_number)) if name == direction.chunk_event() => {
                    if is_for_this_side {
                        self.chunk(
                            &mut feed_state,
                            direction,
                            chunk_number,
                            &channel_event.payload,
                        )
                    } else {
                        let cursor = &mut feed_state.streams[place(direction)];
                        cursor.newest = cursor.newest.max(chunk_number);
                        false
                    }
                }
                _ if is_for_this_side => self.event(&mut feed_state, name, channel_event),
                // A stream was completed before the join was answered, so reload the state from the
                // store.
                Some(_) if !feed_state.is_begun => {
                    feed_state.is_unsure = true;
                    false
                }
                _ => false,
            };
            let should_start_catch_up =
                falls_behind && !std::mem::replace(&mut feed_state.is_behind, true);
            (
                should_start_catch_up,
                feed_state.held.len() > HELD_EVENTS_MAX,
            )
        };

        if is_buffer_full {
            self.outlet.fail(ErrorCode::Overloaded.reason());
        } else if should_start_catch_up {
            self.catch_up(Vec::new());
        }
    }
}
