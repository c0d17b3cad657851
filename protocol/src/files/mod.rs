//! Stored files. A `file` part refers to one by a *reference*, and its bytes are kept in *pieces*.
//!
//! # Layout
//! * [`file`]: the record, and its name and type; [`pieces`]: its bytes
//! * [`references`]: finds them in JSON; [`signed_urls`]: addresses that need no credential
//! * [`data_urls`]: files that arrive inline; [`extraction`]: takes those out of a request as it
//!   arrives
//! * [`download`]: ranges, and the headers under which a browser runs nothing

pub mod data_urls;
pub mod download;
pub mod extraction;
pub mod file;
pub mod pieces;
pub mod references;
pub mod signed_urls;
#[cfg(test)]
mod tests;
