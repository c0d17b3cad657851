//! Sends newly published events of a task channel to one subscriber, and starts a catch-up from the
//! store if the subscriber has fallen behind.
//!
//! The subscriber's feed has one cursor for each stream, with the numbers of the last chunk that
//! was sent and of the newest chunk that exists.

use muster_protocol::base::delivery_cursor::LiveDelivery;
use muster_protocol::base::error_code::ErrorCode;
use muster_protocol::base::ids::AgentId;
use muster_protocol::base::json::Json;
use muster_protocol::tasks::channel::{ChannelDirection, TaskSide};
use muster_protocol::tasks::finish_requests::FinishOptions;
use muster_protocol::wire::topic::event;

use super::{
    BUFFERED_EVENTS_MAX, BufferedEvent, ChannelFeed, ChannelFeedState, StreamDelivery, stream_index,
};
use crate::egress::{WriteClass, WriteOutcome};
use crate::pubsub::TopicListener;
use crate::tasks::channel::{ChannelAudience, ChannelEvent, REASSIGNED};

impl ChannelFeed {
    /// Handles a new attempt that has restarted the output. A client that is still catching up on
    /// the old output must join again.
    fn handle_output_restart(&self, payload: &Json) {
        let mut feed_state = self.state.lock();
        let attempt = payload.parse::<FinishOptions>().unwrap_or_default().attempt;
        // `has_begun` is false until the server has replied to the join request. An event that
        // arrives before then cannot be sent yet, so the feed must read it from the store later.
        feed_state.needs_reload |= !feed_state.has_begun;
        if !feed_state.streams[stream_index(ChannelDirection::Output)].is_receiver
            || attempt <= feed_state.restart_attempt
        {
            return;
        }
        if feed_state.is_catching_up {
            drop(feed_state);
            return self.subscriber.fail(ErrorCode::ChannelCrash.reason());
        }

        feed_state.restart_attempt = attempt;
        feed_state.streams[stream_index(ChannelDirection::Output)] = StreamDelivery {
            is_receiver: true,
            is_first_delivery: true,
            ..StreamDelivery::default()
        };
        self.subscriber
            .push(WriteClass::Control, event::OUTPUT_RESTART, payload);
    }

    /// Sends a published chunk if possible. Returns whether the feed must catch up from the store.
    fn deliver_chunk(
        &self,
        feed_state: &mut ChannelFeedState,
        direction: ChannelDirection,
        chunk_number: u64,
        payload: &Json,
    ) -> bool {
        let delivery = &mut feed_state.streams[stream_index(direction)];
        match delivery.cursor.on_published(chunk_number) {
            // A running catch-up will read this chunk from the store.
            _ if feed_state.is_catching_up => return false,
            LiveDelivery::Skip => return false,
            LiveDelivery::CatchUp => return true,
            LiveDelivery::Send => {}
        }

        if self
            .subscriber
            .push(WriteClass::Stream, direction.chunk_event(), payload)
            == WriteOutcome::Full
        {
            return true;
        }

        delivery.cursor.record_sent(chunk_number);
        self.record_first_delivery(feed_state, direction);
        false
    }

    /// Sends or buffers an event that is not a chunk. Returns true if the event was buffered. The
    /// feed must then catch up.
    fn deliver_event(
        &self,
        feed_state: &mut ChannelFeedState,
        name: &str,
        channel_event: ChannelEvent,
    ) -> bool {
        let direction = channel_event
            .stream_position
            .map(|(direction, _)| direction);
        if let Some((direction, chunk_number)) = channel_event.stream_position {
            let delivery = &mut feed_state.streams[stream_index(direction)];
            delivery.cursor.record_stored(chunk_number);
            if delivery.is_complete || feed_state.has_buffered_completion(direction) {
                return false;
            }
        }

        if is_task_end_event(name) && std::mem::replace(&mut feed_state.is_ended, true) {
            return false;
        }

        let are_all_chunks_sent = direction.is_none_or(|direction| {
            let delivery = &feed_state.streams[stream_index(direction)];
            delivery.cursor.unsent().is_none()
        });
        if !feed_state.is_catching_up
            && are_all_chunks_sent
            && self
                .subscriber
                .push(WriteClass::Stream, name, &channel_event.payload)
                != WriteOutcome::Full
        {
            if let Some(direction) = direction {
                feed_state.streams[stream_index(direction)].is_complete = true;
                self.record_first_delivery(feed_state, direction);
            }
            self.mark_finished_if_ended(feed_state);
            return false;
        }

        feed_state.buffered_events.push(BufferedEvent {
            name: name.into(),
            payload: channel_event.payload,
            completed_stream: direction,
        });
        true
    }
}

