// Routing. The URL fragment holds the view and the selected key.

import { parts } from './api.js';

export const VIEWS = ['services', 'keys', 'hosts', 'members'];

/** The link to a key. */
export const linkTo = (key) =>
  `#/keys${parts(key)
    .map((part) => `/${encodeURIComponent(part)}`)
    .join('')}`;

/** Parses the view and key from the URL. Defaults to the services view. */
export function route() {
  const [, view, ...rest] = window.location.hash.split('/');
  try {
    const key = rest
      .filter(Boolean)
      .map((part) => `/${decodeURIComponent(part)}`)
      .join('');
    return { view: VIEWS.includes(view) ? view : VIEWS[0], key };
  } catch {
    return { view: VIEWS[0], key: '' };
  }
}

export function goTo(hash) {
  window.location.hash = hash;
}
