// Remembers the jobs that are selected for a comparison while the tables refresh, and across searches.

const MOST = 200;                                          // their ids must fit in a URL
const chosen = new Set();
let namespace = null;

export function chosenIds() { return [...chosen].sort(); }

function boxes() { return [...document.querySelectorAll("td.pick input")]; }

// Makes the checkboxes and the bar with the "Compare" button match the selection.
export function restoreChoice() {
  const bar = document.getElementById("choice"), all = document.getElementById("pick");
  if (!bar) return;
  if (bar.dataset.ns !== namespace) { chosen.clear(); namespace = bar.dataset.ns; }
  for (const box of boxes()) box.checked = chosen.has(box.value);
  all.checked = boxes().every((box) => box.checked);
  all.indeterminate = !all.checked && boxes().some((box) => box.checked);
  bar.hidden = !chosen.size;
  const more = chosen.size === 1 ? "; select another to compare" : chosen.size === MOST ? ", the most that can be compared" : "";
  document.getElementById("chosen").textContent = `${chosen.size} selected${more}`;
  document.getElementById("compare").disabled = chosen.size < 2;
}

document.addEventListener("change", ({ target }) => {
  if (!target.matches(".pick input")) return;
  for (const box of target.id === "pick" ? boxes() : [target]) {
    if (!target.checked) chosen.delete(box.value);
    else if (chosen.size < MOST) chosen.add(box.value);
  }
  restoreChoice();
});

export function clearChoice() { chosen.clear(); restoreChoice(); }

document.addEventListener("click", ({ target }) => {
  if (target.id === "unpick") { clearChoice(); document.getElementById("pick").focus({ preventScroll: true }); }
});
