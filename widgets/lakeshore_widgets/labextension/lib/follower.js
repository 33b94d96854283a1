// Brings one notebook up to date whenever it connects to its kernel, and reports what the user saves.
/** @import { JupyterFrontEnd } from "@jupyterlab/application" */
/** @import { CodeCell } from "@jupyterlab/cells" */
/** @import { NotebookPanel } from "@jupyterlab/notebook" */
/** @import { Verdict } from "./placement.js" */
/** @import { Message, Missed, Run, SavedCell } from "./protocol" */
/** @import { Relay } from "./relay.js" */
/** @import { ShownRun } from "./shown.js" */
import { Insertion } from "./insertion.js";
import { Looking } from "./looking.js";
import { Notices } from "./notices.js";
import { fileTimeOf, LoadedFile, match, sourceOf } from "./placement.js";
import { isShell, runOf } from "./relay.js";
import { Replay } from "./replay.js";
import { ShellNotice } from "./shell.js";
import { codeCells, Shown } from "./shown.js";
import { Widgets } from "./widgets.js";

/** The kernel puts this where it has dropped output. See lakeshore/kernel/host/journal.py. */
const OMITTED = "lakeshore: some output is missing here";

export class Follower {
  /** @type {Relay | undefined} */
  #relay;
  /** @type {{dispose(): void} | undefined} */
  #recalling;
  /** @type {Widgets | undefined} */
  #widgets;
  /** @type {Parameters<Widgets["correct"]>[0]} */
  #widgetStates = {};
  /** @type {Map<string, Run>} The runs that a notification has named instead of showing them. */
  #named = new Map();
  /** @type {Record<string, SavedCell>} */
  #saving = {};

  /**
   * @param {JupyterFrontEnd} app
   * @param {NotebookPanel} panel
   * @param {{pause(): void, resume(): void}} panels They wait while the missed output is restored.
   */
  constructor(app, panel, panels) {
    this.panels = panels;
    this.app = app;
    this.panel = panel;
    this.file = new LoadedFile(panel);
    this.shown = new Shown(panel.content);
    this.looking = new Looking(panel);
    this.insertion = new Insertion(panel.content);
    this.shellNotice = new ShellNotice(panel);
  }

  /** @param {Relay} relay */
  connect(relay) {
    const { panel, shown } = this;
    if (!this.#relay) this.#watchDocument();
    this.#relay = relay;
    shown.seq = 0; // another kernel has another journal
    for (const cell of codeCells(panel.content)) {
      const future = cell.outputArea.future;
      if (future && !future.isDisposed) this.#noteTraffic(future.msg); // it was sent while the kernel started
    }
    relay.kernel.anyMessage.connect((_, { msg }) => this.#noteTraffic(msg), panel);
    relay.kernel.iopubMessage.connect((_, message) => this.looking.show(() => shown.note(message)), panel);
    relay.kernel.connectionStatusChanged.connect((_, status) => {
      if (status === "connected") this.recall();
      else shown.noteDisconnection();
    }, panel);
    this.recall();
  }

  /** @param {Message} message */
  #noteTraffic(message) {
    const { header, metadata, content } = message;
    this.shellNotice.noteMessage(message);
    if (header.msg_type === "input_request" || header.msg_type === "execute_reply")
      this.#removePrompts(runOf(message));
    const unplaced = this.#named.get(runOf(message));
    if (unplaced && header.msg_type === "error" && !this.shown.runs.has(unplaced.id)) {
      const notices = this.#newNotices();
      notices.note({ ...unplaced, error: content.ename }, undefined, "mention");
      notices.show();
    }
    if (header.msg_type === "execute_request" && metadata.cellId) {
      const run = this.shown.add(header.msg_id, metadata.cellId);
      // Only this page knows the place of a cell that the file may lack.
      const place = { ...this.shown.describe(run), seq: 0, is_discarded: false };
      if (!this.file.hasCell(run.cellId)) this.#report({ [run.cellId]: place });
    }
    if (header.msg_type === "comm_msg" && content.data?.method === "update_states") {
      this.#widgetStates = content.data.states;
      this.#widgets?.correct(this.#widgetStates);
    }
  }

  /**
   * Remove the prompts that another page has answered, which would keep this one from running cells.
   * @param {string} run
   */
  #removePrompts(run) {
    const outputs = this.shown.runs.get(run)?.cell?.outputArea.widgets ?? [];
    for (const prompt of outputs.filter((each) => each.hasClass("jp-OutputArea-stdin-item"))) {
      prompt.dispose();
      this.#relay?.kernel.removeInputGuard();
    }
  }

