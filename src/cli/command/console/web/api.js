// Calls to the console process. Data that is not refreshed in time becomes stale, whatever the cause.

/** @import { Failure, Poll } from "./types.js" */
import { useLayoutEffect, useState } from "./preact.js";

/** The pause between two polls of a screen that shows a failover, and of any other screen. */
export const [LIVE_MS, CALM_MS] = [200, 1000];
/** An answer that is this late makes the previous one stale. */
const LATE_MS = 2500;
const [READ_TIMEOUT_MS, ACTION_TIMEOUT_MS] = [10_000, 60_000];
/** Control characters, and those that reverse the text after them. */
const STEERING = /(?![\n\t])[\p{Cc}\u202a-\u202e\u2066-\u2069]/gu;
/** The path of the console, with its last slash. The icon and the styles are there. */
export const HOME = new URL(".", document.querySelector("link")?.href).pathname;
const TOKEN_KEY = `token ${HOME}`;
/** How long a new tab waits for a token before it draws. A later one still counts. */
const HANDOVER_MS = 250;
/** A tab from before a restart must not pass its old token on. */
let isAdmitted = false;

/** Asks the other tabs of this console for the token, if this tab has none, and answers them in turn. */
export async function shareToken() {
  const tabs = new BroadcastChannel(TOKEN_KEY);
  tabs.addEventListener("message", ({ data }) => {
    const token = sessionStorage.getItem(TOKEN_KEY);
    if (data.asks && token && isAdmitted) tabs.postMessage({ token });
    if (data.token && !token) sessionStorage.setItem(TOKEN_KEY, data.token);
  });
  if (sessionStorage.getItem(TOKEN_KEY)) return;
  tabs.postMessage({ asks: true });
  await new Promise((resolve) => setTimeout(resolve, HANDOVER_MS));
}

/** Moves a token from the address bar into the storage of this tab. */
export function takeToken() {
  const token = /^#token=([\w-]+)$/.exec(location.hash)?.[1];
  if (!token) return;
  sessionStorage.setItem(TOKEN_KEY, token);
  history.replaceState(null, "", "#/fleet");
}

/** With a body it is an action. It never throws.
 * @param {string} path @param {object} [body] @returns {Promise<{data?: any, error?: Failure}>} */
export async function call(path, body) {
  const [token, headers] = [sessionStorage.getItem(TOKEN_KEY), new Headers()];
  if (token) headers.set("authorization", `Bearer ${token}`);
  if (body) headers.set("content-type", "application/json");
  try {
    const signal = AbortSignal.timeout(body ? ACTION_TIMEOUT_MS : READ_TIMEOUT_MS);
    const answer = await fetch(`api/${path}`, { method: body ? "POST" : "GET", body: JSON.stringify(body), headers, signal });
    isAdmitted = answer.status !== 401;
    const data = JSON.parse(await answer.text(), (_, it) => (typeof it === "string" ? it.replace(STEERING, "\ufffd") : it));
    return answer.ok ? { data } : { error: { ...data.error, kind: answer.status === 401 ? "token" : data.error.kind } };
  } catch {
    const hint = body ? "the action may have been applied: check before you retry" : "check that `regent console` still runs";
    return { error: { kind: "lost", what: "the console process is not responding", causes: [], hint } };
  }
}

/** @param {string} screen @param {Record<string, string | number>} query @param {number} pauseMs @returns {Poll<any>} */
export function usePoll(screen, query, pauseMs) {
  const [state, setState] = useState(/** @type {Poll<any>} */ ({}));
  const path = `${screen}?${new URLSearchParams(Object.entries(query).map(([key, it]) => [key, String(it)]))}`;
  useLayoutEffect(() => {
    let [isOver, timer] = [false, 0];
    const poll = async () => {
      timer = window.setTimeout(() => setState((old) => ({ ...old, isStale: true })), LATE_MS);
      const { data, error } = await call(path);
      if (isOver) return;
      clearTimeout(timer);
      setState((old) => (error ? { ...old, error, isStale: true } : { data, at: Date.now() }));
      timer = window.setTimeout(poll, error ? Math.min(pauseMs, CALM_MS) : pauseMs);
    };
    poll();
    return () => {
      isOver = true;
      clearTimeout(timer);
    };
  }, [path]);
  return state;
}
