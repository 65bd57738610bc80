// Lists pods that are not running, with the cause, on the overview and workload pages. Table rows lack the cause, so
// the few listed pods are fetched in full whenever they change.

import { json, place } from './api.mjs';
import { h } from './dom.mjs';
import { listPage, showPage } from './kinds.mjs';
import { PodDiagnosis } from './pod-diagnosis.mjs';
import { tone } from './text.mjs';
import { rest } from './watch.mjs';

/** @import { Metadata } from './types.mjs' */
/** @typedef {{ cells: unknown[], object: { metadata: Metadata } }} Row */

const PODS = { group: '', version: 'v1', plural: 'pods', namespaced: true };
const MAX_SHOWN = 8;
/** The minimum time between updates, in milliseconds. */
const UPDATE_INTERVAL = 1000;

/**
 * Selects the newest failing pods and the oldest waiting pods. If not all fit, pods with the same owner and status
 * count once, so that the retries of one Job do not hide other problems.
 * @param {{ name: string }[]} columns
 * @param {Row[]} rows
 */
function selectPods(columns, rows) {
  const statusColumn = columns.findIndex(({ name }) => name === 'Status');
  const pods = rows
    .map(({ cells, object }) => ({ ...object.metadata, status: String(cells[statusColumn]) }))
    .filter(({ status, deletionTimestamp }) => !deletionTimestamp && ['bad', 'wait'].includes(tone(status)))
    .sort((a, b) => Date.parse(a.creationTimestamp) - Date.parse(b.creationTimestamp));

  const byOwner = new Map(pods.map((pod) => [`${(pod.ownerReferences?.[0] ?? pod).uid} ${pod.status}`, pod]));
  const candidates = pods.length > MAX_SHOWN ? [...byOwner.values()] : pods;
  const failing = candidates.filter(({ status }) => tone(status) === 'bad').reverse();
  const waiting = candidates.filter(({ status }) => tone(status) === 'wait');

  const maxFailing = Math.max(MAX_SHOWN / 2, MAX_SHOWN - waiting.length);
  const selected = [...failing.slice(0, maxFailing), ...waiting].slice(0, MAX_SHOWN);

  return { selected, hasMore: selected.length < pods.length };
}

/**
 * One pod in the list. It is hidden while no cause is known.
 * @param {Metadata} metadata
 * @param {() => void} onChange
 */
function podItem({ namespace, name }, onChange) {
  const cause = h('span', {});
  const link = h('a', { href: showPage(PODS, { namespace, name }) }, name);
  const element = h('li', { hidden: true }, link, ' ', h('small', {}, namespace), ' ', cause);

  const diagnosis = new PodDiagnosis((content) => {
    cause.replaceChildren(...content);
    element.hidden = content.length === 0;
    onChange();
  });

  return { element, diagnosis, resourceVersion: '' };
}

export function attention() {
  const list = h('ul', { class: 'conditions' });
  const more = h('a', { href: listPage(PODS) }, 'and more');
  const element = h('section', { class: 'card attention', hidden: true }, h('h2', {}, 'Pods that are not running'), list, more);

  /** @type {Map<string, ReturnType<typeof podItem>>} By UID. */
  const items = new Map();
  /** @type {Parameters<typeof selectPods> | null} */
  let nextTable = null;
  let isBusy = false;
  let isStopped = false;

  const updateVisibility = () => {
    element.hidden = [...items.values()].every((item) => item.element.hidden);
  };

  /** @param {Metadata[]} pods */
  const retain = (pods) => {
    for (const [uid, item] of items) {
      if (pods.some((pod) => pod.uid === uid)) continue;

      item.diagnosis.stop();
      item.element.remove();
      items.delete(uid);
    }

    updateVisibility();
  };

  /** @param {Metadata} metadata */
  const refresh = async (metadata) => {
    const item = items.get(metadata.uid) ?? podItem(metadata, updateVisibility);
    if (!items.has(metadata.uid)) list.append(item.element);
    items.set(metadata.uid, item);
    if (item.resourceVersion === metadata.resourceVersion) return;

    const pod = await json(place(PODS, metadata.namespace, metadata.name)).catch(() => null);
    if (!pod || isStopped) return;

    item.resourceVersion = metadata.resourceVersion;
    item.diagnosis.update(pod);
  };

  /** @param {Parameters<typeof selectPods>} table */
  const show = async (...table) => {
    nextTable = table;
    if (isBusy) return;

    isBusy = true;
    while (nextTable && !isStopped) {
      const { selected, hasMore } = selectPods(...nextTable);
      nextTable = null;

      more.hidden = !hasMore;
      retain(selected);
      await Promise.all(selected.map(refresh));
      await rest(UPDATE_INTERVAL);
    }
    isBusy = false;
  };

  const stop = () => {
    isStopped = true;
    retain([]);
  };

  return { element, show, stop };
}
