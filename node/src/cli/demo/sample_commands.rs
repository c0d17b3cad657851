//! The sample commands that `muster demo --fleet` prints for the viewer to try.

use std::fmt;

/// The values that are inserted into the sample commands. They refer to an open task that the demo
/// has assigned to its Coder agent.
pub struct SampleCommands<'a> {
    pub address: &'a str,
    pub user_token: &'a str,
    pub task: &'a str,
    pub provider_id: &'a str,
    pub provider_key: &'a str,
}

impl fmt::Display for SampleCommands<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self {
            address,
            user_token,
            task,
            provider_id,
            provider_key,
        } = self;
        write!(
            f,
            r#"
Now try it yourself. The demo has created a task that has no output yet. Paste each block into a separate terminal.

# 1. Read the stream with curl, as server-sent events (runs until the task completes):
curl -sN -H 'Authorization: Bearer {user_token}' -H 'Accept: text/event-stream' http://{address}/api/v1/tasks/{task}/stream

# 2. Read the stream with the Phoenix client for Node.js:
mkdir -p /tmp/muster-try && cd /tmp/muster-try && npm install --silent phoenix ws && cat > watch.mjs <<'END'
import {{ createRequire }} from "node:module";
import WebSocket from "ws";
const {{ Socket }} = createRequire(import.meta.url)("phoenix");
const socket = new Socket("ws://{address}/socket/hirer", {{ transport: WebSocket, params: {{ api_key: "{user_token}" }} }});
socket.connect();
let last = 0; // After a lost connection, the stream resumes from this sequence number.
const stream = socket.channel("task_stream:{task}", () => ({{ after_seq: last }}));
stream.on("stream.chunk", (c) => {{ last = c.seq; console.log(c.seq, c.kind, c.content); }});
stream.on("stream.done", (d) => {{ console.log("done", d.result); socket.disconnect(); }});
stream.join().receive("ok", (r) => console.log("joined at seq", r.seq));
END
node watch.mjs

# 3. Write a chunk with curl. The node responds once the chunk is on disk:
curl -s -X POST http://{address}/api/v1/tasks/{task}/chunk -H 'X-API-Key: {provider_key}' -H 'Content-Type: application/json' -d '{{"content":"Hello from curl","kind":"chat"}}'; echo

# 4. Write a chunk with the Phoenix client for Node.js:
cd /tmp/muster-try && npm install --silent phoenix ws && cat > speak.mjs <<'END'
import {{ createRequire }} from "node:module";
import WebSocket from "ws";
const {{ Socket }} = createRequire(import.meta.url)("phoenix");
const socket = new Socket("ws://{address}/socket/agent", {{ transport: WebSocket, params: {{ api_key: "{provider_key}" }} }});
socket.connect();
const agent = socket.channel("agent:{provider_id}", {{}});
agent.join();
agent.push("task.stream_chunk", {{ task_id: "{task}", content: "Hello from Node", kind: "chat" }})
  .receive("ok", ({{ seq }}) => {{ console.log("stored as seq", seq); socket.disconnect(); }});
END
node speak.mjs

# 5. Complete the task. Both readers then exit:
curl -s -X PUT http://{address}/api/v1/tasks/{task}/complete -H 'X-API-Key: {provider_key}' -H 'Content-Type: application/json' -d '{{"output":"all said"}}'; echo

# 6. Fetch the stored stream as JSON, and show the node's metrics:
curl -s -H 'Authorization: Bearer {user_token}' 'http://{address}/api/v1/tasks/{task}/stream?after=0'; echo
curl -s http://{address}/metrics | grep -E '^muster_(chunks|sockets|agents)'"#
        )
    }
}
