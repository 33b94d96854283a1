// Tells the user what a look at the visible cells might not reveal.
/** @import { JupyterFrontEnd } from "@jupyterlab/application" */
/** @import { Notification } from "@jupyterlab/apputils" */
/** @import { CodeCell } from "@jupyterlab/cells" */
/** @import { NotebookPanel } from "@jupyterlab/notebook" */
/** @import { Verdict } from "./placement.js" */
/** @import { Run } from "./protocol" */
import { apputils } from "./shared.js";

/** @param {number} count */
export const cellsText = (count) => (count === 1 ? "1 cell" : `${count} cells`);

/** The notifications about one replay. JupyterLab shows at most 140 characters of each, as plain text. */
export class Notices {
  /** @type {{run: Run, cellId?: string} | undefined} */
  #failed;
  /** @type {string[]} */
  #conflicts = [];
  /** @type {string[]} */
  #offered = [];
  #nReplayed = 0;

  /**
   * @param {JupyterFrontEnd} app
   * @param {NotebookPanel} panel
   * @param {(runs: string[]) => void} bringIn Shows runs that the user has chosen.
   */
  constructor(app, panel, bringIn) {
    this.app = app;
    this.panel = panel;
    this.bringIn = bringIn;
  }

  /**
   * Take note of a verdict, before it is applied.
   * @param {Run} run
   * @param {CodeCell | undefined} cell
   * @param {Verdict} verdict
   */
  note(run, cell, verdict) {
    if (verdict === "leave" || verdict === "continue") return;
    if (run.error) this.#failed = { run, cellId: verdict === "replay" ? cell?.model.id : undefined };
    if (verdict === "ask") this.#conflicts.push(run.id);
    if (verdict === "offer") this.#offered.push(run.id);
    if (verdict === "replay") this.#nReplayed += 1;
  }

  /** @param {unknown} error */
  noteFault(error) {
    console.error(error);
    this.#notify("error", "missed output could not be shown. To see it, run %lakeshore kernel output.");
  }

  /** @param {boolean} isOnlyLooking Whether autosave will leave the file as it is. */
  show(isOnlyLooking = false) {
    if (this.#nReplayed && isOnlyLooking) {
      const action = { label: "Save", callback: () => void this.panel.context.save() };
      this.#notify("info", `the output of ${cellsText(this.#nReplayed)} is newer than the file.`, action);
    }
    if (this.#offered.length) {
      const label = this.#offered.length === 1 ? "Add as a new cell" : "Add as new cells";
      const action = { label, callback: () => this.bringIn(this.#offered) };
      this.#notify(
        "warning",
        `the kernel has run unsaved code in ${cellsText(this.#offered.length)}.`,
        action,
      );
    }
    if (this.#conflicts.length) {
      const action = { label: "Show the kernel's output", callback: () => this.bringIn(this.#conflicts) };
      this.#notify(
        "warning",
        `the kernel has other output for ${cellsText(this.#conflicts.length)}.`,
        action,
      );
    }
    if (!this.#failed) return;
    const { run, cellId } = this.#failed;
    const text = `cell [${run.count ?? " "}] has failed with ${run.error?.split(":")[0]}.`;
    if (cellId === undefined) this.#notify("error", `${text} To see it, run %lakeshore kernel output.`);
    else this.#notify("error", text, { label: "Go to the cell", callback: () => this.goTo(cellId) });
  }

  /** @param {string} cellId */
  goTo(cellId) {
    if (this.panel.isDisposed) return;
    const notebook = this.panel.content;
    const index = notebook.widgets.findIndex((cell) => cell.model.id === cellId);
    this.app.shell.activateById(this.panel.id);
    notebook.activeCellIndex = index;
    void notebook.scrollToItem(index);
  }

  /**
   * @param {Notification.TypeOptions} type
   * @param {string} text
   * @param {Notification.IAction[]} actions
   */
  #notify(type, text, ...actions) {
    if (this.panel.isDisposed) return;
    apputils.Notification.emit(`${this.panel.title.label}: ${text}`, type, { autoClose: false, actions });
  }
}
