// The members view: Raft roles, addresses, and statistics of the member serving this page.

import { healthy, json } from './api.js';
import { copyButton } from './copy.js';
import { el, untrusted, sync } from './dom.js';
import { count, duration } from './format.js';
import { errorNotice } from './trouble.js';

/** The URL of a member's page. Only HTTP and HTTPS are linked, whatever the member advertises. */
const pageUrl = (url) => {
  try {
    return /^https?:$/.test(new URL(url).protocol) ? new URL('ui', `${url.replace(/\/$/, '')}/`).href : null;
  } catch {
    return null;
  }
};

/** The host and port of a URL, with loopback names normalized. */
const hostPort = (url) => {
  const [, host, port] = /^\w+:\/\/(.*?)(:\d+)?(?:\/|$)/.exec(url) ?? [];
  return `${['localhost', '[::1]'].includes(host) ? '127.0.0.1' : host}${port ?? ''}`;
};

const ROLES = {
  StateLeader: 'leader',
  StateFollower: 'follower',
  StateCandidate: 'candidate',
  StatePreCandidate: 'candidate',
};

/** Fetches several paths independently; a failed request yields null. */
const all = (paths) => Promise.all(paths.map((path) => json(path).catch(() => null)));

async function fetchStatus() {
  const [{ members }, rest, health] = await Promise.all([
    json('members'),
    all(['members/leader', 'stats/self', 'stats/leader', 'stats/store']),
    healthy().then(
      () => '',
      (error) => (error.status ? 'not healthy: its log says why' : error.message),
    ),
  ]);
  const [leader, own, leaderStats, store] = rest;
  return { members: members ?? [], leader, own, followers: leaderStats?.followers ?? {}, store, health };
}

export class Members {
  constructor() {
    this.noticeBox = el('div', {});
    this.list = el('div', { class: 'members' });
    this.metrics = el('dl', { class: 'figures' });
    this.element = el('section', { class: 'page', 'aria-label': 'Members' }, this.noticeBox, this.list, this.metrics);
  }

  async load() {
    try {
      this.show(await fetchStatus());
      this.noticeBox.replaceChildren(...this.notices);
    } catch (error) {
      this.noticeBox.replaceChildren(errorNotice('The members cannot be read', error));
    }
  }

  show({ members, leader, own, followers, store, health }) {
    const here = window.location.host;
    const isKnown = members.some(({ clientURLs }) =>
      (clientURLs ?? []).some((url) => hostPort(url) === hostPort(window.location.href)),
    );
    this.notices = this.hint(leader, own);
    const byName = (one, other) => (one.name < other.name ? -1 : 1);
    const rows = members.sort(byName).map((member) => {
      const isOwn = member.id === own?.id;
      const role = isOwn ? ROLES[own.state] : member.id === leader?.id ? 'leader' : 'follower';
      const [statusText, bad] = isOwn
        ? [health || 'healthy', Boolean(health)]
        : this.followerStatus(member.id, followers);
      return { ...member, role, isOwn, statusText, bad };
    });
    this.before = followers;
    if (!isKnown)
      rows.push({
        id: here,
        name: 'This address',
        role: 'gateway',
        clientURLs: [window.location.origin],
        statusText: `No member advertises it: a gateway or a proxy, or another name of ${own?.name ?? 'a member'}.`,
      });
    const key = ({ id }) => id;
    sync(this.list, rows, { key, fingerprint: JSON.stringify, make: (row) => this.member(row) });
    this.metrics.replaceChildren(...(store ? this.store(store, own) : []));
  }

  /** Cluster-wide notices. */
  hint(leader, own) {
    if (!leader) {
      return [
        errorNotice('No leader: keys can be read but not written until a majority of the members is available.'),
      ];
    }
    const link = leader.id !== own?.id && pageUrl(leader.clientURLs?.[0]);
    if (!link) return [];
    const page = el('a', { href: `${link}#/members`, rel: 'noreferrer' }, untrusted(leader.name));
    return [el('p', { class: 'notice' }, 'Only the leader reports follower latency: see ', page, '.')];
  }

  /** A follower's status text and whether it is failing. Only the leader has these statistics. */
  followerStatus(id, followers) {
    const { counts, latency } = followers[id] ?? {};
    if (!counts) return ['', false];
    if (counts.fail > (this.before?.[id]?.counts.fail ?? counts.fail)) return ['does not respond to the leader', true];
    return [counts.success ? `responds in ${latency.current.toFixed(1)} ms` : '', false];
  }

  member({ id, name, role, isOwn, statusText, bad, clientURLs, peerURLs }) {
    const addressLabel = (url) => {
      const link = pageUrl(url);
      return el(
        'span',
        { class: 'place' },
        link ? el('a', { class: 'mono', href: link, rel: 'noreferrer' }, untrusted(url)) : untrusted(url, 'mono'),
        copyButton(url, 'Copy the address'),
      );
    };
    return el(
      'article',
      { class: `member ${role}` },
      el(
        'h2',
        {},
        untrusted(name || 'not started yet'),
        el('span', { class: `badge ${role === 'leader' ? 'good' : 'dim'}` }, role),
        isOwn && el('span', { class: 'dim' }, 'serves this page'),
      ),
      el('p', { class: bad ? 'bad' : 'dim' }, statusText),
      el('div', { class: 'places' }, (clientURLs ?? []).map(addressLabel)),
      peerURLs && el('p', { class: 'dim mono' }, untrusted(`${id} ${peerURLs.join(' ')}`)),
    );
  }

  store(store, own) {
    const writes = ['sets', 'create', 'update', 'delete', 'compareAndSwap', 'compareAndDelete'];
    const metrics = [
      [`${own?.name ?? 'Member'} uptime`, duration((Date.now() - Date.parse(own?.startTime)) / 1000 || 0)],
      ['Reads', count(store.getsSuccess)],
      ['Writes', count(writes.reduce((sum, name) => sum + (store[`${name}Success`] ?? 0), 0))],
      ['Expired', count(store.expireCount)],
      ['Watches', count(store.watchers)],
    ];
    return metrics.map(([name, value]) => el('div', {}, el('dt', {}, name), el('dd', {}, value)));
  }
}