  #newNotices() {
    return new Notices(this.app, this.panel, (ids) => this.recall(ids));
  }

  #watchDocument() {
    const { panel } = this;
    const { model } = panel.context;
    panel.context.saveState.connect((_, state) => {
      if (state === "started") this.#beginSave();
      if (state === "completed") this.#endSave();
    }, panel);
    // Wait for the whole change, since a moved cell is removed and then added.
    let timer = 0;
    panel.content.model?.cells.changed.connect(() => {
      clearTimeout(timer);
      timer = window.setTimeout(() => this.#noteCells());
    }, panel);
    panel.disposed.connect(() => model.dirty && this.#discard((run) => run.isFinished));
  }

  /** React to cells that were deleted, moved, or reloaded from the file. */
  #noteCells() {
    if (this.panel.isDisposed) return;
    const isReloaded = !this.panel.context.model.dirty;
    this.#discard((run) => !run.cell || (isReloaded && !run.isAttached));
    const running = [...this.shown.runs.values()].filter((run) => !run.isFinished && run.gap === null);
    const detached = running.filter((run) => run.cell && !run.isAttached);
    for (const run of detached) run.gap = this.shown.seq;
    if (detached.length) this.recall();
  }

  #beginSave() {
    this.looking.hasSaved = true;
    const runs = [...this.shown.runs.values()].filter((run) => run.isFinished || run.isAttached || !run.cell);
    this.#saving = Object.fromEntries(runs.map((run) => [run.cellId, this.shown.describe(run)]));
  }

  #endSave() {
    const cells = { ...this.#saving };
    for (const cell of Object.values(cells)) {
      if (!cell.is_discarded) cell.file_time = fileTimeOf(this.panel);
    }
    for (const { id, status } of this.#named.values()) {
      if (status === "open" || this.shown.runs.has(id)) continue;
      cells[id] = {
        run: id,
        seq: this.shown.seq,
        is_finished: true,
        is_discarded: true,
        file_time: null,
        displays: [],
      };
    }
    this.#report(cells);
  }

  /**
   * Report unsaved runs that the user does not want, so that they do not replace what the file has.
   * @param {(run: ShownRun) => boolean} isUnwanted
   */
  #discard(isUnwanted) {
    /** @type {Record<string, SavedCell>} */
    const cells = {};
    for (const run of [...this.shown.runs.values()].filter(isUnwanted)) {
      if (run.savedSeq !== null || this.#saving[run.cellId]?.run === run.id) continue;
      cells[run.cellId] = { ...this.shown.describe(run), is_finished: false, is_discarded: true };
    }
    this.#report(cells);
  }

  /** @param {Record<string, SavedCell>} cells */
  #report(cells) {
    if (!this.#relay || this.#relay.kernel.isDisposed || Object.keys(cells).length === 0) return;
    this.#relay.send({ action: "saved", cells }).dispose();
  }

  /**
   * Get the missed output, and show it.
   * @param {string[]} chosen The runs that the user wants, whatever their cells show.
   */
  recall(chosen = []) {
    const relay = this.#relay;
    if (!relay?.isConnected) return;
    if (chosen.length) this.panel.context.model.dirty = true; // the user wants them in the file
    const { runs } = this.shown;
    const complete = [...runs.values()].filter((run) => run.gap === null);
    const gap = Math.max(0, ...[...runs.values()].map((run) => run.gap ?? 0));
    const shown = [
      ...complete.map((run) => [run.id, Number.MAX_SAFE_INTEGER]),
      ...chosen.map((id) => [id, 0]),
    ];
    const notices = this.#newNotices();
    this.#recalling?.dispose();
    this.panels.pause();
    this.#recalling = relay.recall(Object.fromEntries(shown), gap, async (missed) => {
      try {
        await this.#show(relay, missed, chosen, notices);
      } catch (error) {
        notices.noteFault(error);
      }
      notices.show(this.looking.isOnlyLooking);
      this.panels.resume();
    });
  }

  /**
   * @param {Relay} relay
   * @param {Missed} missed
   * @param {string[]} chosen
   * @param {Notices} notices
   */
  async #show(relay, missed, chosen, notices) {
    const widgets = new Widgets(relay, missed.messages);
    this.#widgets = widgets;
    widgets.correct(this.#widgetStates);
    await widgets.open(codeCells(this.panel.content), missed.live_from ?? Infinity, this.looking);

    const replay = new Replay(relay, this.shown, this.looking);
    const saved = new Map(missed.saved.map((cell) => [cell.run, cell]));
    const messages = new Map(missed.runs.map((run) => [run.id, /** @type {Message[]} */ ([])]));
    for (const message of widgets.others) messages.get(runOf(message))?.push(message);
    // A run whose code the user has added as a new cell belongs to that cell.
    const ids = new Set(codeCells(this.panel.content).map((cell) => cell.model.id));
    this.shellNotice.noteMissed(missed.runs);
    const ofCells = missed.runs.filter((run) => !isShell(run.page));
    const runs = ofCells.map((run) => {
      const cell = this.shown.runs.get(run.id)?.cellId ?? saved.get(run.id)?.cell;
      return { ...run, cell: cell && ids.has(cell) ? cell : run.cell };
    });
    for (const [run, cell] of match(runs, codeCells(this.panel.content))) {
      /** @type {Place} */
      const place = { run, cell, saved: saved.get(run.id), messages: messages.get(run.id) ?? [] };
      const isChosen = chosen.includes(run.id);
      if (isChosen && (!cell || sourceOf(cell) !== run.code)) {
        place.cell = this.insertion.add(run, cell, place.saved?.above);
        notices.goTo(place.cell.model.id);
      }
      const verdict = isChosen ? "replay" : this.#judge(place);
      notices.note(run, place.cell, verdict);
      await this.#apply(verdict, place, replay);
    }
    for (const run of chosen.flatMap((id) => this.#named.get(id) ?? [])) {
      // If its cell has run again since the offer, only its code is left.
      const cells = codeCells(this.panel.content);
      if (cells.some((cell) => sourceOf(cell) === run.code)) continue;
      const original = cells.find((cell) => cell.model.id === run.cell);
      notices.goTo(this.insertion.add(run, original, undefined).model.id);
    }
    await replay.play(widgets.others.splice(0));
    await widgets.resumeCapture();
  }

  /**
   * @param {Place} place
   * @returns {Verdict}
   */
  #judge({ run, cell, saved, messages }) {
    const shown = this.shown.runs.get(run.id);
    if (!shown) return this.#named.has(run.id) ? "leave" : this.file.judge(run, cell, saved, messages);
    if (shown.gap === null) return "leave";
    if (shown.isAttached) return "replay";
    if (!cell || cell.outputArea.future) return "leave";
    if (sourceOf(cell) !== run.code) return "offer";
    return cell.model.executionCount === null ? "replay" : "ask";
  }

  /**
   * @param {Verdict} verdict
   * @param {Place} place
   * @param {Replay} replay
   */
  async #apply(verdict, place, replay) {
    const { run, cell, saved } = place;
    if (verdict === "ask" || verdict === "offer" || verdict === "mention") {
      this.#named.set(run.id, run);
      this.shown.runs.delete(run.id);
    }
    if (verdict === "continue" && cell && saved) {
      const shown = this.shown.add(run.id, cell.model.id);
      shown.isFinished = true;
      shown.savedSeq = saved.seq;
      shown.displays = saved.displays;
    } else if (cell && verdict === "replay") {
      await replay.adopt(run, cell, this.#irreplaceable(place));
      if (sourceOf(cell) !== run.code)
        await replay.warn(run, "this output is from before the cell was edited.");
    }
  }

  /**
   * Return how much of a run its cell has, if the kernel has dropped a part of that.
   * @param {Place} place
   */
  #irreplaceable({ run, saved, messages }) {
    if (!messages.some(({ content }) => content.name === "stderr" && content.text.includes(OMITTED))) return;
    const shown = this.shown.runs.get(run.id);
    if (shown?.gap) return { seq: shown.gap, displays: shown.displays };
    return this.file.hasTime(saved?.file_time) ? saved : undefined;
  }
}

/** @typedef {{run: Run, cell?: CodeCell, saved?: SavedCell, messages: Message[]}} Place */
