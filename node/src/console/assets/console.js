// Keeps a rendered page current. Types are in JSDoc and checked by tsc, so that the build needs no Node.

const RETRY_MS = 2_000;
/** Pieces of text that a log keeps; older ones are dropped. */
const LOG_PIECES_MAX = 250;
const PIECE_LENGTH = 4_000;
/** @type {[Intl.RelativeTimeFormatUnit, number][]} */
const UNITS = [["day", 86_400], ["hour", 3_600], ["minute", 60]];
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
const keyOf = (node) => `${node.nodeName} ${node instanceof HTMLElement ? (node.dataset.key ?? node.getAttribute("action") ?? node.id) : ""}`;

/**
 * Gives `shown` the children of `wanted`, reusing nodes so that focus, selection, scrolling and typed text survive.
 * @param {Element} shown
 * @param {Node} wanted
 */
function patchChildren(shown, wanted) {
  const unused = [...shown.childNodes];
  const children = [...wanted.childNodes].map((child) => {
    const key = keyOf(child);
    const at = unused.findIndex((old) => keyOf(old) === key);
    return at < 0 ? child : patch(unused.splice(at, 1)[0], child);
  });
  for (const old of unused) old.remove();
  let next = shown.firstChild;
  for (const child of children) {
    // Moving an element would take its focus away, so text in the way is moved instead.
    while (child instanceof Element && next instanceof Text) {
      const text = next;
      next = text.nextSibling;
      text.remove();
    }
    if (child === next) next = child.nextSibling;
    else shown.insertBefore(child, next);
  }
}

/**
 * @param {ChildNode} shown
 * @param {ChildNode} wanted
 */
function patch(shown, wanted) {
  if (shown.isEqualNode(wanted)) return shown;
  if (!(shown instanceof Element && wanted instanceof Element)) {
    shown.nodeValue = wanted.nodeValue;
  } else if (!shown.hasAttribute("data-keep")) {
    for (const name of shown.getAttributeNames()) if (!wanted.hasAttribute(name)) shown.removeAttribute(name);
    for (const { name, value } of wanted.attributes) shown.setAttribute(name, value);
    patchChildren(shown, wanted);
  }
  return shown;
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
 * Adds text to a log, and follows it unless the reader has scrolled up. Layout is read once per frame.
 * @param {HTMLElement} log
 * @param {string} text
 */
export function append(log, text) {
  if (!changedLogs.has(log)) {
    changedLogs.add(log);
    const follows = log.scrollTop + log.clientHeight >= log.scrollHeight - 20;
    requestAnimationFrame(() => {
      changedLogs.delete(log);
      if (follows) log.scrollTop = log.scrollHeight;
    });
  }
  const last = log.lastChild;
  if (last instanceof Text && last.length < PIECE_LENGTH) last.appendData(text);
  else log.append(text);
  if (log.childNodes.length > LOG_PIECES_MAX) log.firstChild?.remove();
}

/**
 * Applies the node's renderings until `stopped`.
 * @param {AbortSignal} stopped
 */
function followPage(stopped) {
  if (stopped.aborted) return;
  const socket = new WebSocket(socketUrl(`/console/live?page=${encodeURIComponent(location.pathname + location.search)}`));
  stopped.addEventListener("abort", () => socket.close());
  socket.onmessage = ({ data }) => {
    const template = document.createElement("template");
    template.innerHTML = data;
    showAges(template.content);
    patchChildren(element("live"), template.content);
    showStatus("Live");
  };
  socket.onclose = async ({ reason }) => {
    if (stopped.aborted) return;
    if (reason === "NOT_FOUND") return showStatus("No longer available");
    showStatus("Reconnecting…");
    // A failed handshake does not say why, so ask whether the session has ended.
    const answer = await fetch("/console/try", { method: "HEAD" }).catch(() => null);
    if (answer?.status === 401) location.reload();
    else setTimeout(followPage, RETRY_MS, stopped);
  };
}

let lastSeq = 0;

/**
 * Shows a task's output until it ends or `stopped`.
 * @param {HTMLElement} log
 * @param {AbortSignal} stopped
 */
function followStream(log, stopped) {
  if (stopped.aborted) return;
  const source = new EventSource(`${log.dataset.source}?after_seq=${lastSeq}`);
  stopped.addEventListener("abort", () => source.close());
  source.addEventListener("stream.chunk", ({ data }) => {
    /** @type {{ seq: number, content: string }} */
    const chunk = JSON.parse(data);
    lastSeq = chunk.seq;
    append(log, chunk.content);
  });
  source.addEventListener("stream.restart", () => log.replaceChildren());
  for (const end of ["stream.done", "stream.error"]) source.addEventListener(end, () => source.close());
  source.onerror = () => {
    // By itself, EventSource gives up on any error status, such as a load balancer's 503.
    source.close();
    setTimeout(followStream, RETRY_MS, log, stopped);
  };
}

/** @param {string} text */
function showStatus(text) {
  // Screen readers announce every write.
  if (element("status").textContent !== text) element("status").textContent = text;
}

/** Follows the node while the page is visible and not paused. */
function stayLive() {
  const [pause, stream] = [element("pause"), document.getElementById("stream")];
  let following = new AbortController();
  let isPaused = false;
  const update = () => {
    following.abort();
    pause.textContent = isPaused ? "Resume" : "Pause";
    if (isPaused || document.hidden) return showStatus("Paused");
    following = new AbortController();
    followPage(following.signal);
    if (stream) followStream(stream, following.signal);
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
});

// On a phone the navigation is one scrolling row.
const current = document.querySelector("nav [aria-current]");
if (current instanceof HTMLElement) current.closest("nav")?.scrollTo(current.offsetLeft - innerWidth / 3, 0);

if (document.getElementById("live")) stayLive();
