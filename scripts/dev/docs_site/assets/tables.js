// Show a table that is too wide for the window as a list of records, one per row. site.css does the layout.
"use strict";

{
  const article = document.querySelector("article");
  const tables = [...article.querySelectorAll("table")];
  const PROSE_CHARS = 60;

  for (const table of tables) {
    const headings = [...table.rows[0].cells].map((cell) => cell.textContent);
    for (const cell of table.querySelectorAll("td")) {
      cell.dataset.heading = headings[cell.cellIndex];
      cell.toggleAttribute("data-prose", cell.textContent.length > PROSE_CHARS);
    }
  }

  let fittedWidth;
  function fitTables() {
    if (article.clientWidth === fittedWidth) return;
    fittedWidth = article.clientWidth;
    for (const table of tables) table.removeAttribute("data-stacked");
    const wideTables = tables.filter((table) => table.scrollWidth > fittedWidth);
    for (const table of wideTables) table.setAttribute("data-stacked", "");
  }

  fitTables();
  addEventListener("resize", fitTables);
}
