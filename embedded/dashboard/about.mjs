// The overview tab of an object: why it is not running, its details, containers, references and pods.

import { access, isHidden, offeredKinds } from './access.mjs';
import { limitRangeCard, nodeAllocationCard, quotaCard } from './allocation.mjs';
import { certificate } from './certificate.mjs';
import { clock, place } from './api.mjs';
import { attention } from './attention.mjs';
import { containerDetails } from './container-details.mjs';
import { copied, h } from './dom.mjs';
import { eventTime } from './events.mjs';
import { used } from './history.mjs';
import { find, listPage, MENU, parts, reference, showPage } from './kinds.mjs';
import { mentions, users } from './links.mjs';
import { table } from './list.mjs';
import { diagnosisBanner } from './pod-diagnosis.mjs';
import { conditionsOf, isCustom, MAX_CONDITIONS, MAX_FIELDS, statusFields, summary } from './status.mjs';
import { age, size, tone } from './text.mjs';
import { usageReport } from './usage-page.mjs';
import { Watch } from './watch.mjs';
import { ending } from './why.mjs';

/** List parameters that select an object's pods; null for kinds without pods. */
export function podsOf(kind, { metadata, spec = {} }) {
  if (isCustom(kind)) return null;
  if (kind.group === '' && kind.plural === 'nodes') return { fieldSelector: `spec.nodeName=${metadata.name}` };
  const selector = kind.kind === 'Service' ? { matchLabels: spec.selector } : spec.selector;
  if (!['apps', 'batch', ''].includes(kind.group) || !selector?.matchLabels && !selector?.matchExpressions) return null;
  const equal = Object.entries(selector.matchLabels ?? {}).map(([key, value]) => `${key}=${value}`);
  const words = { In: 'in', NotIn: 'notin' };
  const further = (selector.matchExpressions ?? []).map(({ key, operator, values = [] }) =>
    (words[operator] ? `${key} ${words[operator]} (${values.join()})` : `${operator === 'DoesNotExist' ? '!' : ''}${key}`));
  return { labelSelector: [...equal, ...further].join() };
}

/** The card with the resource totals of an object; null for kinds without one. */
function resourceCard(kind, object) {
  if (kind.group) return null;
  if (kind.kind === 'Namespace') return usageReport(object.metadata.name);
  return kind.kind === 'Node' ? nodeAllocationCard(object) : null;
}

export function about(kind, object) {
  const facts = h('div', { class: 'facts' });
  const banner = !kind.group && kind.kind === 'Pod' ? diagnosisBanner() : null;
  const resources = resourceCard(kind, object);
  // Referring objects are queried once; everything else updates with the object.
  let references = null;
  const draw = (now) => {
    banner?.update(now);
    resources?.update?.(now);
    facts.replaceChildren(...sections(kind, now), ...[references].filter(Boolean));
  };
  draw(object);
  related(object).catch(() => null).then((found) => {
    references = found;
    if (found) facts.append(found);
  });
  const news = happened(kind, object);
  const parameters = podsOf(kind, object);
  const needs = parameters && attention();
  const pods = parameters && table(find('', 'pods'), object.metadata.namespace ?? '', { parameters, heard: needs.show });
  const element = h('div', { class: 'about' }, banner?.element, needs?.element, news.element, resources?.element, facts, used(kind, object), pods && [h('h2', {}, 'Pods'), pods.element]);

  const stop = () => {
    for (const part of [banner, resources, needs, news, pods]) part?.stop();
  };

  return { element, update: draw, stop };
}

/** The Events of a cluster-scoped object are outside the namespaces of a limited user. */
export const showsEvents = ({ namespace }) => Boolean(namespace) || !access.isLimited;

const FEW = 5;

/** The last warnings about an object; hidden while there are none. */
function happened(kind, { metadata }) {
  const events = showsEvents(metadata) ? find('', 'events') : null;
  const lines = h('ul', { class: 'conditions' });
  const element = h('section', { class: 'card', hidden: true }, h('h2', {}, 'Warnings'), lines);
  // Node events have the node's name in place of its UID.
  const about = kind.kind === 'Node' ? `involvedObject.kind=Node,involvedObject.name=${metadata.name}` : `involvedObject.uid=${metadata.uid}`;
  const watch = events && new Watch(place(events, metadata.namespace ?? ''), ({ rows }, error) => {
    if (error?.code === 403) {
      element.hidden = false;
      lines.replaceChildren(h('li', {}, 'You do not have permission to list events.'));
      return;
    }
    const all = [...rows.values()].map(({ object }) => object).sort((a, b) => eventTime(b) - eventTime(a));
    element.hidden = !all.length;
    lines.replaceChildren(...all.slice(0, FEW).map((event) => h('li', {}, h('span', { class: 'state bad' }, event.reason), ' ', event.message, ' ',
      h('small', {}, `${new Date(eventTime(event)).toLocaleString()}${event.count > 1 ? `, ${event.count} times` : ''}`))));
  }, { table: false, parameters: { fieldSelector: `${about},type=Warning` } });
  return { element, stop: () => watch?.stop() };
}

