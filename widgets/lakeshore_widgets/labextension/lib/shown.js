// Keeps track of the run that each cell shows, so that the relay can be told what a saved file has.
/** @import { CodeCell } from "@jupyterlab/cells" */
/** @import { Notebook } from "@jupyterlab/notebook" */
/** @import { Message, SavedCell } from "./protocol" */
import { runOf, seqOf } from "./relay.js";

export const OUTPUT_TYPES = ["stream", "display_data", "execute_result", "error"];
const MOST_ABOVE = 10;

/** @param {Notebook} notebook */
export function codeCells(notebook) {
  return /** @type {CodeCell[]} */ (notebook.widgets.filter((cell) => cell.model.type === "code"));
}

/** A run whose output is in a cell. */
export class ShownRun {
  isFinished = false;
  /** @type {number | null} The seq after which a broken connection may have lost some of its output. */
  gap = null;
  /** @type {SavedCell["displays"]} */
  displays = [];
  /** @type {number | null} The seq up to which its output comes from the file. It then has no future. */
  savedSeq = null;
  /** @type {CodeCell | undefined} */
  #cell;

  /**
   * @param {Notebook} notebook
   * @param {string} id
   * @param {string} cellId
   */
  constructor(notebook, id, cellId) {
    this.notebook = notebook;
    this.id = id;
    this.cellId = cellId;
    const ids = notebook.widgets.map((cell) => cell.model.id);
    const index = ids.indexOf(cellId);
    this.above = index < 0 ? undefined : ids.slice(0, index).reverse().slice(0, MOST_ABOVE);
  }

  /** Its cell, unless that is deleted. Moving a cell replaces its widget. */
  get cell() {
    if (!this.#cell || this.#cell.isDisposed) {
      this.#cell = codeCells(this.notebook).find((cell) => cell.model.id === this.cellId);
    }
    return this.#cell;
  }

  /** Whether its cell still gets its output, which ends if the cell runs again or is reloaded from the file. */
  get isAttached() {
    const request = this.cell?.outputArea.future?.msg.header.msg_id;
    return this.cell !== undefined && request === (this.savedSeq === null ? this.id : undefined);
  }

  /**
   * Take note of one of its messages, which JupyterLab has just handled.
   * @param {Message} message
   */
  note(message) {
    const outputs = this.cell?.model.outputs;
    if (!outputs || !this.isAttached) return;
    const { content, header } = message;
    if (this.savedSeq !== null && seqOf(message) > this.savedSeq) {
      // A thread can go on printing after its cell has finished.
      if (OUTPUT_TYPES.includes(header.msg_type)) outputs.add({ ...content, output_type: header.msg_type });
      if (header.msg_type === "clear_output") outputs.clear(content.wait);
    }
    if (content.execution_state === "idle") this.isFinished = true;
    if (header.msg_type !== "display_data" || outputs.length === 0) return;
    const last = outputs.length - 1;
    const isCapturedByWidget = outputs.get(last).data["text/plain"] !== content.data["text/plain"];
    if (isCapturedByWidget) return;
    this.displays = this.displays.filter(([, index]) => index < last);
    if (content.transient?.display_id) this.displays.push([content.transient.display_id, last]);
  }

  /**
   * Apply an update from any cell to the displays that come from the file.
   * @param {Message} message
   */
  updateDisplay(message) {
    if (this.savedSeq === null || seqOf(message) <= this.savedSeq) return;
    for (const [id, index] of this.displays) {
      if (id !== message.content.transient.display_id || !this.isAttached) continue;
      const outputs = this.cell?.model.outputs;
      if (outputs?.get(index)?.type !== "display_data") continue;
      outputs.set(index, { ...message.content, output_type: "display_data" });
    }
  }
}

export class Shown {
  /** @type {Map<string, ShownRun>} */
  runs = new Map();
  /** The seq of the last message that the page has handled. */
  seq = 0;

  /** @param {Notebook} notebook */
  constructor(notebook) {
    this.notebook = notebook;
  }

  /**
   * @param {string} id
   * @param {string} cellId
   */
  add(id, cellId) {
    for (const earlier of this.runs.values()) {
      if (earlier.cellId === cellId) this.runs.delete(earlier.id);
    }
    const run = new ShownRun(this.notebook, id, cellId);
    this.runs.set(id, run);
    return run;
  }

  /** @param {Message} message */
  note(message) {
    this.seq = Math.max(this.seq, seqOf(message));
    if (message.content.transient?.display_id) this.runs.forEach((run) => run.updateDisplay(message));
    this.runs.get(runOf(message))?.note(message);
  }

  noteDisconnection() {
    for (const run of this.runs.values()) {
      if (!run.isFinished) run.gap ??= this.seq;
    }
  }

  /**
   * Describe a run as a file would have it now.
   * @param {ShownRun} run
   * @returns {SavedCell}
   */
  describe(run) {
    return {
      run: run.id,
      cell: run.cellId,
      above: run.above,
      seq: run.gap ?? this.seq,
      is_finished: run.isFinished && run.gap === null,
      is_discarded: !run.isAttached,
      file_time: null,
      displays: [...run.displays],
    };
  }
}
