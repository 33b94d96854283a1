// The packages that JupyterLab shares with its extensions. Without a bundler, they cannot be imported by name.
/** @import { SharedModules } from "./protocol" */

/** @type {typeof import("@jupyterlab/apputils")} */
export let apputils;
/** @type {typeof import("@lumino/widgets")} */
export let lumino;
/** @type {typeof import("@lumino/coreutils")} */
export let coreutils;

/** @param {SharedModules} scope */
export async function loadShared(scope) {
  /** @param {string} name */
  async function load(name) {
    const [version] = Object.values(scope[name]);
    const factory = await version.get();
    return factory();
  }
  const names = ["@jupyterlab/apputils", "@lumino/widgets", "@lumino/coreutils"];
  [apputils, lumino, coreutils] = await Promise.all(names.map(load));
}