/** The objects that this object refers to, and those that refer to it. */
async function related(object) {
  const home = object.metadata.namespace;
  const entries = (all) => h('span', { class: 'links' }, all.map((one) => link(reference(one, home), `${one.kind} ${one.name}`)));
  const uses = mentions(object);
  const by = await users(object).catch(() => null);
  if (!uses.length && !by) return null;
  return card('References', list([['Uses', uses.length > 0 && entries(uses)], ['Used by', by && (by.found.length ? entries(by.found) : by.isWhole ? 'nothing' : 'nothing that you have permission to list')]].filter(([, value]) => value)));
}

/** A link to a page, or only its text if the user cannot open the page. */
function link(target, text) {
  const [, group, plural] = parts(target ?? '');
  return target && !isHidden({ group, plural }) ? h('a', { href: target }, text) : h('span', {}, text);
}

const list = (entries) => h('dl', {}, entries.filter(([, value]) => value !== undefined && value !== null && value !== '')
  .map(([term, value]) => [h('dt', {}, term), h('dd', {}, typeof value === 'object' ? value : String(value))]));
const card = (title, ...content) => h('section', { class: 'card' }, h('h2', {}, title), content);
const state = (text, colour = tone(String(text))) => h('span', { class: `state ${colour}` }, text);
/** Custom resources may have fields with these names that are not arrays. */
const listed = (value) => (Array.isArray(value) ? value : []);
const chips = (labels) => h('span', { class: 'chips' }, Object.entries(labels).map(([key, value]) => h('code', {}, value ? `${key}=${value}` : key)));

/** A pod's phase is Running even while its containers are in CrashLoopBackOff. */
function phase({ metadata, status }) {
  if (metadata.deletionTimestamp) return 'Terminating';
  const isReady = (status.conditions ?? []).every(({ type, status: is }) => type !== 'Ready' || is === 'True');
  return status.phase === 'Running' && !isReady ? 'Running, not ready' : status.phase;
}

function sections(kind, object) {
  // A custom resource may have null in these fields.
  const [metadata, spec, status] = [object.metadata, object.spec ?? {}, object.status ?? {}];
  const custom = isCustom(kind);
  const summarized = custom && summary(kind, object);
  const nodes = find('', 'nodes');
  const owners = (metadata.ownerReferences ?? []).map((owner) => link(reference(owner, metadata.namespace), `${owner.kind} ${owner.name}`));
  const ways = [...listed(status.loadBalancer?.ingress), ...listed(status.addresses)].filter(Boolean).map(({ ip, hostname, address, value }) => ip ?? hostname ?? address ?? value);
  const first = card('Details', list([
    ['State', custom ? summarized && state(summarized.text, summarized.tone) : status.phase && state(phase(object))],
    ['Reason', !custom && (status.message ?? status.reason)],
    ['Created', `${new Date(metadata.creationTimestamp).toLocaleString()} (${age((clock() - Date.parse(metadata.creationTimestamp)) / 1000)} ago)`],
    ['Owner', owners.length && h('span', {}, owners)],
    ['Replicas', !custom && spec.replicas !== undefined && `${status.readyReplicas ?? 0} of ${spec.replicas} ready`],
    ['Node', spec.nodeName && nodes && link(showPage(nodes, { name: spec.nodeName }), spec.nodeName)],
    ['Address', status.podIP ?? spec.clusterIP],
    ...(kind.kind === 'Node' && !custom ? nodeAddresses(status) : [['External address', [...new Set(ways)].join(', ')]]),
    ['Subjects', kind.group === 'rbac.authorization.k8s.io' && object.subjects?.map(describeSubject).join(', ')],
    ['URLs', kind.kind === 'Ingress' && h('span', { class: 'links' }, addresses(object).map(outside))],
    ['Ports', kind.kind === 'Service' && (spec.ports ?? []).map(({ port, nodePort, protocol }) => `${port}${nodePort ? ` (node port ${nodePort})` : ''}/${protocol}`).join(', ')],
    ['PersistentVolumeClaim', spec.claimRef && link(reference({ kind: 'PersistentVolumeClaim', ...spec.claimRef }), `${spec.claimRef.namespace}/${spec.claimRef.name}`)],
    ['Volume', spec.volumeName && link(reference({ kind: 'PersistentVolume', name: spec.volumeName }), spec.volumeName)],
    ['Port-forward', forwarded(object).map((command) => copied(command))],
    ['Size', status.capacity?.storage ?? spec.capacity?.storage],
    ['Objects', kind.kind === 'CustomResourceDefinition' && link(listPage({ group: spec.group, plural: spec.names.plural }), spec.names.kind)],
    ['Resources', kind.kind === 'Namespace' && inside(metadata.name)],
    ['Labels', metadata.labels && chips(metadata.labels)],
  ].filter(([, value]) => value !== false && value !== 0 && value?.length !== 0)));

  const quota = !custom && kind.kind === 'ResourceQuota' && quotaCard(object);
  const limits = !custom && kind.kind === 'LimitRange' && limitRangeCard(object);

  return [first, quota, limits, conditions(kind, object), custom && customStatus(object), pieces(kind, { metadata, spec, status }), capacity(kind, status), data(kind, object)].filter(Boolean);
}

