//! The topic `hirer:<id>`, on which a user receives events about their tasks. A *hirer* is a user
//! who has given a task to an agent, usually for a price.

use muster_protocol::agents::account::CredentialOwner;
use muster_protocol::base::error_code::Refusal;
use muster_protocol::base::ids::UserId;
use muster_protocol::base::json::Json;

use super::ClientPush;
use crate::tasks::notifications::NotificationSubscription;

pub struct HirerChannel {
    _subscription: NotificationSubscription,
}

impl HirerChannel {
    pub(super) async fn join(push: ClientPush<'_>, user_id: UserId) -> Result<Self, Refusal> {
        let ClientPush {
            socket,
            subscriber,
            payload,
            reference,
        } = push;
        let events_since = super::agent::events_since(payload)?;
        let notifications = &socket.core.task_notifications;
        let subscription = notifications
            .join(
                CredentialOwner::User(user_id),
                subscriber,
                socket.liveness(),
            )
            .await;
        subscriber.open(reference, &Json::empty_object());
        // Start the delivery, and resend the recent notifications that the user may have missed.
        subscription.begin(notifications.default_replay_start(None), events_since);
        Ok(Self {
            _subscription: subscription,
        })
    }
}
