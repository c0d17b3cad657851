//! Asks a Redis server whether it is a primary or a replica.
//!
//! Messages travel only from a primary to its replicas. A node that publishes on a replica is
//! therefore heard only by the nodes on the same replica, although Redis reports no error.

use redis::Value;
use redis::aio::MultiplexedConnection;

/// Whether a server passes a published message to all subscribers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ServerRole {
    /// A primary, or any server of a Redis Cluster, in which replicas also pass messages on.
    Primary,
    Replica,
}

/// Returns the server's role, or `None` if the server does not say.
///
/// This uses the `HELLO` command, because an access control list can forbid `ROLE` and `INFO`.
pub async fn ask_role(commands: &mut MultiplexedConnection) -> Option<ServerRole> {
    let reply = redis::cmd("HELLO")
        .arg(3)
        .query_async::<Value>(commands)
        .await;
    parse_role(&reply.ok()?)
}

fn parse_role(hello_reply: &Value) -> Option<ServerRole> {
    if text_field(hello_reply, "mode").as_deref() == Some("cluster") {
        return Some(ServerRole::Primary);
    }

    match text_field(hello_reply, "role")?.as_str() {
        "master" | "primary" => Some(ServerRole::Primary),
        "replica" | "slave" => Some(ServerRole::Replica),
        _ => None,
    }
}

fn text_field(map: &Value, name: &str) -> Option<String> {
    let as_text = |value: &Value| redis::from_redis_value_ref::<String>(value).ok();
    for (key, value) in map.as_map_iter()? {
        if as_text(key).as_deref() == Some(name) {
            return as_text(value);
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    fn reply(mode: &str, role: &str) -> Value {
        let text = |text: &str| Value::BulkString(text.as_bytes().to_vec());
        Value::Map(vec![
            (text("proto"), Value::Int(3)),
            (text("mode"), text(mode)),
            (text("role"), text(role)),
        ])
    }

    #[test]
    fn only_a_replica_outside_a_redis_cluster_keeps_messages_to_itself() {
        let cases = [
            (reply("standalone", "master"), Some(ServerRole::Primary)),
            (reply("standalone", "replica"), Some(ServerRole::Replica)),
            (reply("cluster", "replica"), Some(ServerRole::Primary)),
            (reply("standalone", "proxy"), None),
            (Value::Okay, None),
        ];
        for (reply, expected) in cases {
            assert_eq!(parse_role(&reply), expected, "{reply:?}");
        }
    }
}
