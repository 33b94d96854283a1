// Puts stored output into cells. The page adopts each request under its original id, so JupyterLab's own code
// shows the stored messages, and all later ones.
/** @import { CodeCell } from "@jupyterlab/cells" */
/** @import { Looking } from "./looking.js" */
/** @import { Message, Run } from "./protocol" */
/** @import { Relay } from "./relay.js" */
/** @import { Shown, ShownRun } from "./shown.js" */
import { sourceOf } from "./placement.js";
import { newMessage, runOf, seqOf } from "./relay.js";
import { OUTPUT_TYPES } from "./shown.js";

const REPLAYED_TYPES = [...OUTPUT_TYPES, "update_display_data", "clear_output", "execute_reply"];
const LONGEST_BLOCK_MS = 1000;

export class Replay {
  /** @type {Map<string, {run: Run, after: number}>} */
  #adopted = new Map();

  /**
   * @param {Relay} relay
   * @param {Shown} shown
   * @param {Looking} looking
   */
  constructor(relay, shown, looking) {
    this.relay = relay;
    this.shown = shown;
    this.looking = looking;
  }

  /**
   * Make a cell show a run.
   * @param {Run} run
   * @param {CodeCell} cell
   * @param {{seq: number, displays: ShownRun["displays"]}} [kept] Its output so far, if that must stay.
   */
  async adopt(run, cell, kept) {
    const outputs = kept ? cell.model.outputs.toJSON() : [];
    this.looking.show(() => this.#attach(run, cell, kept));
    for (const [index, output] of outputs.entries()) {
      const transient = { display_id: kept?.displays.find((display) => display[1] === index)?.[0] };
      await this.relay.inject(newMessage(output.output_type, { ...output, transient }, run.id));
    }
  }

  /**
   * Empty a cell, and send the messages of a run to it.
   * @param {Run} run
   * @param {CodeCell} cell
   * @param {{seq: number}} [kept]
   */
  #attach(run, cell, kept) {
    const { model, outputArea } = cell;
    const isTrusted = model.trusted || !kept;
    outputArea.future?.dispose(); // it may have the same id
    // Clearing even an empty cell makes the browser lay the page out again.
    if (model.outputs.length || model.executionCount) {
      model.sharedModel.transact(() => model.clearExecution(), false);
    }
    model.trusted = isTrusted;
    const future = this.relay.send({ action: "adopt" }, run.id);
    outputArea.future = future;
    const { onIOPub, onReply } = future; // the output area has just set them
    future.onIOPub = (message) => this.looking.show(() => onIOPub(message));
    future.onReply = (message) => this.looking.show(() => onReply(message));
    const shownRun = this.shown.add(run.id, model.id);
    this.#adopted.set(run.id, { run, after: kept?.seq ?? -Infinity });
    if (run.status === "open") setRunning(cell, true);
    if (sourceOf(cell) !== run.code) Reflect.set(model, "isDirty", true);

    let count = run.count;
    future.registerMessageHook((/** @type {Message} */ message) => {
      if (message.header.msg_type === "execute_input") count = message.content.execution_count;
      return true;
    });
    const finish = () => {
      const present = shownRun.cell;
      if (!present || (present.outputArea.future ?? future) !== future) return;
      present.model.sharedModel.transact(() => (present.model.executionCount = count), false);
      setRunning(present, false);
    };
    future.done.catch(() => (count = null)).then(() => this.looking.show(finish));
  }

  /**
   * @param {Run} run
   * @param {string} text
   */
  warn(run, text) {
    return this.relay.inject(newMessage("stream", { name: "stderr", text: `lakeshore: ${text}\n` }, run.id));
  }

  /**
   * Show the messages in their cells, and end the runs that have finished.
   * @param {Message[]} messages
   */
  async play(messages) {
    const displays = new Set();
    let pausedAt = performance.now();
    for (const message of messages.filter((each) => REPLAYED_TYPES.includes(each.header.msg_type))) {
      const display = message.content.transient?.display_id;
      const isWanted = seqOf(message) > (this.#adopted.get(runOf(message))?.after ?? Infinity);
      if (isWanted && display) displays.add(display);
      if (isWanted || displays.has(display)) await this.relay.inject(message);
      else if (!this.#adopted.has(runOf(message))) this.shown.note(message);
      if (performance.now() > pausedAt + LONGEST_BLOCK_MS && !document.hidden) {
        await new Promise((resolve) => setTimeout(resolve)); // the user may want to interrupt the kernel
        pausedAt = performance.now();
      }
    }
    const idle = new Set(messages.filter((each) => each.content.execution_state === "idle").map(runOf));
    for (const { run } of this.#adopted.values()) {
      if (run.status === "lost") await this.warn(run, "the kernel no longer knows how this cell ended.");
      if (run.status !== "open" || idle.has(run.id)) {
        await this.relay.inject(newMessage("status", { execution_state: "idle" }, run.id));
      }
    }
  }
}

/**
 * Show or remove `[*]`. Cells have an execution state since JupyterLab 4.3.
 * @param {CodeCell} cell
 * @param {boolean} isRunning
 */
function setRunning(cell, isRunning) {
  if (cell.model.executionState) cell.model.executionState = isRunning ? "running" : "idle";
  else cell.setPrompt(isRunning ? "*" : `${cell.model.executionCount ?? ""}`);
}
