//! Stored files. A message refers to a file with a *reference*, which is a URL of the form
//! `muster:file:<id>`. A file's bytes are stored in numbered *pieces*.
//!
//! # Layout
//! * [`file`] defines a file's record, and [`pieces`] encodes its bytes.
//! * [`references`] finds references in JSON, and [`split_references`] finds them in streams and
//!   SQLite databases.
//! * [`signed_urls`] creates download URLs that need no credential.
//! * [`data_urls`] decodes files that are sent inline, and [`extraction`] removes them from a
//!   request while it arrives. [`text`] reads them as text.
//! * [`download`] parses byte ranges, and builds headers that keep browsers from running a file.
//! * [`bucket_mark`] detects that two databases share a bucket.

pub mod bucket_mark;
pub mod data_urls;
pub mod download;
pub mod extraction;
pub mod file;
pub mod pieces;
pub mod references;
pub mod signed_urls;
pub mod split_references;
#[cfg(test)]
mod tests;
pub mod text;
