// Asks the store, as whoever looks at the page: with the browser's client certificate, or as a user who signed in.

const API = new URL('../v2/', import.meta.url);
/** An answer that takes longer is given up. */
const PATIENCE_MS = 30_000;

/** The numbers of the keys API's errors that the page knows. */
export const NOT_FOUND = 100;
export const COMPARE_FAILED = 101;
export const EXISTS = 105;
export const NOT_EMPTY = 108;
export const CLEARED = 401;

/** Name and header of the user; they live in this page's memory and nowhere else. */
let user = null;

/** Why the store did not do something. `status` is 0 if nobody answered, `code` the number of the keys API. */
export class Refused extends Error {
  constructor(message, status = 0, code = 0, index = 0) {
    super(message);
    Object.assign(this, { status, code, index });
  }

  /** Whether somebody else might be let in. */
  get isRight() {
    return this.status === 401;
  }
}

/** The name of the user who signed in. */
export const userName = () => user?.name ?? '';

/** Who the next requests come from; nobody without a name. Gives a function that takes it back. */
export function signIn(name, password) {
  const before = user;
  const bytes = new TextEncoder().encode(`${name}:${password}`);
  user = name ? { name, header: `Basic ${btoa(String.fromCharCode(...bytes))}` } : null;
  return () => {
    user = before;
  };
}

/** The parts of a key's path. */
export const parts = (key) => key.split('/').filter((part) => part !== '');

/** A key as somebody typed it, in the form in which the store tells it; that of the root is an empty text. */
export const canonical = (key) =>
  parts(key)
    .map((part) => `/${part}`)
    .join('');

/** The directory that a key is in; that of the root is the root, an empty text. */
export const parent = (key) => key.slice(0, Math.max(0, key.lastIndexOf('/')));

/** The last part of a key's path. */
export const nameOf = (key) => key.slice(key.lastIndexOf('/') + 1);

/** A key in a URL, and in a shell. Browsers take `.` and `..` out of paths, and would ask for another key. */
export function encoded(key) {
  const encode = (part) => {
    if (part === '.' || part === '..') throw new Refused('a part of a key cannot be "." or ".."');
    try {
      return encodeURIComponent(part).replace(/[!'()*]/g, (sign) => `%${sign.charCodeAt(0).toString(16)}`);
    } catch {
      throw new Refused('the key has a sign that cannot be sent');
    }
  };
  return parts(key)
    .map((part) => `/${encode(part)}`)
    .join('');
}

/** The URL of a key, for other programs. */
export const address = (key) => new URL(`keys${encoded(key) || '/'}`, API).href;

/** A form. Only what has a meaning there is escaped: a megabyte of text must not become three. */
function form(fields) {
  const escape = (text) =>
    String(text)
      .replace(/[%&+;]/g, encodeURIComponent)
      .replaceAll(' ', '+');
  const given = Object.entries(fields).filter(([, value]) => value !== undefined && value !== null);
  return given.map(([name, value]) => `${name}=${escape(value)}`).join('&');
}

/** Sends a request below `/v2/`; gives the answer if it is a success. */
export async function send(path, { method = 'GET', body, signal } = {}) {
  const headers = user ? { Authorization: user.header } : {};
  if (body !== undefined) headers['Content-Type'] = 'application/x-www-form-urlencoded';
  let answer;
  try {
    answer = await fetch(new URL(path, API), {
      method,
      headers,
      body,
      signal: signal ?? AbortSignal.timeout(PATIENCE_MS),
      cache: 'no-store',
      redirect: 'error',
    });
  } catch (error) {
    if (error.name === 'AbortError') throw error;
    throw new Refused(method === 'GET' ? 'the store does not answer' : 'no answer: it may or may not have been done');
  }
  if (answer.ok) return answer;
  throw refusal(answer.status, await answer.text().catch(() => ''));
}

function refusal(status, text) {
  let said = {};
  try {
    said = JSON.parse(text) ?? {};
  } catch {
    // Gateways and others in between answer in plain text.
  }
  const words = [said.message, said.cause].filter(Boolean).join(': ') || text.trim().slice(0, 200);
  if (status === 401) return new Refused('not permitted', status, said.errorCode);
  if (status === 501) return new Refused('this gateway lets only reads through', status);
  return new Refused(words || `the answer was ${status}`, status, said.errorCode, said.index);
}

/** A document below `/v2/`. */
export const json = async (path) => (await send(path)).json();

/** Whether the member that answers is healthy. */
export const healthy = () => send('../health').then(() => true);

/**
 * A key and the store's index; no node if it is not there. Directories are asked for with a slash behind them, by which a
 * right to all that is in them suffices.
 */
export async function read(key, { directory = false, recursive = false } = {}) {
  try {
    const slash = directory || recursive || !key ? '/' : '';
    const answer = await send(`keys${encoded(key)}${slash}${recursive ? '?recursive=true' : ''}`);
    const index = Number(answer.headers.get('X-Etcd-Index'));
    return { node: (await answer.json()).node, index };
  } catch (error) {
    if (error.code !== NOT_FOUND) throw error;
    return { node: null, index: error.index };
  }
}

/** Writes a key; `fields` are those of the keys API. Gives the new node. */
export async function write(key, fields) {
  const answer = await send(`keys${encoded(key)}`, { method: 'PUT', body: form(fields) });
  return (await answer.json()).node;
}

/** Deletes a key; `fields` are those of the keys API. */
export const remove = (key, fields) => send(`keys${encoded(key)}?${form(fields)}`, { method: 'DELETE' });
