//! Parses and validates the frames from a host, which is a process that runs the code of hosted
//! agents.

use std::collections::{BTreeMap, BTreeSet};

use base64::Engine;
use base64::engine::general_purpose::STANDARD as BASE64;
use serde::Deserialize;
use serde_json::value::RawValue;
use smol_str::SmolStr;

use super::{
    Class, Decision, EventOutput, FromHost, Head, Hello, InstanceFrame, To, TunnelFrame,
    host_request,
};
use crate::base::json::{Json, given, without_lone_surrogates};
use crate::hosted::event::{Body, Headers};
use crate::hosted::sizes::Sizes;
use crate::hosted::storage::Pages;
use crate::hosted::{CONNECTION_STATE_BYTES_MAX, PAGE_BYTES, TAG_CHARS_MAX, TAGS_MAX, names};
use crate::wire::websocket::close_code::may_be_received;

/// All fields that any type of frame can have.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Flat<'a> {
    t: &'a str,
    i: Option<u64>,
    n: Option<u64>,
    c: Option<u64>,
    q: Option<u64>,
    s: Option<u64>,
    got: u64,
    classes: Vec<Class>,
    slots: Option<usize>,
    resume: Option<SmolStr>,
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
    status: Option<u16>,
    headers: Headers,
    error: Option<String>,
    size: Option<u32>,
    put: BTreeMap<u32, String>,
    more: bool,
}

/// The fields of a `tunnel_open` frame. They are parsed separately because an `ask` frame has
/// fields with the same names, and an invalid field in a request must not close the connection.
#[derive(Deserialize)]
struct Opening {
    class: SmolStr,
    name: SmolStr,
    id: SmolStr,
}

/// Maximum instances per host.
const SLOTS_MAX: usize = 10_000;
/// Maximum classes per host.
const CLASSES_MAX: usize = 100;
const REASON_BYTES_MAX: usize = 1_024;

/// Decodes a message or a body from either its text field or its Base64 field.
pub(super) fn body(
    text: Option<SmolStr>,
    base64: Option<String>,
) -> Result<Option<Body>, &'static str> {
    match (text, base64) {
        (Some(text), _) => Ok(Some(Body::Text(text))),
        (None, Some(base64)) => BASE64
            .decode(base64)
            .map(|data| Some(Body::Binary(data)))
            .map_err(|_| "the field `b64` is not valid Base64"),
        (None, None) => Ok(None),
    }
}

fn within(what: &str, bytes: usize, max: usize) -> Result<(), String> {
    if bytes > max {
        Err(format!("{what} must be at most {max} bytes"))
    } else {
        Ok(())
    }
}

impl Flat<'_> {
    fn body(&mut self) -> Result<Option<Body>, &'static str> {
        body(self.text.take(), self.b64.take())
    }

    fn given(&mut self) -> Result<EventOutput, &'static str> {
        let headers = std::mem::take(&mut self.headers);
        let head = self.status.map(|status| Head { status, headers });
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
            class.class = names::class(&class.class).ok_or(names::CLASS_RULE)?;
            within(
                "a project's name",
                class.project.as_ref().map_or(0, SmolStr::len),
                TAG_CHARS_MAX,
            )?;
            if let Some(name) = &class.marketplace {
                names::instance(name).ok_or(names::INSTANCE_RULE)?;
            }
        }

        let marketplace_classes = self
            .classes
            .iter()
            .filter(|class| class.marketplace.is_some())
            .count();
        if marketplace_classes > 1 {
            return Err(
                "only one class on a host can receive tasks. Remove the `marketplace` option from the other \
             classes"
                    .into(),
            );
        }

        let slots = self.slots.unwrap_or(SLOTS_MAX).min(SLOTS_MAX);
        Ok(Hello {
            classes: self.classes,
            slots,
            resume: self.resume.map(|session| (session, self.got)),
        })
    }

    fn decision(&mut self) -> Result<Decision, String> {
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

        within(
            "a connection's state",
            self.state.map_or(0, |state| state.get().len()),
            CONNECTION_STATE_BYTES_MAX,
        )?;
        let state = self.state.map(Json::from_raw);
        Ok(Decision {
            tags: self.tags.take(),
            readonly: self.readonly,
            protocol: self.protocol,
            state,
        })
    }

    fn message(&mut self, sizes: Sizes) -> Result<Body, String> {
        let body = self
            .body()?
            .ok_or("the frame must have a `text` or `b64` field")?;
        within("a message", body.as_bytes().len(), sizes.message_bytes_max)?;
        Ok(body)
    }

    fn tunnel(mut self, text: &str, sizes: Sizes) -> Result<FromHost, String> {
        let frame = match self.t {
            "tunnel_open" => {
                let Opening { class, name, id } =
                    serde_json::from_str(text).map_err(|error| error.to_string())?;
                let class = names::class(&class).ok_or(names::CLASS_RULE)?;
                let name = names::instance(&name).ok_or(names::INSTANCE_RULE)?;
                within("an id", id.len(), TAG_CHARS_MAX)?;
                TunnelFrame::Open {
                    key: names::Key { class, name },
                    id,
                }
            }
            "tunnel_wait" => TunnelFrame::Wait,
            "tunnel_send" => TunnelFrame::Send(self.message(sizes)?),
            _ => {
                within("a reason", self.reason.len(), REASON_BYTES_MAX)?;
                TunnelFrame::Close {
                    code: self.code.unwrap_or(1000),
                    reason: self.reason,
                }
            }
        };

        Ok(FromHost::Tunnel(
            self.s.ok_or(
                "the field `s` (connection number) is missing from the frame that the host sent",
            )?,
            frame,
        ))
    }

    fn pages(&self, max: usize) -> Result<Pages, String> {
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

        Ok(Pages {
            size,
            put: self.put.iter().map(page).collect::<Result<_, String>>()?,
        })
    }
}

