// What is open beside the tree: a key, a directory, or the form for a new one.

import { NOT_EMPTY, address, nameOf, parent, read, remove } from './api.js';
import { command, copyButton } from './copy.js';
import { ask } from './dialog.js';
import { el, foreign, icon } from './dom.js';
import { Editor } from './editor.js';
import { span } from './format.js';
import { newKey } from './new-key.js';
import { goTo, linkTo } from './route.js';
import { isBelow, isGone } from './tree.js';
import { trouble } from './trouble.js';
import { unchanged } from './unchanged.js';

const button = (words, onclick, kind) => el('button', { type: 'button', class: kind, onclick }, words);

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

  /** Whether something was typed that a change of the key would lose. */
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

  /** Goes on to another key, or to none; asks first if that loses what was typed. */
  leave(next) {
    const go = async () => {
      this.close();
      goTo(linkTo(next));
    };
    if (this.isChanged) ask('Throw away what you typed?', foreign(this.key ?? 'a new key', 'mono'), 'Throw away', go);
    else go();
  }

  async open(key) {
    if (key === this.key) return;
    this.key = key;
    const title = el('h2', { class: 'mono' }, foreign(nameOf(key) || '/'), copyButton(key || '/', 'Copy the key'));
    try {
      const { node } = await read(key);
      if (this.key !== key) return;
      this.node = node;
      if (!node) this.show(title, el('p', { class: 'notice' }, 'There is no such key. '), this.make(parent(key)));
      else if (node.dir) this.show(title, ...this.directory(node));
      else this.edit(title, node);
    } catch (error) {
      if (this.key === key) this.show(title, trouble('It cannot be read', error));
    }
  }

  edit(title, node) {
    const editor = new Editor(node, () => this.askFile(editor));
    const facts = el(
      'p',
      { class: 'dim facts-line' },
      'in ',
      el('a', { href: linkTo(parent(node.key)) }, foreign(parent(node.key) || '/', 'mono')),
    );
    this.show(
      title,
      facts,
      editor.element,
      el(
        'details',
        {},
        el('summary', {}, icon('chevron'), 'By curl'),
        command(`curl ${address(node.key)}`),
        command(`curl '${address(node.key)}?wait=true'`),
      ),
    );
    this.editor = editor;
  }

  directory(node) {
    const { key = '', ttl } = node;
    return [
      el('p', { class: 'dim facts-line' }, 'Directory', ttl !== undefined && `, ends in ${span(ttl)}`),
      el('footer', {}, this.make(key), key && button('Delete …', () => this.askDirectory(key), 'danger')),
    ];
  }

  make(directory) {
    return button('New key here', () => this.new(directory), 'first');
  }

  /** The form for a new key. */
  new(directory) {
    this.close();
    // The key that was open can be chosen again.
    history.replaceState(null, '', linkTo(''));
    const made = (key) => {
      this.close();
      goTo(linkTo(key));
    };
    this.show(el('h2', {}, 'New key'), newKey(directory, made));
    this.element.querySelector('input').focus();
  }

  askFile(editor) {
    const { node } = editor;
    const act = async () => {
      try {
        await unchanged(node, ({ modifiedIndex }) => remove(node.key, { prevIndex: modifiedIndex }));
      } catch (error) {
        if (error.node === undefined) throw error;
        throw new Error('somebody else changed it: look at it again first');
      }
      this.close();
      goTo(linkTo(''));
    };
    ask('Delete this key?', foreign(node.key, 'mono'), 'Delete', act);
  }

  /** A directory goes with all that is in it, so its content is counted anew before the question. */
  async askDirectory(key) {
    const { node } = await read(key, { directory: true }).catch(() => ({}));
    const inside = node?.nodes?.length ?? 0;
    const details = [
      foreign(key, 'mono'),
      inside > 0 && el('p', {}, `Everything in it goes, too: ${inside} directly, and what is below.`),
    ];
    let all = inside > 0;
    const act = async () => {
      try {
        await remove(key, { dir: true, recursive: all });
      } catch (error) {
        if (all || error.code !== NOT_EMPTY) throw error;
        all = true;
        throw new Error('it has keys that are hidden or new: if you go on, they go, too');
      }
      this.close();
      goTo(linkTo(''));
    };
    ask('Delete this directory?', details, inside ? 'Delete all' : 'Delete', act);
  }

  /** Takes over a change. */
  hear(event) {
    const { key } = event.node;
    if (this.key === null || !isBelow(this.key, key)) return;
    if (this.editor && (key === this.key || isGone(event))) this.editor.hear(event);
    else if (isGone(event) || key === this.key) this.again();
  }

  /** Reads the key anew, after changes may have been missed. What was typed stays. */
  async again() {
    const { key, editor } = this;
    if (key === null) return;
    if (!editor) {
      this.key = null;
      this.open(key);
      return;
    }
    const { node } = await read(key).catch(() => ({ node: editor.node }));
    const gone = { action: 'delete', node: { key, modifiedIndex: Infinity } };
    if (this.editor === editor) editor.hear(node ? { action: 'set', node } : gone);
  }
}
