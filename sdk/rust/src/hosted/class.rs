//! A class of agents: its name, its options, and how an instance is made.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use serde_json::{Value, json};

use super::agent::Agent;
use super::frame::Incoming;
use super::instance;
use super::outlet::{Inbox, Outlet};

/// Who may reach the instances of a class.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Access {
    /// Anyone; the agent's own code does the checking.
    #[default]
    Anyone,
    /// Only clients with a key, token or session of Muster. The code gets their [`Caller`](crate::Caller).
    Credential,
    /// Like `Credential`, but only those of the class's owner and the owner's agents.
    Owner,
}

/// The options of a class, for [`Host::class_with`](crate::Host::class_with).
#[derive(Clone, Debug)]
pub struct Options {
    /// A message whose host was lost goes to the next start. By default its connection is closed with 1012.
    pub again: bool,
    /// All text frames of clients reach `on_message`, and Muster sends clients no frames of its own.
    pub raw: bool,
    /// Clients are told the instance's name. On by default.
    pub identity: bool,
    /// Who may connect and send requests.
    pub access: Access,
    /// The instance that gets the tasks and notices of the key's agent. One class of a host at most.
    pub marketplace: Option<String>,
    /// Tasks from work queues that this instance does at once: 10 by default. Say 0 for an agent without `on_task`.
    pub task_slots: usize,
    /// How long an instance stays in memory with nothing to do. 30 s by default.
    pub sleep_after: Duration,
}

impl Default for Options {
    fn default() -> Self {
        let sleep_after = Duration::from_secs(30);
        Self {
            again: false,
            raw: false,
            identity: true,
            access: Access::Anyone,
            marketplace: None,
            task_slots: 10,
            sleep_after,
        }
    }
}

type Start = dyn Fn(Box<Incoming>, Arc<Outlet>, Inbox) -> BoxFuture<'static, ()> + Send + Sync;

pub struct Class {
    pub name: String,
    pub start: Box<Start>,
    options: Options,
}

impl Class {
    pub fn new<A: Agent>(
        name: &str,
        options: Options,
        make: impl Fn(&str) -> A + Send + Sync + 'static,
    ) -> Self {
        let make = Arc::new(make);
        // Zero would spin, and `Duration::MAX` overflows a deadline.
        let sleep_after =
            options.sleep_after.clamp(Duration::from_millis(10), Duration::from_secs(u32::MAX.into()));
        let start: Box<Start> = Box::new(move |start, outlet, inbox| {
            Box::pin(instance::run(make.clone(), sleep_after, start, outlet, inbox))
        });
        Self { name: kebab_case(name), start, options }
    }

    /// The class's entry in `hello`.
    pub fn announcement(&self) -> Value {
        let Options { again, raw, identity, access, marketplace, .. } = &self.options;
        let access = match access {
            Access::Anyone => "anyone",
            Access::Credential => "credential",
            Access::Owner => "owner",
        };
        let mut entry =
            json!({ "class": self.name, "again": again, "raw": raw, "identity": identity, "access": access });
        if let Some(instance) = marketplace {
            entry["marketplace"] = json!(instance);
            entry["task_slots"] = json!(self.options.task_slots);
        }
        entry
    }
}

/// A class as URLs and `start` spell it.
fn kebab_case(name: &str) -> String {
    if name == name.to_uppercase() && name != name.to_lowercase() {
        return name.to_lowercase().replace('_', "-");
    }
    let mut kebab = String::new();
    for letter in name.chars() {
        if letter.is_ascii_uppercase() && !kebab.is_empty() {
            kebab.push('-');
        }
        kebab.push(if letter == '_' { '-' } else { letter.to_ascii_lowercase() });
    }
    kebab.strip_suffix('-').unwrap_or(&kebab).to_owned()
}

#[cfg(test)]
mod tests {
    #[test]
    fn classes_are_spelt_as_clients_spell_them() {
        let spelt =
            ["ChatAgent", "chat-agent", "LOUD_AGENT", "AIAssistant", "my_agent"].map(super::kebab_case);
        assert_eq!(spelt, ["chat-agent", "chat-agent", "loud-agent", "a-i-assistant", "my-agent"]);
    }
}
