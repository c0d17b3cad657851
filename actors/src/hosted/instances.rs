//! Holds the instances of hosted agents that this node owns. Each instance that is awake has an
//! actor. A sleeping instance is plain data, which is dropped once the instance has no clients.
//!
//! `HostedInstance` is a pure state machine. The actor feeds it *inputs*, and performs the
//! *effects* (actions) that it returns.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use muster_platform::failure_log::FailureLog;
use muster_protocol::base::node_key::NodeKey;
use muster_protocol::hosted::instance::{
    DormantInstance, HostedInstance, InstanceEffect, InstanceInput,
};
use muster_protocol::hosted::names::InstanceKey;
use muster_protocol::hosted::relay::{HostUpdate, HostedMessage};
use parking_lot::{MappedMutexGuard, Mutex, MutexGuard, RwLock};
use ractor::{Actor, ActorProcessingErr, ActorRef};
use tokio::task::AbortHandle;

use super::call_order::CallOrder;
use super::calls::AgentCalls;
use super::handover::InstanceHandovers;
use super::offers::HostOffers;
use super::relay::HostedRelay;
use super::store_operations::InstanceStoreRunner;
use crate::runtime::inbox::{Inbox, Wake};
use crate::runtime::supervisor::DynamicSupervisor;

/// Anonymous clients can cause this failure, so it must not be logged every time.
static DROPPED_MESSAGES: FailureLog = FailureLog::new("delivery to hosted agents");

/// An instance together with its queue of inputs. The entry remains when the instance's actor
/// stops, and a later actor can reuse it.
struct InstanceEntry {
    key: InstanceKey,
    /// The inbox needs no limit of its own, because other nodes read from clients and hosts only as
    /// fast as the instance consumes their frames.
    inbox: Inbox<InstanceInput>,
    has_actor: AtomicBool,
    /// Whether this node owns the instance, as last reported to the instance. It is used to detect
    /// a change of ownership.
    is_owned: AtomicBool,
    /// Only the instance's actor takes this lock.
    state: Mutex<InstanceMemory>,
}

/// An instance's data in memory. An awake instance is stored in `instance`. A sleeping instance can
/// be moved to `dormant`, which takes less memory. `instance` is then `None`.
struct InstanceMemory {
    instance: Option<Box<HostedInstance>>,
    dormant: DormantInstance,
}

impl InstanceEntry {
    /// Locks the instance, restoring it from its compact form if necessary.
    fn instance(&self, instances: &InstanceRegistry) -> MappedMutexGuard<'_, Box<HostedInstance>> {
        MutexGuard::map(self.state.lock(), |InstanceMemory { instance, dormant }| {
            instance.get_or_insert_with(|| {
                let limits = instances.relay.context.limits.clone();
                Box::new(std::mem::take(dormant).revive(self.key.clone(), limits))
            })
        })
    }

    /// Saves memory by replacing the instance with its compact form. Does nothing if the instance
    /// has state that the compact form cannot hold.
    fn compact(&self) {
        let mut state = self.state.lock();
        if let Some(dormant) = state
            .instance
            .as_mut()
            .and_then(|instance| instance.make_dormant())
        {
            *state = InstanceMemory {
                instance: None,
                dormant,
            };
        }
    }
}

pub(super) struct InstanceRegistry {
    relay: Arc<HostedRelay>,
    offers: Arc<HostOffers>,
    handovers: Arc<InstanceHandovers>,
    store_operations: InstanceStoreRunner,
    calls: Arc<AgentCalls>,
    entries: RwLock<HashMap<InstanceKey, Arc<InstanceEntry>>>,
    pub actors: DynamicSupervisor,
}

impl InstanceRegistry {
    pub fn new(
        relay: Arc<HostedRelay>,
        offers: Arc<HostOffers>,
        handovers: Arc<InstanceHandovers>,
        store_operations: InstanceStoreRunner,
        calls: Arc<AgentCalls>,
    ) -> Self {
        let supervisor = DynamicSupervisor::new(
            "hosted agents",
            "hosted agent",
            relay.context.metrics.clone(),
        );
        Self {
            relay,
            offers,
            handovers,
            store_operations,
            calls,
            entries: RwLock::default(),
            actors: supervisor,
        }
    }

    pub fn contains(&self, key: &InstanceKey) -> bool {
        self.entries.read().contains_key(key)
    }

    /// Returns whether this node is still the owner of all the instances that it runs.
    pub fn owns_all(&self) -> bool {
        self.entries.read().keys().all(|key| self.relay.owns(key))
    }

    /// Passes an input to an instance if it exists on this node.
    pub fn notify(self: &Arc<Self>, key: &InstanceKey, input: InstanceInput) {
        if let Some(entry) = self.entries.read().get(key) {
            self.push(entry, input);
        }
    }

