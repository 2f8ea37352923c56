// The live tail: one line per event. It pauses while the user reads, and counts the newer events.

const MAX_LINES = 500, MAX_SAVED_EVENTS = 2000, SECONDS = 60;
const ICONS = { gone: "tick", later: "clock", held: "bars", lost: "cross", plain: "plain" };
const TONES = { delivered: "gone", deferred: "later", failed: "lost", refused: "lost", held: "held", parked: "held", throttled: "held", backoff: "held" };
const OMITTED_FIELDS = new Set(["at", "event", "level", "node", "shape", "sealed", "script", "traceparent", "dialogue"]);

export function startTail() {
  const list = document.querySelector("[data-tail]");
  if (!list) return;
  const line = document.querySelector("template[data-line]").content;
  const newer = document.querySelector("[data-newer]"), follow = document.querySelector("[data-follow]");
  const save = document.querySelector("[data-save]"), bars = document.querySelector("[data-seconds]");
  const counts = Array(SECONDS).fill(0), savedEvents = [], startedAt = Date.now();
  document.querySelector("[data-part=headline]").removeAttribute("data-part");  // this script updates the headline
  // The stream runs a moment behind the history, so it can repeat the events that came with the page.
  const identify = (event) => [Date.parse(event.at), event.event, event.message_id, event.forward_path].join();
  const recent = JSON.parse(list.dataset.recent), recentKeys = new Set(recent.map(identify));
  let pending = [], isPaused = false, missed = 0, stream = null;

  function draw(event) {
    const row = line.cloneNode(true).firstElementChild, setText = (name, text) => { row.querySelector(name).textContent = text ?? ""; };
    const name = String(event.event), kind = name.split(".").at(-1);
    setText("time", String(event.at).slice(11, 23));
    row.querySelector("time").dateTime = event.at;
    const tone = TONES[kind] ?? "plain";
    setText(".event span", kind);
    row.querySelector(".event").classList.add(tone);
    row.querySelector("use").setAttribute("href", `#${ICONS[tone]}`);
    setText(".recipient", event.forward_path ?? event.site ?? event.peer_ip ?? name);
    setText(".from", event.egress_source ?? event.peer_ip);
    setText(".reply", [event.reply_code, event.enhanced_code, event.reply_text ?? event.reason].filter(Boolean).join(" "));
    setText(".duration", event.duration_ms === undefined ? "" : `${Math.round(event.duration_ms)} ms`);
    row.addEventListener("toggle", () => { if (row.open) open(row, event); });
    return row;
  }

  function open(row, event) {
    stop();
    if (row.querySelector("dl").childElementCount) return;
    for (const [name, value] of Object.entries(event)) {
      if (OMITTED_FIELDS.has(name)) continue;
      const term = document.createElement("dt"), text = document.createElement("dd");
      term.textContent = name;
      text.textContent = typeof value === "object" ? JSON.stringify(value) : value;
      row.querySelector("dl").append(term, text);
    }
    const kind = `event:${event.event}`, similar = event.reply_code ? `${kind} code:${event.reply_code}` : kind;
    const to = { only: similar, hide: event.reply_code ? `-code:${event.reply_code}` : `-${kind}` };
    for (const link of row.querySelectorAll("[data-to]")) {
      const query = to[link.dataset.to];
      if (query) link.href = list.dataset.filter + encodeURIComponent(query);
      else if (event.message_id) link.href = list.dataset.trace + encodeURIComponent(event.message_id);
      else link.remove();
    }
  }

  function show(events) {
    if (events.length) list.querySelector("[data-waiting]")?.remove();
    const newest = events.toSorted((one, other) => (one.at < other.at ? 1 : -1));
    list.prepend(...newest.map(draw));
    while (list.childElementCount > MAX_LINES) list.lastElementChild.remove();
  }

  function stop() {
    isPaused = true;
    follow.hidden = false;
    updatePauseNotice();
  }

  function resume() {
    isPaused = false;
    follow.hidden = true;
    for (const row of list.querySelectorAll("details[open]")) row.open = false;
    show(pending);
    [pending, missed] = [[], 0];
    updatePauseNotice();
    scrollTo({ top: 0 });
  }

  function updatePauseNotice() {
    newer.parentElement.hidden = !isPaused;
    newer.textContent = `Paused. ${(pending.length + missed).toLocaleString("en")} newer`;
  }

  function handleBatch(batch) {
    counts.shift();
    counts.push(batch.matched);
    const peak = Math.max(...counts, 1);
    bars.replaceChildren(...counts.map((count, at) => {
      const bar = document.createElementNS("http://www.w3.org/2000/svg", "rect"), height = count / peak * 48;
      for (const [name, value] of Object.entries({ x: `${at / SECONDS * 100}%`, width: "1.5%", y: 48 - height, height })) bar.setAttribute(name, value);
      return bar;
    }));
    const lines = batch.lines.filter((event) => !recentKeys.has(identify(event)));
    savedEvents.push(...lines);
    savedEvents.splice(0, savedEvents.length - MAX_SAVED_EVENTS);
    save.hidden = !savedEvents.length;
    const heading = document.querySelector("h1"), more = document.querySelector(".head p");
    const minute = counts.reduce((sum, count) => sum + count, 0), events = (count) => `${count.toLocaleString("en")} event${count === 1 ? "" : "s"}`;
    const age = Math.round((Date.now() - startedAt) / 1000);  // counting starts when the page loads
    heading.textContent = minute < SECONDS ? `${events(minute)} in the last ${age < SECONDS ? `${Math.max(age, 1)} s` : "minute"}.` : `${events(batch.matched)} per second.`;
    more.textContent = batch.matched > batch.lines.length
      ? `1 in ${Math.round(batch.matched / batch.lines.length)} events is shown.`
      : `All matching events are shown${batch.seen > batch.matched ? ` (${events(batch.seen)} in total)` : ""}.`;
    if (!isPaused) return show(lines);
    pending.push(...lines);
    missed += Math.max(0, pending.length - MAX_LINES);
    pending = pending.slice(-MAX_LINES);
    updatePauseNotice();
  }

  function connect() {
    if (document.hidden || stream) return;
    stream = new EventSource(list.dataset.tail);
    stream.onmessage = (event) => handleBatch(JSON.parse(event.data));
  }

  document.addEventListener("visibilitychange", () => {
    if (document.hidden) { stream?.close(); stream = null; } else connect();
  });
  addEventListener("scroll", () => { if (scrollY > 200 && !isPaused) stop(); }, { passive: true });
  follow.addEventListener("click", resume);
  newer.addEventListener("click", resume);
  save.addEventListener("click", () => {
    const link = document.createElement("a"), text = savedEvents.map((event) => JSON.stringify(event)).join("\n") + "\n";
    link.href = URL.createObjectURL(new Blob([text], { type: "application/jsonl" }));
    link.download = "mtaq-events.jsonl";
    link.click();
    setTimeout(() => URL.revokeObjectURL(link.href), 1000);
  });
  savedEvents.push(...recent);
  show(recent);
  connect();
}
