//! Holds the hosted agent instances that this node owns, and runs an actor for each instance that
//! is awake. A sleeping instance is plain data, which is dropped once the instance has no clients.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use muster_protocol::base::node_key::NodeKey;
use muster_protocol::hosted::instance::{Dormant, Effect, Input, Instance};
use muster_protocol::hosted::names::Key;
use muster_protocol::hosted::relay::{HostNews, Relayed};
use parking_lot::{MappedMutexGuard, Mutex, MutexGuard, RwLock};
use ractor::{Actor, ActorProcessingErr, ActorRef};
use tokio::task::AbortHandle;

use super::call_order::CallOrder;
use super::calls::Calls;
use super::handover::Handovers;
use super::jobs::Jobs;
use super::offers::Offers;
use super::relay::Relay;
use crate::runtime;
use crate::runtime::inbox::{Inbox, Wake};
use crate::runtime::supervisor::DynamicSupervisor;

/// An instance and its inputs. It outlives the actors that run the instance.
struct Slot {
    key: Key,
    /// The inbox needs no limit of its own, because other nodes read from clients and hosts only as
    /// fast as the instance consumes their frames.
    inbox: Inbox<Input>,
    has_actor: AtomicBool,
    /// Whether the instance was last told that this node owns it.
    is_owned: AtomicBool,
    /// Only the instance's actor takes this lock.
    state: Mutex<State>,
}

/// The full instance, or else its compact form while it sleeps.
struct State {
    instance: Option<Box<Instance>>,
    dormant: Dormant,
}

impl Slot {
    /// Locks the instance, restoring it from its compact form if necessary.
    fn instance(&self, instances: &Instances) -> MappedMutexGuard<'_, Box<Instance>> {
        MutexGuard::map(self.state.lock(), |State { instance, dormant }| {
            instance.get_or_insert_with(|| {
                let limits = instances.relay.context.limits.clone();
                Box::new(std::mem::take(dormant).revive(self.key.clone(), limits))
            })
        })
    }

    /// Replaces the instance with its compact form, if that loses nothing.
    fn shrink(&self) {
        let mut state = self.state.lock();
        if let Some(dormant) = state
            .instance
            .as_mut()
            .and_then(|instance| instance.make_dormant())
        {
            *state = State {
                instance: None,
                dormant,
            };
        }
    }
}

pub(super) struct Instances {
    relay: Arc<Relay>,
    offers: Arc<Offers>,
    handovers: Arc<Handovers>,
    jobs: Jobs,
    calls: Arc<Calls>,
    slots: RwLock<HashMap<Key, Arc<Slot>>>,
    pub awake: DynamicSupervisor,
}

