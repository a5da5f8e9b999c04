// The panel next to the tree. It shows a key, a directory or the new-key form.

import { NOT_EMPTY, address, nameOf, parent, read, remove } from './api.js';
import { command, copyButton } from './copy.js';
import { confirmAction } from './dialog.js';
import { el, untrusted, icon } from './dom.js';
import { Editor } from './editor.js';
import { duration } from './format.js';
import { newKey } from './new-key.js';
import { goTo, linkTo } from './route.js';
import { isBelow, isRemoval } from './tree.js';
import { errorNotice } from './trouble.js';
import { ifUnchanged } from './unchanged.js';

const button = (label, onclick, kind) => el('button', { type: 'button', class: kind, onclick }, label);

export class Panel {
  constructor() {
    this.element = el('aside', { class: 'panel', 'aria-label': 'Key', tabindex: '-1' });
    this.key = null;
    this.close();
  }

  close() {
    this.editor?.end();
    Object.assign(this, { key: null, editor: null, node: null });
    this.element.replaceChildren();
    this.element.hidden = true;
  }

  /** Whether there are unsaved edits. */
  get isChanged() {
    return Boolean(this.editor?.isChanged || this.element.querySelector('.new-key textarea')?.value);
  }

  show(title, ...content) {
    this.editor?.end();
    this.editor = null;
    const close = el(
      'button',
      { type: 'button', class: 'quiet close', 'aria-label': 'Close', onclick: () => this.leave('') },
      icon('close'),
    );
    this.element.hidden = false;
    this.element.replaceChildren(el('header', {}, title, close), ...content);
  }

  /** Navigates to another key, or closes the panel. Asks before discarding unsaved edits. */
  leave(next) {
    const go = async () => {
      this.close();
      goTo(linkTo(next));
    };
    if (this.isChanged)
      confirmAction('Discard your changes?', untrusted(this.key ?? 'a new key', 'mono'), 'Discard', go);
    else go();
  }

  async open(key) {
    if (key === this.key) return;
    this.key = key;
    const title = el('h2', { class: 'mono' }, untrusted(nameOf(key) || '/'), copyButton(key || '/', 'Copy the key'));
    try {
      const { node } = await read(key);
      if (this.key !== key) return;
      this.node = node;
      if (!node) this.show(title, el('p', { class: 'notice' }, 'There is no such key. '), this.make(parent(key)));
      else if (node.dir) this.show(title, ...this.directory(node));
      else this.edit(title, node);
    } catch (error) {
      if (this.key === key) this.show(title, errorNotice('It cannot be read', error));
    }
  }

  edit(title, node) {
    const editor = new Editor(node, () => this.confirmDeleteKey(editor));
    const parentLine = el(
      'p',
      { class: 'dim facts-line' },
      'in ',
      el('a', { href: linkTo(parent(node.key)) }, untrusted(parent(node.key) || '/', 'mono')),
    );
    this.show(
      title,
      parentLine,
      editor.element,
      el(
        'details',
        {},
        el('summary', {}, icon('chevron'), 'With curl'),
        command(`curl ${address(node.key)}`),
        command(`curl '${address(node.key)}?wait=true'`),
      ),
    );
    this.editor = editor;
  }

  directory(node) {
    const { key = '', ttl } = node;
    return [
      el('p', { class: 'dim facts-line' }, 'Directory', ttl !== undefined && `, expires in ${duration(ttl)}`),
      el('footer', {}, this.make(key), key && button('Delete …', () => this.confirmDeleteDirectory(key), 'danger')),
    ];
  }

  make(directory) {
    return button('New key here', () => this.new(directory), 'first');
  }

  /** The form for a new key. */
  new(directory) {
    this.close();
    // Clear the URL so that the previous key can be selected again.
    history.replaceState(null, '', linkTo(''));
    const onCreated = (key) => {
      this.close();
      goTo(linkTo(key));
    };
    this.show(el('h2', {}, 'New key'), newKey(directory, onCreated));
    this.element.querySelector('input').focus();
  }

  confirmDeleteKey(editor) {
    const { node } = editor;
    const action = async () => {
      try {
        await ifUnchanged(node, ({ modifiedIndex }) => remove(node.key, { prevIndex: modifiedIndex }));
      } catch (error) {
        if (error.node === undefined) throw error;
        throw new Error('another client changed it: review it first');
      }
      this.close();
      goTo(linkTo(''));
    };
    confirmAction('Delete this key?', untrusted(node.key, 'mono'), 'Delete', action);
  }

  /** The delete is recursive, so count the directory's current entries before asking for confirmation. */
  async confirmDeleteDirectory(key) {
    const { node } = await read(key, { directory: true }).catch(() => ({}));
    const inside = node?.nodes?.length ?? 0;
    const details = [
      untrusted(key, 'mono'),
      inside > 0 && el('p', {}, `This also deletes its contents: ${inside} and everything below.`),
    ];
    let all = inside > 0;
    const action = async () => {
      try {
        await remove(key, { dir: true, recursive: all });
      } catch (error) {
        if (all || error.code !== NOT_EMPTY) throw error;
        all = true;
        throw new Error('it contains hidden or new keys: continuing deletes them too');
      }
      this.close();
      goTo(linkTo(''));
    };
    confirmAction('Delete this directory?', details, inside ? 'Delete all' : 'Delete', action);
  }

  /** Applies a watch event. */
  applyEvent(event) {
    const { key } = event.node;
    if (this.key === null || !isBelow(this.key, key)) return;
    if (this.editor && (key === this.key || isRemoval(event))) this.editor.applyEvent(event);
    else if (isRemoval(event) || key === this.key) this.reload();
  }

  /** Reloads the key after events may have been missed. Keeps unsaved edits. */
  async reload() {
    const { key, editor } = this;
    if (key === null) return;
    if (!editor) {
      this.key = null;
      this.open(key);
      return;
    }
    const { node } = await read(key).catch(() => ({ node: editor.node }));
    const gone = { action: 'delete', node: { key, modifiedIndex: Infinity } };
    if (this.editor === editor) editor.applyEvent(node ? { action: 'set', node } : gone);
  }
}
