// React components in a simulated page.

import { JSDOM } from "jsdom";
import { createElement } from "react";
import WebSocket from "ws";
import { until } from "../../harness/server.mjs";

const { window } = new JSDOM("", { url: "http://127.0.0.1/" });
// React DOM looks for these when it is loaded.
globalThis.window = window;
globalThis.document = window.document;
globalThis.navigator ??= window.navigator;
const { createRoot } = await import("react-dom/client");
// Older clients would take it for a sign of a browser, and then fail on the events of `ws`.
globalThis.document = undefined;

export function mount(component) {
  const element = window.document.createElement("div");
  const root = createRoot(element);
  root.render(createElement(component));
  return { element, unmount: () => root.unmount() };
}

/** Mounts a `useAgent` of any release and notes what it reports; resolves when its socket is open. */
export async function mountAgent(world, useAgent, options) {
  const view = { heard: [], errors: [] };
  const { unmount } = mount(() => {
    view.agent = useAgent({
      host: world.address,
      WebSocket,
      onOpen: () => (view.opened = true),
      onMessage: ({ data }) => view.heard.push(data),
      onStateUpdate: (state) => (view.state = state),
      onStateUpdateError: (error) => view.errors.push(error),
      ...options,
    });
    return null;
  });
  world.atEnd(unmount);
  await until("the hook connects", () => view.opened);
  return view;
}
