//! The methods of `Context` with which a hosted agent reads and changes its state.
//!
//! Each change is sent to Muster, which stores the state and sends it to the connected clients.

use std::sync::Arc;

use serde_json::Value;

use super::agent::{Agent, Context, Source};
use super::connection::Connection;
use super::frame::{LazyJson, OutgoingFrame};
use super::sender::{InstanceSender, stopped};
use crate::error::{Error, Result};
use crate::limits::check_size;

pub const READONLY: &str = "Connection is readonly";

impl<A: Agent> Context<A> {
    /// A snapshot of the state.
    #[must_use]
    pub fn state(&self) -> Arc<A::State> {
        self.shared.state.lock().clone()
    }

    /// Replaces the state.
    ///
    /// # Errors
    ///
    /// Fails for the same reasons as [`Context::update`].
    pub fn set_state(&self, state: A::State) -> Result {
        self.change_state(None, |_| Ok((state, ())))
    }

    /// Updates the state atomically, and returns the result of the closure.
    ///
    /// The new state is stored and sent to all clients before any later message from the instance.
    ///
    /// # Errors
    ///
    /// Fails if [`Agent::validate`] rejects the state, or if the state is too large or cannot be
    /// serialized. Also fails if the current connection is read-only or the instance has stopped.
    /// After an error, the state is unchanged.
    pub fn update<T>(&self, change: impl FnOnce(&mut A::State) -> T) -> Result<T> {
        self.change_state(None, |current| {
            let mut next = current.clone();
            let result = change(&mut next);
            Ok((next, result))
        })
    }

    pub(crate) fn accept_write(&self, writer: &Connection, written: &LazyJson) -> Result {
        self.change_state(Some((writer, written)), |_| Ok((written.read()?, ())))
    }

    fn change_state<T>(
        &self,
        write: Option<(&Connection, &LazyJson)>,
        change: impl FnOnce(&A::State) -> Result<(A::State, T)>,
    ) -> Result<T> {
        if self.connection().is_some_and(Connection::is_readonly) {
            return Err(Error::new(READONLY));
        }

        let agent = self.shared.agent.upgrade().ok_or_else(stopped)?;
        let writing = self.shared.writing.lock();
        let _changing = writing.state.try_borrow_mut().map_err(|_| {
            Error::new("state updates cannot be nested: finish the current update before you start another")
        })?;
        let (next, result) = change(&self.state())?;
        let (writer, written) = write.unzip();
        agent.validate(&next, writer.map_or(Source::Server, Source::Client))?;

        let json = encode::<A>(&next, self.sender())?;
        let frame = || OutgoingFrame::new("state").json("value", &json);
        self.sender()
            .send(frame().maybe("from", writer.map(Connection::number)))?;

        // A client made this change, and Muster does not echo a change to the client that made it.
        // However, converting the client's JSON to `State` may have added or dropped fields. That
        // client's copy is then out of date, so send the state again, this time to all clients.
        if written.is_some_and(|written| !is_same_json(written, &json)) {
            self.sender().notify(frame());
        }

        let next = Arc::new(next);
        *self.shared.state.lock() = next.clone();
        let context = self.clone();
        let writer = writer.cloned();
        self.spawn(async move {
            agent
                .on_state_changed(
                    &context,
                    &next,
                    writer.as_ref().map_or(Source::Server, Source::Client),
                )
                .await
        });
        Ok(result)
    }
}

/// Returns the state with which an instance starts.
pub fn load<A: Agent>(agent: &A, sender: &InstanceSender, stored: &LazyJson) -> Result<A::State> {
    if stored.is_present() {
        return stored.read().map_err(|error| {
            Error::new(format_args!(
                "the stored state does not match the agent's `State` type: {error}"
            ))
        });
    }

    let Some(initial) = agent.initial_state() else {
        return Ok(A::State::default());
    };

    sender
        .send_control(OutgoingFrame::new("state").json("value", &encode::<A>(&initial, sender)?))?;
    Ok(initial)
}

fn encode<A: Agent>(state: &A::State, sender: &InstanceSender) -> Result<LazyJson> {
    let json = LazyJson::from_value(state)?;
    check_size(
        "the state",
        json.text().len(),
        sender.link.sizes().message_bytes_max,
    )?;

    // Check that the JSON can be deserialized again, because an instance can never start if its
    // stored state is unreadable. For example, NaN is written as `null`, which cannot be read back
    // as a number.
    json.read::<A::State>().map_err(|error| {
        Error::new(format_args!(
            "the new state was not saved, because its JSON cannot be deserialized as `State`. Check for \
             values that JSON cannot represent, such as NaN: {error}"
        ))
    })?;
    Ok(json)
}

/// Compares JSON as JavaScript would, where `1` equals `1.0`.
fn is_same_json(a: &LazyJson, b: &LazyJson) -> bool {
    fn same(a: &Value, b: &Value) -> bool {
        match (a, b) {
            (Value::Number(a), Value::Number(b)) => a.as_f64() == b.as_f64(),
            (Value::Array(a), Value::Array(b)) => {
                a.len() == b.len() && a.iter().zip(b).all(|(a, b)| same(a, b))
            }
            (Value::Object(a), Value::Object(b)) => {
                a.len() == b.len()
                    && a.iter()
                        .all(|(name, a)| b.get(name).is_some_and(|b| same(a, b)))
            }
            _ => a == b,
        }
    }
    a.text() == b.text() || matches!((a.read(), b.read()), (Ok(a), Ok(b)) if same(&a, &b))
}
