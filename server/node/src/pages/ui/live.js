// Hears of the changes below directories, and comes back when a connection or the history is lost.

import { CLEARED, encoded, send } from './api.js';

const FIRST_PAUSE_MS = 250;
const LONGEST_PAUSE_MS = 30_000;
/** A page that nobody sees gives its connections back after this: a browser has six for a host, for all its pages. */
const UNSEEN_MS = 2_000;

/** Each event of a stream stands in a line. */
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

/** A pause that ends early when `signal` does. */
const pause = (ms, signal) =>
  new Promise((resume) => {
    const timer = setTimeout(resume, ms);
    signal.addEventListener('abort', () => resume(clearTimeout(timer)), { once: true });
  });

/**
 * Follows one directory from behind `index` on. `heard` is given each event; `lost` is called when events were missed,
 * lists anew, and gives the index to go on from; `changed` is told `live`, `lost` or `refused`.
 */
export class Follower {
  constructor(key, index, { heard, lost, changed }) {
    Object.assign(this, { key, index, heard, lost, changed, state: '', ended: false });
    // Browsers keep pages that were left, with their connections, for those who go back.
    this.resume = (event) => this.look(event?.type === 'pagehide');
    document.addEventListener('visibilitychange', this.resume);
    window.addEventListener('pageshow', this.resume);
    window.addEventListener('pagehide', this.resume);
    this.look();
  }

  /** Runs while the page is seen. */
  look(isLeft = false) {
    clearTimeout(this.timer);
    this.isLeft = isLeft;
    if (isLeft) this.running?.abort();
    else if (document.hidden) this.timer = setTimeout(() => this.running?.abort(), UNSEEN_MS);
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

  /** Opens the stream anew, for when a connection has died without a word. */
  again() {
    this.connection?.abort();
  }

  say(state) {
    if (this.state === state || this.ended) return;
    this.state = state;
    this.changed(this);
  }

  async run() {
    this.running = new AbortController();
    const { signal } = this.running;
    this.wait = FIRST_PAUSE_MS;
    while (!signal.aborted) {
      try {
        await this.listen(signal);
      } catch (error) {
        if (error.isRight) {
          this.say('refused');
          this.ended = true;
          break;
        }
        if (error.code === CLEARED) await this.relist();
      }
      if (signal.aborted) break;
      // A stream that merely ended, as one does for slow readers, is no trouble yet.
      if (this.wait > FIRST_PAUSE_MS) this.say('lost');
      // Pages that lost the same member do not come back all at once.
      await pause(this.wait * (0.5 + Math.random()), signal);
      this.wait = Math.min(this.wait * 2, LONGEST_PAUSE_MS);
    }
    this.running = null;
    // Whoever comes back while this one still ends wants a new one.
    if (!this.ended && !this.isLeft) this.look();
  }

  async relist() {
    try {
      this.index = await this.lost();
    } catch {
      // The next round tries again.
    }
  }

  async listen(signal) {
    this.connection = new AbortController();
    const { connection } = this;
    const stop = () => connection.abort();
    signal.addEventListener('abort', stop, { once: true });
    try {
      const query = `recursive=true&wait=true&stream=true&waitIndex=${this.index + 1}`;
      const answer = await send(`keys${encoded(this.key)}/?${query}`, { signal: connection.signal });
      this.wait = FIRST_PAUSE_MS;
      this.say('live');
      for await (const line of lines(answer.body)) {
        if (!line.trim() || this.ended) continue;
        const event = JSON.parse(line);
        this.index = Math.max(this.index, event.node.modifiedIndex);
        this.heard(event);
      }
    } finally {
      signal.removeEventListener('abort', stop);
    }
  }
}
