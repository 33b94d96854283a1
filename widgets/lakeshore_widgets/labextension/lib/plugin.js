// Keeps the panels of each notebook up to date. A notebook that uses a lakeshore kernel also gets its missed
// output and its item in the toolbar.
/** @import { JupyterFrontEnd, JupyterFrontEndPlugin } from "@jupyterlab/application" */
/** @import { NotebookPanel } from "@jupyterlab/notebook" */
/** @import { SharedModules } from "./protocol" */
import { Follower } from "./follower.js";
import { Panels } from "./panels.js";
import { KIND, Relay } from "./relay.js";
import { loadShared } from "./shared.js";
import { showState } from "./toolbar.js";

/**
 * @param {SharedModules} shared
 * @returns {Promise<JupyterFrontEndPlugin<void>>}
 */
export async function createPlugin(shared) {
  await loadShared(shared);
  return {
    id: "jupyter-lakeshore:reopen",
    description:
      "Renews the panels of jobs, restores the output of a lakeshore kernel, and shows whether it is saved.",
    autoStart: true,
    activate(app) {
      const contexts = new WeakSet(); // a second view of a notebook shares its cells
      app.docRegistry.addWidgetExtension("Notebook", {
        createNew(panel, context) {
          if (!contexts.has(context)) void watch(app, /** @type {NotebookPanel} */ (panel));
          contexts.add(context);
        },
      });
    },
  };
}

/**
 * @param {JupyterFrontEnd} app
 * @param {NotebookPanel} panel
 */
async function watch(app, panel) {
  await panel.context.ready;
  if (panel.isDisposed) return;
  const panels = new Panels(panel);
  const follower = new Follower(app, panel, panels);
  // Every page of a collaborative notebook would add the same output to the shared cells.
  const isAlone = !panel.model?.collaborative;

  async function connect() {
    const kernel = panel.sessionContext.session?.kernel;
    if (!kernel) return;
    if (isAlone) panels.connect(kernel); // a busy kernel may send its information much later
    const info = await kernel.info;
    if (!info.supported_features?.includes(KIND) || panel.isDisposed) return;
    const relay = new Relay(kernel);
    if (relay.canInject && isAlone) follower.connect(relay);
    showState(panel, relay, () => follower.recall());
  }

  panel.sessionContext.kernelChanged.connect(connect, panel);
  await connect();
}
