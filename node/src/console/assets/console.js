// Keeps a console page up to date with the HTML that the server sends over a WebSocket.
// The types are in JSDoc and checked by tsc, so that building the server does not need Node.js.

import { keepDrafts, restoreDrafts, saveDrafts } from "./drafts.js";
import { Tail } from "./tail.js";

const RETRY_MS = 2_000;
const RENDER_EVERY_MS = 1_000;
/** How many text nodes a log keeps. Older text is dropped. */
const LOG_NODES_MAX = 250;
const LOG_NODE_LENGTH = 4_000;
/** @type {[Intl.RelativeTimeFormatUnit, number][]} */
const UNITS = [
  ["day", 86_400],
  ["hour", 3_600],
  ["minute", 60],
];
const relative = new Intl.RelativeTimeFormat("en", { style: "short" });

/** @param {ParentNode} root */
function showAges(root) {
  for (const time of root.querySelectorAll("time")) {
    const seconds = (Date.parse(time.dateTime) - Date.now()) / 1_000;
    const [unit, size] = UNITS.find(([, size]) => Math.abs(seconds) >= size) ?? ["second", 1];
    const age = relative.format(Math.trunc(seconds / size), unit);
    if (time.textContent !== age) time.textContent = age;
  }
}

/** @param {Node} node */
const keyOf = (node) =>
  `${node.nodeName} ${node instanceof HTMLElement ? (node.dataset.key ?? node.getAttribute("action") ?? node.id) : ""}`;

/**
 * Updates the children of `existing` to match those of `updated`. It reuses nodes, so that focus, selection,
 * scrolling and typed text survive.
 * @param {Element} existing
 * @param {Node} updated
 */
function patchChildren(existing, updated) {
  const unused = [...existing.childNodes];
  const children = [...updated.childNodes].map((child) => {
    const key = keyOf(child);
    const at = unused.findIndex((old) => keyOf(old) === key);
    return at < 0 ? child : patch(unused.splice(at, 1)[0], child);
  });
  for (const old of unused) old.remove();

  let next = existing.firstChild;
  for (const child of children) {
    // If `child` is an element, avoid moving it, because a moved element loses focus. Instead, remove the text nodes
    // that are in front of it. Later iterations insert those text nodes again where they are needed.
    while (child instanceof Element && next instanceof Text) {
      const text = next;
      next = text.nextSibling;
      text.remove();
    }
    if (child === next) next = child.nextSibling;
    else existing.insertBefore(child, next);
  }
}

/**
 * @param {ChildNode} existing
 * @param {ChildNode} updated
 */
function patch(existing, updated) {
  if (existing.isEqualNode(updated)) return existing;
  if (!(existing instanceof Element && updated instanceof Element)) {
    existing.nodeValue = updated.nodeValue;
  } else {
    if (existing instanceof HTMLDetailsElement) updated.toggleAttribute("open", existing.open);
    for (const name of existing.getAttributeNames()) {
      // The server never sends a style, so a style is a position that the map's script has set.
      if (name !== "style" && !updated.hasAttribute(name)) existing.removeAttribute(name);
    }
    for (const { name, value } of updated.attributes) existing.setAttribute(name, value);
    patchChildren(existing, updated);
  }
  return existing;
}

/** @param {string} id */
export function element(id) {
  const found = document.getElementById(id);
  if (!found) throw new Error(`the page has no #${id}`);
  return found;
}

/** @param {string} path */
export const socketUrl = (path) => location.origin.replace("http", "ws") + path;

/** @type {WeakSet<HTMLElement>} */
const changedLogs = new WeakSet();

/**
 * Adds text to a log, and scrolls to its end unless the reader has scrolled up. Layout is read once per frame.
 * @param {HTMLElement} log
 * @param {string} text
 */
export function append(log, text) {
  if (!changedLogs.has(log)) {
    changedLogs.add(log);
    const isAtEnd = log.scrollTop + log.clientHeight >= log.scrollHeight - 20;
    requestAnimationFrame(() => {
      changedLogs.delete(log);
      if (isAtEnd) log.scrollTop = log.scrollHeight;
    });
  }

  const last = log.lastChild;
  if (last instanceof Text && last.length < LOG_NODE_LENGTH) last.appendData(text);
  else log.append(text);
  if (log.childNodes.length > LOG_NODES_MAX) log.firstChild?.remove();
}

/**
 * Applies each rendering that the server sends, until `stopped` is aborted.
 * @param {AbortSignal} stopped
 * @param {() => void} onRendered
 */
