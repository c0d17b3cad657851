import { Agent, Connection } from "muster-agents";
export class ChatAgent extends Agent {
  async onConnect(connection, ctx) {
    // Access the request to verify any authentication tokens
    // provided in headers or cookies
    let token = ctx.request.headers.get("Authorization");
    if (!token) {
      await connection.close(4000, "Unauthorized");
      return;
    }
    // Handle auth using your favorite library and/or auth scheme:
    // try {
    //   await jwt.verify(token, env.JWT_SECRET);
    // } catch (error) {
    //   connection.close(4000, 'Invalid Authorization header');
    //   return;
    // }
    // Accept valid connections
    connection.accept();
  }
  async onMessage(connection, message) {
    // const response = await longRunningAITask(message)
    await connection.send(message);
  }
  // WebSocket error and disconnection (close) handling.
  async onError(connection, error) {
    console.error(`WS error: ${error}`);
  }
  async onClose(connection, code, reason, wasClean) {
    console.log(`WS closed: ${code} - ${reason} - wasClean: ${wasClean}`);
    connection.close();
  }
}
