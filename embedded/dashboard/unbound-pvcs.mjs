// Finds PVCs that cannot be bound or provisioned. Only their Events contain the cause.

import { h } from './dom.mjs';
import { eventMessage, newestEvent } from './events.mjs';
import { listPage, showPage } from './kinds.mjs';
import { watchList } from './watch-list.mjs';

/** @import { ApiEvent, Listed, Metadata, PersistentVolumeClaim } from './types.mjs' */
/** @typedef {{ metadata: Metadata, cause: string, href: string }} UnboundPvc */

const PVCS = { group: '', plural: 'persistentvolumeclaims' };
const MAX_SHOWN = 5;
/** Normal events that explain a PVC without warnings. A PVC that only waits for its first pod is healthy. */
const WAITING_REASONS = ['FailedBinding', 'ExternalProvisioning'];

/**
 * @param {PersistentVolumeClaim[]} pvcs
 * @param {ApiEvent[]} events
 * @returns {UnboundPvc[]}
 */
function findUnbound(pvcs, events) {
  return pvcs.flatMap(({ metadata, status }) => {
    if (status?.phase === 'Bound' || metadata.deletionTimestamp) return [];

    const own = events.filter(({ involvedObject }) => involvedObject.uid === metadata.uid);
    const event = newestEvent(own.filter(({ type }) => type === 'Warning'))
      ?? newestEvent(own.filter(({ reason }) => WAITING_REASONS.includes(reason)));

    return event ? [{ metadata, cause: eventMessage(event), href: showPage(PVCS, metadata) }] : [];
  });
}

/**
 * Returns a function that stops the watches.
 * @param {string} namespace
 * @param {(unbound: UnboundPvc[]) => void} onChange
 */
export function watchUnboundPvcs(namespace, onChange) {
  /** @type {{ pvcs: Listed<PersistentVolumeClaim>, events: Listed<ApiEvent> }} */
  const lists = { pvcs: {}, events: {} };

  /** @param {object} changes */
  const update = (changes) => {
    Object.assign(lists, changes);
    onChange(findUnbound(lists.pvcs.items ?? [], lists.events.items ?? []));
  };

  const fieldSelector = 'involvedObject.kind=PersistentVolumeClaim';
  const stopPvcs = watchList({ ...PVCS, namespace }, (pvcs) => update({ pvcs }));
  const stopEvents = watchList({ plural: 'events', namespace, fieldSelector }, (events) => update({ events }));

  return () => {
    stopPvcs();
    stopEvents();
  };
}

/**
 * A card for the overview. It is hidden while it is empty.
 * @param {string} namespace
 */
export function unboundPvcCard(namespace) {
  const list = h('ul', { class: 'conditions' });
  const element = h('section', { class: 'card attention', hidden: true }, h('h2', {}, 'PVCs that are not bound'), list);

  const stop = watchUnboundPvcs(namespace, (unbound) => {
    const items = unbound.slice(0, MAX_SHOWN).map(({ metadata, cause, href }) =>
      h('li', {}, h('a', { href }, metadata.name), ' ', h('small', {}, metadata.namespace), ' ', cause));
    if (unbound.length > MAX_SHOWN) items.push(h('li', {}, h('a', { href: listPage(PVCS) }, 'and more')));

    list.replaceChildren(...items);
    element.hidden = items.length === 0;
  });

  return { element, stop };
}
