//! The operations of a handler, such as steps, questions, sleeps and races. Each stores a record,
//! so that a replay gets the same outcome. Start with `operation` and `steps`.

pub mod children;
pub mod events;
pub mod going_on;
pub mod handover;
pub mod messages;
pub mod operation;
pub mod question;
pub mod race;
pub mod race_order;
pub mod rejections;
pub mod steps;
pub mod timers;
pub mod turn_states;
pub mod undo;
pub mod usage;
