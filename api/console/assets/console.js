// Keeps the page current, and adds copy buttons, a theme switch, and keyboard shortcuts.
// Every page also works without this script.
"use strict";

// Minimum time between two fetches, so that a burst of events doesn't load the manager.
const MIN_INTERVAL_MS = 1000;
// The page says that it's out of date once an update is this late.
const MAX_DELAY_MS = 10_000;
// A fetch is abandoned after this long, because a stalled connection may never fail. The console
// itself gives up on the daemon sooner.
const FETCH_TIMEOUT_MS = 25_000;
// The parts of the page that are replaced on each update.
const LIVE_PARTS = ["main", "sections", "client"];

const root = document.documentElement;
const byId = (id) => document.getElementById(id);
// The form fields that the user has changed, by name.
const drafts = new Map();
let events, timer, previousKey, lastFocused;
let isFetching = false;
let hasChanged = false;
let hasFailed = false;
let fetchedAt = performance.now();
// This uses the wall clock, which keeps running while the computer sleeps.
let updatedAt = Date.now();

// This runs before the first paint, so the page doesn't flash in the other theme.
if (localStorage.theme) root.dataset.theme = localStorage.theme;

// Returns the key that identifies a DOM node. An update reuses a node only if the key matches, so a
// link keeps its target, and a row keeps showing the same object.
function keyOf(node) {
  const ids = ["data-id", "id", "name", "rel", "href"].map((name) => node.getAttribute?.(name));
  return `${node.nodeName} ${ids.find(Boolean) ?? node.classList?.[0]}`;
}

// Changes `old` to match `fresh`, while keeping the focus, the selection, and typed text.
function patch(old, fresh) {
  if (old.isEqualNode(fresh)) return;
  if (old.nodeType !== Node.ELEMENT_NODE) {
    old.data = fresh.data;
    return;
  }
  for (const name of old.getAttributeNames()) {
    if (!fresh.hasAttribute(name)) old.removeAttribute(name);
  }
  for (const { name, value } of fresh.attributes) {
    if (old.getAttribute(name) !== value) old.setAttribute(name, value);
  }
  const unused = Map.groupBy(old.childNodes, keyOf);
  const children = [...fresh.childNodes].map((child) => {
    const match = unused.get(keyOf(child))?.shift();
    if (match) patch(match, child);
    return match ?? child;
  });
  for (const child of [...unused.values()].flat()) child.remove();
  arrange(old, children);
}

// Puts the children in order. Moving a node drops its focus and its selection, so the other nodes
// move around it.
function arrange(parent, children) {
  const { anchorNode, focusNode } = getSelection();
  const inUse = [document.activeElement, anchorNode, focusNode];
  const isPinned = (child) => inUse.some((node) => child.contains(node));
  const follows = (node, other) =>
    other?.compareDocumentPosition(node) & Node.DOCUMENT_POSITION_FOLLOWING;
  let next = parent.firstChild;
  for (const child of children) {
    if (child === next || (isPinned(child) && follows(child, next))) next = child.nextSibling;
    else parent.insertBefore(child, next);
  }
}

// Puts back what the user had entered when an error page replaced the form.
function restoreDrafts() {
  for (const [name, field] of drafts) {
    if (field.isConnected) continue;
    document.querySelector(`form [name="${name}"]`)?.replaceWith(field);
    if (field === lastFocused) field.focus();
  }
}

function showConnection() {
  const seconds = Number(byId("main").dataset.refresh);
  let [state, text] = seconds ? ["live", "Live"] : ["still", "Not live"];
  if (hasFailed || (seconds && Date.now() - updatedAt > seconds * 1000 + MAX_DELAY_MS)) {
    const time = new Date(updatedAt).toLocaleTimeString();
    const fix = "Check that waxseal console, its manager, and any tunnel are running.";
    [state, text] = ["lost", `This page is out of date. It was last updated at ${time}. ${fix}`];
  }
  root.dataset.connection = state;
  if (byId("connection").textContent !== text) byId("connection").textContent = text;
}

// Schedules the next fetch, and listens for events. A hidden tab does neither, because a browser
// opens only a few connections to one server. After a failure, the event stream may have stalled
// too, so it is opened again when a fetch succeeds.
function schedule() {
  const { refresh: seconds, events: hasEvents } = byId("main").dataset;
  const isLive = seconds !== "0" && !document.hidden;
  clearTimeout(timer);
  if (!isLive || hasFailed || hasEvents === undefined) {
    events?.close();
    events = undefined;
  } else if (!events) {
    events = new EventSource("events");
    events.onmessage = markChanged;
  }
  if (!isLive || isFetching) return;
  const interval = hasChanged ? MIN_INTERVAL_MS : seconds * 1000;
  timer = setTimeout(refresh, fetchedAt + interval - performance.now());
}

function markChanged() {
  hasChanged = true;
  schedule();
}

async function refresh() {
  [isFetching, hasChanged] = [true, false];
  try {
    const response = await fetch(location.href, { signal: AbortSignal.timeout(FETCH_TIMEOUT_MS) });
    const page = new DOMParser().parseFromString(await response.text(), "text/html");
    if (!page.getElementById("main")) throw new Error("the console has restarted");
    document.title = page.title;
    for (const id of LIVE_PARTS) patch(byId(id), page.getElementById(id));
    restoreDrafts();
    [hasFailed, updatedAt] = [false, Date.now()];
  } catch {
    hasFailed = true;
  }
  [isFetching, fetchedAt] = [false, performance.now()];
  showConnection();
  schedule();
}

async function copy(button) {
  const [code, label] = [button.previousElementSibling, button.lastElementChild];
  try {
    await navigator.clipboard.writeText(code.textContent);
    label.textContent = "Copied";
  } catch {
    getSelection().selectAllChildren(code);
    label.textContent = "Selected";
  }
  setTimeout(() => (label.textContent = "Copy"), 2000);
}

function switchTheme() {
  const system = matchMedia("(prefers-color-scheme: dark)").matches ? "dark" : "light";
  const isDark = (root.dataset.theme ?? system) === "dark";
  localStorage.theme = root.dataset.theme = isDark ? "light" : "dark";
}

addEventListener("click", ({ target }) => {
  if (target.closest("#theme")) switchTheme();
  if (target.closest("[data-copy]")) copy(target.closest("[data-copy]"));
});

addEventListener("keydown", (event) => {
  if (event.ctrlKey || event.metaKey || event.altKey || event.target.matches("input, select")) {
    return;
  }
  const search = document.querySelector("input[type=search]");
  if (event.key === "/" && search) {
    event.preventDefault();
    search.select();
    search.focus();
  } else if (previousKey === "g" && /^\d$/.test(event.key)) {
    document.querySelector(`[data-key="${event.key}"]`)?.click();
  }
  if (event.key !== "Shift") previousKey = event.key;
});

addEventListener("input", ({ target }) => drafts.set(target.name, target));
addEventListener("focusin", ({ target }) => (lastFocused = target));
addEventListener("visibilitychange", markChanged);
addEventListener("DOMContentLoaded", () => {
  showConnection();
  setInterval(showConnection, 1000);
  schedule();
});
