// API discovery, the menu, and the URLs of the dashboard's pages.

import { json } from './api.mjs';

const DISCOVERY = 'application/json;g=apidiscovery.k8s.io;v=v2;as=APIGroupDiscoveryList';

/** The menu: group and plural of each kind; those that the server does not serve are left out. */
export const MENU = [
  ['Cluster', [['', 'nodes', 'Nodes'], ['', 'events', 'Events'], ['', 'namespaces', 'Namespaces']]],
  ['Workloads', [['', 'pods', 'Pods'], ['apps', 'deployments', 'Deployments'], ['apps', 'statefulsets', 'StatefulSets'],
    ['apps', 'daemonsets', 'DaemonSets'], ['batch', 'jobs', 'Jobs'], ['batch', 'cronjobs', 'CronJobs'], ['autoscaling', 'horizontalpodautoscalers', 'Autoscalers'],
    ['helm.cattle.io', 'helmcharts', 'HelmCharts']]],
  ['Networking', [['', 'services', 'Services'], ['networking.k8s.io', 'ingresses', 'Ingresses'],
    ['gateway.networking.k8s.io', 'gateways', 'Gateways'], ['gateway.networking.k8s.io', 'httproutes', 'HTTPRoutes'],
    ['gateway.networking.k8s.io', 'grpcroutes', 'GRPCRoutes'], ['gateway.networking.k8s.io', 'tlsroutes', 'TLSRoutes'],
    ['gateway.networking.k8s.io', 'backendtlspolicies', 'BackendTLSPolicies'],
    ['networking.k8s.io', 'networkpolicies', 'NetworkPolicies'],
    ['policy.networking.k8s.io', 'clusternetworkpolicies', 'ClusterNetworkPolicies']]],
  ['Storage', [['', 'persistentvolumeclaims', 'PersistentVolumeClaims'], ['', 'persistentvolumes', 'PersistentVolumes'], ['storage.k8s.io', 'storageclasses', 'StorageClasses'],
    ['snapshot.storage.k8s.io', 'volumesnapshots', 'VolumeSnapshots']]],
  ['Configuration', [['', 'configmaps', 'ConfigMaps'], ['', 'secrets', 'Secrets'], ['cert-manager.io', 'certificates', 'Certificates']]],
  ['Access and quotas', [
    ['', 'resourcequotas', 'ResourceQuotas'],
    ['', 'limitranges', 'LimitRanges'],
    ['', 'serviceaccounts', 'ServiceAccounts'],
    ['rbac.authorization.k8s.io', 'roles', 'Roles'],
    ['rbac.authorization.k8s.io', 'rolebindings', 'RoleBindings'],
    ['rbac.authorization.k8s.io', 'clusterroles', 'ClusterRoles'],
    ['rbac.authorization.k8s.io', 'clusterrolebindings', 'ClusterRoleBindings'],
  ]],
];

let known = [];

export const kinds = () => known;
export const find = (group, plural) => known.find((kind) => kind.group === group && kind.plural === plural);
export const menuKinds = () => MENU.flatMap(([, entries]) => entries).map((entry) => find(...entry)).filter(Boolean);
export const ofManifest = ({ group, version, kind }) =>
  known.find((one) => one.group === group && one.kind === kind && one.versions.includes(version));

/** Runs API discovery and keeps each kind at its preferred version. */
export async function discover() {
  const lists = await Promise.all(['/api', '/apis'].map((path) => json(path, { accept: DISCOVERY })));
  const found = new Map();
  for (const { metadata, versions } of lists.flatMap(({ items }) => items ?? [])) {
    const group = metadata?.name ?? '';
    for (const { version, resources } of versions) {
      for (const { resource, responseKind, scope, verbs, subresources, shortNames = [] } of resources ?? []) {
        const key = `${group}/${resource}`;
        const earlier = found.get(key);
        if (earlier) earlier.versions.push(version);
        else {
          found.set(key, {
            group, version, versions: [version], plural: resource, kind: responseKind?.kind, namespaced: scope === 'Namespaced', verbs, shortNames,
            parts: (subresources ?? []).map(({ subresource }) => subresource),
          });
        }
      }
    }
  }
  known = [...found.values()];
}

/** Addresses of pages: `#/list/GROUP/PLURAL` and `#/show/GROUP/PLURAL/NAMESPACE/NAME/TAB`; `-` stands for nothing. */
const part = (text) => encodeURIComponent(text || '-');
export const listPage = ({ group, plural }) => `#/list/${part(group)}/${part(plural)}`;
export const showPage = ({ group, plural }, { namespace = '', name }, tab = '') =>
  `#/show/${part(group)}/${part(plural)}/${part(namespace)}/${part(name)}${tab ? `/${tab}` : ''}`;
export const parts = (hash) => hash.split('?')[0].replace(/^#?\/?/, '').split('/').map((text) => (text === '-' ? '' : decoded(text)));

/** Users may type URLs, so invalid percent-encoding is taken literally. */
function decoded(text) {
  try {
    return decodeURIComponent(text);
  } catch {
    return text;
  }
}

/** The query part of the URL, such as `?namespace=shop&filter=web`. It makes views shareable. */
export const asked = () => new URLSearchParams(location.hash.split('?')[1] ?? '');
/** The current URL with changed query parameters; null removes one. */
export function address(changes) {
  const all = asked();
  for (const [key, value] of Object.entries(changes)) {
    if (value === null) all.delete(key);
    else all.set(key, value);
  }
  return `${location.hash.split('?')[0] || '#/'}?${all}`.replace(/\?$/, '');
}
/** Updates the query parameters without adding a history entry. */
export const keep = (changes) => history.replaceState(null, '', address(changes));

/** The page of a referenced object; null if its kind is not served. */
export function reference({ apiVersion = 'v1', kind, name, namespace }, home = '') {
  const group = apiVersion.includes('/') ? apiVersion.split('/')[0] : '';
  const found = known.find((one) => one.group === group && one.kind === kind);
  return found && name ? showPage(found, { namespace: found.namespaced ? namespace || home : '', name }) : null;
}
