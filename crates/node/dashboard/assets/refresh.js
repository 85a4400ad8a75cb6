// Keeps a page current, and adds search as you type and the copy buttons. Every page also works without it.
//
// It fetches the same URL again and changes only the nodes that differ, so the scroll position, the focus, a selection,
// typed text and open <details> stay as they are. Elements with `data-client` belong to this script.
"use strict";

const INTERVAL_MS = 2000;
const TIMEOUT_MS = 15000;
const TYPING_PAUSE_MS = 150;

let paused = false;
let timer;
let request;

function isSelected(node) {
  const selection = getSelection();
  return selection.rangeCount > 0 && !selection.isCollapsed && selection.getRangeAt(0).intersectsNode(node);
}

function isSameKind(a, b) {
  return a.nodeName === b.nodeName && (a.id || "") === (b.id || "");
}

function updateAttributes(old, fresh) {
  const isTheUsers = (name) => name === "open" || (name === "value" && old.type === "search");
  for (const name of old.getAttributeNames()) {
    if (!fresh.hasAttribute(name) && !isTheUsers(name)) old.removeAttribute(name);
  }
  for (const { name, value } of fresh.attributes) {
    if (old.getAttribute(name) !== value && !isTheUsers(name)) old.setAttribute(name, value);
  }
}

function update(old, fresh) {
  if (old.nodeType !== Node.ELEMENT_NODE) {
    if (old.nodeValue !== fresh.nodeValue && !isSelected(old)) old.nodeValue = fresh.nodeValue;
    return;
  }
  if (old.hasAttribute("data-client")) return;
  updateAttributes(old, fresh);
  let next = old.firstChild;
  for (const wanted of [...fresh.childNodes]) {
    // Moving a node would drop its focus, so the nodes before a match are removed instead. Only an id is looked for
    // further on: an element without one may be new, and must not displace those that have one.
    let match = next;
    while (match && wanted.id && !isSameKind(match, wanted)) match = match.nextSibling;
    if (!match || !isSameKind(match, wanted)) {
      old.insertBefore(wanted, next);
      continue;
    }
    while (next !== match) next = removeAndAdvance(next);
    next = match.nextSibling;
    update(match, wanted);
  }
  while (next) next = removeAndAdvance(next);
}

function removeAndAdvance(node) {
  const next = node.nextSibling;
  node.remove();
  return next;
}

// Rows that are sorted by load change places. While the user is in one, its table keeps its order.
function holdOrder(page) {
  for (const body of document.querySelectorAll("tbody")) {
    if (!body.contains(document.activeElement) && !isSelected(body)) continue;
    const rows = [...body.rows].map((row) => row.id && page.getElementById(row.id)).filter(Boolean);
    const parent = rows[0]?.parentNode;
    if (parent && rows.every((row) => row.parentNode === parent)) {
      parent.prepend(...parent.querySelectorAll(":scope > tr:not([id])"), ...rows);
    }
  }
}

function showOffline(message) {
  const banner = document.getElementById("offline");
  if (banner.textContent !== message) banner.textContent = message;
  banner.hidden = message === "";
  document.documentElement.classList.toggle("offline", message !== "");
}

async function refresh() {
  clearTimeout(timer);
  request?.abort();
  const own = (request = new AbortController());
  const timeout = setTimeout(() => own.abort(), TIMEOUT_MS);
  try {
    const response = await fetch(location.href, { signal: own.signal });
    const page = new DOMParser().parseFromString(await response.text(), "text/html");
    if (own !== request) return;
    if (response.status === 401) return location.reload();
    if (!page.getElementById("main")) throw new Error(`status ${response.status}`);
    holdOrder(page);
    // A check that changes its place is a new element.
    const open = [...document.querySelectorAll("details[id][open]")].map((details) => details.id);
    update(document.body, page.body);
    for (const id of open) document.getElementById(id)?.setAttribute("open", "");
    document.title = page.title;
    showOffline("");
  } catch {
    if (own !== request) return;
    showOffline("The dashboard does not answer, so this page is out of date. Check that `cairn dashboard` still runs.");
  } finally {
    clearTimeout(timeout);
  }
  schedule();
}

// A hidden tab asks for nothing, so the dashboard stops sampling.
function schedule() {
  clearTimeout(timer);
  if (!paused && !document.hidden) timer = setTimeout(refresh, INTERVAL_MS);
}

function togglePause(button) {
  paused = !paused;
  button.textContent = paused ? "Resume" : "Pause";
  document.documentElement.classList.toggle("paused", paused);
  if (!paused) return refresh();
  clearTimeout(timer);
  request?.abort();
  request = undefined;
}

async function copy(button) {
  const code = button.previousElementSibling;
  try {
    await navigator.clipboard.writeText(code.textContent);
    button.textContent = "Copied";
  } catch {
    getSelection().selectAllChildren(code);
    button.textContent = "Selected";
  }
  button.dataset.client = "";
  setTimeout(() => {
    button.textContent = "Copy";
    delete button.dataset.client;
  }, 1500);
}

document.addEventListener("click", ({ target }) => {
  if (target.id === "pause") togglePause(target);
  if (target.matches("button.copy")) copy(target);
});

document.addEventListener("input", ({ target }) => {
  if (target.id !== "q") return;
  history.replaceState(null, "", `?${new URLSearchParams(new FormData(target.form))}`);
  clearTimeout(timer);
  timer = setTimeout(refresh, TYPING_PAUSE_MS);
});

document.addEventListener("keydown", (event) => {
  const search = document.getElementById("q");
  if (event.key !== "/" || !search || event.target === search || event.ctrlKey || event.metaKey || event.altKey) return;
  event.preventDefault();
  search.focus();
  search.select();
});

document.addEventListener("visibilitychange", () => (document.hidden || paused ? schedule() : refresh()));
document.documentElement.classList.add("live");
document.getElementById("pause").hidden = false;
schedule();
