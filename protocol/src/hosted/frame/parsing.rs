//! Parses and validates the frames from a host.
//!
//! A *tunnel* is a client connection to an instance that a host opens through its own socket.

use std::collections::{BTreeMap, BTreeSet};

use base64::Engine;
use base64::engine::general_purpose::STANDARD as BASE64;
use serde::Deserialize;
use serde_json::value::RawValue;
use smol_str::SmolStr;

use super::{
    ClassDeclaration, EventOutput, FromHost, Hello, HttpResponseHead, InstanceFrame,
    MessageRecipients, ProfileUpdate, TunnelFrame, host_request,
};
use crate::base::json::{Json, given, without_lone_surrogates};
use crate::hosted::event::{Headers, HostedBody};
use crate::hosted::sizes::HostedSizeLimits;
use crate::hosted::storage::DatabasePages;
use crate::hosted::{CONNECTION_STATE_BYTES_MAX, PAGE_BYTES, TAG_CHARS_MAX, TAGS_MAX, names};
use crate::wire::websocket::close_code::may_be_received;

/// All fields that any type of frame can have. Hosts depend on the short serialized names, so those
/// names cannot change.
#[derive(Default, Deserialize)]
#[serde(default)]
struct RawHostFrame<'a> {
    #[serde(rename = "t")]
    frame_type: &'a str,
    #[serde(rename = "i")]
    run_id: Option<u64>,
    #[serde(rename = "n")]
    event_id: Option<u64>,
    #[serde(rename = "c")]
    client_id: Option<u64>,
    #[serde(rename = "q")]
    request_id: Option<u64>,
    #[serde(rename = "s")]
    tunnel_id: Option<u64>,
    #[serde(rename = "got")]
    frames_received: u64,
    classes: Vec<ClassDeclaration>,
    slots: Option<usize>,
    resume: Option<SmolStr>,
    deleted_classes: Vec<SmolStr>,
    tags: Option<Vec<SmolStr>>,
    readonly: Option<bool>,
    protocol: Option<bool>,
    #[serde(borrow, deserialize_with = "given")]
    state: Option<&'a RawValue>,
    #[serde(borrow, deserialize_with = "given")]
    value: Option<&'a RawValue>,
    #[serde(borrow)]
    to: Option<&'a RawValue>,
    except: BTreeSet<u64>,
    from: Option<u64>,
    text: Option<SmolStr>,
    b64: Option<String>,
    code: Option<u16>,
    reason: String,
    replaced: bool,
    status: Option<u16>,
    headers: Headers,
    error: Option<String>,
    size: Option<u32>,
    put: BTreeMap<u32, String>,
    more: bool,
}

/// The fields of a `tunnel_open` frame. They are kept out of `RawHostFrame` because an `ask` frame
/// has fields with the same names. If they were in that struct, an invalid value in an `ask` frame
/// would be a parse error, which closes the host's connection. Such a value must fail only that one
/// request.
#[derive(Deserialize)]
struct TunnelOpenFields {
    class: SmolStr,
    name: SmolStr,
    id: SmolStr,
}

/// Maximum instances per host.
const SLOTS_MAX: usize = 10_000;
/// Maximum classes per host.
const CLASSES_MAX: usize = 100;
/// Maximum fingerprints, former projects and deployment keys of one class.
const PROJECT_KEYS_MAX: usize = 20;
const KV_NAMESPACES_MAX: usize = 100;
const REASON_BYTES_MAX: usize = 1_024;

/// Decodes a message or a body from either its text field or its Base64 field.
pub(super) fn body(
    text: Option<SmolStr>,
    base64: Option<String>,
) -> Result<Option<HostedBody>, &'static str> {
    match (text, base64) {
        (Some(text), _) => Ok(Some(HostedBody::Text(text))),
        (None, Some(base64)) => BASE64
            .decode(base64)
            .map(|data| Some(HostedBody::Binary(data)))
            .map_err(|_| "the field `b64` is not valid Base64"),
        (None, None) => Ok(None),
    }
}

fn check_size(what: &str, bytes: usize, max: usize) -> Result<(), String> {
    if bytes > max {
        Err(format!("{what} must be at most {max} bytes"))
    } else {
        Ok(())
    }
}

fn check_project(class: &ClassDeclaration) -> Result<(), String> {
    let keys = class
        .project_fingerprints
        .iter()
        .chain(&class.former_projects)
        .chain(&class.deployment_keys);
    if keys.clone().count() > PROJECT_KEYS_MAX {
        return Err(format!(
            "a class can have at most {PROJECT_KEYS_MAX} project fingerprints, former projects and deployment keys"
        ));
    }
    for name in keys.chain(&class.project) {
        check_size("a project's name", name.len(), TAG_CHARS_MAX)?;
    }

    if let Some(package) = &class.package {
        check_size("a package's name", package.len(), TAG_CHARS_MAX)?;
        if package.contains(char::is_control) {
            return Err("a package's name must not contain control characters".into());
        }
    }

    if class.kv_namespaces.len() > KV_NAMESPACES_MAX {
        return Err(format!(
            "a project can have at most {KV_NAMESPACES_MAX} KV namespaces"
        ));
    }
    for name in &class.kv_namespaces {
        names::validate_instance(name).ok_or(names::INVALID_INSTANCE_NAME)?;
    }
    Ok(())
}