/** A node's addresses, labelled by type, such as "Internal IP". */
const nodeAddresses = (status) => listed(status.addresses).map(({ type, address }) => [type.replace(/(IP|DNS)$/, ' $1'), address]);

const describeSubject = ({ kind, namespace, name }) => `${kind} ${namespace ? `${namespace}/` : ''}${name}`;

/** Links to the resources in a namespace. */
function inside(namespace) {
  const element = h('span', { class: 'links' });

  offeredKinds(namespace).then((offered) => {
    for (const [group, plural, text] of MENU.flatMap(([, entries]) => entries)) {
      const kind = find(group, plural);
      if (kind?.namespaced && offered.includes(kind)) element.append(link(`${listPage(kind)}?${new URLSearchParams({ namespace })}`, text));
    }
  });

  return element;
}

const outside = (address) => h('a', { href: address, target: '_blank', rel: 'noopener noreferrer' }, address);

/** The URLs of an Ingress. Wildcard hosts have none. */
export function addresses({ spec, status }) {
  const [way] = status?.loadBalancer?.ingress ?? [];
  const secured = (spec.tls ?? []).flatMap(({ hosts = [] }) => hosts);
  const found = (spec.rules ?? []).flatMap(({ host = way?.hostname ?? way?.ip, http }) => {
    const paths = (http?.paths ?? []).map(({ path = '/' }) => path).filter((path) => /^\/[\w./~%-]*$/.test(path));
    return host && !host.includes('*') ? paths.map((path) => `${secured.includes(host) ? 'https' : 'http'}:${'//'}${host}${path}`) : [];
  });
  return [...new Set(found)];
}

/** `kubectl port-forward` commands for a pod or Service. Privileged ports are mapped to higher local ports. */
export function forwarded({ kind, metadata, spec }) {
  const ports = kind === 'Service' ? spec.ports ?? [] : kind === 'Pod' ? spec.containers.flatMap((one) => one.ports ?? []) : [];
  const numbers = ports.filter(({ protocol = 'TCP' }) => protocol === 'TCP').map(({ port, containerPort }) => port ?? containerPort)
    // A custom kind may have the same name and arbitrary text here, which the user would paste into a shell.
    .filter(Number.isInteger);
  return numbers.map((port) => `kubectl -n ${metadata.namespace} port-forward ${kind === 'Pod' ? 'pod' : 'svc'}/${metadata.name} ${port < 1024 ? port + 8000 : port}:${port}`);
}

const truncated = () => h('small', {}, 'The YAML tab shows the rest.');

