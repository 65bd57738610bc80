// Explains why a pod is not running, and names the tab to open next. No I/O.

const REASONS = [
  [/^(\d+) Insufficient (\S+)$/, (count, what) => `${nodes(count)} insufficient ${what === 'cpu' ? 'CPU' : what}`],
  [/^(\d+) node\(s\) had untolerated taint(?:\(s\))?(?: \{(.+)\})?$/, (count, taint) => `${nodes(count)} an untolerated taint${taint ? ` (${taint})` : ''}`],
  [/^(\d+) node\(s\) didn't match Pod's node affinity\/selector$/, (count) => `${nodes(count, 'does', 'do')} not match its node selector or affinity`],
  [/^(\d+) node\(s\) were unschedulable$/, (count) => `${nodes(count, 'is', 'are')} cordoned`],
  [/^(\d+) Too many pods$/, (count) => `${nodes(count)} reached the pod limit`],
  [/^(\d+) node\(s\) didn't have free ports for the requested pod ports$/, (count) => `${nodes(count)} its host port in use`],
  [/^(\d+) node\(s\) (?:didn't match PersistentVolume's node affinity|had volume node affinity conflict)$/, (count) => `${nodes(count, 'does', 'do')} not match the node affinity of its volume`],
  [/^(\d+) node\(s\) didn't match pod anti-affinity rules$/, (count) => `${nodes(count, 'does', 'do')} not match its pod anti-affinity`],
  [/^(\d+) node\(s\) didn't match pod topology spread constraints$/, (count) => `${nodes(count, 'does', 'do')} not match its topology spread constraints`],
  [/^(?:\d+ )?pod has unbound immediate PersistentVolumeClaims$/, () => 'its PersistentVolumeClaim is not bound yet'],
  [/^persistentvolumeclaim "(.+)" not found$/, (name) => `its PersistentVolumeClaim ${name} does not exist`],
];

const nodes = (count, one = 'has', many = 'have') => `${count} ${count === '1' ? `node ${one}` : `nodes ${many}`}`;

/** Shortens the scheduler's message. Unknown reasons are kept unchanged. */
export function unscheduled(message = '') {
  const [first] = message.split(/\.? (?:no new claims to deallocate, )?preemption: /);
  const told = first.replace(/^\d+\/\d+ nodes are available: /, '').replace(/\.$/, '');
  // Taints have commas of their own within braces.
  const reasons = told.split(/, (?![^{]*\})/).map((part) => {
    const [pattern, words] = REASONS.find(([one]) => one.test(part)) ?? [];
    return pattern ? words(...pattern.exec(part).slice(1)) : part;
  });
  return reasons.join(', ');
}

/** Describes a container's termination by its exit code and termination message. */
export const ending = (end) => end && [end.reason === 'OOMKilled' ? 'it exceeded its memory limit (OOMKilled)' : `exit code ${end.exitCode}`, end.message?.trim()].filter(Boolean).join(': ');

function stuck({ name, image, restartCount, lastState, state }) {
  const { reason = '', message = '' } = state?.waiting ?? {};
  if (/^(ImagePullBackOff|ErrImagePull|ErrImageNeverPull|InvalidImageName)$/.test(reason)) {
    return { text: `Cannot pull image ${image}: ${message || reason}`, next: 'View YAML', tab: 'yaml' };
  }
  if (reason === 'CrashLoopBackOff') {
    const how = ending(lastState?.terminated) ?? 'no exit code is known';
    return { text: `Container ${name} keeps crashing (CrashLoopBackOff, ${restartCount === 1 ? '1 restart' : `${restartCount} restarts`}): ${how}.`, next: 'View previous logs', tab: `logs?container=${encodeURIComponent(name)}&previous=` };
  }
  if (/^(CreateContainerConfigError|CreateContainerError|RunContainerError)$/.test(reason)) {
    return { text: `Container ${name} cannot start: ${message || reason}`, next: 'View YAML', tab: 'yaml' };
  }
  return null;
}

/** Explains a failed container. An OOM kill comes first, because it often makes other containers fail. */
function failedContainer(statuses) {
  const failed = statuses.find(({ state }) => state?.terminated?.reason === 'OOMKilled')
    ?? statuses.find(({ state }) => state?.terminated?.exitCode);
  if (!failed) return null;

  return {
    text: `Container ${failed.name} failed: ${ending(failed.state.terminated)}.`,
    next: 'View logs',
    tab: `logs?container=${encodeURIComponent(failed.name)}`,
  };
}

/** `{ text, next, tab }` for a pod that cannot run; null if it is healthy or still starting. */
export function why({ metadata, status = {} }) {
  const { phase, conditions = [], containerStatuses = [], initContainerStatuses = [] } = status;
  if (metadata.deletionTimestamp || phase === 'Succeeded') return null;

  const failure = failedContainer([...containerStatuses, ...initContainerStatuses]);
  // An eviction or a deadline is the cause of its containers' exit codes.
  if (failure && !status.reason && !status.message) return failure;

  if (phase === 'Failed') return { text: `The pod failed: ${status.message ?? status.reason ?? 'a container exited with an error'}`, next: 'View logs', tab: 'logs' };
  const found = [...initContainerStatuses, ...containerStatuses].map(stuck).find(Boolean);
  if (found) return found;
  const scheduled = conditions.find(({ type }) => type === 'PodScheduled');
  if (scheduled?.status === 'False') return { text: `Cannot schedule the pod: ${unscheduled(scheduled.message) || 'no node fits'}.`, next: 'View YAML', tab: 'yaml' };
  return null;
}
