//! Describes a *class* of hosted agents, such as `ChatRoom`. A class has a name, options, and a
//! function that creates an *instance*, such as one particular chat room.

use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use futures_util::future::BoxFuture;
use serde_json::{Value, json};

use super::agent::Agent;
use super::connection::InstanceInbox;
use super::frame::IncomingFrame;
use super::instance;
use super::sender::InstanceSender;

/// Specifies who can access the instances of a class.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Access {
    /// No rule has been chosen. Muster rejects the host, unless you call
    /// [`Host::public`](crate::Host::public) or the server is `muster dev`.
    #[default]
    Unset,
    /// Anyone can connect. The agent's code is responsible for authorization.
    Anyone,
    /// Clients must present a Muster key, token or session. The agent receives their identity as a
    /// [`Caller`](crate::Caller).
    Credential,
    /// Like `Credential`, but the credential must belong to the owner of the class or to one of the
    /// owner's agents.
    Owner,
}

/// The options of a class, for [`Host::class_with`](crate::Host::class_with).
#[derive(Clone, Debug)]
pub struct Options {
    /// Controls what happens if a host dies while it handles a message.
    ///
    /// If true, Muster delivers the message again to the next host. By default, Muster closes the
    /// sender's connection with code 1012.
    pub again: bool,
    /// If true, every text frame is passed to `on_message`, and Muster sends no protocol frames to
    /// clients.
    pub raw: bool,
    /// Whether the instance name is sent to clients when they connect. The default is true.
    pub identity: bool,
    /// Who may connect and send requests.
    pub access: Access,
    /// The name of the instance that receives the tasks and notices for the host's agent account.
    /// Only one class in a host can set this option.
    pub marketplace: Option<String>,
    /// The maximum number of tasks from capability queues that the instance handles at the same
    /// time. The default is 10. Set it to 0 if the agent does not implement `on_task`.
    pub task_slots: usize,
    /// How long an idle instance stays in memory. The default is 30 seconds.
    pub sleep_after: Duration,
}

impl Default for Options {
    fn default() -> Self {
        let sleep_after = Duration::from_secs(30);
        Self {
            again: false,
            raw: false,
            identity: true,
            access: Access::Unset,
            marketplace: None,
            task_slots: 10,
            sleep_after,
        }
    }
}

type Start = dyn Fn(Box<IncomingFrame>, Arc<InstanceSender>, InstanceInbox) -> BoxFuture<'static, ()>
    + Send
    + Sync;

pub struct Class {
    pub name: String,
    pub start: Box<Start>,
    /// The crate that defines the agent. Muster does not let two crates share a class.
    package: &'static str,
    options: Options,
}

impl Class {
    pub fn new<A: Agent>(
        name: &str,
        options: Options,
        make: impl Fn(&str) -> A + Send + Sync + 'static,
    ) -> Self {
        let make = Arc::new(make);
        // A zero duration would cause a busy loop, and `Duration::MAX` would overflow a deadline.
        let sleep_after = options.sleep_after.clamp(
            Duration::from_millis(10),
            Duration::from_secs(u32::MAX.into()),
        );

        let may_warn_of_sent_state = Arc::new(AtomicBool::new(!options.raw));

        let start: Box<Start> = Box::new(move |start, sender, inbox| {
            Box::pin(instance::run(
                make.clone(),
                sleep_after,
                may_warn_of_sent_state.clone(),
                start,
                sender,
                inbox,
            ))
        });

        Self {
            name: kebab_case(name),
            start,
            package: crate_of(std::any::type_name::<A>()),
            options,
        }
    }

    /// Opens the class to anyone, unless it has an access rule.
    pub fn make_public(&mut self) {
        if self.options.access == Access::Unset {
            self.options.access = Access::Anyone;
        }
    }

    /// Returns the class's entry in the `hello` frame.
    pub fn announcement(&self) -> Value {
        let Options {
            again,
            raw,
            identity,
            access,
            marketplace,
            ..
        } = &self.options;
        let access = match access {
            Access::Unset => None,
            Access::Anyone => Some("anyone"),
            Access::Credential => Some("credential"),
            Access::Owner => Some("owner"),
        };

        let mut entry = json!({
            "class": self.name,
            "package": self.package,
            "again": again,
            "raw": raw,
            "identity": identity,
            "access": access,
        });
        if let Some(instance) = marketplace {
            entry["marketplace"] = json!(instance);
            entry["task_slots"] = json!(self.options.task_slots);
        }
        entry
    }
}

fn crate_of(type_name: &str) -> &str {
    type_name
        .split_once("::")
        .map_or(type_name, |(name, _)| name)
}

/// Converts a class name to the spelling that URLs and `start` frames use.
fn kebab_case(name: &str) -> String {
    if name == name.to_uppercase() && name != name.to_lowercase() {
        return name.to_lowercase().replace('_', "-");
    }

    let mut kebab = String::new();
    for letter in name.chars() {
        if letter.is_ascii_uppercase() && !kebab.is_empty() {
            kebab.push('-');
        }
        kebab.push(if letter == '_' {
            '-'
        } else {
            letter.to_ascii_lowercase()
        });
    }

    kebab.strip_suffix('-').unwrap_or(&kebab).to_owned()
}

#[cfg(test)]
mod tests {
    #[test]
    fn classes_are_spelt_as_clients_spell_them() {
        let spelt = [
            "ChatAgent",
            "chat-agent",
            "LOUD_AGENT",
            "AIAssistant",
            "my_agent",
        ]
        .map(super::kebab_case);
        assert_eq!(
            spelt,
            [
                "chat-agent",
                "chat-agent",
                "loud-agent",
                "a-i-assistant",
                "my-agent"
            ]
        );
    }
}
