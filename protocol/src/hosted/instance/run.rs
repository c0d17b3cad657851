//! Holds the state of an instance's current run, and sends frames to the run's host.
//!
//! A *run* begins when a host is chosen for the instance, and ends when the instance stops.
//!
//! A *placement* identifies the chosen host. The host's frames stay *unapplied* until the changes
//! before them are stored.

use std::collections::{BTreeMap, BTreeSet};

use super::HostPlacement;
use super::effects::InstanceEffects;
use super::queue::QueuedInstanceEvent;
use super::unapplied_frames::UnappliedFrames;
use crate::base::json::Json;
use crate::hosted::event::InstanceEvent;
use crate::hosted::frame::{
    Access, ClassDeclaration, HostRequest, InstanceFrame, StopReason, ToHost,
};
use crate::hosted::relay::{HostCommand, HostedMessage};
use crate::hosted::storage::{InstanceStoreCommand, InstanceStoreOperation};
use crate::hosted::timer::HostedTimer;

/// Before an instance moves to another host or node, it waits to become idle. New events are held
/// back for up to this long, so that the running handlers can finish. They are not held back for
/// longer, because one of them may be a request to cancel a slow handler.
const HOLD_BACK_MS: u64 = 1_000;
/// Before an instance moves to another host or node, it waits at most this long to become idle.
const IDLE_TIMEOUT_MS: u64 = 30_000;
/// How long running handlers may take after the host has been told to stop the instance.
const STOP_TIMEOUT_MS: u64 = 10_000;
/// The extra time that the host has to confirm the stop.
const STOP_CONFIRMATION_MS: u64 = 5_000;
/// The longest time that an instance takes to leave a node or a host.
pub(super) const MOVE_DURATION_MAX_MS: u64 =
    IDLE_TIMEOUT_MS + STOP_TIMEOUT_MS + STOP_CONFIRMATION_MS;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum HostedRunPhase {
    /// The instance is asleep, or its data is being loaded from the store.
    #[default]
    NotStarted,
    /// The agent's `onStart` handler is running.
    Starting,
    Running,
    /// The host must confirm the stop by the deadline.
    Stopping {
        deadline_ms: u64,
    },
    /// The host is lost. The frames that it had already sent are waiting for the store, and will
    /// still be applied.
    HostLost,
}

/// The current run. While the instance is asleep, every field has its default value.
#[derive(Debug, Default)]
pub(super) struct HostedRun {
    pub placement: Option<Box<HostPlacement>>,
    pub phase: HostedRunPhase,
    /// The number that the store assigned to this run when it started, or 0 before that. Once a
    /// later run has a higher number, the store rejects this run's writes.
    pub epoch: u64,
    /// The committed state, which is the state that clients see.
    pub state: Option<Json>,
    /// The events that the host is handling, by event id.
    pub in_flight: BTreeMap<u64, QueuedInstanceEvent>,
    /// The events in `in_flight` whose response has begun. A response can stream for hours, so
    /// these do not count against the limit on events in progress.
    pub streaming: BTreeSet<u64>,
    pub last_event_id: u64,
    pub unapplied: UnappliedFrames,
    /// The bytes that were received from the host and not yet acknowledged to the host's node.
    pub unacknowledged_bytes: usize,
    /// The number of calls to other agents that are in progress.
    pub calls_in_progress: usize,
    pub is_host_full: bool,
    pub is_host_draining: bool,
    /// When the instance began waiting to become idle, so that it can move to another host or node.
    /// It is `None` if the instance is not waiting to move.
    pub moving_since_ms: Option<u64>,
    pub is_deleted: bool,
}

impl HostedRun {
    /// Returns the run's id, or 0 while the instance is asleep. No run has the id 0.
    pub fn id(&self) -> u64 {
        self.placement
            .as_ref()
            .map_or(0, |placement| placement.run_id)
    }

    pub const fn is_placed(&self) -> bool {
        self.placement.is_some()
    }

    pub fn is_on_host(&self, session: &str) -> bool {
        let placement = self.placement.as_ref();
        placement.is_some_and(|placement| placement.session == session)
    }

    /// Returns the class as the current host declares it.
    pub fn class(&self) -> Option<&ClassDeclaration> {
        self.placement.as_ref().map(|placement| &placement.class)
    }

    /// Returns whether the agent's code handles the client SDK's frames itself.
    pub fn is_raw(&self) -> bool {
        self.class().is_some_and(|class| class.raw)
    }

