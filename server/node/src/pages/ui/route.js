// What the page shows, as it stands behind the # of its URL: a view, and the key that is open in it.

import { parts } from './api.js';

export const VIEWS = ['services', 'keys', 'hosts', 'members'];

/** The link to a key. */
export const linkTo = (key) =>
  `#/keys${parts(key)
    .map((part) => `/${encodeURIComponent(part)}`)
    .join('')}`;

/** The view and the key of the URL; services where it says nothing that is known. */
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
