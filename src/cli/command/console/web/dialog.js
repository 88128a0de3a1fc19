// The dialog of each action. It asks for a reason, and shows a refusal in place.

/** @import { Failure } from "./types.js" */
import { failure } from "./parts.js";
import { html, useLayoutEffect, useRef, useState } from "./preact.js";

/** @param {{title: string, verb: string, pledge?: string, isReady: boolean, children: unknown,
 *   act: (reason: string) => Promise<Failure | undefined>, onClose: () => void}} props */
export function ActionDialog({ title, verb, pledge, isReady, children, act, onClose }) {
  const dialog = useRef(/** @type {HTMLDialogElement | null} */ (null));
  const [state, setState] = useState(/** @type {{isBusy?: boolean, error?: Failure}} */ ({}));
  useLayoutEffect(() => dialog.current?.showModal(), []);
  /** @param {SubmitEvent & {target: HTMLFormElement}} event */
  const submit = async (event) => {
    event.preventDefault();
    setState({ isBusy: true });
    const error = await act(String(new FormData(event.target).get("reason")));
    setState({ error });
    if (!error) dialog.current?.close();
  };
  /** The outcome of an action must not be lost with its dialog. @param {Event} event */
  const cancel = (event) => void (state.isBusy && event.preventDefault());
  return html`<dialog ref=${dialog} aria-labelledby="action" onClose=${onClose} onCancel=${cancel}>
    <form class="stack" onSubmit=${submit}>
      <h2 id="action">${title}</h2>
      ${children}
      <label class="field">
        Reason
        <input name="reason" required pattern=".*\\S.*" maxlength="500" autocomplete="off" placeholder="Recorded in the audit log" />
      </label>
      ${pledge && html`<label class="pledge"><input type="checkbox" required />${pledge}</label>`}
      ${state.error && failure(state.error)}
      <div class="actions">
        <button type="button" disabled=${state.isBusy} onClick=${() => dialog.current?.close()}>Cancel</button>
        <button class=${pledge ? "danger" : "main"} disabled=${!isReady || state.isBusy}>${verb}</button>
      </div>
    </form>
  </dialog>`;
}
