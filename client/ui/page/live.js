// Watches a directory, and recovers from lost connections and cleared event history.

import { CLEARED, encoded, send } from './api.js';

const INITIAL_BACKOFF_MS = 250;
const MAX_BACKOFF_MS = 30_000;
/** A hidden tab disconnects after this delay: browsers allow six connections per host across all tabs. */
const HIDDEN_DISCONNECT_MS = 2_000;

/** Splits a stream into lines, one per event. */
async function* lines(body) {
  const reader = body.pipeThrough(new TextDecoderStream()).getReader();
  let rest = [];
  for (;;) {
    const { value, done } = await reader.read();
    if (done) return;
    const pieces = value.split('\n');
    rest.push(pieces.shift());
    for (const piece of pieces) {
      yield rest.join('');
      rest = [piece];
    }
  }
}

/** Sleeps for `ms`, or until `signal` is aborted. */
const pause = (ms, signal) =>
  new Promise((resume) => {
    const timer = setTimeout(resume, ms);
    signal.addEventListener('abort', () => resume(clearTimeout(timer)), { once: true });
  });

/**
 * Watches one directory, starting after `index`. `onEvent` receives each event. After missed events, `lost` reloads
 * and returns the index to resume from. `changed` is called when `state` becomes `live`, `lost` or `refused`.
 */
export class Watcher {
  constructor(key, index, { onEvent, lost, changed }) {
    Object.assign(this, { key, index, onEvent, lost, changed, state: '', ended: false });
    // The back/forward cache keeps a page's connections open after the user navigates away.
    this.resume = (event) => this.updateVisibility(event?.type === 'pagehide');
    document.addEventListener('visibilitychange', this.resume);
    window.addEventListener('pageshow', this.resume);
    window.addEventListener('pagehide', this.resume);
    this.updateVisibility();
  }

  /** Runs the watch only while the page is visible. */
  updateVisibility(navigatedAway = false) {
    clearTimeout(this.timer);
    this.navigatedAway = navigatedAway;
    if (navigatedAway) this.running?.abort();
    else if (document.hidden) this.timer = setTimeout(() => this.running?.abort(), HIDDEN_DISCONNECT_MS);
    else if (!this.running && !this.ended) this.run();
  }

  end() {
    this.ended = true;
    clearTimeout(this.timer);
    document.removeEventListener('visibilitychange', this.resume);
    window.removeEventListener('pageshow', this.resume);
    window.removeEventListener('pagehide', this.resume);
    this.running?.abort();
  }

  /** Reopens the stream, in case the connection has died silently. */
  reconnect() {
    this.connection?.abort();
  }

  setState(state) {
    if (this.state === state || this.ended) return;
    this.state = state;
    this.changed(this);
  }

  async run() {
    this.running = new AbortController();
    const { signal } = this.running;
    this.wait = INITIAL_BACKOFF_MS;
    while (!signal.aborted) {
      try {
        await this.listen(signal);
      } catch (error) {
        if (error.isUnauthorized) {
          this.setState('refused');
          this.ended = true;
          break;
        }
        if (error.code === CLEARED) await this.relist();
      }
      if (signal.aborted) break;
      // Do not report the first disconnect: the server closes the streams of slow readers.
      if (this.wait > INITIAL_BACKOFF_MS) this.setState('lost');
      // Add jitter so that pages that lost the same member do not all reconnect at once.
      await pause(this.wait * (0.5 + Math.random()), signal);
      this.wait = Math.min(this.wait * 2, MAX_BACKOFF_MS);
    }
    this.running = null;
    // Restart if the page became visible again while this loop was stopping.
    if (!this.ended && !this.navigatedAway) this.updateVisibility();
  }

  async relist() {
    try {
      this.index = await this.lost();
    } catch {
      // The next iteration retries.
    }
  }

  async listen(signal) {
    this.connection = new AbortController();
    const { connection } = this;
    const stop = () => connection.abort();
    signal.addEventListener('abort', stop, { once: true });
    try {
      const query = `recursive=true&wait=true&stream=true&waitIndex=${this.index + 1}`;
      const response = await send(`keys${encoded(this.key)}/?${query}`, { signal: connection.signal });
      this.wait = INITIAL_BACKOFF_MS;
      this.setState('live');
      for await (const line of lines(response.body)) {
        if (!line.trim() || this.ended) continue;
        const event = JSON.parse(line);
        this.index = Math.max(this.index, event.node.modifiedIndex);
        this.onEvent(event);
      }
    } finally {
      signal.removeEventListener('abort', stop);
    }
  }
}
