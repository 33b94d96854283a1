// Decides which cell a run belongs to, and whether it may replace what that cell shows. This changes nothing.
/** @import { CodeCell, ICodeCellModel } from "@jupyterlab/cells" */
/** @import { NotebookPanel } from "@jupyterlab/notebook" */
/** @import { Message, Run, SavedCell } from "./protocol" */
import { seqOf } from "./relay.js";
import { codeCells } from "./shown.js";

/**
 * - "replay": the cell gets the run's output.
 * - "continue": the file has the finished run, so the cell gets only what has followed.
 * - "ask": the cell has other output, which may be newer.
 * - "offer": the notebook lacks the run's code, which the user may want as a new cell, or may have discarded.
 * - "mention": the notebook has no cell for it, and should not get one.
 * @typedef {"replay" | "continue" | "ask" | "offer" | "mention" | "leave"} Verdict
 */

/** @param {CodeCell} cell */
export const sourceOf = (cell) => cell.model.sharedModel.getSource();

/** @param {NotebookPanel} panel */
export const fileTimeOf = (panel) => Date.parse(panel.context.contentsModel?.last_modified ?? "") / 1000;

/** The notebook as the page has loaded it. */
export class LoadedFile {
  /** @type {Map<string, {count: number | null, nOutputs: number}>} */
  #cells = new Map();
  #time;

  /** @param {NotebookPanel} panel */
  constructor(panel) {
    this.#time = fileTimeOf(panel);
    for (const cell of codeCells(panel.content)) {
      const { id, executionCount, outputs } = cell.model;
      this.#cells.set(id, { count: executionCount, nOutputs: outputs.length });
    }
  }

  /**
   * Return whether this is the version of the file with a time. JavaScript keeps only its milliseconds.
   * @param {number | null | undefined} time
   */
  hasTime(time) {
    return typeof time === "number" && Math.abs(time - this.#time) < 0.0011;
  }

  /** @param {string | null} id */
  hasCell(id) {
    return this.#cells.has(id ?? "");
  }

  /**
   * @param {Run} run
   * @param {CodeCell | undefined} cell
   * @param {SavedCell | undefined} saved
   * @param {Message[]} messages
   * @returns {Verdict}
   */
  judge(run, cell, saved, messages) {
    if (!cell) {
      const end = messages.find((message) => message.content.execution_state === "idle");
      if (saved && (saved.is_finished || (end && seqOf(end) <= saved.seq))) return "leave";
      const isUnsaved = run.is_of_notebook && !this.hasCell(run.cell) && !saved?.is_discarded;
      return isUnsaved && run.status !== "aborted" ? "offer" : "mention";
    }
    const loaded = this.#cells.get(cell.model.id);
    const { executionCount: count, outputs } = cell.model;
    const isAsLoaded =
      !cell.outputArea.future && loaded?.count === count && loaded.nOutputs === outputs.length;
    if (!isAsLoaded) return "leave";
    if (saved?.is_finished) return this.hasTime(saved.file_time) ? "continue" : "leave";
    if (this.hasTime(saved?.file_time)) return "replay"; // the file has the beginning of this very run
    if (sourceOf(cell) !== run.code) return run.status === "aborted" ? "leave" : "offer";
    if (this.hasTime(run.file_time) && !saved?.is_discarded) return "replay";

    // Something else has written the file. A cell that was saved before its end has no count.
    if (isPartOf(cell.model, messages)) {
      const hasError = outputs.toJSON().some((output) => output.output_type === "error");
      if (count === null) return "replay";
      if (count === run.count && run.status === (hasError ? "error" : "ok")) return "leave";
    }
    return run.status === "aborted" ? "leave" : "ask";
  }
}

/**
 * Return whether the complete printed lines, the result and the error of a cell are all among some messages.
 * @param {ICodeCellModel} model
 * @param {Message[]} messages
 */
function isPartOf(model, messages) {
  const known = new Set(linesOf(messages.map((message) => message.content)));
  return linesOf(model.outputs.toJSON()).every((line) => known.has(line));
}

/** @param {Message["content"][]} outputs */
function linesOf(outputs) {
  const printed = outputs.filter((each) => each.name === "stdout").flatMap((each) => each.text);
  const results = outputs.filter((each) => each.data && "execution_count" in each);
  return [
    ...printed
      .join("")
      .split(/[\r\n]/)
      .slice(0, -1),
    ...results.map((each) => String(each.data["text/plain"])),
    ...outputs.filter((each) => each.ename).map((each) => `${each.ename}: ${each.evalue}`),
  ];
}

/**
 * Find the cell of each run. Files before nbformat 4.5 have no ids, and VS Code does not send them.
 * @param {Run[]} runs
 * @param {CodeCell[]} cells
 * @returns {Map<Run, CodeCell | undefined>} It lacks the runs whose cells have run again under another id.
 */
export function match(runs, cells) {
  const byId = new Map(cells.map((cell) => [cell.model.id, cell]));
  const pagesWithIds = new Set(runs.filter((run) => byId.has(run.cell ?? "")).map((run) => run.page));
  const free = new Set(cells);
  /** @type {[Run, CodeCell | undefined][]} */
  const pairs = [];
  for (const run of [...runs].reverse()) {
    const withId = byId.get(run.cell ?? "");
    let candidates = withId ? [withId] : [];
    const isRenumbered =
      withId && /^(cell-?)?\d{1,4}$/.test(withId.model.id) && sourceOf(withId) !== run.code;
    if (isRenumbered || !pagesWithIds.has(run.page)) {
      candidates = [...candidates, ...cells.filter((cell) => sourceOf(cell) === run.code)];
    }
    const cell = candidates.filter((each) => free.has(each)).at(-1);
    if (cell) free.delete(cell);
    if (cell || candidates.length === 0) pairs.push([run, cell]);
  }
  return new Map(pairs.reverse());
}
