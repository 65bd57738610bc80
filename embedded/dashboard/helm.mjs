// The list of Helm releases. Helm stores each revision in a Secret or a ConfigMap. The name, revision and status come
// from its labels. Only the chart's name and versions are taken from its data: values, manifests, notes and even the
// description of a failure can contain passwords.

import { json, place } from './api.mjs';
import { h } from './dom.mjs';
import { Grid } from './grid.mjs';
import { asked, keep, listPage } from './kinds.mjs';
import { explain } from './list.mjs';
import { Watch } from './watch.mjs';

/**
 * @typedef {{ name: string, namespace: string, uid: string, creationTimestamp?: string, labels?: Record<string, string | undefined> }} Metadata
 * @typedef {{ plural: string, metadata: Metadata }} Revision
 * @typedef {Error & { code?: number }} RequestError
 */

/** Anyone who can write a Secret can store 1 MiB that decompresses to almost 1 GiB. */
export const MAX_RELEASE_BYTES = 16 * 2 ** 20;
/** The input is decompressed in slices, because a browser may expand a whole slice before the limit can be checked. */
const SLICE_BYTES = 4096;
const MAX_FIELD_LENGTH = 100;
const MAX_CONCURRENT_READS = 4;
/** The delay before a read is repeated after a server or network error, in milliseconds. */
const RETRY_DELAY = 15_000;

/** Helm's storage drivers, with their field selectors. */
const DRIVERS = [['secrets', 'type=helm.sh/release.v1'], ['configmaps', '']];
const COLUMNS = ['Name', 'Status', 'Revision', 'Chart', 'App Version', 'Age'].map((name) => ({ name, priority: 0 }));

/** @param {string} plural */
const storageKind = (plural) => ({ group: '', version: 'v1', plural, namespaced: true });

/**
 * The newest revision of each release.
 * @param {Revision[]} revisions
 */
export function newestRevisions(revisions) {
  /** @type {Map<string, Revision>} */
  const newest = new Map();
  const number = (/** @type {Revision | undefined} */ revision) => Number(revision?.metadata.labels?.version ?? 0);
  for (const revision of revisions) {
    const { namespace, labels } = revision.metadata;
    const key = `${revision.plural}/${namespace}/${labels?.name}`;
    if (labels?.name && number(revision) > number(newest.get(key))) newest.set(key, revision);
  }
  return [...newest.values()];
}

/**
 * @param {Uint8Array<ArrayBuffer>} bytes
 * @returns {Promise<string | null>} Null if the text exceeds the limit.
 */
async function gunzip(bytes) {
  const { readable, writable } = new DecompressionStream('gzip');
  const [reader, writer] = [readable.getReader(), writable.getWriter()];
  const write = async () => {
    for (let at = 0; at < bytes.length; at += SLICE_BYTES) await writer.write(bytes.subarray(at, at + SLICE_BYTES));
    await writer.close();
  };
  // The reader receives the same error.
  write().catch(() => {});
  const decoder = new TextDecoder();
  let [text, length] = ['', 0];
  for (let chunk = await reader.read(); !chunk.done; chunk = await reader.read()) {
    length += chunk.value.length;
    if (length > MAX_RELEASE_BYTES) {
      await reader.cancel();
      return null;
    }
    text += decoder.decode(chunk.value, { stream: true });
  }
  return text;
}

/**
 * The cells "Chart" and "App Version" of a revision.
 * @param {string} plural
 * @param {{ data?: { release?: string } }} object The Secret or ConfigMap.
 * @returns {Promise<string[]>}
 */
export async function chartCells(plural, { data }) {
  const field = (/** @type {unknown} */ value) => (typeof value === 'string' ? value.slice(0, MAX_FIELD_LENGTH) : '');
  try {
    // Helm encodes the release in Base64, and the API encodes the data of a Secret again.
    const stored = data?.release ?? '';
    const binary = atob(plural === 'secrets' ? atob(stored) : stored);
    const bytes = Uint8Array.from(binary, (character) => character.charCodeAt(0));
    const text = binary.startsWith('\x1f\x8b') ? await gunzip(bytes) : new TextDecoder().decode(bytes);
    if (text === null) return ['(release is too large)', ''];
    const { name, version, appVersion } = JSON.parse(text).chart.metadata;
    return [`${field(name)}-${field(version)}`, field(appVersion)];
  } catch {
    // The error is not shown, because a JSON syntax error quotes its input.
    return ['(release is invalid)', ''];
  }
}

/** @param {string} status */
function statusTone(status) {
  if (status === 'deployed') return 'good';
  if (status === 'failed') return 'bad';
  return status === 'uninstalled' ? '' : 'wait';
}

