// A container's command, environment and mounts. Secrets are named, and never read.

import { h } from './dom.mjs';

/** @import { Container, EnvSource, Volume } from './types.mjs' */

/** @param {string[]} words */
function commandLine(words = []) {
  return words.map((word) => (/^[\w@%+=:,./-]+$/.test(word) ? word : `'${word.replaceAll("'", "'\\''")}'`)).join(' ');
}

/** @param {EnvSource} source */
function describeSource({ secretKeyRef, configMapKeyRef, fieldRef, resourceFieldRef }) {
  if (secretKeyRef) return `Secret ${secretKeyRef.name}, key ${secretKeyRef.key}`;
  if (configMapKeyRef) return `ConfigMap ${configMapKeyRef.name}, key ${configMapKeyRef.key}`;
  return fieldRef?.fieldPath ?? resourceFieldRef?.resource ?? 'a file';
}

/** @param {Volume} volume */
function describeVolume({ name, ...source }) {
  if (source.persistentVolumeClaim) return `PVC ${source.persistentVolumeClaim.claimName}`;
  if (source.configMap) return `ConfigMap ${source.configMap.name}`;
  if (source.secret) return `Secret ${source.secret.secretName}`;
  if (source.hostPath) return `hostPath ${source.hostPath.path}`;
  if (source.image) return `image ${source.image.reference}`;
  return [...Object.keys(source), 'volume', name].join(' ');
}

/**
 * The terms and values for a description list.
 * @param {Container} container
 * @param {Volume[]} volumes
 */
export function containerDetails({ command, args, env = [], envFrom = [], volumeMounts = [] }, volumes = []) {
  const imported = envFrom.map(({ prefix = '', secretRef, configMapRef }) =>
    `${prefix}* from ${secretRef ? `Secret ${secretRef.name}` : `ConfigMap ${configMapRef?.name}`}`);
  const variables = env.map(({ name, value = '', valueFrom }) =>
    (valueFrom ? `${name} from ${describeSource(valueFrom)}` : `${name}=${value}`));

  const mounts = volumeMounts.map(({ name, mountPath, subPath, readOnly }) => {
    const volume = volumes.find((candidate) => candidate.name === name) ?? { name };
    const isReadOnly = readOnly || volume.persistentVolumeClaim?.readOnly;

    return [`${mountPath} from ${describeVolume(volume)}`, subPath && `subPath ${subPath}`, isReadOnly && 'read-only'].filter(Boolean).join(', ');
  });

  return [
    ['Command', commandLine(command)],
    ['Arguments', commandLine(args)],
    ['Environment', [...imported, ...variables].join('\n')],
    ['Mounts', mounts.join('\n')],
  ].map(([term, text]) => [term, text && h('pre', { class: 'setting' }, text)]);
}
