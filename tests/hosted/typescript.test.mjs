// Agents with state, written in JavaScript: what holds in every language.

import { hostedBasics } from "./lib/hosted-basics.mjs";
import { Hosting } from "../harness/hosting.mjs";

hostedBasics("agents in JavaScript", (server, agent) =>
  Hosting.start(server, agent, { args: ["--as", "dialogue-agent=ChatAgent"] }),
);