    /// Like `notify`, but creates the instance if necessary.
    pub fn notify_or_create(self: &Arc<Self>, key: &InstanceKey, input: InstanceInput) {
        let mut entries = self.entries.write();
        let entry = entries.entry(key.clone()).or_insert_with(|| {
            let is_owned = self.relay.owns(key);
            let instance = Box::new(HostedInstance::new(
                key.clone(),
                self.relay.context.limits.clone(),
                is_owned,
            ));

            Arc::new(InstanceEntry {
                key: key.clone(),
                inbox: Inbox::new(usize::MAX),
                has_actor: AtomicBool::new(false),
                is_owned: AtomicBool::new(is_owned),
                state: Mutex::new(InstanceMemory {
                    instance: Some(instance),
                    dormant: DormantInstance::default(),
                }),
            })
        });
        self.push(entry, input);
    }

    pub fn notify_all(self: &Arc<Self>, input: impl Fn() -> InstanceInput) {
        for entry in self.all_entries() {
            self.push(&entry, input());
        }
    }

    /// Notifies the instances whose owner has changed.
    pub fn notify_ownership_changes(self: &Arc<Self>) {
        for entry in self.all_entries() {
            let is_owned = self.relay.owns(&entry.key);
            if entry.is_owned.swap(is_owned, Ordering::Relaxed) != is_owned {
                self.push(&entry, InstanceInput::OwnershipChanged(is_owned));
            }
        }
    }

    fn all_entries(&self) -> Vec<Arc<InstanceEntry>> {
        self.entries.read().values().cloned().collect()
    }

    /// Queues an input, and starts the instance's actor if it is not running.
    fn push(self: &Arc<Self>, entry: &Arc<InstanceEntry>, input: InstanceInput) {
        // The push fails only if the inbox is closed, and the input is then dropped. An input whose
        // sender waits for a response is never dropped this way. Such an input is pushed while
        // `entries` is locked, and under that lock every inbox in `entries` is open.
        if entry.inbox.push_always(input).is_err() {
            return;
        }
        if entry.has_actor.swap(true, Ordering::SeqCst) {
            return;
        }

        let instances = self.clone();
        let entry = entry.clone();
        muster_platform::spawn(async move {
            let actor_state = InstanceActorState {
                instances,
                entry,
                alarm: None,
                call_order: CallOrder::default(),
                has_ended: false,
            };
            let Some(supervisor) = actor_state.instances.actors.supervisor() else {
                return;
            };

            if let Err(error) =
                Actor::spawn_linked(None, InstanceActor, actor_state, supervisor).await
            {
                tracing::error!(%error, "cannot wake a hosted agent");
            }
        });
    }
}

struct InstanceActor;

struct InstanceActorState {
    instances: Arc<InstanceRegistry>,
    entry: Arc<InstanceEntry>,
    /// The deadline (in monotonic ms) and the handle of the timer that will wake the actor.
    alarm: Option<(u64, AbortHandle)>,
    call_order: CallOrder,
    has_ended: bool,
}

impl Drop for InstanceActorState {
    /// If the actor stopped abnormally, this disconnects all clients. The next client starts the
    /// instance again.
    fn drop(&mut self) {
        if let Some((_, alarm)) = &self.alarm {
            alarm.abort();
        }

        if self.has_ended {
            return;
        }

        self.instances.entries.write().remove(&self.entry.key);
        let instances = self.instances.clone();
        let entry = self.entry.clone();
        let Ok(runtime) = tokio::runtime::Handle::try_current() else {
            return;
        };

        // The cleanup runs in a new task, because a second panic during unwinding would abort the
        // node.
        runtime.spawn(async move {
            let mut instance = entry.instance(&instances);
            let mut effects = instance.fail();
            for input in entry.inbox.close() {
                effects.extend(instance.handle_input(input, 0));
            }

            for effect in effects {
                if let InstanceEffect::Send(node, relayed) = effect {
                    instances.relay.send(&node, relayed);
                }
            }
        });
    }
}

impl InstanceActorState {
    async fn handle(&mut self, input: InstanceInput) {
        let mut next = Some(input);
        while let Some(input) = next.take() {
            let now_ms = self.instances.relay.context.environment.monotonic_ms();
            let effects = self
                .entry
                .instance(&self.instances)
                .handle_input(input, now_ms);
            for effect in effects {
                if let InstanceEffect::Send(node, _) = &effect {
                    self.instances.relay.wait_until_uncongested(node).await;
                }
                next = self.perform(effect).or(next);
            }
        }
    }

