// Lists pods that are not running, with the reason, on the overview and workload pages. Table rows lack the reason, so
// the few failing pods are fetched in full whenever their state changes.

import { json, place } from './api.mjs';
import { h } from './dom.mjs';
import { find, listPage, showPage } from './kinds.mjs';
import { tone } from './text.mjs';
import { rest } from './watch.mjs';
import { why } from './why.mjs';

const FEW = 8;
/** Debounce delay in milliseconds, for when many pods change at once. */
const PAUSE = 1000;

/** The rows of failing pods, followed by pending pods. */
export function troubled(columns, rows) {
  const at = columns.findIndex(({ name }) => name === 'Status');
  const of = (wanted) => rows.filter(({ cells, object }) => tone(String(cells[at])) === wanted && !object.metadata.deletionTimestamp);
  return [...of('bad'), ...of('wait')].map(({ cells, object }) => ({ metadata: object.metadata, state: cells[at] }));
}

export function attention() {
  const kind = find('', 'pods');
  const lines = h('ul', { class: 'conditions' });
  const element = h('section', { class: 'card attention', hidden: true }, h('h2', {}, 'Pods that are not running'), lines);
  let [drawn, next, isBusy] = ['', null, false];
  const draw = async (found) => {
    const few = found.slice(0, FEW);
    const key = JSON.stringify([found.length > FEW, few.map(({ metadata, state }) => [metadata.uid, state])]);
    if (key === drawn) return;
    const pods = await Promise.all(few.map(({ metadata }) => json(place(kind, metadata.namespace, metadata.name)).catch(() => null)));
    drawn = key;
    const told = pods.map((pod) => [pod, pod && why(pod)]).filter(([, reason]) => reason);
    element.hidden = !told.length;
    lines.replaceChildren(...told.map(([pod, reason]) => h('li', {}, h('a', { href: showPage(kind, pod.metadata) }, pod.metadata.name), ' ',
      h('small', {}, pod.metadata.namespace), ' ', reason.text, ' ', h('a', { href: `${showPage(kind, pod.metadata)}/${reason.tab}` }, reason.next))),
    ...(found.length > FEW ? [h('li', {}, h('a', { href: listPage(kind) }, 'and more'))] : []));
  };
  const show = async (columns, rows) => {
    next = troubled(columns, rows);
    if (isBusy) return;
    isBusy = true;
    while (next) {
      const found = next;
      next = null;
      await draw(found);
      await rest(PAUSE);
    }
    isBusy = false;
  };
  return { element, show };
}
