// The packages that JupyterLab shares with its extensions. Without a bundler, they cannot be imported by name.
/** @import { SharedModules } from "./protocol" */

/** @type {typeof import("@jupyterlab/apputils")} */
export let apputils;
/** @type {typeof import("@lumino/widgets")} */
export let lumino;

/** @param {SharedModules} scope */
export async function loadShared(scope) {
  /** @param {string} name */
  async function load(name) {
    const [version] = Object.values(scope[name]);
    const factory = await version.get();
    return factory();
  }
  [apputils, lumino] = await Promise.all([load("@jupyterlab/apputils"), load("@lumino/widgets")]);
}