/// Parses a frame.
///
/// # Errors
/// Fails with a message for the host's developer if the frame is invalid.
pub fn read(text: &str, sizes: Sizes) -> Result<FromHost, String> {
    // JavaScript emits lone surrogates, which Rust strings cannot hold.
    read_exactly(text, sizes).or_else(|_| read_exactly(&without_lone_surrogates(text), sizes))
}

fn read_exactly(text: &str, sizes: Sizes) -> Result<FromHost, String> {
    let mut fields: Flat<'_> = serde_json::from_str(text).map_err(|error| error.to_string())?;
    let instance_frame = match fields.t {
        "hello" => return fields.hello().map(FromHost::Hello),
        "ack" => return Ok(FromHost::Ack(fields.got)),
        "drain" => return Ok(FromHost::Drain),
        "tunnel_open" | "tunnel_send" | "tunnel_wait" | "tunnel_close" => {
            return fields.tunnel(text, sizes);
        }
        "ask" => {
            let request_id = fields
                .q
                .ok_or("the field `q` (request id) is missing from the frame that the host sent")?;
            let request = host_request::read(&without_lone_surrogates(text), sizes);
            if fields.i.is_none() {
                return Ok(FromHost::Ask(request_id, request));
            }
            InstanceFrame::Ask(request_id, request)
        }
        _ => spoken(&mut fields, sizes)?,
    };

    Ok(FromHost::Of(
        fields
            .i
            .ok_or("the field `i` (run id) is missing from the frame that the host sent")?,
        instance_frame,
    ))
}

fn spoken(fields: &mut Flat<'_>, sizes: Sizes) -> Result<InstanceFrame, String> {
    Ok(match fields.t {
        "connection" => InstanceFrame::Connection(
            fields.c.ok_or(
                "the field `c` (connection id) is missing from the frame that the host sent",
            )?,
            fields.decision()?,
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
                Ok(client) => To::One(client),
                Err(_) if to == "\"*\"" => To::All {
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
            within("a state", value.get().len(), sizes.message_bytes_max)?;
            InstanceFrame::State {
                value: Json::from_raw(value),
                from: fields.from,
            }
        }
        "close" => InstanceFrame::Close {
            client: fields.c.ok_or(
                "the field `c` (connection id) is missing from the frame that the host sent",
            )?,
            // Agents often forward another socket's close code, which may be a reserved one.
            code: fields
                .code
                .filter(|code| may_be_received(*code))
                .unwrap_or(1000),
            reason: std::mem::take(&mut fields.reason),
        },
        "part" => {
            // The value is kept exactly as it was sent, because a chunk may end with a high
            // surrogate that pairs with the start of the next chunk.
            let value = fields
                .value
                .take()
                .map(|raw| Json::from_trusted_bytes(raw.get().to_owned().into()));
            InstanceFrame::Part {
                event: fields.n.ok_or(
                    "the field `n` (event number) is missing from the frame that the host sent",
                )?,
                given: EventOutput {
                    value,
                    ..fields.given()?
                },
            }
        }
        "done" => InstanceFrame::Done {
            event: fields.n.ok_or(
                "the field `n` (event number) is missing from the frame that the host sent",
            )?,
            result: match fields.error.take() {
                Some(error) => Err(error),
                None => Ok(fields.given()?),
            },
        },
        "idle" => InstanceFrame::Idle,
        "stopped" => InstanceFrame::Stopped,
        other => return Err(format!("unknown frame type {other:?}")),
    })
}
