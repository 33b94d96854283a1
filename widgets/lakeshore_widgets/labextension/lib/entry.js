// JupyterLab loads a prebuilt extension as a container of module federation, which only needs `init` and
// `get`: https://webpack.js.org/concepts/module-federation/. These files therefore need no build.
// They are not in `static/`, because Jupyter Server lets browsers cache that directory for a year.
(() => {
  const script = /** @type {HTMLScriptElement} */ (document.currentScript);
  /** @type {import("./protocol").SharedModules} */
  let shared = {};

  window._JUPYTERLAB ??= {};
  window._JUPYTERLAB["jupyter-lakeshore"] = {
    /** @param {typeof shared} scope */
    init(scope) {
      shared = scope;
    },
    async get() {
      /** @type {typeof import("./plugin.js")} */
      const { createPlugin } = await import(new URL("plugin.js", script.src).href);
      const plugin = await createPlugin(shared);
      return () => ({ __esModule: true, default: plugin });
    },
  };
})();
