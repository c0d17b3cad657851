//! Gives a helpful compiler error if a worker's handler imports the hosted agents' [`Task`].
//!
//! If the compiler finds no method on that type, it follows `Deref` and finds one of the methods
//! below. Their bound is never satisfied, so the compiler prints the message of [`IsWorkerTask`].
//! The methods of a user's own traits are found before these, and are not affected.

use std::marker::PhantomData;
use std::ops::Deref;

use super::task::Task;

/// No type implements this trait.
#[diagnostic::on_unimplemented(
    message = "this method belongs to `muster_agents::worker::Task`",
    label = "this is `muster_agents::Task`, which only hosted agents receive",
    note = "in a worker, write `use muster_agents::worker::Task;`"
)]
pub trait IsWorkerTask {}

/// Has the names of the common methods of a worker's task.
pub struct WorkerMethods<T>(PhantomData<T>);

macro_rules! worker_methods {
    ($($name:ident)*) => {
        #[doc(hidden)]
        impl<T: IsWorkerTask> WorkerMethods<T> {
            $(pub fn $name(&self) {})*
        }
    };
}

worker_methods! {
    acquire approve ask attempt call call_to charge claims client client_user conversation defer
    discover files history id idempotency_key input is_cancelled keep map map_to messages metadata
    negotiate options outcome part peer peers post publish race receive report run_blocking schedule
    send send_to_peer set_title sleep start start_to state step step_with tag text undoing url user
    vote write
}

#[doc(hidden)]
impl Deref for Task {
    type Target = WorkerMethods<Self>;

    fn deref(&self) -> &Self::Target {
        &WorkerMethods(PhantomData)
    }
}
