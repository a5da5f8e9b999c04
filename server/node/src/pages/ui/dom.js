// Builds elements. What others wrote becomes text or the value of an attribute, never markup.

/** Signs that are not seen, or that change the direction of what stands beside them. */
const UNSEEN =
  /[\u0000-\u001f\u007f-\u009f\u00ad\u061c\u115f\u1160\u180e\u200b-\u200f\u2028-\u202f\u2060-\u206f\u3164\ufeff\ufff9-\ufffb]/g;

/**
 * Makes an element. `props` are attributes; those named `on…` are listeners, and those without a value are left out, as
 * are such children.
 */
export function el(name, props, ...children) {
  const element = document.createElement(name);
  for (const [key, value] of Object.entries(props ?? {})) {
    if (value === null || value === undefined || value === false) continue;
    if (key.startsWith('on')) element.addEventListener(key.slice(2), value);
    else element.setAttribute(key, value === true ? '' : value);
  }
  element.append(...children.flat(Infinity).filter((child) => child || child === 0));
  return element;
}

/** A name in one line, with every unseen sign written out, so that no two names look alike. */
export function visible(text) {
  return text.replace(UNSEEN, (sign) => `\\u{${sign.charCodeAt(0).toString(16)}}`);
}

/** The beginning of a value in one line. */
export const preview = (text, length) =>
  el('span', { class: 'preview' }, el('bdi', {}, visible(text.slice(0, length).replace(/\s+/g, ' '))));

/** Text of others, kept apart from what stands beside it. */
export function foreign(text, kind) {
  return el('bdi', { class: kind }, visible(String(text)));
}

/** What each parent was last given: by key its mark and its element. */
const shown = new WeakMap();

/**
 * Makes the children of `parent` those of `items`, in their order. An element stays, with its focus, for as long as the
 * `mark` of its item does; `make` builds it. Gives the elements.
 */
export function sync(parent, items, { key, mark, make }) {
  const before = shown.get(parent) ?? new Map();
  const now = new Map();
  for (const item of items) {
    const id = key(item);
    const sign = mark(item);
    const old = before.get(id);
    now.set(id, old?.sign === sign ? old : { sign, element: make(item), replaces: old?.element });
  }
  shown.set(parent, now);
  const kept = new Set([...now.values()].map(({ element }) => element));
  for (const { element, replaces } of now.values()) {
    if (replaces?.parentNode === parent && !kept.has(replaces)) swap(replaces, element);
  }
  for (const child of [...parent.childNodes]) if (!kept.has(child)) child.remove();
  let next = parent.firstChild;
  for (const { element } of now.values()) {
    if (element === next) next = next.nextSibling;
    else parent.insertBefore(element, next);
  }
  return [...parent.children];
}

/** Puts an element in the place of another, and the focus where it was. */
function swap(old, element) {
  const focusable = 'summary, button, a, input, [tabindex]';
  const at = old.contains(document.activeElement)
    ? [old, ...old.querySelectorAll(focusable)].indexOf(document.activeElement)
    : -1;
  old.replaceWith(element);
  if (at >= 0) [element, ...element.querySelectorAll(focusable)][at]?.focus({ preventScroll: true });
}

/** The drawings of the page, each one path in a square of 16. */
const DRAWINGS = {
  chevron: 'M6 4l4 4-4 4',
  copy: 'M5.5 5.5v-3h8v8h-3M2.5 5.5h8v8h-8z',
  done: 'M3 8.5l3.2 3.2L13 5',
  close: 'M4 4l8 8M12 4l-8 8',
  plus: 'M8 3v10M3 8h10',
  folder: 'M1.8 4.2c0-.6.4-1 1-1h3.4l1.6 1.8h5.4c.6 0 1 .4 1 1v6c0 .6-.4 1-1 1H2.8c-.6 0-1-.4-1-1z',
  clock: 'M8 2a6 6 0 100 12A6 6 0 008 2zM8 4.8V8l2.2 1.6',
};

/** A drawing, for the eye only. */
export function icon(name) {
  const space = 'http://www.w3.org/2000/svg';
  const svg = document.createElementNS(space, 'svg');
  const path = document.createElementNS(space, 'path');
  svg.setAttribute('viewBox', '0 0 16 16');
  svg.setAttribute('class', `icon ${name}`);
  svg.setAttribute('aria-hidden', 'true');
  path.setAttribute('d', DRAWINGS[name]);
  svg.append(path);
  return svg;
}
