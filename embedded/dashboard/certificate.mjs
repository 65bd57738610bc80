// Extracts the names and expiry date from a PEM certificate. No I/O.

/** One element of DER: its tag, and where its content is. */
function element(bytes, at) {
  let length = bytes[at + 1];
  let from = at + 2;
  if (length > 127) {
    const count = length & 127;
    length = bytes.subarray(from, from + count).reduce((sum, byte) => sum * 256 + byte, 0);
    from += count;
  }
  if (!(from + length <= bytes.length)) throw new RangeError('the certificate is truncated');
  return { tag: bytes[at], from, to: from + length };
}

function inside(bytes, { from, to }) {
  const found = [];
  for (let at = from; at < to; at = found.at(-1).to) found.push(element(bytes, at));
  return found;
}

const words = (bytes, { from, to }) => String.fromCharCode(...bytes.subarray(from, to));

/** `261221145448Z`, or with four digits of a year. */
function moment(text, isShort) {
  const whole = isShort ? `${Number(text.slice(0, 2)) < 50 ? 20 : 19}${text}` : text;
  const [, ...parts] = /^(\d{4})(\d\d)(\d\d)(\d\d)(\d\d)(\d\d)Z$/.exec(whole);
  return Date.UTC(parts[0], parts[1] - 1, ...parts.slice(2));
}

/** The subjectAltName extension, OID 2.5.29.17. */
function names(bytes, fields) {
  const extensions = fields.find(({ tag }) => tag === 0xa3);
  if (!extensions) return [];
  for (const extension of inside(bytes, inside(bytes, extensions)[0])) {
    const all = inside(bytes, extension);
    if (words(bytes, all[0]) !== '\x55\x1d\x11') continue;
    return inside(bytes, element(bytes, all.at(-1).from)).filter(({ tag }) => tag === 0x82 || tag === 0x87)
      .map((name) => (name.tag === 0x82 ? words(bytes, name) : [...bytes.subarray(name.from, name.to)].join(name.to - name.from === 4 ? '.' : ' ')));
  }
  return [];
}

/** Parses the first (leaf) certificate of a chain; null if it is invalid. */
export function certificate(text) {
  const [, body] = /-----BEGIN CERTIFICATE-----([\s\S]+?)-----END CERTIFICATE-----/.exec(text) ?? [];
  if (!body) return null;
  try {
    const bytes = Uint8Array.from(atob(body.replace(/\s/g, '')), (character) => character.charCodeAt(0));
    const fields = inside(bytes, inside(bytes, element(bytes, 0))[0]);
    // The version is optional. Serial number, algorithm, issuer and validity follow it.
    const validity = fields[fields[0].tag === 0xa0 ? 4 : 3];
    const until = inside(bytes, validity)[1];
    return { until: moment(words(bytes, until), until.tag === 0x17), names: names(bytes, fields) };
  } catch {
    return null;
  }
}
