//! HTTP requests that the node itself makes: to webhooks, an S3 bucket, identity providers and a
//! trace collector.

pub mod bucket;
pub mod otlp;
pub(crate) mod url_encoding;
pub mod webhook;