impl RawHostFrame<'_> {
    fn body(&mut self) -> Result<Option<HostedBody>, &'static str> {
        body(self.text.take(), self.b64.take())
    }

    fn take_output(&mut self) -> Result<EventOutput, &'static str> {
        let headers = std::mem::take(&mut self.headers);
        let head = self
            .status
            .map(|status| HttpResponseHead { status, headers });
        Ok(EventOutput {
            value: self.value.map(Json::from_raw),
            head,
            body: self.body()?,
        })
    }

    fn hello(mut self) -> Result<Hello, String> {
        if self.classes.len() > CLASSES_MAX {
            return Err(format!("a host can serve at most {CLASSES_MAX} classes"));
        }

        for class in &mut self.classes {
            class.class = names::normalize_class(&class.class).ok_or(names::INVALID_CLASS_NAME)?;
            check_project(class)?;
            if let Some(name) = &class.marketplace_instance {
                names::validate_instance(name).ok_or(names::INVALID_INSTANCE_NAME)?;
            }
        }

        let marketplace_classes = self
            .classes
            .iter()
            .filter(|class| class.marketplace_instance.is_some())
            .count();
        if marketplace_classes > 1 {
            return Err(
                "only one class on a host can receive tasks. Remove the `marketplace` option from the other \
             classes"
                    .into(),
            );
        }

        let slots = self.slots.unwrap_or(SLOTS_MAX).min(SLOTS_MAX);
        let newest_deletions = self.deleted_classes.iter().rev().take(CLASSES_MAX);
        Ok(Hello {
            classes: self.classes,
            slots,
            deleted_classes: newest_deletions
                .filter_map(|class| names::normalize_class(class))
                .collect(),
            resume: self.resume.map(|session| (session, self.frames_received)),
        })
    }

    fn take_profile_update(&mut self) -> Result<ProfileUpdate, String> {
        let tags = self.tags.as_deref().unwrap_or_default();
        if tags.len() > TAGS_MAX
            || tags
                .iter()
                .any(|tag| !(1..=TAG_CHARS_MAX).contains(&tag.chars().count()))
        {
            return Err(format!(
                "a connection can have at most {TAGS_MAX} tags, each with 1 to {TAG_CHARS_MAX} characters"
            ));
        }

        check_size(
            "a connection's state",
            self.state.map_or(0, |state| state.get().len()),
            CONNECTION_STATE_BYTES_MAX,
        )?;
        let state = self.state.map(Json::from_raw);
        Ok(ProfileUpdate {
            tags: self.tags.take(),
            readonly: self.readonly,
            protocol: self.protocol,
            state,
        })
    }

    fn message(&mut self, sizes: HostedSizeLimits) -> Result<HostedBody, String> {
        let body = self
            .body()?
            .ok_or("the frame must have a `text` or `b64` field")?;
        check_size("a message", body.as_bytes().len(), sizes.message_bytes_max)?;
        Ok(body)
    }

    fn tunnel(mut self, text: &str, sizes: HostedSizeLimits) -> Result<FromHost, String> {
        let frame = match self.frame_type {
            "tunnel_open" => {
                let TunnelOpenFields { class, name, id } =
                    serde_json::from_str(text).map_err(|error| error.to_string())?;
                let class = names::normalize_class(&class).ok_or(names::INVALID_CLASS_NAME)?;
                let name = names::validate_instance(&name).ok_or(names::INVALID_INSTANCE_NAME)?;
                check_size("an id", id.len(), TAG_CHARS_MAX)?;
                TunnelFrame::Open {
                    key: names::InstanceKey { class, name },
                    id,
                }
            }
            "tunnel_wait" => TunnelFrame::Wait,
            "tunnel_send" => TunnelFrame::Send(self.message(sizes)?),
            _ => {
                check_size("a reason", self.reason.len(), REASON_BYTES_MAX)?;
                TunnelFrame::Close {
                    code: self.code.unwrap_or(1000),
                    reason: self.reason,
                }
            }
        };

        Ok(FromHost::Tunnel(
            self.tunnel_id.ok_or(
                "the field `s` (connection number) is missing from the frame that the host sent",
            )?,
            frame,
        ))
    }

    fn pages(&self, max: usize) -> Result<DatabasePages, String> {
        let size = self
            .size
            .ok_or("the field `size` is missing from the frame that the host sent")?;
        if size as usize > max {
            return Err(format!(
                "a hosted agent's SQLite database can have at most {max} pages of 4096 bytes"
            ));
        }

        let page = |(number, base64): (&u32, &String)| {
            let page = BASE64
                .decode(base64)
                .ok()
                .filter(|page| page.len() == PAGE_BYTES && *number < size);
            Ok((
                *number,
                page.ok_or(
                    "a database page must be 4096 bytes encoded as Base64, and its number must be less than \
                     the frame's `size`",
                )?,
            ))
        };

        Ok(DatabasePages {
            size,
            put: self.put.iter().map(page).collect::<Result<_, String>>()?,
        })
    }
}