/**
 * Reads the chart of each revision once, a few revisions at a time.
 * @param {() => void} changed
 */
function chartReader(changed) {
  const abort = new AbortController();
  /** @type {Map<string, string[]>} */
  const cells = new Map();
  let reading = 0;
  /** @param {Revision} revision */
  const read = async ({ plural, metadata: { namespace, name, uid } }) => {
    const update = () => abort.signal.aborted || changed();
    reading += 1;
    cells.set(uid, ['…', '']);
    try {
      const options = /** @type {Parameters<typeof json>[1]} */ ({ signal: abort.signal });
      cells.set(uid, await chartCells(plural, await json(place(storageKind(plural), namespace, name), options)));
    } catch (error) {
      const isForbidden = /** @type {RequestError} */ (error).code === 403;
      cells.set(uid, [isForbidden ? '(no permission)' : '(cannot read release)', '']);
      if (!isForbidden) setTimeout(() => cells.delete(uid) && update(), RETRY_DELAY);
    }
    reading -= 1;
    update();
  };
  /** @param {Revision[]} revisions */
  const load = (revisions) => {
    const listed = new Set(revisions.map(({ metadata }) => metadata.uid));
    for (const uid of cells.keys()) if (!listed.has(uid)) cells.delete(uid);
    revisions.filter(({ metadata }) => !cells.has(metadata.uid)).slice(0, MAX_CONCURRENT_READS - reading).forEach(read);
  };
  return { load, cells: (/** @type {string} */ uid) => cells.get(uid) ?? ['…', ''], stop: () => abort.abort() };
}

/** @param {{ metadata: Metadata }} release */
const podsPage = ({ metadata: { namespace, name } }) =>
  `${listPage({ group: '', plural: 'pods' })}?${new URLSearchParams({ namespace, filter: `app.kubernetes.io/instance=${name}` })}`;

/** @param {string} namespace */
export function helmReleases(namespace) {
  const count = h('span', { class: 'count' });
  const trouble = h('p', { class: 'trouble', role: 'status', hidden: true });
  const filter = h('input', {
    type: 'search', id: 'filter', placeholder: 'Filter  /', 'aria-label': 'Filter', value: asked().get('filter') ?? '',
    oninput: () => grid.filter(filter.value), onchange: () => keep({ filter: filter.value || null }),
  });
  const grid = new Grid({ link: podsPage, namespaced: !namespace, filter: filter.value, hasTabs: false, marked: undefined });
  /** @type {Map<string, { revisions: Revision[], more: boolean, error: RequestError | null }>} */
  const lists = new Map();
  const draw = () => {
    const all = [...lists.values()];
    const error = DRIVERS.map(([plural]) => lists.get(plural)?.error).find(Boolean);
    const isLoading = lists.size < DRIVERS.length || all.some(({ more }) => more);
    const releases = newestRevisions(all.flatMap(({ revisions }) => revisions));
    charts.load(releases);
    trouble.hidden = !error;
    trouble.textContent = error ? `Releases may be missing from this list: ${explain(error, { namespaced: true }, namespace)}` : '';
    count.textContent = error || isLoading ? '' : String(releases.length);
    grid.element.hidden = Boolean(error) && !releases.length;
    if (isLoading && !releases.length) return;
    grid.show(COLUMNS, releases.map(({ metadata }) => {
      const { name, status = 'unknown', version } = metadata.labels ?? {};
      return {
        cells: [name, status, version, ...charts.cells(metadata.uid), ''], tones: { Status: statusTone(status) },
        object: { metadata: { name, namespace: metadata.namespace, uid: metadata.uid, creationTimestamp: metadata.creationTimestamp } }, at: 0,
      };
    }));
  };
  const charts = chartReader(draw);
  // A table contains only the metadata of the revisions, not their data.
  const watches = DRIVERS.map(([plural, fieldSelector]) => new Watch(place(storageKind(plural), namespace),
    (/** @type {{ rows: Map<string, { object: { metadata: Metadata } }>, more: boolean }} */ { rows, more }, /** @type {RequestError | null} */ error) => {
      lists.set(plural, { revisions: [...rows.values()].map(({ object }) => ({ plural, metadata: object.metadata })), more, error });
      draw();
    }, { parameters: { labelSelector: 'owner=helm,status!=superseded', fieldSelector } }));
  return {
    element: h('section', { class: 'page' }, h('header', {}, h('h1', {}, 'Helm releases ', count), filter), trouble, grid.element),
    stop: () => [charts, grid, ...watches].forEach((part) => part.stop()),
    ready: () => grid.body.focus({ preventScroll: true }),
  };
}
