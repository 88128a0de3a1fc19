// Exports the parts of the vendored libraries that the page uses, with types. htm defines a global.

// @ts-expect-error The console serves this file from vendor/web, where the type check does not look.
import * as preactHooks from "./preact/hooks.js";
// @ts-expect-error The same applies to this file.
import * as preact from "./preact/preact.js";

const { htm } = /** @type {any} */ (globalThis);

/** Values become text nodes or attributes, and never markup.
 * @type {(strings: TemplateStringsArray, ...values: unknown[]) => unknown} */
export const html = htm.bind(preact.h);
/** @type {(tree: unknown, parent: Element) => void} */
export const render = preact.render;
/** @type {<T>(first: T) => [T, (next: T | ((old: T) => T)) => void]} */
export const useState = preactHooks.useState;
/** @type {<T>(first: T) => {current: T}} */
export const useRef = preactHooks.useRef;
/** @type {(effect: () => void | (() => void), inputs?: unknown[]) => void} */
export const useLayoutEffect = preactHooks.useLayoutEffect;
