//! The instances that this node owns, and the actor that runs each while it is awake. A sleeping
//! instance is plain data, and is dropped once it has no clients.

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

use super::calls::{CallOrder, Calls};
use super::handover::Handovers;
use super::jobs::Jobs;
use super::offers::Offers;
use super::relay::Relay;
use crate::runtime;
use crate::runtime::inbox::{Inbox, Wake};
use crate::runtime::supervisor::DynamicSupervisor;

struct Slot {
    key: Key,
    /// Bounded by backpressure: edges and hosts' nodes read only as fast as the instance consumes.
    inbox: Inbox<Input>,
    has_actor: AtomicBool,
    /// The ownership last reported to the instance.
    is_owned: AtomicBool,
    /// Locked by the actor alone.
    state: Mutex<State>,
}

/// The instance, or the dormant state from which it is revived.
struct State {
    instance: Option<Box<Instance>>,
    dormant: Dormant,
}

impl Slot {
    fn instance(&self, instances: &Instances) -> MappedMutexGuard<'_, Box<Instance>> {
        MutexGuard::map(self.state.lock(), |State { instance, dormant }| {
            instance.get_or_insert_with(|| {
                let limits = instances.relay.context.limits.clone();
                Box::new(std::mem::take(dormant).revive(self.key.clone(), limits))
            })
        })
    }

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
        jobs: Jobs,
        calls: Arc<Calls>,
    ) -> Self {
        let awake = DynamicSupervisor::new(
            "hosted agents",
            "hosted agent",
            relay.context.metrics.clone(),
        );
        Self {
            relay,
            offers,
            handovers,
            jobs,
            calls,
            slots: RwLock::default(),
            awake,
        }
    }

    pub fn contains(&self, key: &Key) -> bool {
        self.slots.read().contains_key(key)
    }

    /// Whether this node still owns all the instances that it runs.
    pub fn owns_all(&self) -> bool {
        self.slots.read().keys().all(|key| self.relay.owns(key))
    }

    /// Passes an input to an instance if it exists on this node.
    pub fn notify(self: &Arc<Self>, key: &Key, input: Input) {
        if let Some(slot) = self.slots.read().get(key) {
            self.push(slot, input);
        }
    }

    /// Like `notify`, but creates the instance if necessary.
    pub fn open(self: &Arc<Self>, key: &Key, input: Input) {
        let mut slots = self.slots.write();
        let slot = slots.entry(key.clone()).or_insert_with(|| {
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
        self.push(slot, input);
    }

    pub fn notify_all(self: &Arc<Self>, input: impl Fn() -> Input) {
        self.all_slots()
            .iter()
            .for_each(|slot| self.push(slot, input()));
    }

    /// Notifies the instances whose owner has changed.
    pub fn reconsider_owners(self: &Arc<Self>) {
        for slot in self.all_slots() {
            let is_owned = self.relay.owns(&slot.key);
            if slot.is_owned.swap(is_owned, Ordering::Relaxed) != is_owned {
                self.push(&slot, Input::Owned(is_owned));
            }
        }
    }

    fn all_slots(&self) -> Vec<Arc<Slot>> {
        self.slots.read().values().cloned().collect()
    }

    fn push(self: &Arc<Self>, slot: &Arc<Slot>, input: Input) {
        // An inbox is closed under the `slots` lock, so only inputs that nobody waits for can find
        // it closed.
        if slot.inbox.push_always(input).is_err() {
            return;
        }
        if slot.has_actor.swap(true, Ordering::SeqCst) {
            return;
        }

        let instances = self.clone();
        let slot = slot.clone();
        runtime::spawn(async move {
            let awake = Awake {
                instances,
                slot,
                alarm: None,
                call_order: CallOrder::default(),
                has_ended: false,
            };
            let Some(supervisor) = awake.instances.awake.supervisor() else {
                return;
            };

            if let Err(error) = Actor::spawn_linked(None, InstanceActor, awake, supervisor).await {
                tracing::error!(%error, "cannot wake a hosted agent");
            }
        });
    }
}

struct InstanceActor;

struct Awake {
    instances: Arc<Instances>,
    slot: Arc<Slot>,
    alarm: Option<(u64, AbortHandle)>,
    call_order: CallOrder,
    has_ended: bool,
}

impl Drop for Awake {
    /// If the actor stops abnormally, disconnects all clients; the next client restarts the
    /// instance.
    fn drop(&mut self) {
        if let Some((_, alarm)) = &self.alarm {
            alarm.abort();
        }

        if self.has_ended {
            return;
        }

        self.instances.slots.write().remove(&self.slot.key);
        let instances = self.instances.clone();
        let slot = self.slot.clone();
        let Ok(runtime) = tokio::runtime::Handle::try_current() else {
            return;
        };

        // Spawned because a second panic during unwinding would abort the node.
        runtime.spawn(async move {
            let mut instance = slot.instance(&instances);
            let mut effects = instance.fail();
            effects.extend(
                slot.inbox
                    .close()
                    .into_iter()
                    .flat_map(|input| instance.take(input, 0)),
            );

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
            Effect::Store(job) => {
                let instances = self.instances.clone();
                let slot = self.slot.clone();
                runtime::spawn(async move {
                    let outcome = instances.jobs.run(&slot.key, job).await;
                    instances.push(&slot, Input::Stored(outcome));
                });
            }
            Effect::Call(start, question, call) => {
                let place = self.call_order.next_place();
                let instances = self.instances.clone();
                let slot = self.slot.clone();
                runtime::spawn(async move {
                    let answer = instances.calls.call_as_agent(&slot.key, *call, place).await;
                    instances.push(&slot, Input::Answered(start, question, answer));
                });
            }
        }

        None
    }

    fn send(&self, node: &NodeKey, relayed: Relayed) {
        let start = if let Relayed::Host(_, start, _) = relayed {
            Some(start)
        } else {
            None
        };
        let is_sent = self.instances.relay.send(node, relayed);
        if !is_sent && let Some(start) = start {
            // The node's loss may have been reported before the instance was placed there.
            self.instances
                .push(&self.slot, Input::Host(start, HostNews::Lost));
        }
    }

    fn set_alarm(&mut self, myself: &ActorRef<Wake>) {
        let due_ms = self.slot.instance(&self.instances).due_ms();
        let Some(due_ms) =
            due_ms.filter(|due_ms| self.alarm.as_ref().is_none_or(|(at, _)| due_ms < at))
        else {
            return;
        };

        let now_ms = self.instances.relay.context.environment.monotonic_ms();
        let pause = Duration::from_millis(due_ms.saturating_sub(now_ms).max(1));
        let alarm = myself.send_after(pause, || Wake::Tick).abort_handle();
        if let Some((_, later)) = self.alarm.replace((due_ms, alarm)) {
            later.abort();
        }
    }

    /// Stops the actor if the instance is asleep.
    fn stop_if_asleep(&mut self, myself: &ActorRef<Wake>) {
        let slot = &self.slot;
        if !slot.instance(&self.instances).is_asleep() {
            return;
        }

        if slot.instance(&self.instances).is_over() {
            let mut slots = self.instances.slots.write();
            if !slot.inbox.close_if_empty() {
                return;
            }
            slots.remove(&slot.key);
        }

        slot.shrink();
        slot.inbox.detach();
        slot.has_actor.store(false, Ordering::SeqCst);

        // An input may have arrived while `has_actor` was still set.
        if !slot.inbox.is_empty() && !slot.has_actor.swap(true, Ordering::SeqCst) {
            return slot.inbox.attach(myself.clone());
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
        awake: Awake,
    ) -> Result<Awake, ActorProcessingErr> {
        awake.slot.inbox.attach(myself.clone());
        // The previous actor may have consumed the input that this one was started for.
        myself.send_message(Wake::Work)?;
        Ok(awake)
    }

    async fn handle(
        &self,
        myself: ActorRef<Wake>,
        wake: Wake,
        awake: &mut Awake,
    ) -> Result<(), ActorProcessingErr> {
        if awake.has_ended {
            return Ok(());
        }

        let mut inputs = awake.slot.inbox.take();
        if matches!(wake, Wake::Tick) {
            awake.alarm = None;
            inputs.push(Input::Time);
        }

        // Boxed, or every idle actor would reserve memory for this future.
        Box::pin(async {
            for input in inputs {
                awake.handle(input).await;
            }
        })
        .await;

        let receipt = awake.slot.instance(&awake.instances).receipt();
        if let Some(receipt) = receipt {
            awake.perform(receipt);
        }

        awake.set_alarm(&myself);
        awake.stop_if_asleep(&myself);
        Ok(())
    }
}