    /// Performs an effect (an action that the instance has requested), or starts it in the
    /// background. If the effect has an immediate result, returns the result as an input. The
    /// instance must handle that input before any other.
    fn perform(&mut self, effect: InstanceEffect) -> Option<InstanceInput> {
        let InstanceRegistry {
            offers, handovers, ..
        } = &*self.instances;
        match effect {
            InstanceEffect::Send(node, relayed) => self.send(&node, relayed),
            InstanceEffect::FindHost => {
                return offers.find_host(&self.entry.key).map(InstanceInput::Placed);
            }
            InstanceEffect::CancelHostSearch => offers.stop_waiting(&self.entry.key),
            InstanceEffect::DisconnectClient(node, client) => {
                handovers.disconnect_client(node, client)
            }
            InstanceEffect::ReportDroppedMessages => DROPPED_MESSAGES.record_failure(&format_args!(
                "dropped the messages of a client that left while an instance of {} had no host, could not \
                 start or was overloaded",
                self.entry.key.class
            )),
            InstanceEffect::Store(operation) => {
                let instances = self.instances.clone();
                let entry = self.entry.clone();
                muster_platform::spawn(async move {
                    let outcome = instances.store_operations.run(&entry.key, operation).await;
                    instances.push(&entry, InstanceInput::StoreFinished(outcome));
                });
            }
            InstanceEffect::Call(run_id, request_id, call) => {
                let ticket = self.call_order.next_ticket();
                let instances = self.instances.clone();
                let entry = self.entry.clone();
                muster_platform::spawn(async move {
                    let result = instances
                        .calls
                        .call_as_agent(&entry.key, *call, ticket)
                        .await;
                    instances.push(
                        &entry,
                        InstanceInput::CallFinished(run_id, request_id, result),
                    );
                });
            }
        }

        None
    }

    fn send(&self, node: &NodeKey, relayed: HostedMessage) {
        let run_id = if let HostedMessage::ToHostNode(_, run_id, _) = relayed {
            Some(run_id)
        } else {
            None
        };
        let is_sent = self.instances.relay.send(node, relayed);
        if !is_sent && let Some(run_id) = run_id {
            // The host's node is unreachable, so tell the instance that its host is lost. All
            // instances are normally notified when a node is lost. But that notification may have
            // arrived before this instance chose the host, and would then have had no effect.
            self.instances.push(
                &self.entry,
                InstanceInput::HostUpdate(run_id, HostUpdate::Lost),
            );
        }
    }

    fn set_alarm(&mut self, myself: &ActorRef<Wake>) {
        let Some(due_ms) = self.entry.instance(&self.instances).due_ms() else {
            return;
        };
        if self
            .alarm
            .as_ref()
            .is_some_and(|(alarm_ms, _)| *alarm_ms <= due_ms)
        {
            return;
        }

        let now_ms = self.instances.relay.context.environment.monotonic_ms();
        let pause = Duration::from_millis(due_ms.saturating_sub(now_ms).max(1));
        let alarm = myself.send_after(pause, || Wake::Tick).abort_handle();
        if let Some((_, later)) = self.alarm.replace((due_ms, alarm)) {
            later.abort();
        }
    }

    /// Stops the actor if the instance is asleep.
    fn stop_if_asleep(&mut self, myself: &ActorRef<Wake>) {
        let entry = &self.entry;
        if !entry.instance(&self.instances).is_asleep() {
            return;
        }

        if entry.instance(&self.instances).can_be_dropped() {
            let mut entries = self.instances.entries.write();
            if !entry.inbox.close_if_empty() {
                return;
            }
            entries.remove(&entry.key);
        }

        entry.compact();
        entry.inbox.detach();
        entry.has_actor.store(false, Ordering::SeqCst);

        // An input that arrived just before `has_actor` was cleared did not start a new actor. In
        // that case, this actor must keep running to handle the input.
        if !entry.inbox.is_empty() && !entry.has_actor.swap(true, Ordering::SeqCst) {
            return entry.inbox.attach(myself.clone());
        }

        self.has_ended = true;
        myself.stop(None);
    }
}

impl Actor for InstanceActor {
    type Msg = Wake;
    type State = InstanceActorState;
    type Arguments = InstanceActorState;

    async fn pre_start(
        &self,
        myself: ActorRef<Wake>,
        actor_state: InstanceActorState,
    ) -> Result<InstanceActorState, ActorProcessingErr> {
        actor_state.entry.inbox.attach(myself.clone());
        // Make the actor run at least once, so that it can stop if it has nothing to do. The
        // previous actor may already have consumed the input for which this actor was started.
        myself.send_message(Wake::Work)?;
        Ok(actor_state)
    }

    async fn handle(
        &self,
        myself: ActorRef<Wake>,
        wake: Wake,
        actor_state: &mut InstanceActorState,
    ) -> Result<(), ActorProcessingErr> {
        if actor_state.has_ended {
            return Ok(());
        }

        let mut inputs = actor_state.entry.inbox.take();
        if matches!(wake, Wake::Tick) {
            actor_state.alarm = None;
            inputs.push(InstanceInput::DeadlinePassed);
        }

        // The future is boxed, because every idle actor would otherwise reserve memory for it.
        Box::pin(async {
            for input in inputs {
                actor_state.handle(input).await;
            }
        })
        .await;

        let ack = actor_state
            .entry
            .instance(&actor_state.instances)
            .acknowledge_frames();
        if let Some(ack) = ack {
            actor_state.perform(ack);
        }

        actor_state.set_alarm(&myself);
        actor_state.stop_if_asleep(&myself);
        Ok(())
    }
}
