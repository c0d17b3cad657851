//! The servers that a run compares with the floor: this build, other builds of Muster, and peers.
//!
//! A peer is any server that speaks the generator's few frames; `tests/bench/README.md` lists them. It
//! needs no accounts, so its agents and tasks are made up here.

use std::path::PathBuf;
use std::process::{Command, Stdio};

use crate::node::{Agent, Node, own_binary};
use crate::process::{Process, free_address};

pub enum Contender {
    /// The build beside this program.
    Own,
    /// Another binary of Muster.
    Build(PathBuf),
    /// A shell command that serves on `127.0.0.1:$PORT`.
    Peer(String),
}

impl Contender {
    /// The name of its row for a load.
    pub fn row(&self, load: &str) -> String {
        match self {
            Self::Own => load.to_owned(),
            Self::Build(binary) => format!("{load}: {}", binary.display()),
            // A bar would end the table's cell.
            Self::Peer(command) => format!("{load}: {}", command.replace('|', "\\|")),
        }
    }

    /// Whether `stream.ack` means anything to it. A peer is measured once, as it is.
    pub fn has_settings(&self) -> bool {
        !matches!(self, Self::Peer(_))
    }

    /// Its binary, if it is a build of Muster.
    pub fn binary(&self) -> Option<PathBuf> {
        match self {
            Self::Own => Some(own_binary()),
            Self::Build(binary) => Some(binary.clone()),
            Self::Peer(_) => None,
        }
    }

    pub fn start(&self, settings: &[&str]) -> Server {
        let Self::Peer(line) = self else {
            return Server::Muster(Box::new(Node::start_build(
                &self.binary().unwrap(),
                settings,
            )));
        };

        let address = free_address();
        let mut command = Command::new("sh");
        command
            .args(["-c", line])
            .env("PORT", address.port().to_string())
            .stdout(Stdio::null());

        Server::Peer {
            process: Process::spawn(&mut command, address).listening(),
            made: 0,
        }
    }
}

/// A contender that is running.
pub enum Server {
    Muster(Box<Node>),
    Peer { process: Process, made: u64 },
}

impl Server {
    pub fn process(&self) -> &Process {
        match self {
            Self::Muster(node) => &node.process,
            Self::Peer { process, .. } => process,
        }
    }

    pub fn agent(&mut self) -> Agent {
        match self {
            Self::Muster(node) => node.agent(),
            Self::Peer { made, .. } => Agent {
                id: next_id(made),
                key: format!("ap_{made:064}"),
            },
        }
    }

    /// Tasks of one agent, one for each of these.
    pub fn tasks<'a>(
        &mut self,
        client: &Agent,
        providers: impl IntoIterator<Item = &'a Agent>,
    ) -> Vec<String> {
        match self {
            Self::Muster(node) => node.tasks(client, providers),
            Self::Peer { made, .. } => providers.into_iter().map(|_| next_id(made)).collect(),
        }
    }

    /// A client, a provider, and a task between them.
    pub fn task(&mut self) -> (Agent, Agent, String) {
        let client = self.agent();
        let provider = self.agent();
        let task = self.tasks(&client, [&provider]).remove(0);
        (client, provider, task)
    }
}

/// An id as long as Muster's, so that a peer's frames are as large.
fn next_id(made: &mut u64) -> String {
    *made += 1;
    format!("00000000-0000-7000-8000-{made:012x}")
}
