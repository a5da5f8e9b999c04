// The view of the members: who leads, who follows, where they are, and how the one that answers is.

import { healthy, json } from './api.js';
import { copyButton } from './copy.js';
import { el, foreign, sync } from './dom.js';
import { count, span } from './format.js';
import { trouble } from './trouble.js';

/** Links lead to addresses of the web only, whatever a member announces. */
const web = (url) => {
  try {
    return /^https?:$/.test(new URL(url).protocol) ? new URL('ui', `${url.replace(/\/$/, '')}/`).href : null;
  } catch {
    return null;
  }
};

/** Host and port of a URL; this host has several names for itself. */
const placeOf = (url) => {
  const [, host, port] = /^\w+:\/\/(.*?)(:\d+)?(?:\/|$)/.exec(url) ?? [];
  return `${['localhost', '[::1]'].includes(host) ? '127.0.0.1' : host}${port ?? ''}`;
};

const PARTS = {
  StateLeader: 'leader',
  StateFollower: 'follower',
  StateCandidate: 'candidate',
  StatePreCandidate: 'candidate',
};

/** Each of these may be refused or away without the others. */
const all = (paths) => Promise.all(paths.map((path) => json(path).catch(() => null)));

async function facts() {
  const [{ members }, rest, health] = await Promise.all([
    json('members'),
    all(['members/leader', 'stats/self', 'stats/leader', 'stats/store']),
    healthy().then(
      () => '',
      (error) => (error.status ? 'not healthy: its log says why' : error.message),
    ),
  ]);
  const [leader, own, lead, store] = rest;
  return { members: members ?? [], leader, own, followers: lead?.followers ?? {}, store, health };
}

export class Members {
  constructor() {
    this.said = el('div', {});
    this.list = el('div', { class: 'members' });
    this.figures = el('dl', { class: 'figures' });
    this.element = el('section', { class: 'page', 'aria-label': 'Members' }, this.said, this.list, this.figures);
  }

  async load() {
    try {
      this.show(await facts());
      this.said.replaceChildren(...this.words);
    } catch (error) {
      this.said.replaceChildren(trouble('The members cannot be read', error));
    }
  }

  show({ members, leader, own, followers, store, health }) {
    const here = window.location.host;
    const isKnown = members.some(({ clientURLs }) =>
      (clientURLs ?? []).some((url) => placeOf(url) === placeOf(window.location.href)),
    );
    this.words = this.hint(leader, own);
    const byName = (one, other) => (one.name < other.name ? -1 : 1);
    const rows = members.sort(byName).map((member) => {
      const isOwn = member.id === own?.id;
      const part = isOwn ? PARTS[own.state] : member.id === leader?.id ? 'leader' : 'follower';
      const [said, bad] = isOwn ? [health || 'healthy', Boolean(health)] : this.pace(member.id, followers);
      return { ...member, part, isOwn, said, bad };
    });
    this.before = followers;
    if (!isKnown)
      rows.push({
        id: here,
        name: 'This address',
        part: 'gateway',
        clientURLs: [window.location.origin],
        said: `No member announces it: a gateway or a proxy, or another name of ${own?.name ?? 'a member'}.`,
      });
    const key = ({ id }) => id;
    sync(this.list, rows, { key, mark: JSON.stringify, make: (row) => this.member(row) });
    this.figures.replaceChildren(...(store ? this.store(store, own) : []));
  }

  /** What to know of all of them. */
  hint(leader, own) {
    if (!leader) {
      return [trouble('Nobody leads: keys can be read, and not written, until a majority of the members is there.')];
    }
    const link = leader.id !== own?.id && web(leader.clientURLs?.[0]);
    if (!link) return [];
    const page = el('a', { href: `${link}#/members`, rel: 'noreferrer' }, foreign(leader.name));
    return [el('p', { class: 'notice' }, 'How each follower answers is known to the leader: see ', page, '.')];
  }

  /** What the leader tells of a follower, and whether that is bad: only the leader knows how it answers. */
  pace(id, followers) {
    const { counts, latency } = followers[id] ?? {};
    if (!counts) return ['', false];
    if (counts.fail > (this.before?.[id]?.counts.fail ?? counts.fail)) return ['does not answer the leader', true];
    return [counts.success ? `answers in ${latency.current.toFixed(1)} ms` : '', false];
  }

  member({ id, name, part, isOwn, said, bad, clientURLs, peerURLs }) {
    const place = (url) => {
      const link = web(url);
      return el(
        'span',
        { class: 'place' },
        link ? el('a', { class: 'mono', href: link, rel: 'noreferrer' }, foreign(url)) : foreign(url, 'mono'),
        copyButton(url, 'Copy the address'),
      );
    };
    return el(
      'article',
      { class: `member ${part}` },
      el(
        'h2',
        {},
        foreign(name || 'not started yet'),
        el('span', { class: `badge ${part === 'leader' ? 'good' : 'dim'}` }, part),
        isOwn && el('span', { class: 'dim' }, 'answers this page'),
      ),
      el('p', { class: bad ? 'bad' : 'dim' }, said),
      el('div', { class: 'places' }, (clientURLs ?? []).map(place)),
      peerURLs && el('p', { class: 'dim mono' }, foreign(`${id} ${peerURLs.join(' ')}`)),
    );
  }

  store(store, own) {
    const writes = ['sets', 'create', 'update', 'delete', 'compareAndSwap', 'compareAndDelete'];
    const figures = [
      [`${own?.name ?? 'It'} runs for`, span((Date.now() - Date.parse(own?.startTime)) / 1000 || 0)],
      ['Reads', count(store.getsSuccess)],
      ['Writes', count(writes.reduce((sum, name) => sum + (store[`${name}Success`] ?? 0), 0))],
      ['Expired', count(store.expireCount)],
      ['Watches', count(store.watchers)],
    ];
    return figures.map(([name, figure]) => el('div', {}, el('dt', {}, name), el('dd', {}, figure)));
  }
}
