// The keyboard shortcuts dialog.

import { el } from './dom.js';
import { show } from './dialog.js';

const KEYS = [
  ['/', 'search in what is shown; in the keys, names and values'],
  ['Esc', 'end the search, close what is open'],
  ['1 … 4', 'services, keys, hosts, members'],
  ['↑ ↓ ← →', 'walk through the tree, open and close directories'],
  ['a letter', 'the next name in the tree that begins with it'],
  ['Enter', 'open a key or a line'],
  ['Ctrl+S', 'save what was typed'],
  ['?', 'this list'],
];

export function help() {
  const lines = KEYS.map(([key, description]) => [el('dt', {}, el('kbd', {}, key)), el('dd', {}, description)]);
  const close = el('button', { type: 'submit' }, 'Close');
  const form = el(
    'form',
    { method: 'dialog' },
    el('h2', {}, 'Keyboard'),
    el('dl', { class: 'keyboard' }, lines),
    el('footer', {}, close),
  );
  show(form);
}
