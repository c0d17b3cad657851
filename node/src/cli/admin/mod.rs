//! Commands with which an operator lists and manages the users, apps and resources of a server.

pub(crate) mod actions;
pub(crate) mod apps;
pub(crate) mod lists;
pub(crate) mod staff;
pub(crate) mod top;
pub(crate) mod users;
