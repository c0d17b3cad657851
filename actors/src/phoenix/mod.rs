//! The Phoenix Channels protocol: [`socket`] runs connections and joins; [`channels`] authorises
//! joins and handles the events of each topic.

pub mod channels;
pub mod socket;
