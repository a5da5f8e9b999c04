// Copy buttons and copyable shell commands.

import { el, icon } from './dom.js';

const FEEDBACK_MS = 1500;

/** A button that copies; `text` may be a function. */
export function copyButton(text, label = 'Copy') {
  const button = el('button', { type: 'button', class: 'copy', 'aria-label': label, title: label }, icon('copy'));
  button.addEventListener('click', async (event) => {
    event.preventDefault();
    event.stopPropagation();
    const done = await copy(typeof text === 'function' ? text() : text);
    button.replaceChildren(icon(done ? 'done' : 'close'));
    button.title = done ? 'Copied' : 'The browser denied clipboard access';
    setTimeout(() => {
      button.replaceChildren(icon('copy'));
      button.title = label;
    }, FEEDBACK_MS);
  });
  return button;
}

/** Copies text to the clipboard. The Clipboard API needs TLS, so this falls back to `execCommand`. */
async function copy(text) {
  try {
    await navigator.clipboard.writeText(text);
    return true;
  } catch {
    const before = document.activeElement;
    const field = el('textarea', { class: 'unseen', readonly: true });
    field.value = text;
    (document.querySelector('dialog[open]') ?? document.body).append(field);
    field.select();
    const done = document.execCommand('copy');
    field.remove();
    before?.focus?.();
    return done;
  }
}

/** A shell command with a copy button. */
export const command = (line) =>
  el('div', { class: 'command' }, el('code', {}, line), copyButton(line, 'Copy the command'));
