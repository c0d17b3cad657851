//! Sets timers, and tells its clients when they run.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, UNIX_EPOCH};

use muster_agents::{
    Agent, Args, Connection, Context, Error, Result, Schedule, Stream, Timer, Value, When, json,
};

/// The interval that the instance `changing` sets next, in seconds.
static NEXT_INTERVAL_S: AtomicU64 = AtomicU64::new(3_600);

pub struct Clock;

impl Agent for Clock {
    type State = ();

    async fn on_start(&self, context: &Context<Self>) -> Result {
        if context.name() == "changing" {
            let interval = Duration::from_secs(NEXT_INTERVAL_S.fetch_add(1, Ordering::Relaxed));
            context
                .schedule(When::Every(interval), "every", 900_000_000)
                .await?;
        }
        if context.name() == "forgetful" {
            let hour = Duration::from_secs(3_600);
            context.schedule(When::After(hour), "remind", ()).await?;
            for id in ["a", "b"] {
                let hourly = Schedule::from(When::Every(hour)).id(id);
                context.schedule(hourly, "poll", ()).await?;
            }
        }
        Ok(())
    }

    async fn call(
        &self,
        context: &Context<Self>,
        method: &str,
        args: Args,
        _: &Stream,
    ) -> Result<Value> {
        let (value,): (Value,) = args.read()?;
        let text = value.as_str().unwrap_or_default();
        let time = Duration::from_millis(value.as_u64().unwrap_or(0));
        let when: Schedule = match method {
            "at" => When::At(UNIX_EPOCH + time).into(),
            "after" => When::After(time).into(),
            "every" => When::Every(time).into(),
            "cron" => When::Cron(text.into()).into(),
            "failing" => Schedule::from(When::After(time))
                .id("named")
                .attempts(2)
                .backoff(time, time),
            "queue" => return context.queue(method, value).await.map(|item| json!(item)),
            "list" => return context.timers().await.map(|timers| json!(timers)),
            "get" => return context.timer(text).await.map(|timer| json!(timer)),
            "clear" => {
                return context
                    .cancel_timers(|timer| timer.call == text)
                    .await
                    .map(Value::from);
            }
            "cancel" => return context.cancel_timer(text).await.map(Value::from),
            _ => return Err(Error::no_such_method(method)),
        };

        context
            .schedule(when, method, value)
            .await
            .map(|timer| json!(timer))
    }

    async fn on_timer(&self, context: &Context<Self>, timer: &Timer) -> Result {
        context.broadcast(format!("{} {}", timer.call, timer.payload))?;
        if timer.call == "failing" {
            Err(Error::new(format!("try {} failed", timer.attempt)))
        } else {
            Ok(())
        }
    }

    async fn on_error(&self, context: &Context<Self>, _: Option<&Connection>, error: &Error) {
        let _ = context.broadcast(error.to_string());
    }
}
