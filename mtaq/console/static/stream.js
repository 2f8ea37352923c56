// Live updates: numbers change every second; charts and tables are periodically re-rendered by the server.
import { refresh } from "./swap.js";

const STALE_AFTER_S = 5, REDRAW_INTERVAL_S = 5;
const format = new Intl.NumberFormat("en", { maximumFractionDigits: 0 });
let stream = null, lastUpdateAt = Date.now(), drawnAt = Date.now(), isDrawing = false;

export function startLiveUpdates() {
  if (!document.body.dataset.live) return;
  // Browsers allow six connections per host, so hidden tabs close theirs.
  document.addEventListener("visibilitychange", () => (document.hidden ? close() : open()));
  addEventListener("pagehide", close);
  addEventListener("pageshow", open);
  open();
  setInterval(checkStale, 1000);
}

function open() {
  if (stream || document.hidden) return;
  stream = new EventSource(document.body.dataset.live);
  stream.onmessage = (event) => { lastUpdateAt = Date.now(); show(JSON.parse(event.data)); };
}

function close() {
  stream?.close();
  stream = null;
}

function checkStale() {
  if (document.hidden) return;
  const idleSeconds = Math.round((Date.now() - lastUpdateAt) / 1000), isStale = idleSeconds > STALE_AFTER_S;
  document.documentElement.classList.toggle("stale", isStale);
  if (isStale) {
    const label = document.querySelector("[data-status]");
    if (label) label.textContent = `No updates for ${idleSeconds} s`;
    document.querySelector(".live .dot")?.setAttribute("class", "dot");
    if (stream?.readyState === EventSource.CLOSED && idleSeconds % STALE_AFTER_S === 0) { close(); open(); }
  }
}

function show(update) {
  for (const element of document.querySelectorAll("[data-number]")) {
    const value = element.dataset.number.split(".").reduce((node, name) => node?.[name], update);
    if (value !== undefined) element.textContent = value === null ? "–" : format.format(value);
  }
  if (!isDrawing && Date.now() - drawnAt >= REDRAW_INTERVAL_S * 1000 && document.querySelector("main [data-part]")) redraw();
}

async function redraw() {
  isDrawing = true;
  try {
    await refresh();
  } catch { /* the status indicator shows that the server is unavailable */ } finally {
    isDrawing = false;
    drawnAt = Date.now();
  }
}
