// Splits YAML or JSON into the source text of its fields or items. Values are not interpreted, so the API server
// receives them as the user wrote them, and reports their syntax errors.

const FLOW_TOKEN = new RegExp([
  /#.*/,
  /"[^"\\]*(?:\\[^][^"\\]*)*"/,
  /'[^']*'/,
  /[{}[\],:]/,
  // An anchor or a tag.
  /[&!][^\s{}[\],]*/,
  // A plain scalar, which can contain quotes, spaces and colons.
  /\S(?:[^\s{}[\],:]+|:(?![\s{}[\],])|\s+(?=[^\s#]))*/,
].map(({ source }) => source).join('|'), 'g');

/**
 * Removes the white space, comments, directives and anchors before a value.
 * @param {string} source
 */
export const skipPreamble = (source) => source.replace(/^(?:\s+|[#%].*|&\S+)*/, '');

/**
 * The entries of a collection in braces or brackets.
 * @param {string} source
 */
function flowEntries(source) {
  const entries = [];
  let depth = 0;
  let start = 1;

  for (const { 0: token, index } of source.matchAll(FLOW_TOKEN)) {
    if (token === '{' || token === '[') depth += 1;
    if (token === '}' || token === ']') depth -= 1;

    if (depth === 0 || (depth === 1 && token === ',')) {
      entries.push(skipPreamble(source.slice(start, index)));
      start = index + 1;
    }

    if (depth === 0) {
      if (skipPreamble(source.slice(start))) throw new Error(`unexpected text after "${token}": separate documents with ---`);
      return entries.filter(Boolean);
    }
  }

  throw new Error(`"${source[0]}" is not closed`);
}

/**
 * The entries of an indented collection, without the collection's indentation.
 * @param {string} source
 * @param {RegExp} firstLine Matches the first line of an entry.
 */
function blockEntries(source, firstLine) {
  const lines = source.split(/(?<=\n)/);
  const width = lines.find(skipPreamble)?.search(/\S/) ?? 0;
  const indentation = new RegExp(`^ {0,${width}}`);
  const entries = [];

  for (const indented of lines) {
    const line = indented.replace(indentation, '');
    if (firstLine.test(line)) entries.push(line);
    else if (entries.length > 0) entries[entries.length - 1] += line;
  }

  return entries;
}

/**
 * The source text of each value in a mapping.
 * @returns {Map<string, string>}
 */
export function mappingFields(source = '') {
  const value = skipPreamble(source);
  const entries = value.startsWith('{') ? flowEntries(value) : blockEntries(source, /^["'\w]/);
  const fields = new Map();

  for (const entry of entries) {
    const key = /^["']?(\w+)["']?\s*:/.exec(entry);
    if (key) fields.set(key[1], entry.slice(key[0].length));
  }

  return fields;
}

/** The source text of each item in a sequence. */
export function sequenceItems(source = '') {
  const value = skipPreamble(source);
  if (value.startsWith('[')) return flowEntries(value);

  return blockEntries(source, /^-\s/).map((entry) => entry.replace('-', ' '));
}

/** The value of a single-line string, such as a name. */
export function scalar(source = '') {
  const [line] = skipPreamble(source).split('\n');
  const quoted = /^(["'])(.*?)\1\s*(?:#.*)?$/.exec(line);
  if (quoted) return quoted[1] === '"' ? String(JSON.parse(`"${quoted[2]}"`)) : quoted[2].replaceAll("''", "'");

  const plain = line.replace(/\s#.*/, '').trim();
  return plain === 'null' || plain === '~' ? '' : plain;
}
