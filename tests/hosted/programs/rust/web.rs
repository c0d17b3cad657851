//! Answers HTTP requests.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use futures_util::stream::{self, StreamExt};
use muster_agents::{Agent, Context, Error, Request, Response, Result, json};

use crate::sleep;

#[derive(Default)]
pub struct Echo {
    /// Each long body that is alive has a clone.
    mebibytes_made: Arc<AtomicU64>,
}

impl Agent for Echo {
    type State = ();

    async fn on_request(&self, _: &Context<Self>, request: &Request) -> Result<Response> {
        let parts = stream::iter(0..4).then(async |number| {
            sleep(if number == 0 { 0 } else { 500 }).await;
            Ok(format!("part {number} ü\n"))
        });
        let made = &self.mebibytes_made;
        Ok(match request.path().rsplit('/').next() {
            Some("parts") => Response::streamed(200, parts),
            Some("broken") => Response::streamed(
                200,
                parts
                    .take(2)
                    .chain(stream::iter([Err(Error::new("secret"))])),
            ),
            Some("long") => {
                let made = made.clone();
                let parts = stream::iter(0..200).map(move |number: u8| {
                    made.fetch_add(1, Ordering::Relaxed);
                    Ok(vec![number; 1024 * 1024])
                });
                Response::streamed(200, parts)
            }
            Some("progress") => Response::json(
                200,
                json!({ "made": made.load(Ordering::Relaxed), "bodies": Arc::strong_count(made) - 1 }),
            )?,
            Some("panic") => panic!("secret of on_request"),
            Some("error") => return Err(Error::new("secret")),
            Some("bad-status") => Response::new(7, ""),
            Some("bad-header") => Response::new(200, "").with_header("a", "b\r\nsecret: c"),
            _ => Response::new(201, request.body.clone()).with_header("x-method", &request.method),
        })
    }
}
