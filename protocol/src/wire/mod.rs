//! Client wire formats (WebSocket frames, Phoenix messages, server-sent events), and the topics and
//! events they carry.

pub mod catalog;
pub mod event_stream;
pub mod phoenix;
pub mod topic;
pub mod websocket;
