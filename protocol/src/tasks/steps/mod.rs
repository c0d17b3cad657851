//! What a task's [step records](crate::step_records) mean for the task.
//!
//! # Layout
//! * [`versions`]: which workers may continue a task; [`children`]: many children in one request
//! * [`retry`]: which records a retry takes over; [`view`]: what people see

pub mod children;
mod handled;
pub mod retry;
pub mod versions;
pub mod view;
