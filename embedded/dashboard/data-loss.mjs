// Warnings for deletions that erase data.

import { h } from './dom.mjs';

/** @import { Resource } from './types.mjs' */

const UNLESS_RETAINED = 'unless the reclaim policy of the volume is Retain';

const WARNINGS = new Map([
  ['/namespaces', `Deleting a namespace deletes all its objects. This permanently erases the data of each PVC, ${UNLESS_RETAINED}.`],
  ['/persistentvolumeclaims', `Deleting a PVC permanently erases its data, ${UNLESS_RETAINED}.`],
  ['/persistentvolumes', `Deleting a PersistentVolume permanently erases its data, ${UNLESS_RETAINED}.`],
  ['apps/statefulsets', 'If persistentVolumeClaimRetentionPolicy.whenDeleted is Delete, this also deletes the PVCs and can permanently erase their data.'],
  ['snapshot.storage.k8s.io/volumesnapshots', 'Deleting a VolumeSnapshot permanently erases its data, unless its deletion policy is Retain.'],
  ['snapshot.storage.k8s.io/volumesnapshotcontents', 'Deleting a VolumeSnapshotContent permanently erases its data, unless its deletion policy is Retain.'],
  ['apiextensions.k8s.io/customresourcedefinitions', 'Deleting a CustomResourceDefinition permanently deletes all objects of its kind, in all namespaces.'],
  ['helm.cattle.io/helmcharts', 'Deleting a HelmChart uninstalls its release. This can permanently erase the data of its PVCs.'],
]);

/** @param {Resource} resource */
export function dataLossWarning({ group, plural }) {
  const text = WARNINGS.get(`${group}/${plural}`);
  return text && h('p', { class: 'trouble danger', role: 'alert' }, text);
}