function conditions(kind, object) {
  const all = conditionsOf(kind, object);
  if (!all.length) return null;
  const line = ({ scope, type, status, reason, message, since, isOutdated, tone: colour }) => {
    const notes = [!Number.isNaN(since) && `${age((clock() - since) / 1000)} ago`, isOutdated && 'outdated'].filter(Boolean).join(', ');
    // The messages of built-in kinds repeat the reason.
    const text = isCustom(kind) && reason && message ? `${reason}: ${message}` : message || reason;
    return h('li', {}, scope && `${scope} `, state(`${type} ${status}`, colour), ' ', h('small', {}, text, notes && ` (${notes})`));
  };
  return card('Conditions', h('ul', { class: 'conditions' }, all.slice(0, MAX_CONDITIONS).map(line)), all.length > MAX_CONDITIONS && truncated());
}

/** The status fields of a custom resource. */
function customStatus({ status }) {
  const fields = statusFields(status);
  return fields.length > 0 && card('Status', h('div', { class: 'fields' }, list(fields.slice(0, MAX_FIELDS))), fields.length > MAX_FIELDS && truncated());
}

/** The reason and time of a container's last termination, with a link to its previous logs. */
const ended = (kind, metadata, container, end) => h('span', {}, ending(end),
  end.finishedAt && `, ${age((clock() - Date.parse(end.finishedAt)) / 1000)} ago`, ' ',
  link(`${showPage(kind, metadata)}/logs?container=${encodeURIComponent(container)}&previous=`, 'previous logs'));

/** Containers of a pod, or of a template. */
function pieces(kind, { metadata, spec = {}, status = {} }) {
  const inside = spec.containers ? spec : spec.template?.spec ?? spec.jobTemplate?.spec?.template?.spec;
  if (!Array.isArray(inside?.containers)) return null;
  const told = [...(status.containerStatuses ?? []), ...(status.initContainerStatuses ?? [])];
  const all = [...inside.containers, ...listed(inside.initContainers)];
  return card('Containers', all.map((container) => {
    const { name, image, resources = {} } = container;
    const { state: now = {}, lastState, restartCount } = told.find((one) => one.name === name) ?? {};
    const [[word, { reason, message, exitCode } = {}] = []] = Object.entries(now);
    const text = reason ?? (word && word[0].toUpperCase() + word.slice(1));
    const amounts = (amount) => Object.entries(amount ?? {}).map(([key, value]) => `${key} ${value}`).join(', ');
    return [h('h3', {}, name, ' ', text && state(text)), list([
      ['Image', image], ['Reason', message ?? (exitCode ? `exit code ${exitCode}` : '')], ['Restarts', restartCount || ''], ['Last termination', lastState?.terminated && ended(kind, metadata, name, lastState.terminated)],
      ['Requests', amounts(resources.requests)], ['Limits', amounts(resources.limits)],
      // In a custom resource, these fields can have any type.
      ...(isCustom(kind) ? [] : containerDetails(container, inside.volumes)),
    ])];
  }));
}

function capacity(kind, { allocatable, nodeInfo }) {
  if (kind.kind !== 'Node' || !allocatable) return null;
  const offered = Object.entries(allocatable).filter(([, value]) => value !== '0').map(([name, value]) => [name, /^(memory|ephemeral-storage|hugepages-)/.test(name) ? size(value) : value]);
  return card('Node info', list([...offered, ['OS image', nodeInfo?.osImage], ['Kernel', nodeInfo?.kernelVersion], ['Version', nodeInfo?.kubeletVersion]]));
}

const DAY = 86_400_000;

/** The names and expiry date of a certificate. */
function holder({ until, names }) {
  const left = until - clock();
  const text = left < 0 ? `expired ${age(-left / 1000)} ago` : `expires ${new Date(until).toLocaleDateString()}, in ${age(left / 1000)}`;
  return h('small', {}, 'Certificate', names.length > 0 && ` for ${names.join(', ')}`, ': ', h('span', { class: `state ${left < 0 ? 'bad' : left < 14 * DAY ? 'wait' : 'good'}` }, text));
}

/** The values of a Secret are hidden until the user reveals them. */
function data(kind, { data: entries }) {
  // A custom kind may have the same name and arbitrary content here.
  if (!entries || kind.group || !['ConfigMap', 'Secret'].includes(kind.kind)) return null;
  const decode = (value) => {
    if (kind.kind !== 'Secret') return value;
    return new TextDecoder().decode(Uint8Array.from(atob(value), (character) => character.charCodeAt(0)));
  };
  return card('Data', Object.entries(entries).map(([key, value]) => {
    const text = decode(value);
    const found = certificate(text);
    return h('details', { open: kind.kind === 'ConfigMap' }, h('summary', {}, key, ' ', found && holder(found)), copied(text, 'value'));
  }));
}
