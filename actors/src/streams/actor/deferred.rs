//! The commands that a stream cannot run yet, for example because its owner is not known.

use muster_protocol::base::error_code::{ErrorCode, Refusal};

use crate::streams::INBOX_COMMANDS_MAX;
use crate::streams::command::StreamCommand;

#[derive(Default)]
pub(super) struct DeferredCommands {
    /// Oldest first.
    commands: Vec<StreamCommand>,
    is_due: bool,
}

impl DeferredCommands {
    pub fn is_empty(&self) -> bool {
        self.commands.is_empty()
    }

    /// Returns whether the commands will be tried again after the current batch.
    pub fn is_due(&self) -> bool {
        self.is_due
    }

    pub fn make_due(&mut self) {
        self.is_due = true;
    }

    pub fn take_if_due(&mut self) -> Option<Vec<StreamCommand>> {
        std::mem::take(&mut self.is_due).then(|| std::mem::take(&mut self.commands))
    }

    pub fn take_all(&mut self) -> Vec<StreamCommand> {
        std::mem::take(&mut self.commands)
    }

    pub fn push(&mut self, command: StreamCommand) {
        self.commands.push(command);
    }

    /// Defers a command, or rejects it if too many commands are deferred already. A flush request is
    /// always deferred, because it must stop early delivery.
    pub fn push_or_refuse(&mut self, command: StreamCommand) {
        if self.commands.len() < INBOX_COMMANDS_MAX || command.is_flush() {
            self.commands.push(command);
        } else {
            command.refuse(&ErrorCode::Overloaded.into());
        }
    }

    pub fn push_front(&mut self, older_commands: impl Iterator<Item = StreamCommand>) {
        self.commands.splice(0..0, older_commands);
    }

    pub fn refuse_all(&mut self, refusal: &Refusal) {
        for command in self.take_all() {
            command.refuse(refusal);
        }
    }
}
