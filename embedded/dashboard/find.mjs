// Searches all kinds in the menu for objects by name. The result is not watched.

import { offeredKinds } from './access.mjs';
import { json, place, query } from './api.mjs';
import { h } from './dom.mjs';
import { Grid } from './grid.mjs';
import { showPage } from './kinds.mjs';

const HEADS = 'application/json;as=PartialObjectMetadataList;g=meta.k8s.io;v=v1,application/json';
const COLUMNS = ['Name', 'Kind'].map((name) => ({ name, priority: 0 }));

export function finding(namespace, word) {
  const wanted = word.toLowerCase();
  const abort = new AbortController();
  const count = h('span', { class: 'count', role: 'status' }, 'Looking…');
  const grid = new Grid({ link: (object, { page }) => page, namespaced: !namespace });
  const found = [];
  const look = async (kind) => {
    const { items } = await json(place(kind, namespace) + query({ resourceVersion: 0 }), { accept: HEADS, signal: abort.signal });
    found.push(...items.filter(({ metadata }) => metadata.name.toLowerCase().includes(wanted))
      .map(({ metadata }) => ({ cells: [metadata.name, kind.kind], object: { metadata }, at: 0, page: showPage(kind, metadata) })));
    if (!abort.signal.aborted) grid.show(COLUMNS, found);
  };
  // Skip Events, which would outnumber the objects.
  const search = (kinds) => Promise.allSettled(kinds.filter(({ plural }) => plural !== 'events').map(look));

  offeredKinds(namespace).then(search).then((all) => {
    if (abort.signal.aborted) return;
    const refused = all.filter(({ status }) => status === 'rejected').length;
    count.textContent = `${found.length}${refused ? `, without ${refused} kinds that could not be read` : ''}`;
    grid.show(COLUMNS, found);
  });
  return {
    element: h('section', { class: 'page' }, h('header', {}, h('h1', {}, `“${word}” `, count)), grid.element),
    stop: () => { abort.abort(); grid.stop(); }, ready: () => grid.body.focus({ preventScroll: true }),
  };
}
