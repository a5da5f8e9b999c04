// One instance: a line, and behind it what else is known and what can be asked at its host.

import { read } from './api.js';
import { PREFIX, STATES } from './catalog.js';
import { command, copyButton } from './copy.js';
import { el, foreign, icon } from './dom.js';
import { ago } from './format.js';
import { linkTo } from './route.js';

/** Ports of an instance that its line has room for; the others stand behind it. */
const FEW = 3;
/** What a container may be called. Other names stay out of commands: these are pasted into shells. */
const PLAIN_NAME = /^[a-zA-Z0-9][a-zA-Z0-9_.-]*$/;

/** Lines of a log that are asked for. */
const LOG_LINES = 1000;

const open = new Set();

const badge = (state) => el('span', { class: `badge ${STATES[state]}` }, state);

const place = ({ address }) =>
  el('span', { class: 'place' }, foreign(address, 'mono'), copyButton(address, 'Copy the address'));

/** A moment, as long ago as it is; kept up to date by `main.js`. */
export const since = (moment) =>
  ago(moment) ? el('time', { datetime: moment, title: new Date(moment).toLocaleString() }, ago(moment)) : null;

const fact = (name, ...values) => [el('dt', {}, name), el('dd', {}, ...values)];

function facts(one) {
  const { attributes, host, id, image, ports, service, tags } = one;
  return el(
    'dl',
    { class: 'facts' },
    fact('Service', foreign(service)),
    host && fact('Host', foreign(host)),
    image && fact('Image', foreign(image, 'mono')),
    id && fact('Id', foreign(id, 'mono')),
    ports.length > 0 && fact('Ports', ports.map(portLine)),
    tags.length > 0 &&
      fact(
        'Tags',
        tags.map((tag) => foreign(tag, 'tag')),
      ),
    attributes.map(([name, value]) => fact(foreign(name), foreign(value))),
    fact('Key', el('a', { href: linkTo(one.key) }, foreign(one.key, 'mono'))),
  );
}

const portLine = ({ port, protocol, address }) =>
  el('div', { class: 'port' }, port && foreign(`${port}/${protocol}`, 'mono dim'), address && place({ address }));

/** The last lines of a log, for whom the engine admits: it asks the browser for a certificate of its own authority. */
const logLink = ({ engine, id }) =>
  el(
    'a',
    {
      href: `${engine}/containers/${encodeURIComponent(id)}/logs?stdout=1&stderr=1&timestamps=1&tail=${LOG_LINES}`,
      target: '_blank',
      rel: 'noopener noreferrer',
    },
    'Log, from ',
    foreign(engine, 'mono'),
  );

/** What the engine tells by its own API, which no page reaches: it takes a socket or a certificate. */
function commands({ engine, id, image, name, host }) {
  // What has no image is a process that somebody registered, of which no engine knows.
  if (!image || !PLAIN_NAME.test(name)) return null;
  const lines = [`berth logs --tail 100 -f ${name}`, `berth exec -it ${name} sh`, `berth inspect ${name}`];
  if (PLAIN_NAME.test(host)) lines.push(`berth -H tcp://${host}:2376 --tlsverify logs ${name}`);
  return el(
    'section',
    {},
    el('h4', {}, 'Ask its engine, ', host ? ['on ', foreign(host)] : 'on its host'),
    engine && id && el('p', {}, logLink({ engine, id })),
    lines.slice(0, 3).map(command),
    lines[3] && [el('h4', {}, 'From elsewhere, if it listens there'), command(lines[3])],
  );
}

/** The last changes of the service, which engines keep for a day. */
function changes({ plain, service }) {
  if (plain) return null;
  const place = el('section', {});
  const key = `${PREFIX}/_changes/${service}`;
  const fill = async () => {
    const { node } = await read(key);
    const said = JSON.parse(node?.value ?? '[]');
    if (!Array.isArray(said) || !said.length) return;
    const lines = said
      .slice(0, 20)
      .map((change) =>
        el(
          'li',
          {},
          since(String(change?.time ?? '')),
          foreign(change?.name ?? ''),
          Object.hasOwn(STATES, change?.state) ? badge(change.state) : foreign(change?.state ?? ''),
          foreign(change?.reason ?? '', 'dim'),
        ),
      );
    place.append(el('h4', {}, 'Last changes of the service'), el('ul', { class: 'changes' }, lines));
  };
  // Who may not read them, or has an older engine, misses nothing else.
  fill().catch(() => place.remove());
  return place;
}

/** The line of an instance, which opens. `beside` is what stands in it beside name and addresses. */
export function instanceRow(one, beside) {
  const { name, ports, reason, state } = one;
  const places = ports.filter(({ address }) => address);
  const more = places.length - FEW;
  const row = el(
    'details',
    { class: 'instance', open: open.has(one.key) },
    el(
      'summary',
      {},
      icon('chevron'),
      el('span', { class: 'name' }, foreign(name)),
      badge(state),
      el(
        'span',
        { class: 'places' },
        places.slice(0, FEW).map(place),
        more > 0 && el('span', { class: 'dim' }, `+${more}`),
      ),
      el('span', { class: 'beside dim' }, beside),
      el('span', { class: 'since dim' }, since(one.since)),
      reason && el('span', { class: 'reason' }, foreign(reason)),
    ),
  );
  const unfold = () => {
    open[row.open ? 'add' : 'delete'](one.key);
    if (row.open && row.childElementCount === 1) {
      row.append(el('div', { class: 'inside' }, facts(one), el('div', {}, commands(one), changes(one))));
    }
  };
  row.addEventListener('toggle', unfold);
  if (row.open) unfold();
  return row;
}
