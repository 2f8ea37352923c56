// Replaces page fragments with freshly rendered ones from the server.

// This Trusted Types policy is the only way to insert markup, and only receives whole pages from this server.
const policy = window.trustedTypes?.createPolicy("fragments", { createHTML: (html) => html }) ?? { createHTML: (html) => html };
const listeners = [];

/** Call *prepare* with each fragment that is inserted. */
export const onFragmentInserted = (prepare) => listeners.push(prepare);

/** Fetch a page, with POST if *body* is given, and replace the fragments that changed. */
export async function refresh(url = location.href, body = undefined) {
  const response = await fetch(url, { method: body ? "POST" : "GET", body, headers: { Accept: "text/html" } });
  if (response.redirected && new URL(response.url).pathname !== new URL(url, location).pathname) location.reload();
  if (!response.ok && response.status !== 422) return;
  const page = new DOMParser().parseFromString(policy.createHTML(await response.text()), "text/html");
  for (const fresh of page.querySelectorAll("[data-part]")) {
    const old = document.querySelector(`[data-part="${CSS.escape(fresh.dataset.part)}"]`);
    if (old && !isInUse(old) && old.outerHTML !== fresh.outerHTML) replaceFragment(old, fresh);
  }
}

// Keep a fragment in which the user is reading, typing or selecting text.
function isInUse(part) {
  const selection = getSelection();
  return part.contains(document.activeElement) || part.querySelector("details[open], .tooltip:not([hidden])") !== null
    || (!selection.isCollapsed && part.contains(selection.anchorNode));
}

function replaceFragment(old, fresh) {
  const heading = fresh.querySelector("h1"), before = old.querySelector("h1");
  if (heading && before && heading.textContent !== before.textContent) {
    document.querySelector("[data-announce]").textContent = heading.textContent;
  }
  const added = document.adoptNode(fresh);
  old.replaceWith(added);
  for (const prepare of listeners) prepare(added);
}
