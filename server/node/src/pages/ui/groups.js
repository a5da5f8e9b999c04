// The views of services and of hosts: instances in groups, a bounded number of each.

import { PREFIX, STATES, inOrder } from './catalog.js';
import { el, foreign, sync } from './dom.js';
import { count, several } from './format.js';
import { instanceRow } from './instance.js';
import { trouble } from './trouble.js';

/** Groups and instances that are shown at first; "show more" adds as many again, and a hundred instances. */
const GROUPS = 50;
const INSTANCES = 10;
const MORE_INSTANCES = 100;

/** Whether an instance has a text anywhere. */
function has(one, text) {
  const { attributes, host, id, image, name, ports, reason, service, state, tags } = one;
  const said = [name, service, host, id, image, reason, state, ...tags, ...attributes.flat()];
  return [...said, ...ports.map(({ address }) => address)].some((part) => part.toLowerCase().includes(text));
}

/** The button behind a list that was cut. */
const moreButton = (words, onclick) => el('button', { type: 'button', class: 'more', onclick }, words);

/**
 * A view of the catalog. `by` names the group of an instance, `beside` gives what its line shows of it, and `empty` what is
 * there without any.
 */
export class Groups {
  constructor(catalog, { by, beside, empty, title }) {
    Object.assign(this, { catalog, by, beside, empty, most: GROUPS, opened: new Map() });
    this.note = el('div', {});
    this.list = el('div', { class: 'groups' });
    this.rest = el('div', {});
    this.element = el('section', { class: 'page', 'aria-label': title }, this.note, this.list, this.rest);
  }

  render(search) {
    const text = search.trim().toLowerCase();
    const all = this.catalog.ready ? this.catalog.groups(this.by) : [];
    const groups = text ? all.map((group) => this.found(group, text)).filter(({ instances }) => instances.length) : all;
    this.note.replaceChildren(...this.words(all.length, groups.length, search));
    const seen = groups.slice(0, this.most);
    const frames = sync(this.list, seen, {
      key: ({ title }) => title,
      mark: () => '',
      make: ({ title }) => {
        const heading = el('h2', {}, title ? foreign(title) : 'Host not told');
        return el('article', { class: 'group' }, el('header', {}, heading, el('span', {})), el('div', {}));
      },
    });
    seen.forEach((group, at) => this.fill(group, frames[at]));
    const left = groups.length - seen.length;
    const show = () => this.again((this.most += GROUPS));
    this.rest.replaceChildren(...(left ? [moreButton(`Show more: ${count(left)} left`, show)] : []));
  }

  again() {
    this.catalog.changed();
  }

  found({ title, instances }, text) {
    return { title, instances: instances.filter((one) => has(one, text)) };
  }

  words(all, found, search) {
    const { error, ready } = this.catalog;
    if (error) return [trouble(`${PREFIX} cannot be read`, error)];
    if (!ready) return [el('p', { class: 'notice' }, 'reading …')];
    if (!all) return [this.empty()];
    return found ? [] : [el('p', { class: 'notice' }, 'Nothing here has ', foreign(search.trim(), 'mono'), '.')];
  }

  /** Heading and lines of a group. */
  fill({ title, instances }, frame) {
    const counts = new Map();
    for (const { state } of instances) counts.set(state, (counts.get(state) ?? 0) + 1);
    const states = Object.keys(STATES).filter((state) => counts.has(state));
    const [header, rows] = frame.children;
    header.lastChild.replaceChildren(
      ...states.map((state) => el('span', { class: `count ${STATES[state]}` }, `${count(counts.get(state))} ${state}`)),
    );
    const most = this.opened.get(title) ?? INSTANCES;
    const left = instances.length - most;
    const show = () => this.again(this.opened.set(title, most + MORE_INSTANCES));
    sync(rows, [...inOrder(instances).slice(0, most), ...(left > 0 ? [{ left }] : [])], {
      key: (one) => one.key ?? '',
      mark: (one) => JSON.stringify(one),
      make: (one) => (one.key ? instanceRow(one, this.beside(one)) : moreButton(`Show ${several(left, 'more')}`, show)),
    });
  }
}
