// Finds references between objects, in both directions.

import { json, place, query } from './api.mjs';
import { find } from './kinds.mjs';

const CORE = 'v1';
const named = (kind, name, apiVersion = CORE) => (name ? [{ apiVersion, kind, name }] : []);

function ofPods(spec) {
  // Skip the service account token volume, which admission adds to every pod.
  const volumes = (spec.volumes ?? []).filter(({ name }) => !name.startsWith('kube-api-access-'));
  const sources = volumes.flatMap((volume) => [volume, ...(volume.projected?.sources ?? [])]);
  const all = [...(spec.containers ?? []), ...(spec.initContainers ?? []), ...(spec.ephemeralContainers ?? [])];
  const values = all.flatMap(({ env = [], envFrom = [] }) => [...env.map(({ valueFrom }) => valueFrom ?? {}), ...envFrom]);
  return [
    ...sources.flatMap(({ configMap, secret, persistentVolumeClaim }) => [
      ...named('PersistentVolumeClaim', persistentVolumeClaim?.claimName), ...named('ConfigMap', configMap?.name), ...named('Secret', secret?.secretName ?? secret?.name)]),
    ...values.flatMap(({ configMapKeyRef, configMapRef, secretKeyRef, secretRef }) => [
      ...named('ConfigMap', (configMapKeyRef ?? configMapRef)?.name), ...named('Secret', (secretKeyRef ?? secretRef)?.name)]),
    ...(spec.imagePullSecrets ?? []).flatMap(({ name }) => named('Secret', name)),
    ...(spec.serviceAccountName === 'default' ? [] : named('ServiceAccount', spec.serviceAccountName)),
  ];
}

function ofIngress({ defaultBackend, rules = [], tls = [] }) {
  const backends = [defaultBackend, ...rules.flatMap(({ http }) => (http?.paths ?? []).map(({ backend }) => backend))];
  return [...backends.flatMap((backend) => named('Service', backend?.service?.name)), ...tls.flatMap(({ secretName }) => named('Secret', secretName))];
}

/** References in an object's specification, each once: `{ apiVersion, kind, name, namespace? }`. */
export function mentions({ kind, spec = {}, roleRef, subjects = [] }) {
  const pods = spec.containers ? spec : spec.template?.spec ?? spec.jobTemplate?.spec?.template?.spec;
  const routed = (spec.rules ?? []).flatMap(({ backendRefs }) => backendRefs ?? []);
  const found = [
    ...(pods ? ofPods(pods) : []),
    ...(kind === 'Ingress' ? ofIngress(spec) : []),
    ...(kind === 'StatefulSet' ? named('Service', spec.serviceName) : []),
    ...(kind === 'PersistentVolumeClaim' ? named('StorageClass', spec.storageClassName, 'storage.k8s.io/v1') : []),
    ...(spec.scaleTargetRef ? [spec.scaleTargetRef] : []),
    ...routed.map((backend) => ({ apiVersion: CORE, kind: 'Service', ...backend })).filter((backend) => backend.kind === 'Service'),
    ...(spec.parentRefs ?? []).map(({ kind: what = 'Gateway', name, namespace }) => ({ apiVersion: 'gateway.networking.k8s.io/v1', kind: what, name, namespace })),
    ...(roleRef ? [{ apiVersion: 'rbac.authorization.k8s.io/v1', kind: roleRef.kind, name: roleRef.name }] : []),
    ...subjects.filter((subject) => subject.kind === 'ServiceAccount').map(({ name, namespace }) => ({ apiVersion: CORE, kind: 'ServiceAccount', name, namespace })),
  ];
  return [...new Map(found.map((one) => [`${one.kind} ${one.namespace ?? ''} ${one.name}`, one])).values()];
}

const WORKLOADS = [['apps', 'deployments'], ['apps', 'statefulsets'], ['apps', 'daemonsets'], ['batch', 'cronjobs'], ['batch', 'jobs'], ['', 'pods']];
const ROUTES = [['networking.k8s.io', 'ingresses'], ['gateway.networking.k8s.io', 'httproutes'], ['gateway.networking.k8s.io', 'grpcroutes']];
/** The kinds that can refer to an object of the given kind. */
const PLACES = {
  ConfigMap: WORKLOADS, Secret: [...WORKLOADS, ROUTES[0]], PersistentVolumeClaim: [['', 'pods']],
  ServiceAccount: [...WORKLOADS, ['rbac.authorization.k8s.io', 'rolebindings']],
  Service: ROUTES,
  Deployment: [['', 'services'], ['autoscaling', 'horizontalpodautoscalers']], StatefulSet: [['', 'services'], ['autoscaling', 'horizontalpodautoscalers']],
  DaemonSet: [['', 'services']], Pod: [['', 'services']],
};

/** Whether a Service selects pods with these labels. */
const selects = ({ selector }, labels = {}) => Boolean(selector) && Object.entries(selector).every(([key, value]) => labels[key] === value);

/** Whether `other` refers to an object, by name or, as Services do, by labels. */
export function concerns(other, { kind, metadata, spec }) {
  if (other.kind === 'Service') return selects(other.spec, kind === 'Pod' ? metadata.labels : spec.template?.metadata?.labels);
  // A workload stands for its pods, except for a PVC, where users want to see the pods.
  if (kind !== 'PersistentVolumeClaim' && other.metadata.ownerReferences?.some(({ controller }) => controller)) return false;
  return mentions(other).some((one) => one.kind === kind && one.name === metadata.name && (one.namespace ?? other.metadata.namespace) === metadata.namespace);
}

/** What refers to an object, as references, and whether all that could was seen; null where nothing of the kind is looked for. Who may not
    list some kind sees the others. */
export async function users(object) {
  const places = PLACES[object.kind]?.map((path) => find(...path)).filter(Boolean);
  if (!places) return null;
  let isWhole = true;
  const lists = await Promise.all(places.map(async (kind) => {
    const { items } = await json(place(kind, object.metadata.namespace) + query({ resourceVersion: 0 })).catch(() => {
      isWhole = false;
      return { items: [] };
    });
    const apiVersion = kind.group ? `${kind.group}/${kind.version}` : kind.version;
    return items.map((item) => ({ ...item, apiVersion, kind: kind.kind })).filter((item) => concerns(item, object));
  }));
  return { isWhole, found: lists.flat().map(({ apiVersion, kind, metadata }) => ({ apiVersion, kind, name: metadata.name, namespace: metadata.namespace })) };
}
