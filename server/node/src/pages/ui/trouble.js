// Says what went wrong, where it did.

import { el } from './dom.js';

/** A message; where somebody else might be let in, with the way to become that. */
export function trouble(words, error) {
  const signIn = () => document.getElementById('user').click();
  const button = error?.isRight && el('button', { type: 'button', onclick: signIn }, 'Sign in');
  return el('p', { class: 'notice bad', role: 'alert' }, error ? `${words}: ${error.message}. ` : words, button);
}
