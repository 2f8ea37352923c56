// Progressive enhancement: live updates, chart cursors, copy buttons and keyboard shortcuts.
import { startLiveUpdates } from "./stream.js";
import { initCharts } from "./chart.js";
import { bindShortcuts } from "./keys.js";
import { onFragmentInserted, refresh } from "./swap.js";
import { startTail } from "./tail.js";

const announcer = document.querySelector("[data-announce]");

function prepare(root) {
  for (const button of root.querySelectorAll("[data-copy]")) button.hidden = false;
  initCharts(root);
}

async function copy(button) {
  try {
    await navigator.clipboard.writeText(button.dataset.copy);
  } catch {  // the Clipboard API is unavailable over plain HTTP, except on localhost
    const field = document.createElement("textarea");
    field.value = button.dataset.copy;
    document.body.append(field);
    field.select();
    document.execCommand("copy");
    field.remove();
    button.focus();
  }
  const label = button.firstChild, before = label.data;
  label.data = "Copied ";
  announcer.textContent = "Copied";
  setTimeout(() => { label.data = before; }, 1500);
}

document.addEventListener("click", (event) => {
  const button = event.target.closest("[data-copy]");
  if (button) copy(button);
  const open = document.querySelector("details.popover[open]");
  if (open && !open.contains(event.target)) open.open = false;
});

// Preview a rule's effect while the user types.
let previewTimer = 0;
for (const form of document.querySelectorAll("[data-editor]")) {
  const previewButton = form.querySelector("[data-try]");
  previewButton.hidden = true;
  if (form.querySelector("[data-key='save']")?.disabled) continue;  // previews require the same role as saving
  const show = () => {
    clearTimeout(previewTimer);
    previewTimer = setTimeout(() => refresh(form.action, new URLSearchParams(new FormData(form, previewButton))).catch(() => {}), 300);
  };
  form.addEventListener("input", show);
  // The user may have started typing before this script loaded.
  const isEdited = (field) => (field.type === "checkbox" ? field.checked !== field.defaultChecked : field.defaultValue !== undefined && field.value !== field.defaultValue);
  if ([...form.elements].some(isEdited)) show();
}

// Keep the submit button's label in sync with the selected option.
document.addEventListener("change", (event) => {
  const names = event.target.dataset?.names;
  if (names) event.target.form.querySelector("button.primary").textContent = names.replace("{}", event.target.selectedOptions[0].text);
});

// Hide the flash message and its undo button after ten seconds.
setTimeout(() => document.querySelector(".flash")?.remove(), 10_000);

// Times are shown in UTC, with the local time in a tooltip.
document.addEventListener("pointerover", (event) => {
  const time = event.target.closest?.("time[datetime]");
  if (time && !time.title) time.title = new Date(time.dateTime).toLocaleString() + " (local time)";
});

prepare(document);
onFragmentInserted(prepare);
bindShortcuts();
startLiveUpdates();
startTail();