    pub fn needs_credential(&self) -> bool {
        self.class()
            .is_some_and(|class| class.access == Some(Access::Credential))
    }

    pub fn running_timer(&self) -> Option<&HostedTimer> {
        self.in_flight
            .values()
            .find_map(|queued| match &queued.event {
                InstanceEvent::Timer(firing) => Some(&firing.timer),
                _ => None,
            })
    }

    /// Sends a command to the host's node. Does nothing while the instance is asleep.
    pub fn send_command(&self, command: HostCommand, effects: &mut InstanceEffects) {
        if let Some(placement) = &self.placement {
            let message =
                HostedMessage::ToHostNode(placement.session.clone(), placement.run_id, command);
            effects.send(placement.node.clone(), message);
        }
    }

    pub fn send_frame(&self, frame: &ToHost<'_>, effects: &mut InstanceEffects) {
        self.send_command(HostCommand::Frame(frame.to_json()), effects);
    }

    /// Tells the host that nobody is waiting for an event's output any more.
    pub fn cancel_event(&self, event_id: u64, effects: &mut InstanceEffects) {
        self.send_frame(
            &ToHost::Cancel {
                run_id: self.id(),
                event_id,
            },
            effects,
        );
    }

    /// Asks the host to stop the instance once its running handlers have finished.
    pub fn stop(&mut self, reason: StopReason, now_ms: u64, effects: &mut InstanceEffects) {
        let deadline_ms = now_ms + STOP_TIMEOUT_MS + STOP_CONFIRMATION_MS;
        self.phase = HostedRunPhase::Stopping { deadline_ms };
        self.send_frame(
            &ToHost::Stop {
                run_id: self.id(),
                reason,
                grace_ms: STOP_TIMEOUT_MS,
            },
            effects,
        );
    }

    /// Tells the host to stop the instance without waiting for its handlers.
    pub fn stop_immediately(&self, effects: &mut InstanceEffects) {
        self.send_frame(
            &ToHost::Stop {
                run_id: self.id(),
                reason: StopReason::Moved,
                grace_ms: 0,
            },
            effects,
        );
    }

    /// Stops the instance so that it can move to another host or node. If the instance is busy,
    /// this does nothing, unless the move has already waited for `IDLE_TIMEOUT_MS`.
    pub fn stop_when_idle(
        &mut self,
        reason: StopReason,
        now_ms: u64,
        effects: &mut InstanceEffects,
    ) {
        let since_ms = *self.moving_since_ms.get_or_insert(now_ms);
        let is_idle = self.phase == HostedRunPhase::Running && self.in_flight.is_empty();
        if is_idle || now_ms >= since_ms + IDLE_TIMEOUT_MS {
            self.stop(reason, now_ms, effects);
        }
    }

    /// Returns whether new events must wait, because the instance is about to move.
    pub fn is_holding_back(&self, now_ms: u64) -> bool {
        self.moving_since_ms
            .is_some_and(|since_ms| now_ms < since_ms + HOLD_BACK_MS)
    }

    /// Returns the next deadline of an instance that is stopping or waiting to move. Returns `None`
    /// for any other instance.
    pub fn stop_due_ms(&self, now_ms: u64) -> Option<u64> {
        match self.phase {
            HostedRunPhase::Stopping { deadline_ms } => Some(deadline_ms),
            HostedRunPhase::Starting | HostedRunPhase::Running => {
                let wait_ms = if self.is_holding_back(now_ms) {
                    HOLD_BACK_MS
                } else {
                    IDLE_TIMEOUT_MS
                };
                self.moving_since_ms.map(|since_ms| since_ms + wait_ms)
            }
            HostedRunPhase::NotStarted | HostedRunPhase::HostLost => None,
        }
    }

    /// Returns the store operation that the first unapplied frame is waiting for.
    pub fn next_store_operation(&mut self) -> InstanceStoreOperation {
        let Some(InstanceFrame::Request(_, HostRequest::Store(command))) = self.unapplied.front()
        else {
            return InstanceStoreOperation::Save(self.epoch, self.unapplied.begin_save());
        };

        // A one-off timer may schedule itself again while it runs. The store must not mistake the
        // new timer for a duplicate of the running timer, which is about to be deleted.
        let mut command = command.clone();
        if let InstanceStoreCommand::SetTimer(request) = &mut command {
            let one_off_timer = self.running_timer().filter(|timer| !timer.is_recurring());
            request.running_timer_id = one_off_timer.map(|timer| timer.id.clone());
        }
        InstanceStoreOperation::Command(self.epoch, command)
    }
}
