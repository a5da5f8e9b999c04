// Dialogs: a question before something is lost, and who looks.

import { canonical, read, signIn, userName } from './api.js';
import { el } from './dom.js';

/** Shows a dialog; it goes when it is closed, by Esc too. */
export function show(...content) {
  const before = document.activeElement;
  const dialog = el('dialog', {}, ...content);
  dialog.addEventListener('close', () => {
    dialog.remove();
    before?.focus?.({ preventScroll: true });
  });
  document.body.append(dialog);
  dialog.showModal();
  return dialog;
}

const buttons = (cancel, ...others) =>
  el('footer', {}, el('button', { type: 'button', class: 'quiet', onclick: cancel }, 'Cancel'), ...others);

/** Asks whether to go on; `act` does it, and what it fails with is said in the dialog. */
export function ask(question, details, word, act) {
  const trouble = el('p', { class: 'trouble', role: 'alert' });
  const go = el('button', { type: 'submit', class: 'danger' }, word);
  const form = el(
    'form',
    {},
    el('h2', {}, question),
    el('div', {}, details),
    trouble,
    buttons(() => dialog.close(), go),
  );
  const dialog = show(form);
  form.addEventListener('submit', async (event) => {
    event.preventDefault();
    go.disabled = true;
    try {
      await act();
      dialog.close();
    } catch (error) {
      trouble.textContent = error.message;
      go.disabled = false;
    }
  });
}

const field = (label, props) => el('label', {}, label, el('input', { required: true, ...props }));

/** Asks for a user of the store. `done` is called with the directory to begin at, once somebody else looks. */
export function login(done) {
  const name = field('User', { name: 'user', autocomplete: 'username', value: userName() });
  const password = field('Password', { name: 'password', type: 'password', autocomplete: 'current-password' });
  const start = field('Directory that this user may read', { name: 'directory', value: '/', spellcheck: 'false' });
  const trouble = el('p', { class: 'trouble', role: 'alert' });
  const go = el('button', { type: 'submit', class: 'first' }, 'Sign in');
  const out = () => {
    signIn('', '');
    dialog.close();
    done('');
  };
  const leave = userName() && el('button', { type: 'button', onclick: out }, 'Sign out');
  const form = el(
    'form',
    { id: 'login' },
    el('h2', {}, 'Sign in'),
    el(
      'p',
      { class: 'dim' },
      'A user of the store. The password stays in this page until it is closed or loaded anew.',
    ),
    name,
    password,
    start,
    trouble,
    buttons(() => dialog.close(), leave, go),
  );
  const dialog = show(form);
  form.addEventListener('submit', async (event) => {
    event.preventDefault();
    go.disabled = true;
    const directory = canonical(start.lastChild.value);
    trouble.textContent = await attempt(name.lastChild.value, password.lastChild.value, directory);
    go.disabled = false;
    if (trouble.textContent) return;
    dialog.close();
    done(directory);
  });
}

/** Signs in if the store lets this user look at the directory; else gives the reason why not. */
async function attempt(name, password, directory) {
  if (name.includes(':')) return 'the name of a user has no colon';
  const back = signIn(name, password);
  try {
    await read(directory, { directory: true });
    return '';
  } catch (error) {
    back();
    if (!error.isRight) return error.message;
    return `wrong user or password, or no right to read ${directory || '/'}`;
  }
}
