// The hover cursor of charts. It reads its values from the table below the chart.

/** Prepare the charts within *root*. */
export function initCharts(root) {
  for (const chart of root.querySelectorAll("[data-chart]")) initChart(chart);
}

function initChart(chart) {
  const plot = chart.querySelector(".plot"), rows = [...chart.parentElement.querySelectorAll(".as-table tbody tr")];
  const names = [...chart.parentElement.querySelectorAll(".as-table thead th")].map((cell) => cell.textContent);
  if (rows.length < 2) return;
  const line = document.createElementNS("http://www.w3.org/2000/svg", "line");
  const tooltip = document.createElement("div");
  let at = rows.length - 1;
  line.setAttribute("class", "cursor");
  line.setAttribute("y2", "100%");
  tooltip.className = "tooltip";
  tooltip.setAttribute("role", "status");
  tooltip.hidden = true;
  chart.append(tooltip);

  function show(index) {
    at = Math.max(0, Math.min(rows.length - 1, index));
    const fraction = at / (rows.length - 1), cells = [...rows[at].cells].map((cell) => cell.textContent);
    line.setAttribute("x1", `${fraction * 100}%`);
    line.setAttribute("x2", `${fraction * 100}%`);
    plot.append(line);
    tooltip.replaceChildren(...cells.flatMap((text, column) => {
      if (!text) return [];  // no annotation for this step
      const row = document.createElement("div");
      row.textContent = column ? `${names[column]} ${text}` : text;
      return [row];
    }));
    tooltip.hidden = false;
    const x = plot.getBoundingClientRect().left - chart.getBoundingClientRect().left + fraction * plot.clientWidth;
    tooltip.style.left = `${fraction > 0.6 ? x - tooltip.offsetWidth - 8 : x + 8}px`;
  }

  function hide() {
    line.remove();
    tooltip.hidden = true;
  }

  chart.addEventListener("pointermove", (event) => {
    const box = plot.getBoundingClientRect();
    show(Math.round((event.clientX - box.left) / box.width * (rows.length - 1)));
  });
  chart.addEventListener("pointerleave", hide);
  chart.addEventListener("blur", hide);
  chart.addEventListener("keydown", (event) => {
    const step = { ArrowLeft: -1, ArrowRight: 1, PageUp: -10, PageDown: 10, Home: -rows.length, End: rows.length }[event.key];
    if (step === undefined) return;
    event.preventDefault();
    show(tooltip.hidden ? rows.length - 1 : at + step);
  });
}
