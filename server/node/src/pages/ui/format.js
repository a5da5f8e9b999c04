// Numbers, sizes and times as people read them.

/** `1,234`. */
export const count = (number) => number.toLocaleString('en');

/** `1 key`, `2 keys`. */
export const several = (number, word) => `${count(number)} ${word}${number === 1 ? '' : 's'}`;

/** A length in bytes. */
export function bytes(length) {
  if (length < 1000) return several(length, 'byte');
  return length < 1e6 ? `${(length / 1e3).toFixed(1)} kB` : `${(length / 1e6).toFixed(1)} MB`;
}

/** The bytes that a text has in the store. */
export const sizeOf = (text) => new Blob([text]).size;

/** Seconds in the two largest units: `2 h 5 min`. */
export function span(seconds) {
  const units = [
    ['d', 86_400],
    ['h', 3_600],
    ['min', 60],
    ['s', 1],
  ];
  let rest = Math.max(0, Math.round(seconds));
  const said = [];
  for (const [unit, length] of units) {
    const whole = Math.floor(rest / length);
    if (whole) said.push(`${whole} ${unit}`);
    else if (said.length) break;
    rest -= whole * length;
    if (said.length === 2) break;
  }
  return said.join(' ') || '0 s';
}

/** How long ago a moment was; empty if the text is none. */
export function ago(text) {
  const moment = Date.parse(text);
  return Number.isNaN(moment) ? '' : span((Date.now() - moment) / 1000).split(/(?<=[a-z]) /)[0];
}
