// A program of its own that hosts agents, and has a fault of its own on SIGUSR2.

import { Agent, host } from "muster-agents";

class Stray extends Agent {
  onMessage(connection, message) {
    Promise.reject(new Error("the agent's fault"));
    connection.send(message);
  }
}

process.on("SIGUSR2", () => {
  throw new Error("the program's fault");
});
const running = host({ Stray }, { public: true });
process.on("SIGTERM", () => running.close());
await running.ready;
console.log(`hosting ${running.classes}`);
