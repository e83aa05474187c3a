// Keeps the page current, and adds copy buttons, a theme switch, and keyboard shortcuts.
// Every page also works without this script.
"use strict";

// Minimum time between two fetches, so that a burst of events doesn't load the manager.
const MIN_INTERVAL_MS = 1000;
// The parts of the page that are replaced on each update.
const LIVE_PARTS = ["main", "sections", "client"];

const root = document.documentElement;
const byId = (id) => document.getElementById(id);
let events, timer, previousKey;
let isFetching = false;
let isStale = false;
let fetchedAt = performance.now();

// This runs before the first paint, so the page doesn't flash in the other theme.
if (localStorage.theme) root.dataset.theme = localStorage.theme;

// Changes `old` to match `fresh`. Unchanged nodes stay, and so do the focus and the selection.
function patch(old, fresh) {
  if (old.isEqualNode(fresh)) return;
  if (old.nodeName !== fresh.nodeName || old.nodeType !== Node.ELEMENT_NODE) {
    old.replaceWith(fresh);
    return;
  }
  for (const name of old.getAttributeNames()) {
    if (!fresh.hasAttribute(name)) old.removeAttribute(name);
  }
  for (const { name, value } of fresh.attributes) {
    if (old.getAttribute(name) !== value) old.setAttribute(name, value);
  }
  const [olds, freshes] = [[...old.childNodes], [...fresh.childNodes]];
  freshes.forEach((child, index) => (olds[index] ? patch(olds[index], child) : old.append(child)));
  olds.slice(freshes.length).forEach((child) => child.remove());
}

function showConnection(state, text) {
  root.dataset.connection = state;
  if (byId("connection").textContent !== text) byId("connection").textContent = text;
}

// Schedules the next fetch, and listens for events. A hidden tab does neither, because a browser
// opens only a few connections to one server.
function schedule() {
  const { refresh: seconds, events: hasEvents } = byId("main").dataset;
  const isLive = seconds !== "0" && !document.hidden;
  clearTimeout(timer);
  if (!isLive || hasEvents === undefined) {
    events?.close();
    events = undefined;
  } else if (!events) {
    events = new EventSource("events");
    events.onmessage = markStale;
  }
  if (!isLive || isFetching) return;
  const interval = isStale ? MIN_INTERVAL_MS : seconds * 1000;
  timer = setTimeout(refresh, fetchedAt + interval - performance.now());
}

function markStale() {
  isStale = true;
  schedule();
}

async function refresh() {
  [isFetching, isStale] = [true, false];
  try {
    const response = await fetch(location.href);
    const page = new DOMParser().parseFromString(await response.text(), "text/html");
    if (!page.getElementById("main")) throw new Error("the console has restarted");
    document.title = page.title;
    for (const id of LIVE_PARTS) patch(byId(id), page.getElementById(id));
    showConnection("live", "Live");
  } catch {
    showConnection("lost", "Disconnected. This page is out of date. Run waxseal console again.");
  }
  [isFetching, fetchedAt] = [false, performance.now()];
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

addEventListener("visibilitychange", markStale);
addEventListener("DOMContentLoaded", () => {
  const isLive = byId("main").dataset.refresh !== "0";
  showConnection(isLive ? "live" : "still", isLive ? "Live" : "Not live");
  schedule();
});
