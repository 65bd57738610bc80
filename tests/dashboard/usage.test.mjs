// The Usage page, users who are limited to a namespace, and sessions in several tabs.

import assert from 'node:assert/strict';
import { beforeEach, test } from 'node:test';
import { go, open, pass, until } from './browser.mjs';
import { elements, page, press, shows, signedInServer } from './fixtures.mjs';

let server = signedInServer();

/** @param {object} figures */
const history = (figures, cut = false) => ({ node: 'n1', history: { cut, pods: [{ namespace: 'ada', name: 'train', figures }] } });

beforeEach(() => {
  server = signedInServer();

  const requests = { cpu: '2', memory: '1Gi', 'nvidia.com/gpu': '1', 'nvidia.com/mig-1g.5gb': '1', 'example.com/fpga': '5' };
  const spec = { nodeName: 'n1', containers: [{ resources: { requests } }] };
  server.put('namespaces', 'ada', 'Active');
  server.put('pods', 'train', 'Running', 'ada', { spec, status: { phase: 'Running' } });
  server.put('pods', 'done', 'Completed', 'ada', { spec, status: { phase: 'Succeeded' } });
  server.put('persistentvolumeclaims', 'data', 'Bound', 'ada', { spec: { resources: { requests: { storage: '5Gi' } } } });

  const hard = { 'requests.cpu': '8', 'requests.nvidia.com/gpu': '3', 'requests.storage': '20Gi' };
  server.put('resourcequotas', 'smaller', '', 'ada', { spec: { hard: { 'limits.cpu': '4' } } });
  server.put('resourcequotas', 'user', '', 'ada', { spec: { hard }, status: { used: { 'requests.cpu': '2' } } });
  server.put('resourcequotas', 'scoped', '', 'ada', { spec: { hard: { cpu: '1' }, scopes: ['Terminating'] } });
  server.put('resourcequotas', 'selected', '', 'ada', { spec: { hard: { cpu: '1' }, scopeSelector: {} } });

  server.metrics.pods = [{ metadata: { namespace: 'ada', name: 'train' }, containers: [{ usage: { cpu: '500m', memory: '64Mi' } }] }];
  server.histories = {
    '15m': { nodes: [history({ gpuAllocatedSeconds: [1800], gpuIdleSeconds: [870] })] },
    '24h': { nodes: [history({ gpuAllocatedSeconds: [7200, null, 1800], gpuIdleSeconds: [3600, null, 0] })] },
    '168h': { nodes: [history({ gpuAllocatedSeconds: [36_000] }, true), { node: 'n2', error: 'timeout' }] },
  };
});

test('the Usage page shows requests, the smallest unscoped quota, GPU hours and idle GPUs', async () => {
  await open('#/usage');

  await shows('ada 0.5 cores 2 cores 4 cores 64 MiB 1 GiB none 1 2 3 2.5 1.0 5 GiB 20 GiB');
  await shows('train ada n1 1 of 2');
});

test('another period is loaded, and incomplete history is reported', async () => {
  await open('#/show/-/namespaces/-/ada');
  await shows('GPU hours: 2.5');

  for (const option of elements('option')) Object.assign(option, { selected: option.textContent === '7 days' });
  elements('select')[0].fire('change');

  await shows('GPU hours: 10.0');
  await shows('Node n1 omitted some pods');
  await shows('Node n2 did not report its history (timeout)');
});

test('missing GPU history and unreadable quotas are shown as unknown', async () => {
  server.histories['15m'] = { nodes: [history({})] };
  server.may = (_, plural) => plural !== 'resourcequotas';
  await open('#/usage?namespace=ada');

  await shows('Pods without recorded GPU time: 1');
  await shows('resourcequotas is forbidden');
  await shows('GPUs – 2 –');
});

test('the pages of a ResourceQuota and a node compare requests with limits', async () => {
  const status = { allocatable: { cpu: '4', pods: '10' }, addresses: [{ type: 'InternalIP', address: '10.0.0.1' }] };
  server.put('nodes', 'n1', 'Ready', '', { spec: {}, status });

  await open('#/show/-/resourcequotas/ada/user');
  await shows('requests.cpu 2 cores (25 %) 8 cores');

  go('#/show/-/nodes/-/n1');
  await shows('cpu 2 cores (50 %) 4 cores pods 1 (10 %) 10');
  await shows('Internal IP 10.0.0.1');
});

for (const username of ['system:serviceaccount:rk-users:ada', 'system:serviceaccount:ada:bot', 'oidc:Ada@example.com']) {
  test(`${username} sees their namespace without permission errors`, async () => {
    server.username = username;
    server.may = (_, plural, namespace) => namespace === 'ada' && plural !== 'rolebindings';
    await open('#/?namespace=kube-system');
    await shows('CPU in ada');

    for (const [address, text] of [
      ['#/?namespace=', 'CPU in ada Usage 0.5 cores'],
      ['#/usage', 'GPUs 1 2 3'],
      ['#/gpus', 'train n1 nvidia.com/gpu 1'],
      ['#/find/user', 'user ResourceQuota'],
      ['#/show/-/namespaces/-/ada', 'GPU hours: 2.5'],
    ]) {
      go(address);
      await shows(text);
      await pass(500);
      assert.doesNotMatch(page(), /permission|forbidden|could not be read|Loading|Nodes|RoleBindings/);
    }
  });
}

test('a new tab gets the token from an open tab, and signs out with it', async () => {
  sessionStorage.removeItem('rk-token');
  await open();

  const otherTab = new BroadcastChannel('rk-session');
  otherTab.onmessage = () => otherTab.postMessage({ type: 'token', token: server.token });
  await shows('Overview');

  otherTab.postMessage({ type: 'sign-out', token: 'of another user' });
  await pass(100);
  assert.match(page(), /Overview/);

  otherTab.postMessage({ type: 'sign-out', token: server.token });
  await shows('Sign in');
  assert.equal(sessionStorage.getItem('rk-token'), null);
});

test('an open tab shares its token and its sign-out', async () => {
  await open();
  await shows('Overview');

  const received = new Map();
  const otherTab = new BroadcastChannel('rk-session');
  otherTab.onmessage = ({ data }) => received.set(data.type, data.token);

  otherTab.postMessage({ type: 'request' });
  await until('the token', () => received.get('token') === server.token);

  press('Sign out');
  await until('the sign-out', () => received.get('sign-out') === server.token);
});

test('a tab behind a proxy shares no token', async () => {
  server.isBehindProxy = true;
  await open();
  await shows('Overview');

  const received = new Set();
  const otherTab = new BroadcastChannel('rk-session');
  otherTab.onmessage = ({ data }) => received.add(data.token);
  otherTab.postMessage({ type: 'request' });
  await pass(100);
  press('Sign out');
  await shows('Sign in');
  await pass(100);

  assert.ok(!received.has(server.token));
});
