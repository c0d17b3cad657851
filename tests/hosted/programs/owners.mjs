// Classes of one owner, which others must not reach.

import { Agent, callable } from "muster-agents";

export class Bank extends Agent {
  onRequest(request) {
    const cookies = new URL(request.url).searchParams.getAll("set");
    return Response.json(
      { url: request.url, cookie: request.headers.get("cookie") },
      { headers: cookies.map((cookie) => ["set-cookie", cookie]) },
    );
  }
}

export class Vault extends Agent {
  static options = { access: "owner" };
  initialState = { gold: 1 };

  onRequest() {
    const pull = async (controller) => {
      await new Promise((resolve) => setTimeout(resolve, 50));
      controller.enqueue(new TextEncoder().encode("data: news\n\n"));
    };
    return new Response(new ReadableStream({ pull }));
  }
}

export class Support extends Agent {
  refund({ to }) {
    console.log(`refunded to ${to}`);
  }

  @callable() async prepare(to) {
    await this.scheduleEvery(1, "refund", { to });
  }
}
