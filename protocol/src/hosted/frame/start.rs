//! The connection lists and database pages that follow a `start`, split into frames that fit any
//! link.

use std::collections::BTreeMap;

use base64::Engine;
use base64::engine::general_purpose::STANDARD as BASE64;
use serde::Serialize;
use smol_str::SmolStr;

use super::ToHost;
use crate::base::json::Json;
use crate::hosted::edge::Profile;
use crate::hosted::event::Caller;
use crate::hosted::storage::Pages;

/// Size at which a connection list continues in a new frame.
const LIST_BYTES: usize = 256 * 1024;
const PAGES_PER_FRAME: usize = 64;

#[derive(Serialize)]
struct ConnectionEntry<'a> {
    c: u64,
    id: &'a str,
    url: &'a str,
    tags: &'a [SmolStr],
    state: Option<&'a Json>,
    readonly: bool,
    protocol: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    caller: Option<&'a Caller>,
}

/// The frames that list these clients for a start.
#[must_use]
pub fn connections<'a>(i: u64, clients: impl IntoIterator<Item = (u64, &'a Profile)>) -> Vec<Json> {
    let mut frames = Vec::new();
    let mut list = Vec::new();
    let mut bytes = 0;
    let mut clients = clients.into_iter().peekable();
    while let Some((
        c,
        Profile {
            id,
            url,
            tags,
            state,
            readonly,
            protocol,
            caller,
            ..
        },
    )) = clients.next()
    {
        let state = state.as_ref();
        let caller = caller.as_deref();
        let known = Json::of(&ConnectionEntry {
            c,
            id,
            url,
            tags,
            state,
            readonly: *readonly,
            protocol: *protocol,
            caller,
        });

        bytes += known.as_bytes().len();
        list.push(known);
        if bytes >= LIST_BYTES || clients.peek().is_none() {
            frames.push(
                ToHost::Connections {
                    i,
                    list: std::mem::take(&mut list),
                }
                .text(),
            );
            bytes = 0;
        }
    }

    frames
}

/// The frames that carry a starting instance's database.
#[must_use]
pub fn pages(i: u64, pages: &Pages) -> Vec<Json> {
    let all: Vec<_> = pages.put.iter().collect();
    let frame = |some: &[(&u32, &Vec<u8>)]| {
        let put: BTreeMap<_, _> = some
            .iter()
            .map(|(number, page)| (**number, BASE64.encode(page)))
            .collect();
        ToHost::Pages {
            i,
            size: pages.size,
            put,
        }
        .text()
    };
    all.chunks(PAGES_PER_FRAME).map(frame).collect()
}
