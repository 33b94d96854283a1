// Keeps a page unmodified while it only shows the kernel's output, so that autosave does not write the file.
/** @import { NotebookPanel } from "@jupyterlab/notebook" */

export class Looking {
  /** A page that has saved keeps the file up to date with the output that follows. */
  hasSaved = false;

  /** @param {NotebookPanel} panel */
  constructor(panel) {
    this.model = panel.context.model;
  }

  /** Whether the user has neither changed nor saved the notebook in this page. */
  get isOnlyLooking() {
    return !this.hasSaved && !this.model.dirty;
  }

  /**
   * Change the output of cells. Only the synchronous part of `change` is covered, which no edit can interrupt.
   * @template T
   * @param {() => T} change
   */
  show(change) {
    const wasOnlyLooking = this.isOnlyLooking;
    const result = change();
    if (wasOnlyLooking) this.model.dirty = false;
    return result;
  }
}
