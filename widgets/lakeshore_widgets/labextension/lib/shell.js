// Tells the user about the code that `lakeshore kernel run` has run. That code belongs to none of the cells.
/** @import { NotebookPanel } from "@jupyterlab/notebook" */
/** @import { Message, Run } from "./protocol" */
import { isShell, runOf } from "./relay.js";
import { apputils } from "./shared.js";

const MOST_CHARACTERS = 30;

/** One notification for each notebook, since a coding agent may run hundreds of cells. */
export class ShellNotice {
  /** @type {Map<string, {code: string, count: number | null}>} */
  #runs = new Map();
  #notification = "";

  /** @param {NotebookPanel} panel */
  constructor(panel) {
    this.panel = panel;
  }

  /** @param {Message} message A live message of the kernel. */
  noteMessage(message) {
    if (!isShell(message.parent_header.session)) return;
    const { header, content } = message;
    if (header.msg_type === "execute_input") {
      this.#runs.set(runOf(message), { code: content.code, count: content.execution_count });
      this.#show(runOf(message));
    }
    if (header.msg_type === "error") this.#show(runOf(message), content.ename);
  }

  /** @param {Run[]} runs All runs in their order. Those before the notebook's last one are no news. */
  noteMissed(runs) {
    const first = runs.map((run) => isShell(run.page)).lastIndexOf(false) + 1;
    const missed = runs.slice(first).filter((run) => (run.count || run.error) && !this.#runs.has(run.id));
    for (const run of missed) this.#runs.set(run.id, run);
    const last = missed.at(-1);
    if (last) this.#show(last.id, last.error?.split(":")[0]);
  }

  /**
   * @param {string} id
   * @param {string} [error]
   */
  #show(id, error) {
    if (this.panel.isDisposed) return;
    const run = this.#runs.get(id);
    const line = run?.code.trim().split("\n")[0] ?? "";
    const code = line.length > MOST_CHARACTERS ? `${line.slice(0, MOST_CHARACTERS)}…` : line;
    const cell = run ? `[${run.count ?? " "}] ${code}` : "a cell";
    const end = error ? `, which failed with ${error}` : "";
    const message = `${this.panel.title.label}: a shell has run ${cell}${end}. See %lakeshore kernel output.`;
    const type = error ? "warning" : "info";
    const { Notification } = apputils;
    if (!Notification.update({ id: this.#notification, message, type })) {
      this.#notification = Notification.emit(message, type, { autoClose: false });
    }
  }
}