/// Parses a frame.
///
/// # Errors
/// Fails with a message for the host's developer if the frame is invalid.
pub fn parse(text: &str, sizes: HostedSizeLimits) -> Result<FromHost, String> {
    // JavaScript can emit lone surrogates, which Rust strings cannot hold. If parsing fails, it is
    // tried again without them.
    parse_strict(text, sizes).or_else(|_| parse_strict(&without_lone_surrogates(text), sizes))
}

fn parse_strict(text: &str, sizes: HostedSizeLimits) -> Result<FromHost, String> {
    let mut fields: RawHostFrame<'_> =
        serde_json::from_str(text).map_err(|error| error.to_string())?;
    let instance_frame = match fields.frame_type {
        "hello" => return fields.hello().map(FromHost::Hello),
        "ack" => return Ok(FromHost::Ack(fields.frames_received)),
        "drain" => return Ok(FromHost::Drain),
        "tunnel_open" | "tunnel_send" | "tunnel_wait" | "tunnel_close" => {
            return fields.tunnel(text, sizes);
        }
        "ask" => {
            let request_id = fields
                .request_id
                .ok_or("the field `q` (request id) is missing from the frame that the host sent")?;
            let request = host_request::parse(&without_lone_surrogates(text), sizes);
            if fields.run_id.is_none() {
                return Ok(FromHost::Request(request_id, request));
            }
            InstanceFrame::Request(request_id, request)
        }
        _ => parse_instance_frame(&mut fields, sizes)?,
    };

    Ok(FromHost::Instance(
        fields
            .run_id
            .ok_or("the field `i` (run id) is missing from the frame that the host sent")?,
        instance_frame,
    ))
}

fn parse_instance_frame(
    fields: &mut RawHostFrame<'_>,
    sizes: HostedSizeLimits,
) -> Result<InstanceFrame, String> {
    Ok(match fields.frame_type {
        "connection" => InstanceFrame::Connection(
            fields.client_id.ok_or(
                "the field `c` (connection id) is missing from the frame that the host sent",
            )?,
            fields.take_profile_update()?,
        ),
        "pages" => InstanceFrame::Pages {
            pages: fields.pages(sizes.pages_max())?,
            more: fields.more,
        },
        "send" => {
            let to = fields
                .to
                .ok_or("the field `to` is missing from the frame that the host sent")?
                .get();
            let to = match to.parse() {
                Ok(client) => MessageRecipients::One(client),
                Err(_) if to == "\"*\"" => MessageRecipients::All {
                    except: std::mem::take(&mut fields.except),
                },
                Err(_) => return Err("the field `to` must be a connection number or \"*\"".into()),
            };

            InstanceFrame::Send {
                to,
                body: fields.message(sizes)?,
            }
        }
        "state" => {
            let value = fields
                .value
                .ok_or("the field `value` is missing from the frame that the host sent")?;
            check_size("a state", value.get().len(), sizes.message_bytes_max)?;
            InstanceFrame::State {
                value: Json::from_raw(value),
                from: fields.from,
            }
        }
        "close" => InstanceFrame::Close {
            client: fields.client_id.ok_or(
                "the field `c` (connection id) is missing from the frame that the host sent",
            )?,
            // Agents often forward the close code of another socket. If that code is reserved and
            // must not be sent, 1000 is used instead.
            code: fields
                .code
                .filter(|code| may_be_received(*code))
                .unwrap_or(1000),
            reason: std::mem::take(&mut fields.reason),
            is_replaced: fields.replaced,
        },
        "part" => {
            // Keep the value exactly as it was sent, without parsing it. The reason is that a
            // UTF-16 surrogate pair may be split between this chunk and the next, and a Rust string
            // cannot hold half of a pair.
            let value = fields
                .value
                .take()
                .map(|raw| Json::from_trusted_bytes(raw.get().to_owned().into()));
            InstanceFrame::Part {
                event: fields.event_id.ok_or(
                    "the field `n` (event number) is missing from the frame that the host sent",
                )?,
                output: EventOutput {
                    value,
                    ..fields.take_output()?
                },
            }
        }
        "done" => InstanceFrame::Done {
            event: fields.event_id.ok_or(
                "the field `n` (event number) is missing from the frame that the host sent",
            )?,
            result: match fields.error.take() {
                Some(error) => Err(error),
                None => Ok(fields.take_output()?),
            },
        },
        "idle" => InstanceFrame::Idle,
        "stopped" => InstanceFrame::Stopped,
        other => return Err(format!("unknown frame type {other:?}")),
    })
}
