// The keyboard shortcuts dialog.

import { el } from './dom.js';
import { show } from './dialog.js';

const KEYS = [
  ['/', 'search the current view; for v2 keys, both names and values'],
  ['Esc', 'clear the search, close the panel or dialog'],
  ['0', 'the overview'],
  ['1 … 9', 'services, keys, hosts, members, containers, v3 keys, network, stacks, backups'],
  ['↑ ↓ ← →', 'navigate the tree, open and close directories'],
  ['a letter', 'the next name in the tree that begins with it'],
  ['Enter', 'open a key or a row'],
  ['Ctrl+S', 'save changes'],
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
