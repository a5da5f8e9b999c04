// The form for a new key or directory. What is there already is not written over.

import { EXISTS, canonical, write } from './api.js';
import { el, foreign } from './dom.js';
import { LifetimeField } from './lifetime.js';
import { linkTo } from './route.js';
import { ValueField } from './value.js';

/** A form for a key below `directory`; `made` is called with the new key. */
export function newKey(directory, made) {
  const name = el('input', {
    class: 'mono',
    value: `${directory}/`,
    'aria-label': 'Key',
    spellcheck: 'false',
    autocomplete: 'off',
    autocapitalize: 'off',
  });
  const value = new ValueField(directory, () => {});
  const lifetime = new LifetimeField(() => {});
  const isDirectory = el('input', { type: 'checkbox', onchange: () => (value.element.hidden = isDirectory.checked) });
  const trouble = el('p', { class: 'trouble', role: 'alert' });
  const form = el(
    'form',
    { class: 'editor new-key' },
    el('label', {}, 'Key', name),
    value.element,
    lifetime.element,
    el('label', { class: 'check' }, isDirectory, ' a directory'),
    trouble,
    el('footer', {}, el('button', { type: 'submit', class: 'first' }, 'Make it')),
  );
  form.addEventListener('submit', async (event) => {
    event.preventDefault();
    const key = canonical(name.value);
    trouble.replaceChildren();
    try {
      if (!key) throw new Error('a key needs a name');
      const kind = isDirectory.checked ? { dir: true } : { value: value.get() };
      await write(key, { ...kind, ttl: lifetime.get(), prevExist: false });
      made(key);
    } catch (error) {
      const words =
        error.code === EXISTS
          ? ['there is already ', el('a', { href: linkTo(key) }, foreign(key, 'mono'))]
          : [error.message];
      trouble.replaceChildren('Not made: ', ...words);
      name.focus();
    }
  });
  // The name goes behind what stands there.
  queueMicrotask(() => name.setSelectionRange(name.value.length, name.value.length));
  return form;
}