function followPage(stopped, onRendered) {
  if (stopped.aborted) return;
  const socket = new WebSocket(
    socketUrl(`/console/live?page=${encodeURIComponent(location.pathname + location.search)}`),
  );
  stopped.addEventListener("abort", () => socket.close());

  socket.onmessage = ({ data }) => {
    const template = document.createElement("template");
    template.innerHTML = data;
    showAges(template.content);
    patchChildren(element("live"), template.content);
    element("live").dispatchEvent(new Event("rendered"));
    onRendered();
    showStatus("Live");
  };

  socket.onclose = async ({ reason }) => {
    if (stopped.aborted) return;
    if (reason === "NOT_FOUND") return showStatus("No longer available");
    showStatus("Reconnecting…");
    // The browser does not reveal why a WebSocket handshake failed. Send an HTTP request to find out whether the
    // session has ended.
    const response = await fetch("/console/try", { method: "HEAD" }).catch(() => null);
    if (response?.status === 401) {
      saveDrafts();
      keepDrafts();
      location.reload();
    } else {
      setTimeout(followPage, RETRY_MS, stopped, onRendered);
    }
  };
}

/** @param {string} text */
function showStatus(text) {
  // Unchanged text is not written again, because screen readers announce every write.
  if (element("status").textContent !== text) element("status").textContent = text;
}

/** Keeps the page up to date while it is visible and not paused. */
function stayLive() {
  const pause = element("pause");
  let following = new AbortController();
  let isPaused = false;
  /**
   * @type {number | undefined} The time at which the current socket delivered its first HTML. It is unset during a
   * reconnect.
   */
  let renderedAt;
  let isOutdated = false;

  // Asks the server for fresh HTML. There is no message for that, so this function reconnects the WebSocket. The server
  // sends the page at once on every new connection.
  const renderSoon = () => {
    isOutdated = true;
    if (renderedAt !== undefined) setTimeout(update, renderedAt + RENDER_EVERY_MS - performance.now());
    renderedAt = undefined;
  };

  const tail = new Tail(renderSoon);
  const update = () => {
    following.abort();
    pause.textContent = isPaused ? "Resume" : "Pause";
    if (isPaused || document.hidden) {
      tail.close();
      return showStatus("Paused");
    }

    following = new AbortController();
    isOutdated = false;
    let isFirst = true;
    followPage(following.signal, () => {
      tail.update();
      if (isFirst) renderedAt = performance.now();
      isFirst = false;
      if (isOutdated) renderSoon();
    });
  };

  pause.hidden = false;
  pause.addEventListener("click", () => {
    isPaused = !isPaused;
    update();
  });
  document.addEventListener("visibilitychange", update);
  setInterval(() => isPaused || showAges(document), 1_000);
  showAges(document);
  update();
}

document.addEventListener("submit", (event) => {
  const question = event.target instanceof HTMLFormElement && event.target.dataset.confirm;
  if (question && !confirm(question)) event.preventDefault();
  // Only the response shows whether the session has expired.
  if (!event.defaultPrevented) saveDrafts();
});

/**
 * Sends on Enter, and keeps the end of the chat in view unless the reader has scrolled up.
 * @param {HTMLTextAreaElement} message
 */
function setUpComposer(message) {
  message.addEventListener("keydown", (event) => {
    if (event.key !== "Enter" || event.shiftKey || event.isComposing) return;
    event.preventDefault();
    message.form?.requestSubmit();
  });

  let isSent = false;
  addEventListener("pageshow", () => (isSent = false));
  message.form?.addEventListener("submit", (event) => {
    if (isSent) event.preventDefault();
    isSent = true;
  });

  let height = 0;
  new ResizeObserver(() => {
    if (scrollY + innerHeight >= height - 40) scrollTo(0, document.body.scrollHeight);
    height = document.body.scrollHeight;
  }).observe(document.body);
}

document.querySelectorAll("textarea").forEach(setUpComposer);

// On a phone the navigation is one scrolling row.
const current = document.querySelector("nav [aria-current]");
if (current instanceof HTMLElement) current.closest("nav")?.scrollTo(current.offsetLeft - innerWidth / 3, 0);

const linkToUnsentForm = document.getElementById("unsent-form");
if (linkToUnsentForm || document.getElementById("renewal")) {
  const address = keepDrafts();
  if (address) linkToUnsentForm?.setAttribute("href", address);
} else {
  restoreDrafts();
}

if (document.getElementById("live")) stayLive();