fn is_task_end_event(name: &str) -> bool {
    let ends = [
        event::CHANNEL_TASK_COMPLETED,
        event::CHANNEL_TASK_FAILED,
        event::CHANNEL_TASK_CANCELLED,
    ];
    ends.contains(&name)
}

impl TopicListener for ChannelFeed {
    fn on_event(&self, name: &str, payload: &Json) {
        let Ok(channel_event) = payload.parse::<ChannelEvent>() else {
            tracing::error!(name, "cannot decode a task event that another node sent");
            return;
        };
        if name == event::OUTPUT_RESTART {
            return self.handle_output_restart(&channel_event.payload);
        }

        if name == REASSIGNED {
            let provider = channel_event.payload.parse::<AgentId>().ok();
            let mut feed_state = self.state.lock();
            feed_state.needs_reload |= !feed_state.has_begun;

            // An agent that is both the client and the old provider stays subscribed as the client.
            let is_client = feed_state.streams[stream_index(ChannelDirection::Output)].is_receiver;
            let is_former_provider =
                feed_state.has_begun && !is_client && provider != Some(self.agent);
            drop(feed_state);
            if is_former_provider {
                self.subscriber.close();
            }
            return;
        }

        let (should_start_catch_up, is_buffer_full) = {
            let mut feed_state = self.state.lock();
            let is_for_this_side = match channel_event.to {
                ChannelAudience::Both => true,
                // A subscriber is the client if it receives the output, and the provider if it
                // receives the input. Until the server has replied to the join request, the
                // subscriber is neither. Chunks that are published in that time are skipped here,
                // and the feed reads them from the store later.
                ChannelAudience::Only(TaskSide::Client) => {
                    feed_state.streams[stream_index(ChannelDirection::Output)].is_receiver
                }
                ChannelAudience::Only(TaskSide::Provider) => {
                    feed_state.streams[stream_index(ChannelDirection::Input)].is_receiver
                }
            };

            let falls_behind = match channel_event.stream_position {
                Some((direction, chunk_number)) if name == direction.chunk_event() => {
                    if is_for_this_side {
                        self.deliver_chunk(
                            &mut feed_state,
                            direction,
                            chunk_number,
                            &channel_event.payload,
                        )
                    } else {
                        let delivery = &mut feed_state.streams[stream_index(direction)];
                        delivery.cursor.record_stored(chunk_number);
                        false
                    }
                }
                _ if is_for_this_side => self.deliver_event(&mut feed_state, name, channel_event),
                // A stream was completed before the join was answered, so reload the state from the
                // store.
                Some(_) if !feed_state.has_begun => {
                    feed_state.needs_reload = true;
                    false
                }
                _ => false,
            };
            let should_start_catch_up =
                falls_behind && !std::mem::replace(&mut feed_state.is_catching_up, true);
            (
                should_start_catch_up,
                feed_state.buffered_events.len() > BUFFERED_EVENTS_MAX,
            )
        };

        if is_buffer_full {
            self.subscriber.fail(ErrorCode::Overloaded.reason());
        } else if should_start_catch_up {
            self.catch_up(Vec::new());
        }
    }
}
