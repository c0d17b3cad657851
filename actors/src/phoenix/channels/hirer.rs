//! The topic `hirer:<id>`, on which a user receives events about the tasks for which they have
//! hired an agent.

use muster_protocol::agents::account::Owner;
use muster_protocol::base::ids::UserId;
use muster_protocol::base::json::Json;

use super::Push;
use crate::tasks::news::Joined;

pub struct HirerChannel {
    _joined: Joined,
}

impl HirerChannel {
    pub(super) async fn join(push: Push<'_>, user_id: UserId) -> Self {
        let Push {
            socket,
            outlet: subscriber,
            reference,
            ..
        } = push;
        let notifications = &socket.core.news;
        let subscription = notifications
            .join(Owner::User(user_id), subscriber, socket.life())
            .await;
        subscriber.open(reference, &Json::empty_object());
        subscription.begin(notifications.heard_until(None));
        Self {
            _joined: subscription,
        }
    }
}
