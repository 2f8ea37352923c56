// Keyboard shortcuts. Single letters are ignored in form fields and can be disabled; every control is reachable with Tab.

const isTyping = () => document.activeElement?.matches("input, select, textarea");
const press = (selector) => { const element = document.querySelector(selector); element?.click(); return Boolean(element); };

export function bindShortcuts() {
  let hasGoPrefix = false;
  document.addEventListener("keydown", (event) => {
    if (event.key === "Enter" && (event.ctrlKey || event.metaKey)) {
      const formButton = document.activeElement?.closest("form")?.querySelector("[data-key='save']");
      const save = formButton ?? document.querySelector("main [data-key='save']");
      if (save) { event.preventDefault(); save.click(); }
      return;
    }
    if (event.ctrlKey || event.metaKey || event.altKey) return;
    if (event.key === "Escape") return handleEscape();
    if (isTyping()) return;
    if (event.key === "ArrowDown" || event.key === "ArrowUp") return moveSelection(event);
    if (!("letters" in document.body.dataset)) return;
    if (hasGoPrefix) {
      hasGoPrefix = false;
      if (press(`[data-go='${CSS.escape(event.key)}']`)) event.preventDefault();
    } else if (event.key === "g") {
      hasGoPrefix = true;
      setTimeout(() => { hasGoPrefix = false; }, 1500);
    } else if (event.key === "/") {
      event.preventDefault();
      document.querySelector("[role=search] input[type=search]").focus();
    } else if (event.key.length === 1 && press(`[data-key='${CSS.escape(event.key)}']`)) {
      event.preventDefault();
    }
  });
}

// Esc closes a popover, leaves a field, or returns to the parent page.
function handleEscape() {
  const open = document.querySelector("details.popover[open]");
  if (open) {
    open.open = false;
    open.querySelector("summary").focus();
  } else if (isTyping()) {
    document.activeElement.blur();
  } else {
    press("[data-key='back']");
  }
}

// The arrow keys move between rows that can be opened.
function moveSelection(event) {
  const rows = [...document.querySelectorAll("[data-row]")];
  if (!rows.length || document.activeElement?.matches("[data-chart], .scroll")) return;
  event.preventDefault();
  const at = rows.indexOf(document.activeElement);
  const current = at < 0 ? rows.findIndex((row) => row.matches("[aria-current]")) : at;
  const next = rows[Math.max(0, Math.min(rows.length - 1, current + (event.key === "ArrowDown" ? 1 : -1)))];
  next.focus();
}
