// The chaos test's room, on Cloudflare's own `agents`.

import { Agent, callable, routeAgentRequest } from "agents";

export class Room extends Agent {
  initialState = { count: 0 };

  onMessage(connection, message) {
    connection.send(message);
  }

  @callable()
  about() {
    return { count: this.state.count, connections: [...this.getConnections()].length };
  }

  @callable()
  add() {
    this.setState({ count: this.state.count + 1 });
    return this.state.count;
  }

  @callable({ streaming: true })
  async numbers(stream, count, pause) {
    for (let n = 0; n < count; n += 1) {
      stream.send(n);
      await new Promise((resolve) => setTimeout(resolve, pause));
    }
    stream.end(count);
  }
}

export default { fetch: routeAgentRequest };
