// The vendored libraries define globals. This module exports the parts that the page uses, with types.

const { preact, preactHooks, htm } = /** @type {any} */ (globalThis);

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
