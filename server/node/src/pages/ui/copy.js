// Buttons that copy a text, and commands to type.

import { el, icon } from './dom.js';

const SHOWN_MS = 1500;

/** A button that copies; `text` may be a function. */
export function copyButton(text, label = 'Copy') {
  const button = el('button', { type: 'button', class: 'copy', 'aria-label': label, title: label }, icon('copy'));
  button.addEventListener('click', async (event) => {
    event.preventDefault();
    event.stopPropagation();
    const done = await copy(typeof text === 'function' ? text() : text);
    button.replaceChildren(icon(done ? 'done' : 'close'));
    button.title = done ? 'Copied' : 'The browser does not let this page copy';
    setTimeout(() => {
      button.replaceChildren(icon('copy'));
      button.title = label;
    }, SHOWN_MS);
  });
  return button;
}

/** Copies a text. Without TLS browsers have only the old way, from a field. */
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

/** A command to type, with a button that copies it. */
export const command = (line) =>
  el('div', { class: 'command' }, el('code', {}, line), copyButton(line, 'Copy the command'));
