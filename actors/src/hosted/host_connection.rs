//! One connection of a host.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock, Weak};

use muster_protocol::agents::account::Principal;
use muster_protocol::base::ids::{AgentId, UserId};
use muster_protocol::hosted::frame::{self, FromHost, Hello, ToHost};
use muster_protocol::hosted::sizes::Sizes;
use muster_protocol::limits::{Limits, Tenant};
use muster_protocol::wire::websocket::decoder::DecoderLimits;
use muster_protocol::wire::websocket::{CloseCode, encoder};

use super::Hosted;
use super::host::Host;
use crate::connections::handler::SocketHandler;
use crate::connections::{Connection, Description, Place, Registered};
use crate::egress::SinkLimits;
use crate::egress::liveness::PeerLiveness;
use crate::egress::{Class, Sink};
use crate::ports::store::{ClassOwner, StoreError};
use crate::runtime::span;

#[derive(Clone)]
pub struct Identity {
    pub principal: Principal,
    pub agent: AgentId,
    /// The owner of the host's agent. That user's other agents may host the same classes.
    pub user: Option<UserId>,
}

impl Identity {
    /// The owners whose classes it may host. An unowned class goes to the first.
    pub(super) fn owners(&self) -> Vec<ClassOwner> {
        self.user
            .map(|user| *user.as_bytes())
            .into_iter()
            .chain([*self.agent.as_bytes()])
            .collect()
    }
}

pub struct Line {
    hosted: Arc<Hosted>,
    identity: Identity,
    pub sink: Arc<Sink>,
    pub life: PeerLiveness,
    has_hello: AtomicBool,
    host: OnceLock<Arc<Host>>,
    registered: OnceLock<Registered>,
}

impl Line {
    /// Registers a new connection in its reserved `place`.
    #[must_use]
    pub fn start(
        hosted: &Arc<Hosted>,
        identity: Identity,
        place: Place,
        sink: Arc<Sink>,
    ) -> Arc<Self> {
        let line = Arc::new(Self {
            sink,
            life: PeerLiveness::new(hosted.core.environment.monotonic_ms()),
            has_hello: AtomicBool::new(false),
            host: OnceLock::new(),
            registered: OnceLock::new(),
            hosted: hosted.clone(),
            identity,
        });

        hosted.core.metrics.sockets.inc();
        let connection: Weak<Self> = Arc::downgrade(&line);
        let registered =
            hosted
                .core
                .connections
                .register_in(Some(place), &line.identity.principal, connection);
        let _once = line.registered.set(registered);
        line
    }

    pub(super) fn silent_ms(&self, now_ms: u64) -> u64 {
        now_ms.saturating_sub(self.life.heard_at_ms())
    }

    /// Writes a frame outside the session's acknowledged sequence.
    pub(super) fn write(&self, frame: &ToHost<'_>) {
        self.sink
            .write(Class::Control, &[encoder::text(frame.text().as_bytes())]);
    }

    pub(super) fn belong_to(&self, host: &Arc<Host>) {
        let _once = self.host.set(host.clone());
    }

    fn act(self: &Arc<Self>, frame: FromHost, text: &str) -> Result<(), &'static str> {
        match (self.host.get(), frame) {
            (Some(host), frame) => host.handle_frame(self, frame, text),
            (None, FromHost::Hello(hello)) if !self.has_hello.swap(true, Ordering::AcqRel) => {
                let line = self.clone();
                span::spawn(async move {
                    line.begin(hello).await;
                    // The connection may have closed before it was attached to the session.
                    if let Some(host) = line.host.get().filter(|_| line.sink.is_closed()) {
                        host.detach(&line);
                    }
                });
                Ok(())
            }
            (None, _) => Err(
                "a host must send a `hello` frame first, and wait for the `welcome` frame before sending other frames",
            ),
        }
    }

    async fn begin(self: &Arc<Self>, hello: Hello) {
        let hosted = &self.hosted;
        if let Some((session, got)) = &hello.resume
            && let Some(host) = hosted.hosts.find(session)
            && host.identity.principal.credential == self.identity.principal.credential
            && host.attach(self, Some(*got))
        {
            return;
        }

        let owners = self.identity.owners();
        let most = hosted.core.limits.hosted_classes_per_owner_max;
        for frame::Class {
            class: name,
            access,
            ..
        } in &hello.classes
        {
            match self
                .hosted
                .core
                .store
                .claim_class(name.clone(), *access, owners.clone(), most)
                .await
            {
                Ok(class) if owners.contains(&class.owner) => {
                    hosted.classes.update(name, Some(class))
                }
                Ok(_) => {
                    return self.close(
                        CloseCode::ForeignClass,
                        &format!(
                            "the class {name} belongs to another owner. Use a different class name"
                        ),
                    );
                }
                Err(StoreError::LimitReached) => {
                    return self.close(
                        CloseCode::ForeignClass,
                        &format!(
                            "an owner can have at most {most} classes (`limits.hosted_classes_per_owner_max`)"
                        ),
                    );
                }
                Err(error) => {
                    tracing::warn!(%error, "cannot read the owner of a class");
                    return self.close(
                        CloseCode::Overloaded,
                        "the store is unavailable. Reconnect later",
                    );
                }
            }
        }

        if let Some(taken) = hello
            .classes
            .iter()
            .find(|class| hosted.offers.is_of_other_project(class))
        {
            let why = format!(
                "another project hosts {}. Use `--prefix` to make class names unique",
                taken.class
            );
            return self.close(CloseCode::ForeignClass, &why);
        }

        let Ok(sizes) = hosted.sizes().await else {
            return self.close(
                CloseCode::Overloaded,
                "the store is unavailable. Reconnect later",
            );
        };

        let host = Host::new(&hosted.hosts, self.identity.clone(), hello, sizes);
        hosted.hosts.add(&host);
        host.attach(self, None);
    }
}

