//! Runs the SQL that it is sent.

use muster_agents::{Agent, Args, Context, Result, Stream, Value};

pub struct Notes;

impl Agent for Notes {
    type State = ();

    async fn on_start(&self, context: &Context<Self>) -> Result {
        context.sql(|db| Ok(db.execute_batch("CREATE TABLE IF NOT EXISTS notes (text, data)")?))
    }

    async fn call(
        &self,
        context: &Context<Self>,
        method: &str,
        args: Args,
        _: &Stream,
    ) -> Result<Value> {
        let (sql,): (String,) = args.read()?;
        context.sql(|db| {
            if method == "query" {
                return Ok(db
                    .query_row(&sql, [], |row| row.get::<_, String>(0))?
                    .into());
            }
            db.execute_batch(&sql)?;
            assert_ne!(method, "panic");
            Ok(Value::Null)
        })
    }
}
