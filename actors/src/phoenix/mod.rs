//! The Phoenix Channels protocol: [`socket`] runs connections and joins; [`channels`] authorises
//! joins and handles the events of each topic.
//!
//! A *join* is a connection's subscription to one topic, and a *push* is a message that the client
//! sends on the topic. A *mount* is one of the server's WebSocket endpoints, each of which serves
//! its own set of topics.

pub mod channels;
pub mod socket;
