//! Files: their JSON form, uploads and downloads.

pub mod data_urls;
pub mod disk;
pub mod file;
pub mod media_types;
pub mod streams;
pub mod transfers;
pub mod upload;