impl Instances {
    pub fn new(
        relay: Arc<Relay>,
        offers: Arc<Offers>,
        handovers: Arc<Handovers>,
        store_operations: Jobs,
        calls: Arc<Calls>,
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
            jobs: store_operations,
            calls,
            slots: RwLock::default(),
            awake: supervisor,
        }
    }

    pub fn contains(&self, key: &Key) -> bool {
        self.slots.read().contains_key(key)
    }

    /// Returns whether this node is still the owner of all the instances that it runs.
    pub fn owns_all(&self) -> bool {
        self.slots.read().keys().all(|key| self.relay.owns(key))
    }

    /// Passes an input to an instance if it exists on this node.
    pub fn notify(self: &Arc<Self>, key: &Key, input: Input) {
        if let Some(entry) = self.slots.read().get(key) {
            self.push(entry, input);
        }
    }

    /// Like `notify`, but creates the instance if necessary.
    pub fn open(self: &Arc<Self>, key: &Key, input: Input) {
        let mut entries = self.slots.write();
        let entry = entries.entry(key.clone()).or_insert_with(|| {
            let is_owned = self.relay.owns(key);
            let instance = Box::new(Instance::new(
                key.clone(),
                self.relay.context.limits.clone(),
                is_owned,
            ));

            Arc::new(Slot {
                key: key.clone(),
                inbox: Inbox::new(usize::MAX),
                has_actor: AtomicBool::new(false),
                is_owned: AtomicBool::new(is_owned),
                state: Mutex::new(State {
                    instance: Some(instance),
                    dormant: Dormant::default(),
                }),
            })
        });
        self.push(entry, input);
    }

    pub fn notify_all(self: &Arc<Self>, input: impl Fn() -> Input) {
        for entry in self.all_slots() {
            self.push(&entry, input());
        }
    }

    /// Notifies the instances whose owner has changed.
    pub fn reconsider_owners(self: &Arc<Self>) {
        for entry in self.all_slots() {
            let is_owned = self.relay.owns(&entry.key);
            if entry.is_owned.swap(is_owned, Ordering::Relaxed) != is_owned {
                self.push(&entry, Input::Owned(is_owned));
            }
        }
    }

    fn all_slots(&self) -> Vec<Arc<Slot>> {
        self.slots.read().values().cloned().collect()
    }

    /// Queues an input, and starts the instance's actor if it is not running.
    fn push(self: &Arc<Self>, entry: &Arc<Slot>, input: Input) {
        // An inbox is closed under the map's lock. Inputs that expect a response are pushed under
        // the same lock, so they never find the inbox closed.
        if entry.inbox.push_always(input).is_err() {
            return;
        }
        if entry.has_actor.swap(true, Ordering::SeqCst) {
            return;
        }

        let instances = self.clone();
        let entry = entry.clone();
        runtime::spawn(async move {
            let actor_state = Awake {
                instances,
                slot: entry,
                alarm: None,
                call_order: CallOrder::default(),
                has_ended: false,
            };
            let Some(supervisor) = actor_state.instances.awake.supervisor() else {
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

struct Awake {
    instances: Arc<Instances>,
    slot: Arc<Slot>,
    /// The deadline (in monotonic ms) and the handle of the timer that will wake the actor.
    alarm: Option<(u64, AbortHandle)>,
    call_order: CallOrder,
    has_ended: bool,
}

impl Drop for Awake {
    /// If the actor stopped abnormally, this disconnects all clients. The next client starts the
    /// instance again.
    fn drop(&mut self) {
        if let Some((_, alarm)) = &self.alarm {
            alarm.abort();
        }

        if self.has_ended {
            return;
        }

        self.instances.slots.write().remove(&self.slot.key);
        let instances = self.instances.clone();
        let entry = self.slot.clone();
        let Ok(runtime) = tokio::runtime::Handle::try_current() else {
            return;
        };

        // The cleanup runs in a new task, because a second panic during unwinding would abort the
        // node.
        runtime.spawn(async move {
            let mut instance = entry.instance(&instances);
            let mut effects = instance.fail();
            for input in entry.inbox.close() {
                effects.extend(instance.take(input, 0));
            }

            for effect in effects {
                if let Effect::Send(node, relayed) = effect {
                    instances.relay.send(&node, relayed);
                }
            }
        });
    }
}

impl Awake {
    async fn handle(&mut self, input: Input) {
        let mut next = Some(input);
        while let Some(input) = next.take() {
            let now_ms = self.instances.relay.context.environment.monotonic_ms();
            let effects = self.slot.instance(&self.instances).take(input, now_ms);
            for effect in effects {
                if let Effect::Send(node, _) = &effect {
                    self.instances.relay.until_clear(node).await;
                }
                next = self.perform(effect).or(next);
            }
        }
    }

    /// Performs or starts an effect. Returns an input that the instance must handle before any
    /// other.
    fn perform(&mut self, effect: Effect) -> Option<Input> {
        let Instances {
            offers, handovers, ..
        } = &*self.instances;
        match effect {
            Effect::Send(node, relayed) => self.send(&node, relayed),
            Effect::FindHost => return offers.find_host(&self.slot.key).map(Input::Placed),
            Effect::StopWaiting => offers.stop_waiting(&self.slot.key),
            Effect::Expel(node, client) => handovers.expel(node, client),
            Effect::Store(operation) => {
                let instances = self.instances.clone();
                let entry = self.slot.clone();
                runtime::spawn(async move {
                    let outcome = instances.jobs.run(&entry.key, operation).await;
                    instances.push(&entry, Input::Stored(outcome));
                });
            }
            Effect::Call(run_id, request_id, call) => {
                let ticket = self.call_order.next_ticket();
                let instances = self.instances.clone();
                let entry = self.slot.clone();
                runtime::spawn(async move {
                    let result = instances
                        .calls
                        .call_as_agent(&entry.key, *call, ticket)
                        .await;
                    instances.push(&entry, Input::Answered(run_id, request_id, result));
                });
            }
        }

        None
    }

    fn send(&self, node: &NodeKey, relayed: Relayed) {
        let run_id = if let Relayed::Host(_, run_id, _) = relayed {
            Some(run_id)
        } else {
            None
        };
        let is_sent = self.instances.relay.send(node, relayed);
        if !is_sent && let Some(run_id) = run_id {
            // The host's node may have been reported as lost before the instance was placed there,
            // so no further report will come.
            self.instances
                .push(&self.slot, Input::Host(run_id, HostNews::Lost));
        }
    }

    fn set_alarm(&mut self, myself: &ActorRef<Wake>) {
        let Some(due_ms) = self.slot.instance(&self.instances).due_ms() else {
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
        let entry = &self.slot;
        if !entry.instance(&self.instances).is_asleep() {
            return;
        }

        if entry.instance(&self.instances).is_over() {
            let mut entries = self.instances.slots.write();
            if !entry.inbox.close_if_empty() {
                return;
            }
            entries.remove(&entry.key);
        }

        entry.shrink();
        entry.inbox.detach();
        entry.has_actor.store(false, Ordering::SeqCst);

        // An input may have arrived while `has_actor` was still set.
        if !entry.inbox.is_empty() && !entry.has_actor.swap(true, Ordering::SeqCst) {
            return entry.inbox.attach(myself.clone());
        }

        self.has_ended = true;
        myself.stop(None);
    }
}

impl Actor for InstanceActor {
    type Msg = Wake;
    type State = Awake;
    type Arguments = Awake;

    async fn pre_start(
        &self,
        myself: ActorRef<Wake>,
        actor_state: Awake,
    ) -> Result<Awake, ActorProcessingErr> {
        actor_state.slot.inbox.attach(myself.clone());
        // The previous actor may have consumed the input that this one was started for.
        myself.send_message(Wake::Work)?;
        Ok(actor_state)
    }

    async fn handle(
        &self,
        myself: ActorRef<Wake>,
        wake: Wake,
        actor_state: &mut Awake,
    ) -> Result<(), ActorProcessingErr> {
        if actor_state.has_ended {
            return Ok(());
        }

        let mut inputs = actor_state.slot.inbox.take();
        if matches!(wake, Wake::Tick) {
            actor_state.alarm = None;
            inputs.push(Input::Time);
        }

        // The future is boxed, because every idle actor would otherwise reserve memory for it.
        Box::pin(async {
            for input in inputs {
                actor_state.handle(input).await;
            }
        })
        .await;

        let ack = actor_state.slot.instance(&actor_state.instances).receipt();
        if let Some(ack) = ack {
            actor_state.perform(ack);
        }

        actor_state.set_alarm(&myself);
        actor_state.stop_if_asleep(&myself);
        Ok(())
    }
}
