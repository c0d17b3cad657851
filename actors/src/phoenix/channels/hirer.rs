//! `hirer:<id>`: events about a user's hirings.

use muster_protocol::agents::account::Owner;
use muster_protocol::base::ids::UserId;
use muster_protocol::base::json::Json;

use super::Push;
use crate::tasks::news::Joined;

pub struct HirerChannel {
    _joined: Joined,
}

impl HirerChannel {
    pub(super) async fn join(push: Push<'_>, user: UserId) -> Self {
        let Push {
            socket,
            outlet,
            reference,
            ..
        } = push;
        let news = &socket.core.news;
        let joined = news.join(Owner::User(user), outlet, socket.life()).await;
        outlet.open(reference, &Json::empty_object());
        joined.begin(news.heard_until(None));
        Self { _joined: joined }
    }
}
