//! Encodes the connection lists and database pages that are sent when a hosted agent's instance
//! starts. They are split into frames that are small enough for any connection.

use std::collections::BTreeMap;

use base64::Engine;
use base64::engine::general_purpose::STANDARD as BASE64;
use serde::Serialize;
use smol_str::SmolStr;

use super::ToHost;
use crate::base::json::Json;
use crate::hosted::edge::ClientProfile;
use crate::hosted::event::HostedCaller;
use crate::hosted::storage::DatabasePages;

/// When a frame's list of connections reaches this size, the list continues in a new frame.
const LIST_BYTES: usize = 256 * 1024;
const PAGES_PER_FRAME: usize = 64;

#[derive(Serialize)]
struct ConnectionEntry<'a> {
    #[serde(rename = "c")]
    client_id: u64,
    id: &'a str,
    url: &'a str,
    tags: &'a [SmolStr],
    state: Option<&'a Json>,
    readonly: bool,
    protocol: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    caller: Option<&'a HostedCaller>,
}

/// Returns the frames that list these clients.
#[must_use]
pub fn connection_frames<'a>(
    run_id: u64,
    clients: impl IntoIterator<Item = (u64, &'a ClientProfile)>,
) -> Vec<Json> {
    let mut frames = Vec::new();
    let mut list = Vec::new();
    let mut bytes = 0;
    let mut clients = clients.into_iter().peekable();
    while let Some((client_id, profile)) = clients.next() {
        let entry = Json::from_value(&ConnectionEntry {
            client_id,
            id: &profile.id,
            url: &profile.url,
            tags: &profile.tags,
            state: profile.state.as_ref(),
            readonly: profile.readonly,
            protocol: profile.receives_sdk_frames,
            caller: profile.caller.as_deref(),
        });

        bytes += entry.as_bytes().len();
        list.push(entry);
        if bytes >= LIST_BYTES || clients.peek().is_none() {
            frames.push(
                ToHost::Connections {
                    run_id,
                    list: std::mem::take(&mut list),
                }
                .to_json(),
            );
            bytes = 0;
        }
    }

    frames
}

/// Returns the frames that carry an instance's database.
#[must_use]
pub fn page_frames(run_id: u64, pages: &DatabasePages) -> Vec<Json> {
    let all: Vec<_> = pages.put.iter().collect();
    let frame = |chunk: &[(&u32, &Vec<u8>)]| {
        let put: BTreeMap<_, _> = chunk
            .iter()
            .map(|(number, page)| (**number, BASE64.encode(page)))
            .collect();
        ToHost::Pages {
            run_id,
            size: pages.size,
            put,
        }
        .to_json()
    };
    all.chunks(PAGES_PER_FRAME).map(frame).collect()
}
