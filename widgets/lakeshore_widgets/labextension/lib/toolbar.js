// The item in the notebook's toolbar that says whether the work is safe.
/** @import { NotebookPanel } from "@jupyterlab/notebook" */
/** @import { Saving, State } from "./protocol" */
/** @import { Relay } from "./relay.js" */
import { cellsText } from "./notices.js";
import { lumino } from "./shared.js";

const POLL_MS = 1000;
const MOST_UNANSWERED = 5;
// Only the verdict takes room. The rest lies over the toolbar's spacer, so it never displaces the kernel's name.
const ITEM_STYLE = `position: relative; overflow: visible; align-items: center; min-width: 8.5em;
  white-space: pre; font-size: var(--jp-ui-font-size1)`;
const FACTS_STYLE = "position: absolute; right: 100%; overflow: hidden; text-overflow: ellipsis";
const DOT_STYLE = "width: 8px; height: 8px; margin-right: 5px; border-radius: 50%";

/** @typedef {{text: string, details: string[], isWarning?: boolean}} Part */

/**
 * Keep an item up to date until the notebook closes or changes its kernel.
 * @param {NotebookPanel} panel
 * @param {Relay} relay
 * @param {() => void} onSwitch Called when the relay has switched to another kernel.
 */
export function showState(panel, relay, onSwitch) {
  const item = new lumino.Widget();
  item.addClass("lakeshore-state");
  item.node.style.cssText = ITEM_STYLE;
  const [facts, dot, verdict] = [FACTS_STYLE, DOT_STYLE, ""].map((style) => {
    const span = item.node.appendChild(document.createElement("span"));
    span.style.cssText = style;
    return span;
  });
  /** @type {State | undefined} */
  let state;
  /** @type {{dispose(): void} | undefined} */
  let pending;
  let nUnanswered = 0;
  let isInserted = false;

  /** @param {State} next */
  function draw(next) {
    const known = next.saving ? [hostPart(next), savePart(next.saving)] : [hostPart(next)];
    const closing = closingPart(next);
    const parts = [...known, closing];
    facts.style.maxWidth = `${panel.toolbar.node.querySelector(".jp-Toolbar-spacer")?.clientWidth ?? 0}px`;
    facts.textContent = known.map((part) => `${part.text} · `).join("");
    verdict.textContent = closing.text;
    item.node.title = parts.flatMap((part) => part.details).join("\n");
    dot.style.background = `var(--jp-${parts.some((part) => part.isWarning) ? "warn" : "success"}-color1)`;
    isInserted ||=
      panel.toolbar.insertAfter("spacer", "lakeshore", item) || panel.toolbar.addItem("lakeshore", item);
  }

  // Unlike a broadcast, a reply does not count as activity, so a server can still cull the idle kernel.
  function poll() {
    if (document.hidden) return;
    nUnanswered += 1;
    if (state && (!relay.isConnected || nUnanswered > MOST_UNANSWERED))
      draw({ ...state, is_connected: false });
    if (!relay.isConnected) return;
    if (nUnanswered % MOST_UNANSWERED !== 1) return;
    pending?.dispose();
    const future = relay.send({ action: "state" });
    pending = future;
    future.onReply = (/** @type {{content: State}} */ { content }) => {
      if (state && state.kernel !== content.kernel) onSwitch();
      nUnanswered = 0;
      state = content;
      draw(content);
    };
  }

  const timer = setInterval(poll, POLL_MS);
  relay.kernel.anyMessage.connect((_, { msg }) => {
    const isCell = msg.header.msg_type === "execute_request" && msg.metadata.cellId;
    if (!state || state.is_sending || !isCell) return;
    state.is_sending = true;
    draw(state);
  }, item);
  for (const owner of [panel, relay.kernel]) owner.disposed.connect(() => item.dispose(), item);
  item.disposed.connect(() => clearInterval(timer));
  poll();
}

/** @type {(state: State) => Part} */
function hostPart({ host, is_on_hub, is_connected, is_running, n_cells }) {
  const name = host ?? (is_on_hub ? "your hub server" : "this machine");
  if (!is_connected) return { text: name, details: [] };
  const stopped = n_cells
    ? `The kernel is waiting to start on ${name}.`
    : `The next cell starts the kernel on ${name}.`;
  return { text: name, details: [is_running ? `The kernel runs on ${name}.` : stopped] };
}

/** @type {(saving: Saving) => Part} */
function savePart({ saved_at, missing, n_unsaved, lacks_running_cell, failure }) {
  const details = failure ? [`The kernel is not being saved: ${failure}`] : [];
  if (saved_at === null)
    return { text: failure ? "cannot save" : "variables not saved yet", details, isWarning: !!failure };

  const time = new Date(saved_at * 1000);
  const isToday = time.toDateString() === new Date().toDateString();
  let text = `variables saved ${time.toLocaleString([], { dateStyle: isToday ? undefined : "short", timeStyle: "short" })}`;
  details.push(`Its variables were last saved on ${time.toLocaleString()}.`);
  const names = Object.keys(missing);
  const nCells = n_unsaved + Number(lacks_running_cell);
  if (names.length === 1 && names[0].length <= 20) text += ` without ${names[0]}`;
  else if (names.length) text += ` without ${names.length} ${names.length === 1 ? "item" : "items"}`;
  if (failure) text += ", now failing";
  else if (nCells) text += `, ${cellsText(nCells)} behind`;
  details.push(...names.map((name) => `The save lacks ${name}: ${missing[name]}`));
  if (n_unsaved) details.push(`The save lacks the effects of the last ${cellsText(n_unsaved)}.`);
  if (lacks_running_cell) details.push("The running cell has no snapshot yet.");
  return { text, details, isWarning: names.length > 0 || !!failure };
}

/** @type {(state: State) => Part} */
function closingPart(state) {
  /** @type {(text: string, detail: string) => Part} */
  const warning = (text, detail) => ({ text, details: [detail], isWarning: true });
  if (!state.is_connected) {
    return warning(
      "not connected",
      "Cells that the kernel already has keep running. To log in again, run any cell.",
    );
  }
  if (state.is_asking)
    return warning("waiting for input", "A cell cannot continue until you answer its prompt.");
  if (state.host === null && state.is_on_hub) return closingOnHub(state);
  if (state.host === null && (state.n_cells || state.is_sending)) {
    return {
      text: "keep awake",
      details: ["You can close this page, but the cells pause while the machine sleeps."],
    };
  }
  if (state.is_sending) return warning("keep open", "Cells or files are still being sent to the host.");
  if (state.n_cells && !state.is_running && !state.has_job) {
    return warning("keep open", "The kernel's job has not been submitted yet.");
  }
  const details = ["You can close this page and the laptop."];
  if (state.n_cells)
    details.push("The cells continue. One that needs a file which was not sent waits for your return.");
  return { text: "safe to close", details };
}

/**
 * The laptop does not matter to a kernel on a hub, but the hub may stop the server once that is idle.
 * @type {(state: State) => Part}
 */
function closingOnHub({ saving }) {
  const details = ["You can close this page and the laptop. Cells continue while your server runs."];
  if (saving && (saving.failure || Object.keys(saving.missing).length)) {
    details.push("If the hub stops your server, as it may when that is idle, what is not saved is lost.");
    return { text: "not all saved", details, isWarning: true };
  }
  details.push("If the hub stops your server, the kernel returns from its last save when you come back.");
  return { text: "safe to close", details };
}
