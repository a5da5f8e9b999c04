// Human-readable numbers, sizes and durations.

/** `1,234`. */
export const count = (number) => number.toLocaleString('en');

/** `1 key`, `2 keys`. */
export const pluralize = (number, noun) => `${count(number)} ${noun}${number === 1 ? '' : 's'}`;

/** A length in bytes. */
export function bytes(length) {
  if (length < 1000) return pluralize(length, 'byte');
  return length < 1e6 ? `${(length / 1e3).toFixed(1)} kB` : `${(length / 1e6).toFixed(1)} MB`;
}

/** The size of a string in UTF-8 bytes. */
export const sizeOf = (text) => new Blob([text]).size;

/** Seconds in the two largest units: `2 h 5 min`. */
export function duration(seconds) {
  const units = [
    ['d', 86_400],
    ['h', 3_600],
    ['min', 60],
    ['s', 1],
  ];
  let rest = Math.max(0, Math.round(seconds));
  const parts = [];
  for (const [unit, length] of units) {
    const whole = Math.floor(rest / length);
    if (whole) parts.push(`${whole} ${unit}`);
    else if (parts.length) break;
    rest -= whole * length;
    if (parts.length === 2) break;
  }
  return parts.join(' ') || '0 s';
}

/** The time elapsed since a timestamp; empty if it cannot be parsed. */
export function ago(text) {
  const timestamp = Date.parse(text);
  return Number.isNaN(timestamp) ? '' : duration((Date.now() - timestamp) / 1000).split(/(?<=[a-z]) /)[0];
}
