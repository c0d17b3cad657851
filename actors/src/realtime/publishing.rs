//! Publishes a message to a channel, for both WebSocket and REST clients. It checks permissions and
//! limits, delivers the message, and counts it against the app's monthly quota.

use std::sync::Arc;

use muster_platform::environment::Environment;
use muster_protocol::base::idempotency::hash;
use muster_protocol::base::ids::MessageId;
use muster_protocol::base::json::Json;
use muster_protocol::realtime::app::AppPermission;
use muster_protocol::realtime::bridge::topic_of;
use muster_protocol::realtime::frame::encode_envelope;
use muster_protocol::realtime::grant::Grant;
use muster_protocol::realtime::log::{Publication, StoredPublication, channel_id};
use muster_protocol::realtime::names::check_channel;
use muster_protocol::realtime::problem::Problem;
use muster_protocol::realtime::request::{check_data, check_key};
use muster_protocol::tasks::record::questions::fingerprint;
use muster_store::types::ROW_BYTES;
use tokio::sync::oneshot;

use super::fanout::Fanout;
use super::history_writer::HistoryWriter;
use super::rooms::ChannelRooms;
use super::usage::{AppMeter, ChannelFeatures};
use crate::context::quotas::Quotas;
use crate::queues::Queues;

/// The result of publishing. If the message or its key was stored, a success includes the message's
/// stamp.
pub type PublishResult = Result<Option<StoredPublication>, Problem>;

#[derive(Clone, Copy)]
pub struct PeerMessage<'a> {
    /// The id of the sending connection, or 0 for a REST request.
    pub connection_id: u64,
    pub from: &'a str,
    /// The sender's metadata.
    pub metadata: Option<&'a Json>,
    pub data: &'a Json,
}

impl PeerMessage<'_> {
    /// Encodes the message in the format that is sent between nodes and stored. Only pattern
    /// subscribers need the `channel`.
    pub(super) fn encode(&self, channel: Option<&str>) -> Json {
        encode_envelope(
            self.connection_id,
            self.from,
            self.metadata,
            self.data,
            channel,
        )
    }
}

/// A request from a peer or a backend to publish a message.
#[derive(Clone, Copy)]
pub struct ChannelPublishRequest<'a> {
    pub grant: &'a Grant,
    /// The channel name, which may include subscription options such as `?group=a`.
    pub name: &'a str,
    pub message: PeerMessage<'a>,
    /// The idempotency key.
    pub idempotency_key: Option<&'a str>,
}

pub struct Publisher {
    pub(super) environment: Environment,
    pub(super) queues: Arc<Queues>,
    pub(super) quotas: Arc<Quotas>,
    pub(super) rooms: Arc<ChannelRooms>,
    pub(super) history: HistoryWriter,
    pub(super) fanout: Arc<Fanout>,
}

impl Publisher {
    /// Publishes a message on all nodes. The messages of one caller keep their order.
    ///
    /// Returns `true` if the message was published immediately. Returns `false` if the message must
    /// be stored first. In that case, `make_callback` creates a callback, which receives the
    /// `PublishResult` later. A duplicate message does not count against the app's quota.
    pub(super) fn publish<F: FnOnce(PublishResult) + Send + 'static>(
        &self,
        meter: &Arc<AppMeter>,
        ChannelPublishRequest {
            grant,
            name,
            message,
            idempotency_key: key,
        }: ChannelPublishRequest<'_>,
        make_callback: impl FnOnce() -> F,
    ) -> Result<bool, Problem> {
        check_channel(name)?;
        let app = grant.key.app;
        let (channel, _) = meter.parse_channel_name(name)?;
        grant.check_action_on(AppPermission::Publish, channel)?;
        // If agents may connect to the app (`is_bound`), some channel names stand for task streams
        // or for the list of online agents. Ordinary messages cannot be published on those
        // channels.
        if meter.is_bound() && topic_of(channel, false)?.is_some() {
            return Err(Problem::ChannelNotAuthorized);
        }

        check_data(message.data.as_str())?;
        key.map(check_key).transpose()?;
        meter.check_message_quota()?;

        let make_charging_callback = || {
            let reservation = meter.reserve();
            let callback = make_callback();
            move |outcome: PublishResult| {
                if matches!(outcome, Ok(None | Some(StoredPublication::New(_)))) {
                    reservation.charge();
                }
                callback(outcome);
            }
        };

        let ChannelFeatures {
            history,
            groups: has_groups,
        } = meter.features(channel);
        // Without history, a message waits for the store only if it has a key. The next message of
        // the same connection could then overtake it.
        if key.is_some() && history.is_none() && message.connection_id != 0 {
            return Err(Problem::NotEnabled);
        }

        let encoded = message.encode(None);

        // Groups whose members acknowledge each message get a copy in their work queue.
        let group_copies = if has_groups {
            self.queues
                .groups
                .message_copies(app, channel, || encoded.clone())?
        } else {
            Vec::new()
        };

        let stored_rows = group_copies.len() + usize::from(history.is_some());
        if stored_rows > 0 {
            meter.charge_storage(
                &self.quotas,
                stored_rows * (ROW_BYTES + encoded.as_bytes().len()),
            )?;
        }

        if history.is_some() || key.is_some() {
            let callback = make_charging_callback();
            let now = self.environment.now();
            let publication = Publication {
                app,
                channel: channel_id(app, channel),
                retention: history,
                id: MessageId::new(now, self.environment.id_entropy()),
                now,
                key: key.map(|key| hash(&[key.as_bytes()])),
                data_fingerprint: key.map(|_| fingerprint(message.data)),
                envelope: encoded,
                group_copies,
            };

            self.history
                .store(publication, channel.into(), has_groups, |stored| {
                    callback(stored.map(Some))
                })?;
            return Ok(false);
        }

        self.fanout.send(app, channel, has_groups, encoded, || {
            message.encode(Some(channel))
        });
        if group_copies.is_empty() {
            meter.count_message();
            return Ok(true);
        }

        let callback = make_charging_callback();
        self.queues
            .groups
            .enqueue(app, group_copies, move |queued| {
                callback(queued.map(|()| None).or(Err(Problem::BackendError)))
            });
        Ok(false)
    }

    /// Publishes a message for a caller that has no WebSocket, and waits for the result. Also
    /// returns the number of subscriptions that the message reaches.
    pub async fn publish_and_wait(
        &self,
        meter: &Arc<AppMeter>,
        publish: ChannelPublishRequest<'_>,
    ) -> Result<(Option<StoredPublication>, usize), Problem> {
        let app = publish.grant.key.app;
        let (channel, _) = meter.parse_channel_name(publish.name)?;
        let channel_subscribers = self.rooms.count_subscribers(app, channel);

        let (sender, outcome) = oneshot::channel();
        let is_done = self.publish(meter, publish, || {
            move |outcome| sender.send(outcome).unwrap_or_default()
        })?;

        let stored = if is_done {
            None
        } else {
            outcome.await.map_err(|_| Problem::InternalError)??
        };

        let is_new = matches!(stored, None | Some(StoredPublication::New(_)));
        let patterns = &self.fanout.patterns;
        let recipients = if is_new {
            channel_subscribers + patterns.count_subscribers(app, channel).await
        } else {
            0
        };
        Ok((stored, recipients))
    }
}