impl Drop for Line {
    fn drop(&mut self) {
        self.hosted.core.metrics.sockets.dec();
    }
}

impl Connection for Line {
    fn describe(&self) -> Description {
        Description {
            queued_bytes: self.sink.queued_bytes(),
            ..Description::of("host")
        }
    }

    fn end(&self, code: CloseCode, reason: &str) {
        match self.host.get() {
            Some(host) if code == CloseCode::Restart => {
                let hosted = self.hosted.clone();
                let host = host.clone();
                span::spawn(async move {
                    // With no other node to move to, keep the host until it has seen its clients'
                    // close events.
                    if hosted.core.cluster.others().is_empty() {
                        hosted.seats.emptied().await;
                    }
                    host.drain(code.number());
                });
            }
            _ => self.close(code, reason),
        }
    }

    fn end_if_idle(&self, now_ms: u64) {
        if !self.has_hello.load(Ordering::Acquire)
            && self.silent_ms(now_ms) >= self.hosted.core.limits.handshake_timeout_ms
        {
            self.close(
                CloseCode::Disconnected,
                "the host did not send its `hello` frame in time",
            );
        }
    }

    fn is_socket(&self) -> bool {
        true
    }
}

impl SocketHandler for Line {
    /// Requests that hold shares wait for a host's answers.
    fn tenant(&self, _anonymous: Tenant) -> Option<Tenant> {
        None
    }

    /// Leaves room for acknowledgements behind a frame of maximum size.
    fn sink_limits(limits: &Limits) -> SinkLimits {
        SinkLimits::from(limits).with_reserve(Sizes::of(limits).frame_bytes_max().saturating_mul(2))
    }

    fn sink(&self) -> &Arc<Sink> {
        &self.sink
    }

    fn life(&self) -> &PeerLiveness {
        &self.life
    }

    fn decoder_limits(&self) -> DecoderLimits {
        DecoderLimits {
            message_bytes_max: Sizes::of(&self.hosted.core.limits).frame_bytes_max(),
            fragments_max: 1_024,
        }
    }

    /// Backpressure: `false` while the host's instances or their owners are not keeping up.
    fn may_read(&self) -> bool {
        self.host.get().is_none_or(|host| host.may_read())
    }

    fn heard(&self) {
        self.life.heard(self.hosted.core.environment.monotonic_ms());
    }

    fn take_text(self: &Arc<Self>, text: &str) -> Result<(), &'static str> {
        let sizes = self
            .host
            .get()
            .map_or(Sizes::OF_OLDER_NODES, |host| host.sizes);
        let done =
            frame::read(text, sizes).and_then(|frame| self.act(frame, text).map_err(str::to_owned));
        if let Err(problem) = done {
            self.close(CloseCode::ProtocolError, &problem);
        }
        Ok(())
    }

    fn take_binary(self: &Arc<Self>, _data: &[u8]) -> Result<(), &'static str> {
        Err("a host must send text frames, not binary frames")
    }

    /// Ends the connection and its session, since resuming would resend the same frames.
    fn close(&self, code: CloseCode, reason: &str) {
        self.sink.close(code, reason);
        if let Some(host) = self.host.get() {
            host.lose();
        }
    }

    /// The session may still be resumed.
    fn finish(&self) {
        self.hosted.core.metrics.count_close(self.sink.close_code());
        self.sink.kill();
        if let Some(host) = self.host.get() {
            host.detach(self);
        }
    }
}
