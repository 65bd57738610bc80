// Explains why a pod is not running, from its status, its Events and its PVCs. Events and PVCs are watched only while
// the pod waits.

import { h } from './dom.mjs';
import { eventMessage, newestEvent } from './events.mjs';
import { showPage } from './kinds.mjs';
import { watchUnboundPvcs } from './unbound-pvcs.mjs';
import { watchList } from './watch-list.mjs';
import { why } from './why.mjs';

/** @import { ApiEvent, Listed, Pod } from './types.mjs' */
/** @import { UnboundPvc } from './unbound-pvcs.mjs' */

const PODS = { group: '', plural: 'pods' };

/** The Event reasons that explain a waiting pod, with the text that precedes their message. */
const CAUSES = new Map([
  ['FailedMount', 'Cannot mount a volume: '],
  ['FailedMapVolume', 'Cannot map a volume: '],
  ['FailedAttachVolume', 'Cannot attach a volume: '],
  ['FailedBinding', 'Cannot create a PVC: '],
  ['FailedCreatePodSandBox', ''],
  ['FailedPrepareDynamicResources', ''],
  ['Pulling', ''],
  ['PullProgress', ''],
]);
/** An Event with one of these reasons makes all earlier causes obsolete. */
const LATER_STEPS = ['Pulled', 'Created', 'Started', 'Failed', 'BackOff'];

/** @param {Pod} pod */
function isWaiting({ metadata, status }) {
  if (metadata.deletionTimestamp || status?.phase === 'Failed') return false;
  return status?.phase === 'Pending' || Boolean(status?.containerStatuses?.some(({ state }) => state?.waiting));
}

/** @param {Pod} pod */
function pvcNames({ metadata, spec }) {
  return (spec?.volumes ?? []).flatMap(({ name, ephemeral, persistentVolumeClaim }) =>
    (ephemeral ? `${metadata.name}-${name}` : persistentVolumeClaim?.claimName ?? []));
}

/**
 * @param {Pod} pod
 * @param {ApiEvent[]} events
 * @param {UnboundPvc[]} unboundPvcs
 * @returns {{ text: string, next: string, href: string } | null}
 */
function diagnose(pod, events, unboundPvcs) {
  const pvc = unboundPvcs.find(({ metadata }) => pvcNames(pod).includes(metadata.name));
  if (pvc) return { text: `PVC ${pvc.metadata.name} is not bound: ${pvc.cause}`, next: 'View PVC', href: pvc.href };

  const fromStatus = why(pod);
  const event = newestEvent(events.filter(({ reason }) => CAUSES.has(reason) || LATER_STEPS.includes(reason)));

  // The status keeps the last error during a retry. Show that error unless the retry makes progress.
  if (event && CAUSES.has(event.reason) && (!fromStatus || event.reason === 'PullProgress')) {
    const text = CAUSES.get(event.reason) + eventMessage(event);
    return { text, next: 'View events', href: showPage(PODS, pod.metadata, 'events') };
  }

  return fromStatus && { ...fromStatus, href: showPage(PODS, pod.metadata, fromStatus.tab) };
}

export class PodDiagnosis {
  /** @type {Pod | null} */
  #pod = null;
  /** @type {ApiEvent[]} */
  #events = [];
  /** @type {UnboundPvc[]} */
  #unboundPvcs = [];
  /** @type {(() => void)[]} */
  #stops = [];
  #onChange;

  /** @param {(content: (string | HTMLElement)[]) => void} onChange Receives the cause and a link, or an empty array. */
  constructor(onChange) {
    this.#onChange = onChange;
  }

  /** @param {Pod} pod */
  update(pod) {
    this.#pod = pod;

    if (!isWaiting(pod)) this.stop();
    else if (this.#stops.length === 0) this.#watch(pod);

    this.#report();
  }

  stop() {
    for (const stop of this.#stops.splice(0)) stop();
    this.#events = [];
    this.#unboundPvcs = [];
  }

  /** @param {Pod} pod */
  #watch(pod) {
    const { namespace, uid } = pod.metadata;
    const selection = { plural: 'events', namespace, fieldSelector: `involvedObject.uid=${uid}` };

    this.#stops.push(watchList(selection, (/** @type {Listed<ApiEvent>} */ { items }) => {
      this.#events = items ?? this.#events;
      this.#report();
    }));

    if (pvcNames(pod).length === 0) return;

    this.#stops.push(watchUnboundPvcs(namespace, (unbound) => {
      this.#unboundPvcs = unbound;
      this.#report();
    }));
  }

  #report() {
    const cause = this.#pod && diagnose(this.#pod, this.#events, this.#unboundPvcs);
    this.#onChange(cause ? [cause.text, ' ', h('a', { href: cause.href }, cause.next)] : []);
  }
}

/** The banner on a pod's page. It is hidden while the pod is healthy. */
export function diagnosisBanner() {
  const element = h('p', { class: 'trouble', role: 'status', hidden: true });
  const diagnosis = new PodDiagnosis((content) => {
    element.replaceChildren(...content);
    element.hidden = content.length === 0;
  });

  return { element, update: (/** @type {Pod} */ pod) => diagnosis.update(pod), stop: () => diagnosis.stop() };
}
